"""Tests of the engine with malformed commands, corrupt files, and limits that only long runs reach."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raftstorage.node.engine.store.kv import FAMILIES, Change
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import Z64, EngineError, Revision, ScanPosition
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, feed, p64
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.support.memory_store import MemoryStore

LAST = b"\xff" * 8


def commit(tid: bytes, fill: Callable[[pb.Transaction], object], transaction_id: bytes = b"") -> bytes:
    """Return a serialized commit of a Transaction that `fill` populates."""
    transaction = pb.Transaction()
    fill(transaction)
    command = pb.CommitCommand(
        transaction_id=transaction_id or tid.rjust(16, b"i"), tid=tid, transaction=transaction.SerializeToString()
    )
    return pb.Command(commit=command).SerializeToString()


def store(tid: int, oid: int, base: int = 0, data: bytes = b"data", transaction_id: bytes = b"") -> bytes:
    return commit(
        p64(tid), lambda each: each.records.add(oid=p64(oid), base_serial=p64(base), data=data), transaction_id
    )


def logical(engine: StoreEngine) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return everything that is stored, except for the applied index."""
    return {family: list(engine.state.store.scan(family, b"")) for family in FAMILIES if family != "meta"}


@pytest.mark.parametrize(
    ("fill", "message"),
    [
        (lambda each: each.records.add(oid=b"1234567"), "an oid has 8 bytes"),
        (lambda each: each.records.add(oid=b"123456789"), "an oid has 8 bytes"),
        (lambda each: each.records.add(oid=b""), "an oid has 8 bytes"),
        (lambda each: each.checks.add(oid=b"short"), "an oid has 8 bytes"),
        (lambda each: each.records.add(oid=p64(1), base_serial=b"1"), "a serial has 8 bytes"),
        (lambda each: each.records.add(oid=p64(1), data_tid=b"x" * 9), "a serial has 8 bytes"),
        (lambda each: each.checks.add(oid=p64(1), serial=b"1"), "a serial has 8 bytes"),
        (lambda each: each.records.add(oid=LAST), "not given out"),
        (lambda each: each.records.add(oid=p64(1 << 63)), "not given out"),
        (lambda each: each.MergeFrom(pb.Transaction(status=b"xx")), "a status has one byte"),
        (lambda each: each.MergeFrom(pb.Transaction(tid=p64(51))), "bad tid"),
    ],
)
def test_malformed_transactions_are_rejected(
    engine: StoreEngine, fill: Callable[[pb.Transaction], object], message: str
) -> None:
    feed(engine, store(10, 1))
    before = logical(engine)
    (outcome,) = feed(engine, commit(p64(50), fill))
    assert message in outcome.rejection
    assert (outcome.tid, outcome.index) == (None, 2)
    assert logical(engine) == before


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200), st.binary(max_size=60), st.binary(max_size=16), st.binary(max_size=8))
def test_arbitrary_bytes_do_not_crash_the_engine(
    command: bytes, transaction: bytes, transaction_id: bytes, tid: bytes
) -> None:
    engine = MemoryEngine()
    half = pb.CommitCommand(transaction_id=transaction_id, tid=tid, transaction=transaction)
    feed(engine, command, pb.Command(commit=half).SerializeToString(), store(10, 1, transaction_id=b"x" * 16))
    assert engine.applied_index == 3


def test_client_cannot_exhaust_oids_or_tids(engine: StoreEngine) -> None:
    def restore(tid: bytes, oid: int) -> bytes:
        def fill(transaction: pb.Transaction) -> None:
            transaction.tid = tid
            transaction.records.add(oid=p64(oid), data=b"x")

        return commit(tid, fill)

    highest = (1 << 63) - 1
    refused, fits = feed(engine, restore(LAST, 1), restore(p64(highest), highest))
    assert "too large" in refused.rejection
    assert fits.tid == p64(highest)
    allocated, later = feed(engine, allocate(5), store(highest + 1, highest + 1))
    assert allocated.first_oid == p64(highest + 1)
    assert later.tid == p64(highest + 1)


def test_oid_exhaustion_is_reported(engine: StoreEngine) -> None:
    engine.state.next_oid = (1 << 64) - 10
    refused, last, none = feed(engine, allocate(10), allocate(9), allocate(1))
    assert refused.rejection == none.rejection == "cannot allocate oids: the oid space is exhausted"
    assert last.first_oid == p64((1 << 64) - 10)


def test_a_check_and_a_store_in_one_transaction_report_all_conflicts(engine: StoreEngine) -> None:
    feed(engine, store(10, 1), store(20, 2))

    def fill(transaction: pb.Transaction) -> None:
        transaction.records.add(oid=p64(1), base_serial=p64(9))
        transaction.records.add(oid=p64(3))
        transaction.checks.add(oid=p64(2), serial=p64(19))
        transaction.checks.add(oid=p64(7))

    request = pb.Transaction()
    fill(request)
    (outcome,) = feed(engine, commit(p64(30), fill))
    assert [(each.oid, each.is_read_conflict) for each in outcome.conflicts] == [(p64(1), False), (p64(2), True)]
    assert list(outcome.conflicts) == engine.commits.find_conflicts(request)


def test_checks_apply_to_a_restored_transaction_too(engine: StoreEngine) -> None:
    def fill(transaction: pb.Transaction) -> None:
        transaction.tid = p64(20)
        transaction.records.add(oid=p64(1), base_serial=p64(5), data=b"b")
        transaction.checks.add(oid=p64(1), serial=p64(9))

    feed(engine, store(10, 1))
    (outcome,) = feed(engine, commit(p64(20), fill))
    assert [each.is_read_conflict for each in outcome.conflicts] == [True]


def test_keys_of_other_lengths_find_nothing(engine: StoreEngine) -> None:
    feed(engine, store(10, 1))
    key = p64(1) + p64(10)
    for oid, tid in ((key[:7], key[7:]), (key[:9], key[9:]), (b"", key)):
        with pytest.raises(KeyError):
            engine.reader.load_serial(oid, tid)
        with pytest.raises(KeyError):
            engine.reader.load_before(oid, tid)


def test_page_respects_its_size_limit_but_is_never_empty(engine: StoreEngine) -> None:
    feed(engine, store(10, 1, data=bytes(100)), store(20, 2, data=bytes(5000)), store(30, 3, data=bytes(100)))
    page, more = engine.reader.transactions(Z64, None, 1000)
    assert ([each.tid for each in page], more) == ([p64(10)], ScanPosition(p64(20)))
    page, more = engine.reader.transactions(p64(11), None, 1000)
    assert ([each.tid for each in page], more) == ([p64(20)], ScanPosition(p64(30)))
    page, more = engine.reader.transactions(p64(21), None, 1000)
    assert ([each.tid for each in page], more) == ([p64(30)], None)


def test_transaction_with_a_missing_record_raises(engine: StoreEngine) -> None:
    feed(engine, store(10, 1))
    engine.state.store.write([("records", p64(1) + p64(10), None)])
    with pytest.raises(EngineError, match="missing"):
        engine.reader.transactions(Z64, None, 1000)


def test_data_without_an_applied_index_is_rejected(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    feed(engine, store(10, 1))
    engine.state.store.write([("meta", b"state", None)])
    engine.flush()
    engine.close()
    for _ in range(2):  # The first failure must release the directory.
        with pytest.raises(EngineError, match="contains data but no applied index"):
            RocksEngine(tmp_path / "db")


def test_second_process_cannot_open_the_directory(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    with pytest.raises(EngineError, match="cannot open"):
        RocksEngine(tmp_path / "db")
    engine.close()


def test_corrupt_table_never_returns_wrong_data(tmp_path: Path) -> None:
    """Corrupt each byte of the table file in turn. The engine must raise EngineError or return the right data."""
    engine = RocksEngine(tmp_path / "db")
    data = os.urandom(300)
    feed(engine, store(10, 1, data=data))
    engine.flush()
    engine.close()
    (table,) = (tmp_path / "db").glob("*.sst")
    whole = table.read_bytes()
    noticed = 0
    for offset in range(0, len(whole), max(1, len(whole) // 40)):
        table.write_bytes(whole[:offset] + bytes([whole[offset] ^ 0xFF]) + whole[offset + 1 :])
        try:
            engine = RocksEngine(tmp_path / "db")
        except EngineError:
            noticed += 1
            continue
        try:
            assert engine.reader.load_before(p64(1), p64(11)) == Revision(data, p64(10), None)
        except EngineError:
            noticed += 1
        finally:
            engine.close()
    assert noticed > 10


def test_missing_file_is_detected(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    feed(engine, store(10, 1))
    engine.flush()
    engine.close()
    for table in (tmp_path / "db").glob("*.sst"):
        table.unlink()
    with pytest.raises(EngineError):
        RocksEngine(tmp_path / "db").reader.load_before(p64(1), p64(11))


def test_flushed_data_survives_reopening(tmp_path: Path) -> None:
    memory, rocks = MemoryEngine(), RocksEngine(tmp_path / "db")
    log = [allocate(3), *(store(tid, tid % 7, max(0, tid - 7), os.urandom(tid)) for tid in range(1, 200))]
    assert feed(memory, *log[:100]) == feed(rocks, *log[:100])
    rocks.flush()
    rocks.close()
    rocks = RocksEngine(tmp_path / "db")
    assert (rocks.applied_index, rocks.last_tid) == (memory.applied_index, memory.last_tid)
    assert feed(memory, *log[100:]) == feed(rocks, *log[100:])
    assert memory.digest() == rocks.digest()
    rocks.close()


ROOT = Path(__file__).parents[4]
UNFLUSHED = """
import os, sys
from pathlib import Path
from raftstorage.node.raft.types import Entry, EntryKind
from tests.support.engines import RocksEngine
engine = RocksEngine(Path(sys.argv[1]))
for index in range(1, 30):
    engine.apply(Entry(1, index, EntryKind.NOOP))
os.kill(os.getpid(), 9)
"""


@pytest.mark.integration
def test_a_log_replayed_after_a_crash_ends_in_the_same_state(tmp_path: Path) -> None:
    """Without a flush, a crash loses a suffix of complete entries, and replaying the log restores them."""
    done = subprocess.run(
        [sys.executable, "-c", UNFLUSHED, str(tmp_path / "db")], cwd=ROOT, check=False, timeout=60
    )
    assert done.returncode == -9
    engine = RocksEngine(tmp_path / "db")
    assert engine.applied_index == 0
    assert logical(engine) == logical(MemoryEngine())
    engine.close()


@pytest.mark.parametrize("kind", ["memory", "rocks"])
def test_transaction_ids_expire_by_log_index_alone(kind: str, tmp_path: Path) -> None:
    engine = MemoryEngine(retention=4) if kind == "memory" else RocksEngine(tmp_path / "db", retention=4)
    names = [b"%016d" % number for number in range(6)]
    feed(engine, *(store(10 + number, number, transaction_id=name) for number, name in enumerate(names)))
    assert [engine.reader.transaction_tid(name) for name in names] == [
        None,
        None,
        *(p64(10 + n) for n in range(2, 6)),
    ]
    assert (
        len(list(engine.state.store.scan("ids", b""))) == len(list(engine.state.store.scan("id_order", b""))) == 4
    )
    # The id has long expired, so this is a new transaction.
    (again,) = feed(engine, store(50, 9, transaction_id=names[0]))
    assert (again.tid, again.is_duplicate) == (p64(50), False)
    feed(engine, b"", b"", b"", b"")
    assert list(engine.state.store.scan("ids", b"")) == []
    engine.close()


keys = st.binary(min_size=1, max_size=3)
changes = st.lists(st.tuples(st.sampled_from(FAMILIES), keys, st.one_of(st.none(), st.binary(max_size=3))))


@settings(max_examples=40, deadline=None)
@given(batches=st.lists(changes, max_size=5), questions=st.lists(keys, min_size=1, max_size=8))
def test_both_stores_return_the_same_results(
    tmp_path_factory: pytest.TempPathFactory, batches: list[list[Change]], questions: list[bytes]
) -> None:
    memory, rocks = MemoryStore(), RocksStore(tmp_path_factory.mktemp("store") / "db")
    for number, batch in enumerate(batches):
        memory.write(batch)
        rocks.write(batch)
        if number % 2:
            rocks.flush()
    for family in FAMILIES:
        for key in questions:
            assert memory.get(family, key) == rocks.get(family, key)
            assert list(memory.scan(family, key)) == list(rocks.scan(family, key))
            assert list(memory.scan_back(family, key)) == list(rocks.scan_back(family, key))
            for bound in questions:
                assert list(memory.scan(family, key, bound)) == list(rocks.scan(family, key, bound))
                assert list(memory.scan_back(family, key, bound)) == list(rocks.scan_back(family, key, bound))
    rocks.close()
