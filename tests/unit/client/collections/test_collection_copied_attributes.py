"""Copying attributes between objects cannot corrupt their index state."""

import copy

import pytest
import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, StillReferred, each

from tests.unit.client.collections.library import Author, Book


def copy_by_setattr(target, state):
    for name, value in state.items():
        setattr(target, name, value)


def copy_by_update(target, state):
    target._p_activate()
    target.__dict__.update(state)
    target._p_changed = True


def copy_by_setstate(target, state):
    target._p_activate()
    target.__setstate__(state)
    target._p_changed = True


@pytest.fixture(params=[copy_by_setattr, copy_by_update, copy_by_setstate])
def copy_into(request):
    return request.param


@pytest.fixture
def db():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            authors = connection.root["authors"] = Collection(Author, key="name")
            books = connection.root["books"] = Collection(
                Book, key="isbn", indexes=["title", "author", each("tags")], protects=["author"]
            )
            authors.add(Author("Bob"))
            books.add(Book(1, "one", authors.add(Author("Ada")), tags=PersistentList("a")))
            books.add(Book(2, "two", tags=PersistentList("b")))
        yield db
        with db.transaction() as connection:
            connection.cache.minimize()
            assert connection.root["books"].check() == connection.root["authors"].check() == []


def isbns(db, **conditions):
    return db.run(lambda connection: sorted(book.isbn for book in connection.root["books"].find(**conditions)))


def test_index_state_is_not_among_the_attributes(db):
    with db.transaction() as connection:
        book = connection.root["books"][1]
        for _ in range(2):
            for obj in (book, book.author, book.tags):
                assert not [name for name in obj.__getstate__() if name.startswith("__")]
            book.title = "changed"
            connection.savepoint()


def test_attributes_of_another_member(db, copy_into):
    with db.transaction() as connection:
        books = connection.root["books"]
        copy_into(books[1], books[2].__getstate__() | {"isbn": 1})
    assert (isbns(db, title="one"), isbns(db, title="two"), isbns(db, tags="b")) == ([], [1, 2], [1, 2])
    assert db.run(lambda connection: connection.root["books"].discard(1))


def test_earlier_raw_state_of_the_same_member(db, copy_into):
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        connection.root["books"][1].title = "changed"
    with db.transaction() as connection:
        book = connection.root["books"][1]
        copy_into(book, connection.oldstate(book, tid))
    assert (isbns(db, title="one"), isbns(db, title="changed")) == ([1], [])


def test_attributes_copied_into_a_member_that_was_just_added(db, copy_into):
    with db.transaction() as connection:
        book = connection.root["books"].add(Book(3))
        copy_into(book, Book(3, "three").__getstate__())
        book._p_changed = False  # A new object is stored regardless.
    assert isbns(db, title="three") == [3]


def test_state_of_another_indexed_list(db, copy_into):
    with db.transaction() as connection:
        books = connection.root["books"]
        copy_into(books[1].tags, books[2].tags.__getstate__())
    assert isbns(db, tags="b") == [1, 2]


def test_a_protected_object_stays_protected(db, copy_into):
    with db.transaction() as connection:
        authors = connection.root["authors"]
        copy_into(authors["Ada"], authors["Bob"].__getstate__() | {"name": "Ada"})
    with db.transaction() as connection, pytest.raises(StillReferred):
        del connection.root["authors"]["Ada"]


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_a_copy_is_a_member_only_when_added(db, duplicate):
    with db.transaction() as connection:
        connection.root["copy"] = duplicate(connection.root["books"][2])
        connection.root["copy"].isbn = 3
    assert isbns(db, tags="b") == [2]
    with db.transaction() as connection:
        connection.root["books"].add(connection.root["copy"])
    assert isbns(db, tags="b") == [2, 3]


def test_index_state_of_unloaded_objects_is_released(db):
    with db.transaction() as connection:
        connection.root["books"].update(Book(number) for number in range(3, 500))
        connection.savepoint()
        connection.cache.minimize()
        connection.root["books"][7].title = "seven"
        assert len(connection.index_state.by_oid) < 10
    assert isbns(db, title="seven") == [7]


class WithSlot(Persistent):
    __slots__ = ("secret",)


class Mixed(WithSlot):
    def __init__(self, number):
        self.number = self.secret = number


@pytest.mark.integration
def test_undo_reindexes_a_member_that_also_has_slots(tmp_path):
    with (
        open_database(f"embedded:{tmp_path}/db") as db,
        db.connect(transaction.TransactionManager()) as connection,
    ):
        items = connection.root["items"] = Collection(Mixed, key="number")
        items.add(Mixed(1))
        connection.transaction_manager.commit()
        items[1].number = 2
        connection.transaction_manager.commit()
        db.undo(db.storage.lastTransaction())
        connection.sync()
        assert (1 in items, 2 in items, items.check()) == (True, False, [])
