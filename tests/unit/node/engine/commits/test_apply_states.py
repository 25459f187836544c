"""Conflict checks and a database's size, in the states that fragments, packs and the serial cache leave."""

from __future__ import annotations

import pytest
from raftstorage.node.engine.schema import MAX_INLINE_BYTES
from raftstorage.node.engine.types import Z64
from raftstorage.proto import IN_PLACE_LEVEL, QUOTAS_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, feed, p64
from tests.support.engines import MemoryEngine, StoreEngine
from tests.unit.node.engine.blob_commands import commit, upload, with_blob
from tests.unit.node.engine.catalog_commands import create, enable_databases


def pack(tid: int) -> bytes:
    return pb.Command(pack={"pack_id": tid.to_bytes(16), "tid": p64(tid)}).SerializeToString()


def with_orphan(later_pages: int) -> MemoryEngine:
    """Return an engine in which object 1 has serial 10, and a large orphaned revision with tid 20.

    Each entry removes one of the `later_pages`, and the next entry removes that revision.
    """
    engine = MemoryEngine()
    parts = [change(1, base=10, size=MAX_INLINE_BYTES + 1), *(change(100 + n) for n in range(later_pages))]
    feed(engine, *commit(10, change(1)), *commit(20, *parts, change())[:-1], b"")
    return engine


@pytest.mark.parametrize("later_pages", [0, 1])
def test_a_commit_that_reuses_the_tid_of_an_orphan_frees_its_data_once(later_pages):
    engine = with_orphan(later_pages)
    feed(engine, *commit(20, change(1, base=10)), b"")
    assert engine.reader.load_serial(p64(1), p64(20)) == b"1111"
    assert not list(engine.state.store.scan("data", b""))
    assert engine.state.data_bytes == 2 * len(b"1111")


@pytest.mark.parametrize("base", [10, 20])
def test_an_orphan_below_the_last_tid_is_not_the_current_revision(base):
    engine = with_orphan(later_pages=4)
    feed(engine, *commit(30, change(2)))
    assert not engine.commits.has_serials({p64(1): p64(20)})
    assert bool(feed(engine, *commit(40, change(1, base=base), change()))[-1].tid) is (base == 10)


def test_an_orphan_stays_hidden_from_the_blob_commit_that_removes_it():
    engine, transaction = with_orphan(later_pages=2), with_blob(3, b"blob")
    transaction.checks.add(oid=p64(1), serial=p64(10))
    assert feed(engine, *commit(30, change(2)), *upload(b"blob"), *commit(40, transaction))[-1].tid


def test_the_early_conflict_check_ignores_the_base_serials_of_a_restore():
    restored = change(1, base=5)
    restored.tid = p64(10)
    assert MemoryEngine().commits.find_conflicts(restored) == []


@pytest.mark.parametrize("is_cached", [True, False])
def test_has_serials_accepts_only_the_current_serial(is_cached):
    engine = MemoryEngine()
    feed(engine, *commit(10, change(1, checks=(2,))))
    commits = (engine if is_cached else StoreEngine(engine.state.store)).commits
    for oid, accepted in (p64(1), [p64(10)]), (p64(2), [b"", Z64]), (b"short", []):
        assert [each for each in (b"", Z64, p64(5), p64(10)) if commits.has_serials({oid: each})] == accepted


def test_a_fragment_recreates_an_object_that_was_deleted_at_the_tid_of_the_pack():
    engine = MemoryEngine()
    deletion = pb.Transaction(records=[{"oid": p64(1), "base_serial": p64(10), "no_data": True}])
    feed(engine, *commit(10, change(1)), *commit(20, deletion), pack(20))
    assert feed(engine, *commit(30, change(1), change()))[-1].tid == p64(30)


@pytest.mark.parametrize(("snapshot", "conflicts"), [(b"", False), (p64(19), True), (p64(20), False)])
def test_only_a_snapshot_before_an_in_place_restore_conflicts_with_it(snapshot, conflicts):
    engine = MemoryEngine()
    enable_databases(engine.databases, IN_PLACE_LEVEL)
    restore = pb.Transaction(in_place={"last_tid": p64(10), "pack_version": engine.state.pack.version})
    feed(engine, *commit(10, change(1)), *commit(20, restore))
    assert bool(feed(engine, *commit(30, pb.Transaction(snapshot=snapshot)))[0].conflicts) is conflicts


def test_a_pack_frees_all_of_the_quota_that_the_removed_transactions_took():
    engine = MemoryEngine()
    enable_databases(engine.databases, QUOTAS_LEVEL)
    feed(engine, create("named"), *commit(10, change(1)))
    size = engine.state.data_bytes
    assert size > len(b"1111"), "a transaction's metadata must count too"
    feed(engine, *upload(b"blob"), *commit(20, with_blob(1, b"blob", base=10)))
    feed(engine, *commit(30, change(1, base=20)), pack(30))
    while engine.packs.pack_step(100):
        pass
    assert engine.state.data_bytes == size
