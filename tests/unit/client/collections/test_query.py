"""Query execution, and errors for invalid input."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage, ConnectionStateError
from raftstorage.client import open as open_database
from raftstorage.client.collections import (
    Collection,
    above,
    at_least,
    at_most,
    below,
    between,
    each,
    not_,
    one_of,
    starts_with,
)

from tests.unit.client.collections.library import Author, Book

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with open_database(f"embedded:{tmp_path_factory.mktemp('books')}/db") as db:
        with db.transaction() as connection:
            authors = connection.root["authors"] = Collection(Author, key="name")
            ada, bob = (authors.add(Author(name, name[0])) for name in ("Ada", "Bob"))
            books = connection.root["books"] = Collection(
                Book, key="isbn", indexes=["author", "published", "title", each("tags")]
            )
            books.update(
                Book(
                    number,
                    f"Title {number:04}",
                    ada if number % 10 == 0 else bob,
                    date(2020, 1, 1) + timedelta(days=number),
                    ["python"] * (number % 2) + ["db"] * (number % 3),
                    price=number % 5,
                )
                for number in range(1000)
            )
        yield db


@pytest.fixture
def books(db: Any) -> Iterator[Any]:
    with db.transaction() as connection:
        yield connection.root["books"]
        connection.abort()


def numbers(query: Any) -> list[int]:
    return [book.isbn for book in query]


def test_a_query_is_run_each_time_and_sees_its_own_transaction(books: Any) -> None:
    query = books.find(title="new")
    assert not query and query.first() is None and query.count() == 0
    books[5].title = "new"
    books.add(Book(2000, "new"))
    assert numbers(query.order_by("isbn")) == [5, 2000]
    books.discard(books[5])
    assert numbers(query) == [2000]
    assert query.one() is books[2000]


def test_members_may_be_changed_during_iteration(books: Any) -> None:
    ada, bob = books[0].author, books[1].author
    seen = []
    for book in books.find(author=ada):
        book.author = bob
        seen.append(book.isbn)
        assert book not in books.find(author=ada)
    assert seen == list(range(0, 1000, 10))
    assert books.find(author=bob).count() == 1000


def test_historical_snapshot_can_be_searched(db: Any) -> None:
    with db.transaction() as connection:
        old = connection.root["old"] = Collection(Book, key="isbn", indexes=["title"])
        old.update(Book(number, "old") for number in range(200))
    tid = next(iter(db.history(old))).tid
    with db.transaction() as connection:
        for book in connection.root["old"].find(isbn=below(50)):
            book.title = "new"
    with db.at(tid) as then:
        assert then.root["old"].find(title="old").count() == 200
        assert not then.root["old"].find(title="new")
    with db.transaction() as connection:
        assert connection.root["old"].find(title="old").count() == 150


def test_a_date_is_its_whole_day(books: Any) -> None:
    evening = datetime(2030, 5, 5, 21, 30)
    books.add(Book(3000, published=evening))
    day = evening.date()
    assert numbers(books.find(published=day)) == [3000]
    assert numbers(books.find(published=between(day, day))) == [3000]
    assert numbers(books.find(published=at_most(day))).count(3000) == 1
    assert numbers(books.find(published=above(day))) == []
    assert numbers(books.find(published=at_least(evening))) == [3000]
    cest = timezone(timedelta(hours=2))  # a datetime without a time zone is in UTC
    assert numbers(books.find(published=evening.replace(hour=23, tzinfo=cest))) == [3000]
    assert numbers(books.find(published=between(evening, evening.replace(tzinfo=UTC)))) == [3000]
    assert numbers(books.find(published=at_least(date.max))) == []


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda books: books.find(price=between(1, "a")), "not comparable"),
        (lambda books: books.find(price=above(None)), "no order"),
        (lambda books: books.find(price=above(math.nan)), "no order"),
        (lambda books: books.find(author=above(books[0].author)), "no order"),
        (lambda books: books.find(author=Author("new")), "not in a database yet"),
        (lambda books: books.find(price=above), "above is a function: call it"),
        (lambda books: books.find(price=between(above(5), 7)), "but got the condition"),
        (lambda books: books.find(price={"$gt": 5}), "dict is not searchable"),
        (lambda books: books.find(title=starts_with(5)), "requires a string"),
        (lambda books: books.find()[-1], "negative indexes"),
        (lambda books: books.find()[-5:], "negative indexes"),
        (lambda books: books.find()[5:].order_by("title"), "apply those last"),
        (lambda books: books.find()[:5] & books.find(), "apply those last"),
        (lambda books: books.find().order_by(5), "requires attribute names"),
        (lambda books: books.find().after(5), "requires a member"),
        (lambda books: list(books.find().after(books[5])), "requires a sort order"),
        (lambda books: list(books.find().order_by("tags")), "cannot sort by tags"),
        (lambda books: books.find() & books._p_jar.root["authors"].find(), "different collections"),
        (lambda books: books.find(price=-7).one(), "no member matches"),
        (lambda books: books.find().one(), "several members match"),
        (lambda books: books.find()[5000], "index 5000 is out of range"),
        (lambda books: books.search("objects"), "no text index"),
    ],
)
def test_invalid_input_gets_a_clear_error(books: Any, make: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError, LookupError), match=message):
        list(make(books))


def test_a_misspelt_attribute_is_named(books: Any) -> None:
    with pytest.raises(AttributeError, match=r"no attribute|has an attribute 'prize': did you mean 'price'"):
        books.find(author=None, prize=5).first()
    with pytest.raises(AttributeError, match=r"'price__gt': .*above"):
        list(books.find(price__gt=5))
    with pytest.raises(AttributeError, match="prize"):
        list(books.find().order_by("prize"))
    with pytest.raises(ValueError, match=r"Book.is_old: it is computed"):
        list(books.find(is_old=True))
    with pytest.raises(ValueError, match=r"Book._p_mtime: it is computed"):
        list(books.find(_p_mtime=above(5)))
    assert books.find(notes="x").count() == 0


def test_unusual_values_compare_as_in_python(books: Any) -> None:
    books[1].price = math.nan
    books[2].price = "free"
    books[3].price = object  # a value that cannot be indexed
    assert numbers(books.find(price=math.nan)) == [1]
    assert sorted(numbers(books.find(price=below(1)))) == list(range(0, 1000, 5))
    assert books.find(price=one_of([])).count() == 0
    assert not books.find(price=one_of())
    some = one_of(str(number) for number in range(3))  # a generator is read once
    assert [books.find(title=not_(some)).count() for _ in range(2)] == [1000, 1000]
    assert books.find(price=between(3, 1)).count() == 0
    assert books.find(isbn=True).one().isbn == 1
    assert numbers(books.find().order_by("isbn")[2:20:5][1:]) == [7, 12, 17]
    assert numbers(books.find().order_by("isbn")[3:1]) == []
    assert books.find()[:10].count() == 10 and books.find()[995:2000].count() == 5


def test_subquery_provides_the_values(books: Any) -> None:
    authors = books._p_jar.root["authors"]
    assert books.find(author=one_of(authors.find(country="A"))).count() == 100
    assert books.find(author=not_(one_of(authors.find(country="A")))).count() == 900


def test_empty_containers_match_none(books: Any) -> None:
    assert books.find(tags=None).count() == len([book for book in books if not book.tags])
    assert books.find(tags=not_("python")).count() == 500
    assert books.find(tags=not_(None)).count() == len([book for book in books if book.tags])


def test_indexed_queries_load_no_extra_objects(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with db.transaction() as connection:
        connection.cache.minimize()
        books = connection.root["books"]
        loaded: list[bytes] = []
        get_loaded = connection.get_loaded
        monkeypatch.setattr(connection, "get_loaded", lambda oid: loaded.append(oid) or get_loaded(oid))
        assert books.find(tags="python").count() == 500
        assert (books.find(tags="python") | ~books.find(title="Title 0001")).count() == 1000
        assert len(books.find(tags="python", published=at_least(date(2020, 1, 1))).ids()) == 500
        assert not loaded
        assert len(list(books.find(tags="python").order_by("-published")[:20])) == 20
        assert books.find(published=at_least(date(2021, 1, 1))).order_by("published").first()
        assert len(loaded) < 100


def test_a_plan_is_explained(books: Any) -> None:
    ada = books[0].author
    plan = books.find(author=ada, price=3).explain()
    assert "index" in plan and "objects" in plan
    assert "all members" in books.find().explain()
    assert "title" in books.find().order_by("title")[:20].explain()


def test_detached_collection_has_members_but_cannot_be_searched() -> None:
    book = Book(1)
    books = Collection(Book, indexes=["title"])
    books.add(book)
    assert list(books) == [book]
    with pytest.raises(ConnectionStateError, match="not in a database yet"):
        books.find(title="").count()


def test_collection_can_be_searched_through_zodb(tmp_path: Any) -> None:
    with open_database(f"embedded:{tmp_path}/db") as db, db.transaction() as connection:
        books = connection.root["books"] = Collection(Book, key="isbn", indexes=["title"], text=["title"])
        books.update(Book(number, f"Title {number}", price=number % 3) for number in range(200))
    zodb = ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db"))
    try:
        with zodb.transaction() as connection:
            books = connection.root()["books"]
            assert books.find(title="Title 7").one() is books[7]
            assert books.find(price=2).order_by("-isbn").first() is books[197]
            assert [book.isbn for book in books.search("title 8")] == [8]
            assert books.check() == []
    finally:
        zodb.close()


def test_objects_are_scanned_until_an_index_is_ready(db: Any) -> None:
    def run_queries(books: Any) -> list[Any]:
        ada = books._p_jar.root["authors"]["Ada"]
        return [
            numbers(books.find(tags="python", author=ada).order_by("-published")[:5]),
            books.find(tags=None).count(),
            books.find(author=not_(ada)).order_by("title").first().isbn,
            sorted(numbers(books.search("title 0007"))),
        ]

    with db.transaction() as connection:
        books = connection.root["new"] = Collection(
            Book, key="isbn", indexes=["author", "published", "title", each("tags")], text=["title"]
        )
        old = connection.root["books"]
        books.update(connection.root["books"].find(isbn=below(200)))
        before = run_queries(books)
        books._indexes = {name: index._replace(is_ready=False) for name, index in books._indexes.items()}
        assert "objects" in books.find(title="").explain()
        assert run_queries(books) == before
        assert old.find(isbn=7).one() in books
        connection.abort()


def test_query_does_not_call_repr_on_values(books: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """An object's repr may load many other objects."""
    ada = books[0].author
    monkeypatch.setattr(Author, "__repr__", lambda self: pytest.fail("repr() must not be called"))
    assert books.find(author=one_of(ada, None)).find(author=not_(None)).order_by("title").count() == 100


def test_long_value_lists_are_truncated_in_repr(books: Any) -> None:
    assert "one_of(0, 1, 2, 3, 4, ...)" in books.find(isbn=one_of(range(1000))).explain()
