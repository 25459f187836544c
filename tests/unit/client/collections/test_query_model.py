"""Random queries find what a loop over all objects finds."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.collections import (  # fmt: skip
    Collection,
    Query,
    above,
    at_least,
    at_most,
    below,
    between,
    each,
    one_of,
    starts_with,
)
from raftstorage.client.collections.query import composite, ordering, planner  # fmt: skip
from raftstorage.client.collections.sort_keys import sort_key

from tests.unit.client.collections.library import Author, Book

pytestmark = pytest.mark.integration

DAY = date(2020, 1, 1)
TAGS = ["python", "db", "old", "new", None, 7]
WORDS = ["red", "green", "blue", "Grün", "distributed", "objects", "the"]
FIELDS = ["isbn", "title", "author", "published", "tags", "slug", "price", "shelf"]

#: A query, and a predicate that tells whether it should match a book.
Case = tuple[Query[Book], Callable[[Book], bool]]


@pytest.fixture
def books(tmp_path: Any) -> Iterator[Any]:
    chosen = random.Random(1)
    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            authors = [Author(name, name[:1]) for name in ("Ada", "Bob", "Cy", "Di")]
            connection.root["authors"] = people = Collection(Author, indexes=["name", "country"])
            people.update(authors)
            found = connection.root["books"] = Collection(
                Book, key="isbn", unique=["slug"], indexes=["author", "published", "title", each("tags")]
            )
            found.update(_book(chosen, number, authors) for number in range(400))
        with db.transaction() as connection:
            yield connection.root["books"]


def _book(chosen: random.Random, number: int, authors: list[Author]) -> Book:
    moment = datetime(2020, 1, 1, 15, tzinfo=UTC) + timedelta(days=chosen.randrange(60))
    return Book(
        number,
        title=" ".join(chosen.choices(WORDS, k=chosen.randrange(4))),
        author=chosen.choice([*authors, None]),
        published=chosen.choice([None, moment, moment.date(), moment.replace(tzinfo=None)]),
        tags=chosen.sample(TAGS, chosen.randrange(4)),
        slug=chosen.choice([None, f"book-{number}"]),
        price=chosen.choice([None, 1, 2, 2.5, 3]),
        shelf=chosen.choice(["a", "b", ["a", "c"], [], None]),
        blurb=" ".join(chosen.choices(WORDS, k=chosen.randrange(8))),
    )


def _case(chosen: random.Random, books: Any, everyone: list[Book], depth: int = 2) -> Case:
    if depth and chosen.random() < 0.6:
        (one, is_one), (other, is_other) = (_case(chosen, books, everyone, depth - 1) for _ in range(2))
        return chosen.choice(
            [
                (one & other, lambda book: is_one(book) and is_other(book)),
                (one | other, lambda book: is_one(book) or is_other(book)),
                (~one, lambda book: not is_one(book)),
            ]
        )
    name = chosen.choice(FIELDS)
    values = [value for book in chosen.sample(everyone, 30) for value in _things(getattr(book, name))]
    condition, predicate = _condition(chosen, values)
    return books.find(**{name: condition}), lambda book: any(map(predicate, _things(getattr(book, name))))


def _things(value: Any) -> list[Any]:
    return (list(value) or [None]) if isinstance(value, list) else [value]


def _condition(chosen: random.Random, values: list[Any]) -> tuple[Any, Callable[[Any], bool]]:
    """A date matches its whole day."""
    one = chosen.choice(values)
    kind = chosen.randrange(9)
    if kind == 0 or one is None or isinstance(one, Author):
        return one, lambda value: _same(value, one)
    if kind == 1:
        some = chosen.choices(values, k=3)
        return one_of(some), lambda value: any(_same(value, each) for each in some)
    if kind == 2 and isinstance(one, str):
        return starts_with(one[:2]), lambda value: isinstance(value, str) and value.startswith(one[:2])
    like = [value for value in values if sort_key(value)[0] == sort_key(one)[0]]
    low, high = sorted(chosen.choices(like, k=2), key=sort_key)
    return chosen.choice(
        [
            (between(low, high), lambda value: _follows(value, low) and _follows(high, value, whole=True)),
            (above(low), lambda value: _follows(value, low) and not _follows(low, value, whole=True)),
            (at_least(low), lambda value: _follows(value, low)),
            (below(low), lambda value: _kind(value) == _kind(low) and not _follows(value, low)),
            (at_most(low), lambda value: _follows(low, value, whole=True)),
        ]
    )


def _kind(value: Any) -> int:
    return sort_key(value)[0]


def _same(value: Any, expected: Any) -> bool:
    if type(expected) is date and isinstance(value, date):
        return _day(value) == expected
    return sort_key(value) == sort_key(expected)


def _day(value: Any) -> Any:
    return value.date() if isinstance(value, datetime) else value


def _follows(value: Any, other: Any, *, whole: bool = False) -> bool:
    """Return whether `value` is at or after `other`. With `whole`, a date lasts until the next midnight."""
    if _kind(value) != _kind(other):
        return False
    if whole and type(value) is date:
        return bool(_day(other) <= value)
    return sort_key(value) >= sort_key(other)


@pytest.mark.parametrize(
    ("seed", "entries"), [(1, planner.OBJECT_LOAD_COST), (2, planner.OBJECT_LOAD_COST), (3, 5), (4, 1), (5, 0.1)]
)
def test_queries_find_what_a_loop_finds(
    books: Any, seed: int, entries: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Varying the object load cost (`entries`) makes the planner choose different plans."""
    monkeypatch.setattr(planner, "OBJECT_LOAD_COST", entries)
    monkeypatch.setattr(composite, "OBJECT_LOAD_COST", entries)
    monkeypatch.setattr(ordering, "OBJECT_LOAD_COST", entries)
    chosen = random.Random(seed)
    everyone = list(books)
    for _ in range(60):
        if chosen.random() < 0.2:
            _change(chosen, books, everyone)
        query, predicate = _case(chosen, books, everyone)
        expected = {book for book in everyone if predicate(book)}
        found = list(query)
        assert (len(found), set(found)) == (len(expected), expected), query.explain()
        assert query.count() == len(expected)
        assert bool(query) == bool(expected)
        some = chosen.choice(everyone)
        assert (some in query) == (some in expected)
        _check_order(chosen, query, found)


def _change(chosen: random.Random, books: Any, everyone: list[Book]) -> None:
    """Change members without committing: queries must see the transaction's own changes."""
    authors = list(books._p_jar.root["authors"])
    for book in chosen.sample(everyone, 5):
        other = _book(chosen, book.isbn, authors)
        name = chosen.choice(FIELDS)
        setattr(book, name, getattr(other, name))
    gone = everyone.pop(chosen.randrange(len(everyone)))
    books.remove(gone)
    everyone.append(books.add(_book(chosen, 1000 + gone.isbn, authors)))


def _check_order(chosen: random.Random, query: Query[Book], found: list[Book]) -> None:
    names = chosen.choice(
        [(), ("title",), ("published",), ("price",), ("slug",), ("title", "-price"), ("-author", "slug")]
    )
    reverse = chosen.choice([True, False])
    expected = sorted(found, key=lambda book: book._p_oid, reverse=reverse ^ (names[:1] == ("-author",)))
    for name in reversed(names):
        down = name.startswith("-")
        expected.sort(key=lambda book: sort_key(getattr(book, name.strip("-"))), reverse=down ^ reverse)
    ordered = query.order_by(*names, reverse=reverse)
    assert list(ordered) == expected, ordered.explain()
    begin, end = sorted(chosen.choices(range(40), k=2))
    assert list(ordered[begin:end]) == expected[begin:end]
    assert ordered[begin:end].count() == len(expected[begin:end])
    if expected:
        last = chosen.randrange(len(expected))
        assert list(ordered.after(expected[last])[:7]) == expected[last + 1 : last + 8], ordered.explain()
