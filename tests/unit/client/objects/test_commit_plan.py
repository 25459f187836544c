"""A commit is checked before it is sent, and an operation that fails half-way leaves nothing incomplete."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from io import BytesIO
from unittest.mock import Mock

import pytest
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.client import CannotBeStored, ConflictError, StateLoadError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.client.collections.indexing import maintenance
from raftstorage.client.objects.export import END
from raftstorage.client.objects.history import revert
from ZODB.POSException import InvalidObjectReference, POSError, StorageError

from tests.unit.client.collections.library import Book


@pytest.fixture
def db():
    with open_database("memory:", strict=True) as db:
        with db.transaction() as connection:
            connection.root.books = Collection(Book, key="isbn", indexes=["price"])
            connection.root.books.add(Book(1, price=1))
        yield db


def test_nothing_is_sent_if_a_later_object_cannot_be_pickled(db, monkeypatch):
    monkeypatch.setattr(db.storage, "store", mock_store := Mock())
    with pytest.raises(CannotBeStored), db.transaction() as connection:
        connection.root.new = PersistentMapping(value=lambda: None)
    mock_store.assert_not_called()


def test_an_import_that_lacks_an_object_cannot_commit(db):
    with pytest.raises(InvalidObjectReference, match="has no record"), db.transaction() as connection:
        connection.root.parent = PersistentMapping(child=PersistentMapping())
        connection.export(connection.root.parent, file := BytesIO())
        first_end = 20 + int.from_bytes(file.getvalue()[12:20])
        connection.root.copy = connection.import_(BytesIO(file.getvalue()[:first_end] + END))


def test_weak_references_are_kept_by_copy_and_may_dangle_after_an_import(db):
    with db.transaction() as connection:
        root, child = connection.root, PersistentMapping()
        root.parent = PersistentMapping(child=child, inside=WeakRef(child), outside=WeakRef(root.books))
        connection.add(root.parent)
        root.copy = connection.copy(root.parent)
        connection.export(root.parent, file := BytesIO())
        root.imported = connection.import_(BytesIO(file.getvalue()))
    with db.transaction() as connection:
        root = connection.root
        assert root.copy["inside"]() is root.copy["child"] is not root.parent["child"]
        assert root.copy["outside"]() is root.books
        assert root.imported["outside"]() is None


def test_a_copy_in_another_database_refers_weakly_to_the_first():
    databases = {}
    with (
        open_database("memory:", databases=databases, database_name="a") as db,
        open_database("memory:", databases=databases, database_name="b"),
        db.transaction() as connection,
    ):
        connection.root.parent = PersistentMapping(outside=WeakRef(connection.root()))
        connection.flush()
        assert connection.get_connection("b").copy(connection.root.parent)["outside"]() is connection.root()


def test_no_commit_follows_a_failed_write_to_the_savepoint_file(db, monkeypatch):
    with pytest.raises(StorageError, match="temporary file"), db.transaction() as connection:
        connection.root.value = 1
        with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):
            patch.setattr(tempfile.SpooledTemporaryFile, "write", Mock(side_effect=OSError("disk full")))
            connection.flush()


def test_a_revert_that_fails_while_indexing_changes_nothing(db, monkeypatch):
    before = db.storage.lastTransaction()
    with db.transaction() as connection:
        connection.root.books[1].price = 2
    monkeypatch.setattr(revert, "_index_reverted", Mock(side_effect=TimeoutError))
    with db.at(before) as past, db.transaction() as connection, pytest.raises(TimeoutError):
        connection.revert(past.root.books[1])
    with db.transaction() as connection:
        assert connection.root.books.find(price=2).one().price == 2


def test_a_value_that_one_collection_rejects_reaches_no_other_index(db):
    with db.transaction() as connection:
        books = connection.root.books
        connection.root.shelves = Collection(Book, indexes=["shelf"])
        book = connection.root.shelves.add(books[1])
        book.price, book.shelf = 2, object()
        with pytest.raises(TypeError):
            books.find(price=2).count()
        book.price, book.shelf = 1, None
        assert books.check() == []


def test_strict_mode_refuses_a_member_that_is_missing_from_an_index(db, monkeypatch):
    monkeypatch.setattr(maintenance, "_collect_missing_entries", Mock())
    with pytest.raises(POSError, match="index price is missing 2"), db.transaction() as connection:
        connection.root.books[1].price = 2


def test_a_repair_is_not_dropped_by_an_index_conflict(db):
    with pytest.raises(ConflictError), db.transaction() as connection:
        books = connection.root.books
        books.repair_member(books[1])
        books.add(Book(2))
        db.run(lambda other: other.root.books.update(map(Book, range(10, 200))))


def test_a_tree_whose_only_leaf_lost_its_state_is_refused():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            tree = connection.root.tree = OOBTree({key: key for key in range(40)})
            connection.savepoint()
            for key in range(15, 40):
                del tree[key]
            connection.savepoint()
            connection.cache.minimize()
            tree._p_activate()
            connection.abort()
        with pytest.raises(StateLoadError, match="lost its state"), db.transaction() as connection:
            connection.root.tree = tree


@pytest.mark.integration
def test_pure_python_btrees_merge_unless_the_application_calls_read_current():
    script = """
import raftstorage.client
from BTrees.OOBTree import OOBTree

with raftstorage.client.open("memory:") as db:
    db.run(lambda connection: setattr(connection.root, "tree", OOBTree({0: 0})))
    for key in (1, 3):
        try:
            with db.transaction() as connection:
                if key == 3:
                    connection.readCurrent(connection.root.tree)
                connection.root.tree[key] = 0
                db.run(lambda other: other.root.tree.insert(key + 1, 0))
            print("merged")
        except raftstorage.client.ReadConflictError:
            print("conflict")
"""
    output = subprocess.check_output(
        [sys.executable, "-c", script], env=os.environ | {"PURE_PYTHON": "1"}, text=True
    )
    assert output.split() == ["merged", "conflict"]
