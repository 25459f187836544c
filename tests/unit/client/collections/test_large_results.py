"""Dumps, aggregates and deletions work in batches. The batch sizes are reduced, so that few members span many."""

import io
import math
import random

import pytest
from persistent.list import PersistentList
from raftstorage.client.collections import (
    Collection,
    StillReferred,
    below,
    dump_csv,
    dump_jsonl,
    each,
    nocase,
    unloading,
)
from raftstorage.client.collections.query import accumulators, columns, deletion

from tests.unit.client.collections.invoices import Thing

MEMBERS = 300


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(unloading, "UNLOAD_INTERVAL_MEMBERS", 10)
    monkeypatch.setattr(columns, "MAX_BATCH_OBJECTS", 10)
    monkeypatch.setattr(accumulators, "MAX_PENDING_TERMS", 5)
    monkeypatch.setattr(deletion, "FLUSH_INTERVAL_MEMBERS", 10)
    monkeypatch.setattr(deletion, "SORTED_RUN_ENTRIES", 70)
    monkeypatch.setattr(deletion, "CHUNK_ENTRIES", 8)


@pytest.fixture
def things(connection):
    found = connection.root["things"] = Collection(
        Thing, key="number", unique=[nocase("slug")], indexes=[each("tags"), ("group", "number")], text=["title"]
    )
    found.update(
        Thing(
            number=n,
            group=n % 3,
            title=f"word{n % 5} all",
            tags=PersistentList("ab"[: n % 3]),
            sizes=PersistentList([n % 2]),
        )
        for n in range(MEMBERS)
    )
    connection.transaction_manager.commit()
    connection.cache.minimize()
    return found


JOBS = {
    "csv": (lambda query: dump_csv(query, io.StringIO()), MEMBERS),
    "jsonl": (lambda query: dump_jsonl(query, io.StringIO()), MEMBERS),
    "distinct": (lambda query: query.distinct("sizes"), [0, 1]),
    "groups": (lambda query: query.group_by("sizes").max("number"), {0: 298, 1: 299}),
    "delete": (lambda query: query.delete(), MEMBERS),
}


@pytest.mark.parametrize("job", JOBS)
def test_only_a_few_objects_are_loaded_at_a_time(connection, things, monkeypatch, job):
    run, expected = JOBS[job]
    used = things[200]
    used._v_note = "kept"
    counts, load = [], connection.get_loaded
    monkeypatch.setattr(
        connection, "get_loaded", lambda oid: counts.append(connection.cache.cache_non_ghost_count) or load(oid)
    )
    assert run(things.find()) == expected
    assert max(counts) < MEMBERS / 3
    assert used._v_note == "kept"


def test_a_count_by_one_attribute_keeps_its_index_cached(connection, things):
    assert sum(things.find().group_by("group").count().values()) == MEMBERS
    assert sum(type(obj).__name__ == "EntryLeaf" for _, obj in connection.cache.lru_items()) > 2


def test_groups_unload_index_leaves(connection, things):
    assert things.find().group_by("tags").sum("group") == {None: 0, "a": 300, "b": 200}
    assert sum(type(obj).__name__ == "EntryLeaf" for _, obj in connection.cache.lru_items()) <= 2


@pytest.mark.parametrize("indexes", [[], ["value"], ["group"], [("value", "group")]], ids=str)
@pytest.mark.parametrize("array_bytes", [0, 256])
def test_results_do_not_depend_on_the_batches(connection, monkeypatch, indexes, array_bytes):
    monkeypatch.setattr(columns, "MAX_ARRAY_BYTES_PER_MEMBER", array_bytes)
    rng = random.Random(1)
    values = [rng.random() * 10.0 ** rng.randrange(40) for _ in range(100)]
    values += [-value for value in values] + [0.1, 0.2]
    things = connection.root["things"] = Collection(Thing, indexes=indexes)
    things.update(Thing(value=value, group=position % 2) for position, value in enumerate(values))
    groups = things.find().group_by("group")
    for name, model in {"sum": math.fsum, "min": min, "max": max, "distinct": sorted}.items():
        assert getattr(groups, name)("value") == {group: model(values[group::2]) for group in (0, 1)}
        assert getattr(things.find(), name)("value") == model(values)


def test_a_path_may_exist_only_in_a_later_batch(connection):
    things = connection.root["things"] = Collection(Thing)
    things.update([*(Thing(owner=Thing()) for _ in range(30)), Thing(owner=Thing(name="Ada"))])
    assert things.find().group_by("owner.name").count() == {None: 30, "Ada": 1}
    with pytest.raises(AttributeError, match="has no attribute 'nmae'"):
        things.find().distinct("owner.nmae")


def test_a_large_deletion_merges_with_other_writers_and_can_be_undone(connection, things):
    db = connection.db()
    things[3].title = "changed"
    assert things.find(number=below(250)).delete() == 250
    assert (len(things), things.check()) == (50, [])
    db.run(lambda other: other.root["things"].add(Thing(number=-1, group=0, title="all")) and None)
    connection.transaction_manager.commit()
    assert (things.search("all").count(), things.check()) == (51, [])
    db.undo(db.undo_log(0, 1)[0].tid)
    connection.sync()
    assert (len(things), things.check()) == (MEMBERS + 1, [])


def test_a_large_deletion_that_fails_removes_nothing(connection, things, monkeypatch):
    def fail(*_):
        raise OSError("simulated full disk")

    others = connection.root["others"] = Collection(Thing, indexes=["thing"], protects=["thing"])
    others.add(Thing(thing=things[MEMBERS - 1]))
    with pytest.raises(StillReferred):
        things.find().delete()
    monkeypatch.setattr(deletion, "_remove_entries", fail)
    with pytest.raises(OSError, match="simulated"):
        things.find(number=below(100)).delete()
    connection.transaction_manager.commit()
    assert (len(things), len(others), things.check()) == (MEMBERS, 1, [])


class Archiving(Collection):
    def discard(self, member):
        self.archive.append(member.number)
        return super().discard(member)


def test_a_large_deletion_calls_an_overridden_discard_in_query_order(connection):
    things = connection.root["things"] = Archiving(Thing, key="number")
    things.archive = PersistentList()
    things.update(Thing(number=-n) for n in range(30))
    assert things.find().order_by("number").delete() == 30
    connection.transaction_manager.commit()
    assert (things.archive, len(things), things.check()) == (list(range(-29, 1)), 0, [])


@pytest.mark.parametrize("job", ["groups", "dump"])
def test_objects_that_join_the_database_during_a_read_keep_their_state(connection, things, job):
    new = [Thing(number=-n) for n in range(1, 41)]
    if job == "dump":
        dump_jsonl(map(things.add, new), io.StringIO())
    else:
        for number, owner in enumerate(new):
            things[number].owner = owner
        assert len(things.find().group_by("owner").count()) == 41
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert [vars(thing._p_activate() or thing) for thing in new] == [{"number": -n} for n in range(1, 41)]
