"""A query never changes what is stored, whatever the flush thresholds are, and its memory stays bounded."""

import io
from collections import namedtuple
from contextlib import nullcontext, suppress
from copy import deepcopy
from datetime import UTC

import pytest
import transaction
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, InvalidFile, each, load_jsonl
from raftstorage.client.objects.indexes import update as index_update
from raftstorage.client.zodb import POSException

from tests.unit.client.collections.invoices import Thing
from tests.unit.client.collections.thresholds import each_threshold, set_thresholds

Unit = namedtuple("Unit", "name")


class Box:
    def __init__(self):
        self.items = []


def delete_matches(connection):
    scraps = connection.root.scraps
    scraps.update(Thing(n=n) for n in range(3))
    scraps.find().delete()


def revert(connection):
    with connection.db().at(connection.db().storage.lastTransaction()) as past:
        connection.revert(past.root.scraps)


def fail_load(connection):
    with pytest.raises(InvalidFile):
        load_jsonl(connection.root.things, io.StringIO('{"n": 90}\n{"n": 90}'), types={"n": int})


def fail_import(connection):
    with pytest.raises(POSException.ExportError):
        connection.import_(io.BytesIO(b"ZEXP"))


#: The calls that may flush the transaction without being asked to.
FLUSHES = {
    "query": lambda connection: connection.root.things.find(n=0).count(),
    "check": lambda connection: connection.root.things.check(),
    "delete": delete_matches,
    "export": lambda connection: connection.export(connection.root.scraps, io.BytesIO()),
    "copy": lambda connection: connection.copy(connection.root.scraps),
    "revert": revert,
    "load": lambda connection: load_jsonl(connection.root.scraps, io.StringIO('{"n": 1}'), types={"n": int}),
    "failed load": fail_load,
    "failed import": fail_import,
}
#: How to create a value that has a plain list, and how to get the list.
SHAPES = {
    "list": (list, lambda value: value),
    "in a dict": (lambda: {"a": []}, lambda value: value["a"]),
    "in a tuple": (lambda: (1, []), lambda value: value[1]),
    "in an instance": (Box, lambda value: value.items),
    "in a BTree": (lambda: OOBTree({"a": []}), lambda value: value["a"]),
    "in a PersistentList": (lambda: PersistentList([[]]), lambda value: value[0]),
}


@pytest.fixture
def connection():
    with open_database("memory:", cache_objects=1) as db, db.connect(transaction.TransactionManager()) as opened:
        opened.root.things = Collection(Thing, key="n", indexes=[each("tags")])
        opened.root.scraps = Collection(Thing, indexes=["n"])
        opened.transaction_manager.commit()
        yield opened
        opened.abort()


@each_threshold
@pytest.mark.parametrize("flush", FLUSHES)
@pytest.mark.parametrize("shape", SHAPES)
def test_later_changes_of_plain_lists_are_stored(connection, monkeypatch, shape, flush, threshold):
    set_thresholds(monkeypatch, threshold)
    (create, find_list), things = SHAPES[shape], connection.root.things
    things.update(Thing(n=n, value=create()) for n in range(2))
    connection.transaction_manager.commit()
    things.update(Thing(n=n, value=create()) for n in range(2, 6))
    find_list(things[0].value).append("x")  # reported only after the flush
    kept_lists, kept_value, kept_member = [find_list(things[n].value) for n in (1, 2)], things[3].value, things[4]
    for n in (6, 7):
        things.add(Thing(n=n, value=create()))
        FLUSHES[flush](connection)
    for found in (*kept_lists, *map(find_list, (kept_value, kept_member.value, things[5].value))):
        found.append("x")
    for n in (0, 1):
        (things[n].value if isinstance(things[n].value, Persistent) else things[n])._p_changed = True
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert [find_list(things[n].value) for n in range(6)] == [["x"]] * 6


@each_threshold
def test_a_query_sees_a_later_change_of_an_indexed_list(connection, monkeypatch, threshold):
    set_thresholds(monkeypatch, threshold)
    things = connection.root.things
    for n in range(5):
        thing = things.add(Thing(n=n, tags=[]))
        assert things.find(tags="x").count() == n
        thing.tags.append("x")


@each_threshold
def test_new_objects_can_be_added_again_after_an_abort(monkeypatch, threshold):
    set_thresholds(monkeypatch, threshold)
    new = [Thing(n=n, lines=[n]) for n in range(5)]
    with open_database("memory:") as db, db.transaction() as connection:
        for _ in range(2):
            connection.abort()
            things = connection.root.things = Collection(Thing, indexes=["n"])
            things.update(new)
            assert things.find(n=3).one().lines == [3]


@pytest.mark.parametrize("values", [{}, {"lines": []}], ids=["scalars", "plain list"])
def test_an_import_stores_its_writes_to_the_dict_of_a_new_member(connection, monkeypatch, values):
    monkeypatch.setattr(index_update, "MAX_UNFLUSHED_CHANGES", 150)
    things = connection.root.things
    for n in range(200):
        thing = things.add(Thing(n=n, **deepcopy(values)))
        count = things.find(n=0).count()
        vars(thing).update(count=count)
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert [thing.count for thing in things] == [1] * 200


@pytest.mark.parametrize("is_read_again", [False, True])
@pytest.mark.parametrize("preparation", ["none", "_p_activate"])
@pytest.mark.parametrize("size", [30, 200])
def test_a_write_to_the_dict_of_an_earlier_member_is_stored_or_refused(
    connection, monkeypatch, size, preparation, is_read_again
):
    monkeypatch.setattr(index_update, "MAX_UNFLUSHED_CHANGES", 20)
    things = connection.root.things
    members = [things.add(Thing(n=n)) for n in range(size)]
    things.find(n=-1).count()
    if preparation == "_p_activate":
        members[0]._p_activate()
    vars(members[0]).update(count=1)
    is_refused = size == 200 and preparation == "none"
    if is_read_again:
        with suppress(ValueError):
            assert members[0].count == 1
    with pytest.raises(ValueError, match="a query has unloaded") if is_refused else nullcontext():
        connection.transaction_manager.commit()
    connection.transaction_manager.abort()
    connection.cache.minimize()
    assert len(things) == 0 if is_refused else things[0].count == 1


def test_an_import_with_queries_keeps_few_objects_loaded(connection, monkeypatch):
    monkeypatch.setattr(index_update, "MAX_UNFLUSHED_CHANGES", 150)
    things, peak = connection.root.things, 0
    constants = {"roles": frozenset("a"), "unit": Unit("kg"), "zone": UTC}  # all members share these values
    for n in range(1000):
        thing = things.add(Thing(n=n, lines=[], options={"sizes": [1]}, tree=OOBTree({1: []}), **constants))
        first = things.find(n=0).one()
        thing.lines.append(first.n)
        peak = max(peak, connection.cache.cache_non_ghost_count + len(connection.new_objects))
    connection.transaction_manager.commit()
    assert peak < 400
    assert all(thing.lines == [0] for thing in things)


@pytest.mark.parametrize("cache_objects", [1, 10_000])
@pytest.mark.parametrize("unload", ["minimize", "incrgc", "_p_deactivate"])
def test_unloading_after_a_query_loses_no_change_of_a_new_object(monkeypatch, unload, cache_objects):
    set_thresholds(monkeypatch, 1)
    with open_database("memory:", cache_objects=cache_objects) as db, db.transaction() as connection:
        things = connection.root.things = Collection(Thing, key="n")
        added = [things.add(Thing(n=n, lines=[], _v_seen=True)) for n in range(30)]
        things.find(n=0).count()
        assert cache_objects == 1 or all(thing._v_seen for thing in added)
        for line in ("a", "b"):
            for thing in added:
                thing.lines.append(line)
                getattr(thing if unload == "_p_deactivate" else connection.cache, unload)()
        connection.transaction_manager.commit()
        connection.cache.minimize()
        assert [thing.lines for thing in added] == [["a", "b"]] * 30
