"""Indexes that other writers or a changed class have made stale are detected, and can be repaired."""

import math
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from enum import Enum

import pytest
import transaction
import ZODB
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, ConflictError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, each
from raftstorage.client.collections.indexing import maintenance
from raftstorage.client.memory.storage import MemoryStorage
from raftstorage.client.objects.indexes.audit import IndexMismatch
from zc.zlibstorage import ZlibStorage
from ZODB.FileStorage import FileStorage
from ZODB.POSException import StorageTransactionError

from tests.unit.client.collections.invoices import Thing


def commit(connection):
    connection.transaction_manager.commit()
    return connection.db().storage.lastTransaction()


def add_things(connection, cls=Thing):
    things = connection.root.things = Collection(cls, key="n", indexes=["size", each("tags")], text=["title"])
    things.update(cls(n=n, size=n, tags=PersistentList(["old"]), title="old") for n in range(3))
    return things


@pytest.mark.integration
def test_changes_through_zodb_on_another_storage_are_reported(tmp_path):
    path = str(tmp_path / "Data.fs")
    with open_database(FileStorage(path)) as db:
        db.run(add_things)
        start = db.storage.lastTransaction()
    zodb, tids = ZODB.DB(path), []
    for change in (lambda thing: setattr(thing, "size", 9), lambda thing: thing.tags.clear(), lambda thing: 0):
        with zodb.transaction() as connection:
            thing = connection.root.things[len(tids)]
            thing.note = change(thing)
        tids.append(zodb.lastTransaction())
    zodb.close()
    with open_database(FileStorage(path)) as db, db.transaction() as connection:
        things = connection.root.things
        found = [" ".join(things.check(since)) for since in (start, *tids)]
        assert [("size" in text, "tags" in text) for text in found[:2]] == [(True, True), (False, True)]
        assert found[2:] == ["", ""]
        things.rebuild()
        assert things.check(start) == []


class Colour(Enum):
    RED, BLUE = 1, 2


def add_varied_things(connection):
    names = ["size", ("due", "colour"), "friend", each("tags"), each("labels"), each("scores")]
    things = connection.root.things = Collection(Thing, key="n", indexes=names, text=["title"])
    values = {"size": math.nan, "due": datetime(2020, 1, 1, tzinfo=UTC), "colour": Colour.RED, "title": "old"}
    containers = {"tags": PersistentList("a"), "labels": set("abcdefgh"), "scores": PersistentMapping(a=1)}
    things.add(Thing(n=0, friend=Thing(n=1), **values, **containers))


ZODB_CHANGES = {
    "a key": (True, lambda thing: setattr(thing, "n", 5)),
    "a deleted attribute": (True, lambda thing: delattr(thing, "size")),
    "a date": (True, lambda thing: setattr(thing, "due", datetime(2021, 1, 1, tzinfo=UTC))),
    "an enum": (True, lambda thing: setattr(thing, "colour", Colour.BLUE)),
    "a reference": (True, lambda thing: setattr(thing, "friend", Thing(n=1))),
    "text": (True, lambda thing: setattr(thing, "title", "new")),
    "a set": (True, lambda thing: setattr(thing, "labels", {"a"})),
    "a list's items": (True, lambda thing: thing.tags.append("b")),
    "a mapping's keys": (True, lambda thing: thing.scores.update(b=1)),
    "a mapping's values": (False, lambda thing: thing.scores.update(a=2)),
    "another attribute": (False, lambda thing: setattr(thing, "note", "__indexed__")),
    "a referenced object": (False, lambda thing: setattr(thing.friend, "n", 2)),
    "an equal set": (False, lambda thing: setattr(thing, "labels", set("hgfedcba"))),
}


@pytest.mark.parametrize(
    "open_storage",
    [
        lambda path: MemoryStorage(),
        pytest.param(lambda path: ClientStorage(f"embedded:{path}"), marks=pytest.mark.integration),
        pytest.param(lambda path: ZlibStorage(ClientStorage(f"embedded:{path}")), marks=pytest.mark.integration),
    ],
)
def test_zodb_can_change_only_what_no_index_covers(tmp_path, open_storage):
    with open_database(storage := open_storage(tmp_path)) as db:
        db.run(add_varied_things)
        zodb, refused = ZODB.DB(storage), {}
        for name, (_, change) in ZODB_CHANGES.items():
            connection = zodb.open(transaction.TransactionManager())
            change(connection.root.things[0])
            try:
                commit(connection)
                refused[name] = False
            except StorageTransactionError as error:
                connection.transaction_manager.abort()
                refused[name] = "open()" in str(error)
            connection.close()
        assert refused == {name: is_refused for name, (is_refused, _) in ZODB_CHANGES.items()}


@pytest.mark.integration
@pytest.mark.parametrize("later", ["a new member", "a new index", "a new index that is undone too"])
def test_an_undo_through_zodb_leaves_no_member_out_of_an_index(tmp_path, later):
    location = f"embedded:{tmp_path}"
    with open_database(location) as db, closing(ZODB.DB(ClientStorage(location))) as zodb:
        with db.transaction() as connection:
            connection.root.things = Collection(Thing, key="n")
            connection.root.things.update(Thing(n=n, size=n) for n in range(3))
        with db.transaction() as connection:
            connection.root.things.remove(connection.root.things[1])
        undone = [db.storage.lastTransaction()]
        if later == "a new member":
            db.run(lambda connection: connection.root.things.add(Thing(n=7, size=7)))
        else:
            db.run(lambda connection: connection.root.things.declare(key="n", indexes=["size"]))
            db.run(lambda connection: connection.root.things.rebuild())
        if later == "a new index that is undone too":
            undone = [each.tid for each in db.undo_log() if each.tid >= undone[0]]
        manager = transaction.TransactionManager()
        zodb.undoMultiple(undone, manager.get())
        if later == "a new index":
            with pytest.raises(UndoError, match="raftstorage undo"):
                manager.commit()
            manager.abort()
            db.undo(*undone)
        else:
            manager.commit()
        with db.transaction() as connection:
            assert connection.root.things.find(size=1).one().n == 1
            assert connection.root.things.check() == []


def test_a_tool_can_rename_the_classes_in_a_member(connection):
    add_varied_things(connection)
    commit(connection)
    oid, storage = connection.root.things[0]._p_oid, connection.db().storage
    record, serial = connection.load(oid)
    renamed = record.replace(b"\nThing\n", b"\nItem\n").replace(b"\nColour\n", b"\nColor\n")
    storage.tpc_begin(metadata := ZODB.Connection.TransactionMetaData())
    storage.store(oid, serial, renamed, "", metadata)
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert storage.load(oid)[0] == renamed != record


def test_the_advice_after_an_untracked_change_repairs_the_query(connection):
    things = add_things(connection)
    things.add(thing := Thing(n=9, size=9, tags=["plain"], title="old"))
    commit(connection)
    thing.tags.append("new")
    with pytest.raises(LookupError, match="set _p_changed = True"):
        list(things.find(tags="plain"))
    thing._p_changed = True
    assert list(things.find(tags="plain")) == list(things.find(tags="new")) == [thing]


class Converted(Thing):
    converts = False

    def __setstate__(self, state):
        changes = {"size": 7, "tags": ["new"], "title": "new"} if self.converts else {}
        super().__setstate__(state | changes)


@pytest.mark.parametrize(
    "query",
    [
        lambda things: things.find(size=1).first(),
        lambda things: list(things.find(tags="old")),
        lambda things: list(things.search("old")),
        lambda things: things.find().order_by("size").page(2).items,
        lambda things: things.find(size=1).values("n"),
    ],
)
def test_a_hit_that_contradicts_its_index_raises(connection, monkeypatch, query):
    things = add_things(connection, Converted)
    commit(connection)
    query(things)
    monkeypatch.setattr(Converted, "converts", True)
    connection.cache.minimize()
    for _ in range(2):
        with pytest.raises(LookupError, match=r"rebuild\(\)"):
            query(things)
    assert len(list(things)) == len(list(things.find(n=1))) + 2  # answers that are right stay available
    things.rebuild()
    connection.sync()
    query(things)
    assert things.find(size=7).count() == 3


class Task(Persistent):
    size = tags = title = None


class Chore(Task):
    size = tags = title = None


@pytest.mark.parametrize("cls", [Task, Chore])
@pytest.mark.parametrize("index", ["size", ("size", "title")])
def test_queries_agree_with_a_new_class_default(connection, monkeypatch, cls, index):
    tasks = connection.root.tasks = Collection(Task, indexes=[index, each("tags")], text=["title"])
    tasks.add(cls())
    commit(connection)
    for name, value in {"size": 0, "tags": ("new",), "title": "new"}.items():
        monkeypatch.setattr(cls, name, value)
    for _ in ("before", "after"):
        (task,) = tasks
        counts = [query.count() for query in (tasks.find(size=0), tasks.find(tags="new"), tasks.search("new"))]
        assert (counts, tasks.find().distinct("size")) == ([task.size == 0] * 3, [task.size])
        tasks.rebuild()
        connection.sync()
    assert "scanning" not in tasks.find(size=0, tags="new").explain()


@pytest.mark.parametrize("path", ["undo", "replay"])
def test_the_audit_refuses_wrong_entries(connection, monkeypatch, path):
    """A defect of the index code is simulated by a mock that removes no entries."""
    things, db = add_things(connection), connection.db()
    commit(connection)
    things[0].size = 9
    if path == "undo":
        tid = commit(connection)
    else:
        db.run(lambda other: other.root.things.update(Thing(n=n, size=n) for n in range(10, 200)))
        things.find(size=9).count()
    monkeypatch.setattr(maintenance, "_remove_entries", lambda *_: None)
    with pytest.raises(UndoError if path == "undo" else ConflictError, match="would be inconsistent"):
        db.undo(tid) if path == "undo" else commit(connection)


def test_the_audit_refuses_a_raw_record_but_ignores_older_damage(connection):
    things = add_things(connection)
    commit(connection)
    oid, storage = things[0]._p_oid, connection.db().storage

    def rename(old, new):
        record, serial = connection.load(oid)
        connection.changes().flush()
        connection.changes().put(oid, record.replace(old, new), None, serial)
        connection.invalidate([oid])
        commit(connection)

    with pytest.raises(IndexMismatch, match="would be inconsistent"):
        rename(b"old", b"new")
    connection.abort()
    record, serial = connection.load(oid)
    storage.tpc_begin(metadata := ZODB.Connection.TransactionMetaData())
    metadata.maintains_indexes = True
    storage.store(oid, serial, record.replace(b"old", b"new"), "", metadata)
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    connection.sync()
    rename(b"new", b"new")


class Stock(Thing):
    def _p_resolveConflict(self, old, theirs, ours):
        return {**ours, "size": theirs["size"] + ours["size"] - old["size"]}


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["wrapper", "FileStorage"])
def test_no_storage_merges_index_state(tmp_path, kind):
    location = str(tmp_path / "db")
    storage = ZlibStorage(ClientStorage(f"embedded:{location}")) if kind == "wrapper" else FileStorage(location)
    with open_database(storage) as db, db.connect(transaction.TransactionManager()) as connection:
        things = connection.root.things = Collection(Stock, indexes=["size"])
        stock = connection.root.stock = things.add(Stock(size=0))
        commit(connection)
        stock.size = 0
        db.run(lambda other: setattr(other.root.stock, "size", 5))
        with pytest.raises(ConflictError):
            commit(connection)
        connection.abort()


def test_zodb_cannot_store_a_new_collection_that_has_members(tmp_path):
    zodb = ZODB.DB(FileStorage(str(tmp_path / "Data.fs")))
    with pytest.raises(TypeError, match=r"raftstorage\.client\.open"), zodb.transaction() as connection:
        add_things(connection)
    with zodb.transaction() as connection:
        assert not connection.root()
        connection.root.things = Collection(Thing)
    zodb.close()


def remove_book(root):
    del root.books[1]


def add_book(root, n=7, title="new"):
    root.books.add(Thing(n=n, title=title, size=1, author=None))


def index_sizes(root):
    root.books.declare(key="n", unique=["title"], indexes=["author", "size"], protects=["author"])


def clear_author(root):
    root.books[1].author = None


@pytest.mark.parametrize(
    ("undone", "later", "is_refused"),
    [
        ([remove_book], None, False),
        ([add_book], None, False),
        ([clear_author, remove_book], None, False),
        ([remove_book], add_book, False),
        ([add_book], remove_book, False),
        ([lambda root: root.books.declare(key="n")], None, False),
        ([lambda root: root.books.declare(key="n")], add_book, True),
        ([remove_book], index_sizes, True),
        ([remove_book], lambda root: add_book(root, title="book 1"), True),
        ([remove_book], lambda root: root.authors.remove("ada"), True),
        ([clear_author], lambda root: root.authors.remove("ada"), True),
    ],
)
def test_an_undo_on_another_storage_is_right_or_refused(tmp_path, undone, later, is_refused):
    with open_database(FileStorage(str(tmp_path / "Data.fs"))) as db:
        with db.transaction() as connection:
            authors = connection.root.authors = Collection(Thing, key="name")
            ada = authors.add(Thing(name="ada"))
            books = Collection(Thing, key="n", unique=["title"], indexes=["author"], protects=["author"])
            connection.root.books = books
            books.update(Thing(n=n, title=f"book {n}", size=1, author=ada if n == 1 else None) for n in range(4))
        tids = []
        for change in undone:
            db.run(lambda connection, change=change: change(connection.root))
            tids.insert(0, db.storage.lastTransaction())
        if later is not None:
            db.run(lambda connection: later(connection.root))
        if later is index_sizes:
            db.run(lambda connection: connection.root.books.rebuild())
        last_tid = db.storage.lastTransaction()
        with pytest.raises(UndoError) if is_refused else nullcontext():
            db.undo(*tids)
        assert (db.storage.lastTransaction() == last_tid) == is_refused
        assert db.run(lambda connection: connection.root.books.check()) == []
