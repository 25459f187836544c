"""Lookups and queries see every change of their transaction, without examining all changed members each time."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, collection, each
from raftstorage.client.collections.query import cursor
from raftstorage.client.objects.changes import change_watcher

from tests.unit.client.collections.library import Book

MEMBERS = 30


@pytest.fixture(params=[0, 1000], ids=["watched", "unwatched"])
def connection(request, monkeypatch):
    monkeypatch.setattr(change_watcher, "MAX_UNWATCHED_OBJECTS", request.param)
    with open_database("memory:", strict=True) as db, db.connect(transaction.TransactionManager()) as connection:
        connection.root.books = Collection(Book, key="isbn", indexes=["price", each("tags")])
        connection.root.books.update(Book(isbn, price=0, tags=PersistentList()) for isbn in range(MEMBERS))
        connection.transaction_manager.commit()
        yield connection
        connection.abort()


@pytest.mark.parametrize("connection", [0], indirect=True)
@pytest.mark.parametrize(
    "fetch",
    [
        lambda books, isbn: books[0] and books[isbn],
        lambda books, isbn: books.get(-1 - isbn) or books.add(Book(-1 - isbn)),
        lambda books, isbn: books.find(isbn=isbn).one(),
        lambda books, isbn: list(books.find())[isbn],
    ],
    ids=["key", "missing key", "find", "long result"],
)
def test_the_work_does_not_grow_with_earlier_changes(connection, fetch, monkeypatch):
    counts, state_of = [], collection.state_of

    def count_state_of(obj):
        counts[-1] += 1
        return state_of(obj)

    for module in (collection, cursor):
        monkeypatch.setattr(module, "state_of", count_state_of)
    for isbn in range(MEMBERS):
        counts.append(0)
        fetch(connection.root.books, isbn).price = 5
    assert 0 < counts[-1] <= counts[2]


def test_a_changed_member_is_stored_with_later_changes_to_its_plain_list(connection):
    book = connection.root.books[1]
    book.price = 5
    assert connection.root.books.find(price=5).one() is book
    connection.cache.minimize()
    book.notes.append("late")
    connection.transaction_manager.commit()
    assert book._p_status == "ghost"
    assert (book.price, book.notes) == (5, ["late"])


def test_lookups_and_queries_leave_members_marked_as_changed(connection):
    books = connection.root.books
    book = books[1]
    book.price = 5
    book.tags.append("new")
    assert (books[2].price, books.get(-1), len(list(books))) == (0, None, MEMBERS)
    assert book._p_changed and book.tags._p_changed


@pytest.mark.parametrize("is_new", [False, True])
def test_queries_see_changes_to_the_plain_list_of_an_unsaved_member(connection, is_new):
    books = connection.root.books
    book = books.add(Book(-1)) if is_new else books[1]
    book.tags = []
    assert len(list(books)) == len(books)
    book.tags.append("indexed")
    book.notes.append("scanned")
    assert books.find(tags="indexed").one() is books.find(notes="scanned").one() is book


@dataclass
class AlwaysEqual(Persistent):
    pass


class Incomparable:
    __hash__ = None

    def __eq__(self, other):
        raise ValueError("ambiguous")


def test_changes_are_found_whatever_the_values_consider_equal(connection):
    books = connection.root.books
    for shelf in (None, None, Incomparable()):
        books[1].shelf = shelf
        books[2].price = price = AlwaysEqual()
        connection.add(price)
        assert books.find(price=price).count() == 1


def test_a_value_may_return_after_another_was_indexed_between_queries(connection):
    books = connection.root.books
    book = books[1]
    book.price = 5
    assert books.find(price=5).count() == 1
    books.remove(book)
    book.price = 6
    books.add(book).price = 5
    assert books.find(price=5).count() == 1


def test_a_loop_sees_the_initial_state_of_a_member_that_it_changed(connection):
    books, seen = connection.root.books, 0
    for _ in books.find(title=""):
        books[MEMBERS - 1].title = "changed"
        seen += 0 in books
    assert seen == MEMBERS


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_invalidating_an_indexed_change_restores_the_indexes(connection, is_reloaded):
    books = connection.root.books
    book = books[1]
    book.isbn, book.price = 100, 5
    assert books.find(price=5).count() == 1
    book._p_invalidate()
    if is_reloaded:
        book._p_activate()
    connection.transaction_manager.commit()
    assert (books.check(), books[1].price) == ([], 0)


def test_random_changes_match_a_scan(connection, rng):
    books = connection.root.books
    objects, savepoint = list(books), None
    # Each object has keys of its own, so that discarding a change cannot create a duplicate.
    for _ in range(1500):
        position, value = rng.randrange(6), rng.randrange(3)
        book, key = objects[position], position + 100 * value
        match rng.choices(range(12), [6, 6, 6, 6, 2, 4, 10, 10, 2, 1, 1, 1])[0]:
            case 0:
                book.isbn = key
            case 1:
                book.price = value
            case 2:
                book.tags[:] = [value]
            case 3:
                rng.choice([book, book.tags])._p_invalidate()
            case 4:
                books.discard(book)
            case 5:
                books.add(book)
            case 6:
                assert books.get(key) is (book if book in books and book.isbn == key else None)
            case 7:
                by_price, by_tag = set(books.find(price=value)), set(books.find(tags=value))
                assert by_price == {each for each in objects if each in books and each.price == value}
                assert by_tag == {each for each in objects if each in books and value in each.tags}
            case 8:
                connection.cache.minimize()
            case 9:
                savepoint = connection.savepoint()
            case 10 if savepoint is not None:
                savepoint.rollback()
            case 11:
                rng.choice([connection.transaction_manager.commit, connection.abort])()
                savepoint = None
                assert books.check() == []
