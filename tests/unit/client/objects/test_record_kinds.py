"""Collections are recognized by their class: subclasses count, and objects that hold a collection do not."""

from __future__ import annotations

import pytest
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.client import ConflictError, StateLoadError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection

from tests.unit.client.collections.library import Book


class Shelf(Collection):
    class Nested(Collection):
        pass


class Lookalike(Persistent):
    _of = _trees = update_indexes = _require_unindexed = None


@pytest.fixture(params=[Shelf, Shelf.Nested])
def db(request):
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root.books = request.param(Book, key="isbn", indexes=["price"])
            connection.root.books.add(Book(1, price=1))
        yield db


def test_the_copy_of_a_subclass_has_its_own_members(db):
    with db.transaction() as connection:
        connection.copy(connection.root.books)[1].price = 2
        assert connection.root.books[1].price == 1


def test_the_declaration_of_a_subclass_cannot_be_undone(db):
    db.run(lambda connection: connection.root.books.declare(key="isbn"))
    with pytest.raises(UndoError, match="declaration"):
        db.undo(db.storage.lastTransaction())


def test_an_index_conflict_does_not_drop_the_indexes_of_a_new_subclass(db):
    with pytest.raises(ConflictError), db.transaction() as connection:
        connection.root.books.add(Book(2))
        connection.root.new = Shelf(Book, key="isbn")
        db.run(lambda other: other.root.books.update(map(Book, range(10, 200))))


@pytest.mark.parametrize("db", [Shelf], indirect=True)
def test_a_member_cannot_be_changed_without_the_class_of_its_collection(db):
    oid = db.run(lambda connection: connection.root.books[1]._p_oid)
    with db.transaction():  # occupies the connection that has loaded the class
        db.classes.add_renames({f"{__name__}.Shelf": "missing.Shelf"})
        with pytest.raises(StateLoadError, match="cannot update the indexes"), db.transaction() as connection:
            connection.get(oid).price = 2


def test_the_holder_of_a_collection_is_an_ordinary_object(db):
    with db.transaction() as connection:
        holder = connection.root.holder = OOBTree({"a": Collection(Book)})
        connection.add(holder)
        assert list(connection.copy(holder)) == ["a"]
    db.run(lambda connection: connection.root.holder.insert("b", 1))
    db.undo(db.storage.lastTransaction())
    assert db.run(lambda connection: list(connection.root.holder)) == ["a"]


def test_attribute_names_do_not_make_a_collection(db):
    with db.transaction() as connection:
        connection.root.other = Lookalike()
        assert connection.root.other._p_jar is None
