"""How conditions interpret times, tuples and the single argument of `one_of`."""

from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from BTrees.OOBTree import OOTreeSet
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, above, at_most, below, between, not_, one_of

from tests.unit.client.collections.library import Book

DAY = date(2026, 10, 25)
MIDNIGHT = datetime(2026, 10, 25, tzinfo=UTC)
SECOND_HALF_PAST_TWO = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
TIMES = [MIDNIGHT + timedelta(minutes=minutes) for minutes in (-1, 30, 90, 1439, 1440)]


@pytest.fixture
def connection():
    with open_database("memory:") as db, db.transaction() as connection:
        yield connection


@pytest.fixture(params=[{}, {"indexes": ["shelf"]}, {"unique": ["shelf"]}], ids=["scan", "index", "unique"])
def matching(request, connection):
    """Return a function that stores values and returns the positions of those that meet a condition."""

    def matching(values, condition):
        books = connection.root["books"] = Collection(Book, **request.param)
        books.update(Book(number, shelf=value) for number, value in enumerate(values))
        return sorted(book.isbn for book in books.find(shelf=condition))

    return matching


@pytest.mark.parametrize("wrap", [lambda time: time, lambda time: ("a", time), lambda time: ("a", (1, time))])
def test_times_mean_the_same_inside_a_tuple(matching, wrap):
    values = list(map(wrap, TIMES))
    assert matching(values, wrap(SECOND_HALF_PAST_TWO)) == [2]
    assert matching(values, wrap(SECOND_HALF_PAST_TWO.replace(fold=0))) == [1]
    assert matching(values, at_most(wrap(SECOND_HALF_PAST_TWO))) == [0, 1, 2]
    assert matching(values, wrap(DAY)) == matching(values, between(wrap(DAY), wrap(DAY))) == [1, 2, 3]
    assert (matching(values, below(wrap(DAY))), matching(values, above(wrap(DAY)))) == ([0], [4])


def test_a_key_lookup_respects_fold(connection):
    books = connection.root["books"] = Collection(Book, key="published")
    books.update(Book(number, published=time) for number, time in enumerate(TIMES))
    assert books[SECOND_HALF_PAST_TWO].isbn == 2


def test_a_single_tuple_matches_itself_or_its_elements(matching):
    values = [("A", 1), "A", 1, ("A", 2), ()]
    assert matching(values, one_of(("A", 1))) == [0, 1, 2]
    assert matching(values, not_(one_of(("A", 1)))) == [3, 4]
    assert matching(values, one_of([("A", 1)])) == [0]
    assert matching(values, one_of(())) == [4]


def test_an_empty_tuple_is_not_a_type_error(connection):
    books = connection.root["books"] = Collection(Book, indexes=["title"])
    books.add(Book(1, "one"))
    assert (books.find(title=one_of(())).count(), books.find(title=not_(one_of(()))).count()) == (0, 1)


@pytest.mark.parametrize(
    ("cls", "expected"), [(PersistentMapping, [0]), (PersistentList, [0, 1]), (OOTreeSet, [0, 1])]
)
def test_a_single_persistent_container(connection, cls, expected):
    container = cls({"a": 1})
    books = connection.root["books"] = Collection(Book, indexes=["shelf"])
    connection.add(container)  # a list without an oid would be taken for a forgotten each()
    books.update([Book(0, shelf=container), Book(1, shelf="a"), Book(2, shelf="b")])
    connection.savepoint()
    assert sorted(book.isbn for book in books.find(shelf=one_of(container))) == expected
