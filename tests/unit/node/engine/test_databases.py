"""Several databases in one store: isolation, retries, snapshots, disk space and memory."""

from __future__ import annotations

import os
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftstorage.node.engine import state
from raftstorage.node.engine.addressing import command_prefix, database_number
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.node.engine.types import Z64, DatabaseDropped, EngineError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import NAMED_OID_LIMIT

from tests.support.engine_commands import allocate, change, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import commit, upload, with_blob
from tests.unit.node.engine.catalog_commands import apply, create, drop, enable_databases, to
from tests.unit.node.engine.offload_commands import offload_command

RETENTION = 4
MIB = 1 << 20


@pytest.fixture(params=["memory", "rocks"])
def databases(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Databases]:
    """The default database, and the named databases 1 and 2."""
    store = MemoryStore() if request.param == "memory" else open_store(tmp_path / "db")
    made = enable_databases(Databases(store, RETENTION))
    apply(made, create("shop", "blog"))
    yield made
    made.close()


def copy_store(databases: Databases) -> MemoryStore:
    store = MemoryStore()
    assert isinstance(databases.shared.store, MemoryStore)
    store.load(databases.shared.store.dump())
    return store


@pytest.mark.parametrize("number", [0, 1, 127, 128, 1 << 14, (1 << 64) - 1])
def test_the_prefix_names_the_database_for_dispatch_and_for_the_parser(number: int) -> None:
    command = command_prefix(number) + allocate(1)
    assert database_number(command) == pb.Command.FromString(command).database == number
    assert (command == allocate(1)) == (number == 0)


def test_databases_have_their_own_oids_tids_and_transaction_ids(databases: Databases) -> None:
    for number in (1, 0, 2):
        allocated, committed = apply(
            databases, *to(number, [allocate(5), *commit(10, change(1, size=number + 1))])
        )
        assert (allocated.first_oid, committed.tid, committed.is_duplicate) == (p64(1), p64(10), False)
    for number, engine in databases.engines.items():
        assert engine.reader.load_before(p64(1), MAX_ID) == (b"1" * (number + 1), p64(10), None)
        assert [each.oid for each in engine.scanner.current_page(b"", b"", MIB)[0]] == [p64(1)]
        assert engine.reader.changed_since(Z64, 10) == [(p64(10), (p64(1),))]
    assert databases.approximate_size()[1] == 3


def test_a_large_oid_is_neither_stored_nor_mistaken_for_a_small_one(databases: Databases) -> None:
    last, reader = NAMED_OID_LIMIT - 1, databases.engines[1].reader
    assert apply(databases, *to(1, commit(10, change(1, last))))[0].tid == p64(10)
    for oid in (NAMED_OID_LIMIT + 1, NAMED_OID_LIMIT + last):
        for parts in ([change(oid)], [change(oid), change(2)]):
            assert "a named database holds only" in apply(databases, *to(1, commit(20, *parts)))[-1].rejection
        assert reader.current_serial(p64(oid)) is reader.try_load(p64(oid), MAX_ID) is None
        with pytest.raises(KeyError):
            reader.load_serial(p64(oid), p64(10))
        with pytest.raises(KeyError):
            reader.history(p64(oid), 1)
        assert databases.engines[1].scanner.current_page(p64(oid), b"", MIB) == ([], b"")
    assert "exhausted" in apply(databases, *to(1, [allocate(1)]))[0].rejection
    assert apply(databases, *commit(20, change(NAMED_OID_LIMIT + 1)))[0].tid == p64(20)


@pytest.mark.parametrize(("quiet", "busy"), [(0, 1), (1, 0), (1, 2)])
def test_a_busy_neighbour_does_not_expire_transaction_ids(databases: Databases, quiet: int, busy: int) -> None:
    command = to(quiet, commit(10, change(1)))
    apply(databases, *command, *to(busy, [allocate(1)] * 3 * RETENTION))
    databases = Databases(databases.shared.store, RETENTION)
    assert [each.is_duplicate for each in apply(databases, *command * (RETENTION + 1))] == [
        *[True] * RETENTION,
        False,
    ]


def test_only_a_new_leader_aborts_the_fragment_sequences_of_other_databases(databases: Databases) -> None:
    first, last = commit(10, change(1), change(2))
    apply(databases, first, *to(1, [first]), *to(2, [first]))
    assert apply(databases, last)[0].tid == p64(10)
    enable_databases(databases)  # applies a MEMBERSHIP entry
    assert apply(databases, *to(1, [last]))[0].tid == p64(10)
    apply(databases, b"")
    assert databases.engines[2].fragments.has_orphans
    assert not apply(databases, *to(2, [b""]))[0].rejection
    assert not databases.engines[2].fragments.has_orphans
    assert apply(databases, *to(2, [last]))[0].rejection


def test_a_dropped_database_does_not_reach_the_next_user_of_its_slot(databases: Databases) -> None:
    databases.catalog.slot_count = 2
    dropped = databases.engines[1]
    apply(databases, *to(1, commit(10, change(1))), drop("shop"), create("shop"))
    assert databases.catalog.rows[3].slot == dropped.state.slot
    assert apply(databases, *to(1, commit(20, change(2))))[0].rejection == "the database was dropped"
    assert databases.engines[3].scanner.current_page(b"", b"", MIB) == ([], b"")
    apply(databases, *to(3, commit(5, change(1))))
    with pytest.raises(DatabaseDropped):
        dropped.reader.load_before(p64(1), MAX_ID)
    with pytest.raises(DatabaseDropped):
        dropped.packs.mark_reclaimed(b"P" * 16)


def test_a_snapshot_opens_keeps_and_closes_engines() -> None:
    behind = enable_databases(Databases(MemoryStore()))
    apply(behind, create("kept", "dropped"))
    ahead = Databases(copy_store(behind))
    apply(behind, create("other-timeline"))
    apply(ahead, drop("dropped"), create("same-number", "new"), *to(1, commit(10, change(1))))
    before = dict(behind.engines)
    behind.replace_store(copy_store(ahead))
    assert behind.digest() == ahead.digest()
    assert {number: engine is before.get(number) for number, engine in behind.engines.items()} == {
        0: True, 1: True, 3: False, 4: False,
    }  # fmt: skip
    assert before[1].last_tid == p64(10)
    for number in (2, 3):
        with pytest.raises(DatabaseDropped):
            before[number].reader.current_serial(p64(1))


def test_a_snapshot_with_a_corrupt_database_changes_nothing() -> None:
    behind = enable_databases(Databases(MemoryStore()))
    apply(behind, create("shop"), *to(1, commit(10, change(1))))
    ahead, digest = Databases(copy_store(behind)), behind.digest()
    apply(ahead, drop("shop"), create("blog"))
    ahead.engines[2].state.store.write([("meta", b"state", b"corrupt")])
    with pytest.raises(EngineError):
        behind.replace_store(copy_store(ahead))
    assert behind.digest() == digest
    assert apply(behind, *to(1, commit(20, change(1, base=10))))[0].tid == p64(20)


def test_the_digest_covers_named_databases() -> None:
    one = enable_databases(Databases(MemoryStore()))
    apply(one, create("shop"))
    other = Databases(copy_store(one))
    for databases, size in ((one, 1), (other, 2)):
        apply(databases, *to(1, commit(10, change(1, size=size))))
    assert one.default.digest() == other.default.digest() and one.digest() != other.digest()


def test_the_size_of_a_database_follows_its_commits_and_packs(databases: Databases) -> None:
    blob = b"b" * 5000
    pack = pb.Command(pack=pb.PackCommand(pack_id=b"P" * 16, tid=p64(20))).SerializeToString()
    apply(
        databases, *to(1, upload(blob) + commit(10, with_blob(1, blob)) + commit(20, change(1, base=10, size=100)))
    )
    assert [engine.approximate_size() for engine in databases.engines.values()] == [(0, 0), (5104, 1), (0, 0)]
    apply(databases, *to(1, [pack]))
    while databases.engines[1].packs.pack_step(10):
        pass
    assert Databases(databases.shared.store).engines[1].approximate_size() == (100, 1)


def test_dropping_a_database_frees_its_space_even_after_a_restart(tmp_path: Path) -> None:
    databases = enable_databases(Databases(open_store(tmp_path / "db")))
    apply(databases, create("shop", "blog"), *to(2, commit(1, change(1))))
    for tid, size in enumerate([4000] * 3 + [100_000] * 3, 1):  # Small values are in tables, large in blob files.
        records = [pb.NewRecord(oid=p64(tid * 1000 + n), data=os.urandom(size)) for n in range(MIB // size)]
        apply(databases, *to(1, commit(tid, pb.Transaction(records=records))))
    databases.flush()
    assert not databases.reclaimer.has_reclaimable_space
    apply(databases, drop("shop"))
    databases.flush()
    databases.close()
    databases = Databases(open_store(tmp_path / "db"))
    assert databases.reclaimer.has_reclaimable_space and databases.approximate_size()[0] > 5 * MIB
    deletions = databases.reclaimer.pending_deletions()
    assert not any(databases.reclaimer.reclaim_space(deletions))
    databases.reclaimer.mark_reclaimed(deletions)
    assert databases.approximate_size()[0] < MIB // 10
    assert not databases.reclaimer.has_reclaimable_space
    assert not Databases(databases.shared.store).reclaimer.pending_deletions().dropped
    assert databases.engines[2].reader.current_serial(p64(1)) == p64(1)
    databases.close()


def test_the_serial_caches_share_one_limit(databases: Databases, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "MAX_CACHED_SERIALS", 20)
    for tid in range(1, 10):
        for number in databases.engines:
            apply(databases, *to(number, commit(tid, change(*range(tid * 10, tid * 10 + 5)))))
            assert sum(len(engine.state.serial_cache) for engine in databases.engines.values()) <= 20


def test_idle_databases_need_little_memory_and_no_threads(databases: Databases) -> None:
    threads = threading.active_count()
    tracemalloc.start()
    try:
        apply(databases, create(*map("site-{}".format, range(100))))
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(databases.engines) == 103 and used < MIB and threading.active_count() <= threads


def test_a_named_database_cannot_move_or_halt_offloading(databases):
    apply(databases, offload_command(begin="store"))
    commands = [offload_command(2, begin="elsewhere"), offload_command(report=pb.OffloaderReport(halted=True))]
    for outcome in apply(databases, *to(1, commands)):
        assert "only the default database" in outcome.rejection
    offloading = databases.default.offloading.cluster_state
    assert (offloading.epoch, offloading.location, offloading.halted) == (1, "store", False)


def test_a_joint_commit_is_a_duplicate_even_where_its_id_has_expired(databases):
    ids = {1: b"a" * 16, 2: b"b" * 16}

    def commit_jointly(tid):
        command, body = pb.Command(), change(1).SerializeToString()
        for number, transaction_id in ids.items():
            part = pb.CommitCommand(transaction_id=transaction_id, tid=p64(tid), transaction=body)
            command.joint.participants.add(database=number, commit=part)
        return apply(databases, command.SerializeToString())[0].participants

    commit_jointly(10)
    for tid in range(11, 12 + RETENTION):
        apply(databases, *to(1, commit(tid, change(tid))))
    assert databases.engines[1].commits.find_duplicate(0, pb.CommitCommand(transaction_id=ids[1])) is None
    results = {number: (each.transaction_id, each.tid, each.is_duplicate) for number, each in commit_jointly(99)}
    assert results == {number: (ids[number], p64(10), True) for number in ids}
    assert [databases.engines[number].reader.current_serial(p64(1)) for number in ids] == [p64(10)] * 2
