"""An undo restores members into the indexes that are currently declared."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from persistent.list import PersistentList
from raftstorage.client import ClientStorage, ConflictError, Database
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, StillReferred, each
from ZODB.tests.hexstorage import HexStorage

from tests.unit.client.collections.library import Author, Book

pytestmark = pytest.mark.integration


@pytest.fixture(params=["memory", "embedded"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    with open_database("memory:" if request.param == "memory" else f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            books = connection.root["books"] = Collection(Book, key="isbn")
            books.update(Book(number, price=number, tags=PersistentList(["a"])) for number in range(5))
        yield db
        with db.transaction() as connection:
            connection.cache.minimize()
            assert connection.root["books"].check() == []


def undo_last(db: Database) -> None:
    db.undo(db.undo_log(0, 1)[0].tid)


def test_a_collection_comes_back_with_its_members(db: Database) -> None:
    undo_last(db)
    with db.transaction() as connection:
        assert "books" not in connection.root
    undo_last(db)
    with db.transaction() as connection:
        books = connection.root["books"]
        assert [book.isbn for book in books] == [0, 1, 2, 3, 4]
        assert (len(books), books[3].price) == (5, 3)


def test_a_member_comes_back_to_an_index_that_was_declared_since(db: Database) -> None:
    with db.transaction() as connection:
        books = connection.root["books"]
        books[3].tags.append("b")
        books.remove(books[3])
    (removed,) = db.undo_log(0, 1)
    with db.transaction() as connection:
        connection.root["books"].declare(key="isbn", indexes=["price", each("tags")])
    with db.transaction() as connection:
        connection.root["books"].rebuild()
    db.undo(removed.tid)
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.find(price=3, tags="a").one() is books[3]
        assert books.find(tags="b").count() == 0
        books[3].price = 33
        books[3].tags.append("c")


@pytest.mark.parametrize("db", ["embedded"], indirect=True)
def test_undo_does_not_overwrite_a_concurrent_change(
    db: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The undo stores the member a second time, to add it to an index that was declared later."""
    with db.transaction() as connection:
        connection.root["books"][3].isbn = 30
    (changed,) = db.undo_log(0, 1)
    with db.transaction() as connection:
        connection.root["books"].declare(key="isbn", indexes=["price"])
    undo = db.storage.undo

    def undo_and_change_concurrently(*arguments: Any) -> Any:
        undone = undo(*arguments)
        with open_database(f"embedded:{tmp_path}/db") as other, other.transaction() as connection:
            connection.root["books"][30].blurb = "concurrent"
        return undone

    monkeypatch.setattr(db.storage, "undo", undo_and_change_concurrently)
    with pytest.raises(ConflictError):
        db.undo(changed.tid)
    with db.transaction() as connection:
        assert connection.root["books"][30].blurb == "concurrent"


def test_member_changes_made_by_a_rebuild_can_be_undone(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].declare(key="isbn", indexes=["price"])
    with db.transaction() as connection:
        connection.root["books"].rebuild()
    db.undo(db.undo_log(0, 2)[1].tid)
    with db.transaction() as connection:
        connection.root["books"][2].price = 22


def test_undo_of_a_shared_list_reindexes_all_its_members(db: Database) -> None:
    with db.transaction() as connection:
        books = connection.root["books"]
        books.declare(key="isbn", indexes=[each("tags")])
        books[1].tags = books[0].tags
    with db.transaction() as connection:
        connection.root["books"].rebuild()
    then = db.undo_log(0, 1)[0].tid
    with db.transaction() as connection:
        books = connection.root["books"]
        books[2].tags = books[0].tags
        books[0].tags.append("b")
    with db.at(then) as past, db.transaction() as connection:
        connection.revert(past.root["books"][0])
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.find(tags="b").count() == 0
        books[0].tags.append("c")
    with db.transaction() as connection:
        assert connection.root["books"].find(tags="c").count() == 3


def test_referenced_object_stays_protected_after_an_undo(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["authors"] = Collection(Author, key="name")
        connection.root["novels"] = Collection(Book, key="isbn", indexes=["author"], protects=["author"])
        connection.root["authors"].add(Author("Ada"))
    for number in range(2):
        with db.transaction() as connection:
            connection.root["novels"].add(Book(number, author=connection.root["authors"]["Ada"]))
    db.undo(db.undo_log(0, 2)[1].tid)
    with db.transaction() as connection:
        authors = connection.root["authors"]
        with pytest.raises(StillReferred):
            authors.remove(authors["Ada"])


@pytest.mark.parametrize("db", ["embedded"], indirect=True)
def test_undoing_a_change_of_a_list_conflicts_with_adding_its_owner(db, tmp_path, monkeypatch):
    with db.transaction() as connection:
        tagged = connection.root.tagged = Collection(Book, indexes=[each("tags")])
        connection.root.book = tagged.add(Book(9, tags=PersistentList()))
        tagged.remove(connection.root.book)
    db.run(lambda connection: connection.root.book.tags.append("new"))
    vote = db.storage.tpc_vote

    def add_and_vote(metadata):
        with open_database(f"embedded:{tmp_path}/db") as other:
            other.run(lambda connection: connection.root.tagged.add(connection.root.book))
        return vote(metadata)

    monkeypatch.setattr(db.storage, "tpc_vote", add_and_vote)
    with suppress(ConflictError):
        undo_last(db)
    assert db.run(lambda connection: (len(connection.root.tagged), connection.root.tagged.check())) == (1, [])


def test_undo_through_a_wrapper_that_encodes_records(tmp_path):
    with open_database(HexStorage(ClientStorage(f"embedded:{tmp_path}/db"))) as db:
        with db.transaction() as connection:
            connection.root.books = Collection(Book, key="isbn", indexes=["price"])
            connection.root.books.update(Book(number, price=number) for number in range(3))
        for change in (lambda books: books.remove(1), lambda books: setattr(books[2], "price", 9)):
            with db.transaction() as connection:
                change(connection.root.books)
            undo_last(db)
            with db.transaction() as connection:
                books = connection.root.books
                assert (books.find().distinct("price"), books.check()) == ([0, 1, 2], [])


@pytest.mark.parametrize("db", ["embedded"], indirect=True)
def test_undo_recomputes_the_indexes_after_a_conflict(db: Database, tmp_path: Path) -> None:
    with db.transaction() as connection:
        connection.root["books"][3].isbn = 30
    vote = db.storage.tpc_vote

    def vote_after_another_commit(metadata: Any) -> Any:
        if mock_vote.call_count == 1:
            with open_database(f"embedded:{tmp_path}/db") as other, other.transaction() as connection:
                connection.root["books"].update(Book(number) for number in range(100, 400))  # splits the leaf
        return vote(metadata)

    with mock.patch.object(db.storage, "tpc_vote", side_effect=vote_after_another_commit) as mock_vote:
        undo_last(db)
    assert mock_vote.call_count == 2
    with db.transaction() as connection:
        assert sorted(book.isbn for book in connection.root["books"]) == [*range(5), *range(100, 400)]
