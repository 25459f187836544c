"""Tests of flushes, checkpoints, store replacement, and databases in an older format."""

from __future__ import annotations

import os
import shutil
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest import mock

import google_crc32c
import pytest
from raftstorage.node.engine.schema import FORMAT
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.kv import FAMILIES, KeyValueStore
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import Z64, Checkpoint, EngineError, EngineWriteError
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, change, crash_log, entry, everything, feed, in_fragments, p64
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.support.fragments import split_into_fragments
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.catalog_commands import LEVEL

ROOT = Path(__file__).parents[5]


def opened(engine: StoreEngine, directory: Path) -> KeyValueStore:
    """Open a store in `directory` of the same type as the engine's store."""
    if not isinstance(engine, MemoryEngine):
        return RocksStore(directory)
    store = MemoryStore()
    store.load((directory / "memory").read_bytes())
    return store


#: A log with unfragmented commits, committed and aborted fragment sequences, and large records.
LOG = [
    *in_fragments(b"A" * 16, 10, change(*range(5))),
    allocate(20),
    *in_fragments(b"B" * 16, 20, change(1, 2, base=10), change(7, size=40_000), change(3, base=10)),
    *in_fragments(b"C" * 16, 30, change(*range(30, 60)), change(8), change(9))[:2],
    *in_fragments(b"D" * 16, 30, change(1, base=20), change(8)),
]


def test_membership_is_stored(engine: StoreEngine, tmp_path: Path) -> None:
    assert (engine.membership, engine.applied_term) == (b"", 0)
    outcome = engine.apply(Entry(3, 1, EntryKind.MEMBERSHIP, LEVEL))
    assert outcome.membership == engine.membership == LEVEL
    assert (engine.applied_term, engine.applied_index) == (3, 1)
    engine.apply(entry(2, b"", term=4))
    assert engine.checkpoint(tmp_path / "copy") == Checkpoint(2, 4, LEVEL)
    copy = StoreEngine(opened(engine, tmp_path / "copy"))
    assert (copy.applied_index, copy.applied_term, copy.membership) == (2, 4, LEVEL)
    assert copy.durable_index == 2
    assert copy.digest() == engine.digest()
    copy.close()


def test_checkpoint_captures_the_current_state(engine: StoreEngine, tmp_path: Path) -> None:
    """After every entry, take a checkpoint, copy it file by file, open the copy, and apply the remaining
    entries.
    """
    digests: list[bytes] = []
    for index, command in enumerate(LOG, 1):
        engine.apply(entry(index, command, term=7))
        if index % 2:
            engine.flush()
        digests.append(engine.digest())
        assert engine.checkpoint(tmp_path / f"at {index}") == Checkpoint(index, 7, b"")
        assert engine.durable_index == index
    for index, digest in enumerate(digests, 1):
        shutil.copytree(tmp_path / f"at {index}", tmp_path / f"copy {index}")
        copy = StoreEngine(opened(engine, tmp_path / f"copy {index}"))
        assert (copy.applied_index, copy.applied_term, copy.digest()) == (index, 7, digest)
        for later, command in enumerate(LOG[index:], index + 1):
            copy.apply(entry(later, command, term=7))
        assert copy.digest() == digests[-1]
        copy.close()


def test_checkpoint_is_unaffected_by_later_writes(tmp_path: Path) -> None:
    """The checkpoint and the original share files through hard links."""
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *LOG[:3])
    engine.flush()
    engine.checkpoint(tmp_path / "copy")
    shared = [path.name for path in (tmp_path / "copy").glob("*.sst") if path.stat().st_nlink > 1]
    assert shared
    digest = engine.digest()
    feed(engine, *LOG[3:])
    engine.flush()
    engine.state.store._db.compact_range(None, None)  # type: ignore[attr-defined]
    engine.close()
    shutil.rmtree(tmp_path / "db")
    copy = RocksEngine(tmp_path / "copy")
    assert copy.digest() == digest
    copy.close()


def test_checkpoint_does_not_sync_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint runs on the event loop and is discarded at restart. Syncing 2,000 files would take seconds."""
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *LOG)
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    engine.checkpoint(tmp_path / "copy")
    engine.close()
    assert not synced
    copy = RocksEngine(tmp_path / "copy")
    assert copy.applied_index == len(LOG)
    copy.close()


def test_unflushed_bytes_are_reported(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    empty = engine.unflushed_bytes()
    feed(engine, *in_fragments(b"L" * 16, 10, *split_into_fragments(change(*range(1, 9), size=1 << 20))))
    assert engine.unflushed_bytes() - empty > 8 << 20
    engine.flush()
    assert engine.unflushed_bytes() <= empty + (1 << 20)
    engine.close()


def test_write_failure_on_close_is_not_corruption(tmp_path: Path) -> None:
    """The log still has all unflushed entries."""
    store = RocksStore(tmp_path / "db")

    class Full:
        def close(self) -> None:
            raise Exception("IO error: No space left on device")

    store._db, database = Full(), store._db
    with pytest.raises(EngineWriteError, match="cannot close the database: IO error: No space left"):
        store.close()
    database.close()


def test_checkpoint_into_an_existing_directory_fails(engine: StoreEngine, tmp_path: Path) -> None:
    feed(engine, *LOG)
    (tmp_path / "copy").mkdir()
    digest = engine.digest()
    with pytest.raises((EngineError, FileExistsError)):
        engine.checkpoint(tmp_path / "copy")
    assert engine.digest() == digest


def test_replace_store(engine: StoreEngine, tmp_path: Path) -> None:
    feed(engine, *LOG)
    engine.checkpoint(tmp_path / "copy")
    other = MemoryEngine() if isinstance(engine, MemoryEngine) else RocksEngine(tmp_path / "behind")
    other.apply(Entry(2, 1, EntryKind.MEMBERSHIP, LEVEL))
    store = other.state.store
    assert other.replace_store(opened(engine, tmp_path / "copy")) is store
    store.close()
    for name in ("applied_index", "applied_term", "membership", "last_tid"):
        assert getattr(other, name) == getattr(engine, name)
    assert other.durable_index == engine.applied_index
    assert everything(other) == everything(engine)
    assert feed(other, allocate(1), b"") == feed(engine, allocate(1), b"")
    assert other.digest() == engine.digest()
    other.close()


def test_replace_store_rejects_an_unreadable_store(engine: StoreEngine) -> None:
    feed(engine, *LOG)
    digest, size = engine.digest(), engine.approximate_size()[1]
    damaged = MemoryStore()
    damaged.write([("meta", b"state", b"nonsense")])
    with pytest.raises(EngineError, match="checksum"):
        engine.replace_store(damaged)
    assert (engine.digest(), engine.approximate_size()[1]) == (digest, size)
    assert engine.applied_index == len(LOG)
    feed(engine, allocate(1))


def test_flush_covers_only_entries_applied_before_it(tmp_path: Path) -> None:
    """The durable index excludes entries applied during the flush, and ignores a store that was replaced."""
    engine = RocksEngine(tmp_path / "db")
    store = engine.state.store
    began, resume = threading.Event(), threading.Event()

    def slow(flush: Callable[[], None]) -> Callable[[], None]:
        def flushing() -> None:
            began.set()
            assert resume.wait(60)
            flush()

        return flushing

    store.flush = slow(store.flush)  # type: ignore[method-assign]
    for meanwhile in ("apply", "adopt"):
        began.clear()
        resume.clear()
        feed(engine, b"", b"")
        thread = threading.Thread(target=engine.flush)
        thread.start()
        assert began.wait(60)
        if meanwhile == "apply":
            feed(engine, b"", b"", b"")
        else:
            engine.replace_store(MemoryStore())
        assert engine.durable_index == 0
        resume.set()
        thread.join()
        if meanwhile == "apply":
            assert (engine.durable_index, engine.applied_index) == (2, 5)
            engine.checkpoint(tmp_path / "copy")
            assert engine.durable_index == 5
            engine.databases.durable_index = 0  # Reset the index, so that the next round can detect a change.
    assert engine.durable_index == 0
    store.close()


def test_flush_of_a_replaced_and_closed_store_is_harmless(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    store = engine.state.store
    feed(engine, b"")
    flush = store.flush

    def late() -> None:
        engine.replace_store(MemoryStore()).close()
        flush()

    store.flush = late  # type: ignore[method-assign]
    engine.flush()
    assert engine.durable_index == 0
    with pytest.raises(EngineError):
        flush()


CRASH = """
from tests.support.engines import RocksEngine
import os, sys, threading
from pathlib import Path
from raftstorage.node.raft.types import Entry, EntryKind
from tests.support.engine_commands import crash_log, entry
engine = RocksEngine(Path(sys.argv[1]))
flushed = threading.Semaphore(0)
def keep_flushing():
    while True:
        engine.flush()
        print(engine.durable_index, flush=True)
        flushed.release()
threading.Thread(target=keep_flushing, daemon=True).start()
for index, command in enumerate(crash_log(), 1):
    if index > engine.applied_index:
        engine.apply(entry(index, command))
        while engine.durable_index < index - 60:
            flushed.acquire()
        if index == int(sys.argv[2]):
            os.kill(os.getpid(), 9)
"""


@pytest.mark.integration
def test_crash_during_a_concurrent_flush_loses_no_durable_data(tmp_path: Path) -> None:
    log = crash_log()
    model = MemoryEngine()
    for life in range(1, 4):
        killed_at = len(log) * life // 4
        done = subprocess.run(
            [sys.executable, "-c", CRASH, str(tmp_path / "db"), str(killed_at)],
            capture_output=True,
            text=True,
            check=False,
            cwd=ROOT,
            timeout=120,
        )
        assert done.returncode == -signal.SIGKILL, done.stderr
        durable = int(done.stdout.split()[-1])
        engine = RocksEngine(tmp_path / "db")
        assert killed_at - 60 <= durable <= engine.applied_index <= killed_at
        for index in range(model.applied_index + 1, engine.applied_index + 1):
            model.apply(entry(index, log[index - 1]))
        assert engine.digest() == model.digest()
        assert engine.durable_index == engine.applied_index
        engine.close()


# ---- format 1 ------------------------------------------------------------------------------------------------


def sealed(value: bytes) -> bytes:
    return value + int(google_crc32c.value(value)).to_bytes(4, "big")


def format_1(store: KeyValueStore) -> None:
    """Write two commits in format 1: two revisions of object 1, and object 2 with large data."""
    for index, (tid, records) in enumerate([(10, {1: b"one", 2: b"x" * 50_000}), (20, {1: b"uno"})], 1):
        info = pb.CommittedTransaction(tid=p64(tid), status=b" ", user=b"user")
        for oid, data in records.items():
            info.records.add(oid=p64(oid))
            store.write([("records", p64(oid) + p64(tid), sealed(b"\0" + Z64 + data))])
        transaction_id = b"%016d" % tid
        store.write(
            [
                ("transactions", p64(tid), sealed(info.SerializeToString(deterministic=True))),
                ("ids", transaction_id, sealed(p64(tid) + p64(index))),
                ("id_order", p64(index), sealed(transaction_id)),
            ]
        )
    store.write([("meta", b"state", sealed(struct.pack(">IQ8sQQ", 1, 2, p64(20), 3, 2)))])


ENDS_IN_A_FLUSH = """
import atexit, sys, threading
from pathlib import Path

@atexit.register  # the first one runs last
def check():
    assert not store._flush_lock.locked(), "the interpreter ends in the midst of the flush"

from raftstorage.node.engine.store.rocksdb import RocksStore
store = RocksStore(Path(sys.argv[1]))
for number in range(16):
    store.write([("data", bytes([number]), bytes(1 << 20))])
flush = threading.Thread(target=store.flush, daemon=True)
flush.start()
while flush.is_alive() and not store._flush_lock.locked():  # on a busy host the flush may be over by now
    pass
"""


@pytest.mark.integration
def test_forked_child_does_not_wait_for_the_parents_threads(tmp_path: Path) -> None:
    store = RocksStore(tmp_path / "db")
    assert store in rocksdb._stores
    if not (child := os.fork()):
        os._exit(len(rocksdb._stores))
    assert os.waitpid(child, 0)[1] == 0
    store.close()


@pytest.mark.integration
def test_process_can_exit_while_another_thread_flushes(tmp_path: Path) -> None:
    """This happens when a script exits without closing its `embedded:` database."""
    done = subprocess.run(
        [sys.executable, "-c", ENDS_IN_A_FLUSH, str(tmp_path / "db")], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("kind", [MemoryStore, RocksStore])
def test_format_1_database_still_works(kind: type, tmp_path: Path) -> None:
    store = MemoryStore() if kind is MemoryStore else RocksStore(tmp_path / "db")
    format_1(store)
    engine = StoreEngine(store)
    assert (engine.applied_index, engine.applied_term, engine.membership) == (2, 0, b"")
    assert (engine.last_tid, engine.approximate_size()[1]) == (p64(20), 2)
    assert engine.reader.load_serial(p64(2), p64(10)) == b"x" * 50_000
    assert engine.reader.load_before(p64(1), p64(20)).data == b"one"  # type: ignore[union-attr]
    assert [each.size for each in engine.reader.history(p64(1), 9)[0]] == [3, 3]
    assert engine.reader.transaction_tid(b"%016d" % 20) == p64(20)
    if isinstance(store, RocksStore):
        engine.flush()
        engine.close()
        engine = RocksEngine(tmp_path / "db")
    outcomes = feed(engine, *in_fragments(b"Z" * 16, 30, change(1, base=20), change(5)), allocate(1))
    assert [outcomes[1].tid, outcomes[2].first_oid] == [p64(30), p64(6)]
    assert [len(each.records) for each in everything(engine)] == [2, 1, 2]
    assert engine.applied_term == 1
    engine.close()


def test_database_with_a_later_format_is_rejected() -> None:
    store = MemoryStore()
    store.write([("meta", b"state", sealed(struct.pack(">I", FORMAT + 1) + bytes(50)))])
    with pytest.raises(EngineError, match=f"format {FORMAT + 1}"):
        StoreEngine(store)


def test_family_order_is_stable() -> None:
    """The position of a family determines its stored key prefix."""
    assert FAMILIES[:7] == ("records", "transactions", "ids", "id_order", "meta", "pages", "data")
    assert FAMILIES[7:] == ("packing", "uploads", "blobs", "kept", "offloaded")


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20, 1 << 50])
def test_any_cache_size_works(tmp_path: Path, cache_bytes: int) -> None:
    store = RocksStore(tmp_path / "db", cache_bytes)
    store.write([("records", b"key", b"value")])
    store.flush()
    assert store.get("records", b"key") == b"value"
    store.close()


def test_error_for_a_missing_file_suggests_the_likely_cause(tmp_path: Path) -> None:
    RocksEngine(tmp_path / "db").close()
    next((tmp_path / "db").glob("MANIFEST-*")).unlink()
    with pytest.raises(EngineError, match=r"MANIFEST.*was copied while the database was open"):
        RocksEngine(tmp_path / "db")


def test_write_stall_follows_rocksdb_properties(tmp_path: Path) -> None:
    store = RocksStore(tmp_path / "db")
    assert store.is_write_stalled is False
    for name in rocksdb._WRITE_STALL_PROPERTIES:
        assert store._db.property_int_value(name) == 0, f"RocksDB does not support the property {name}"

    class Slow:
        def property_int_value(self, name: str) -> int:
            return int(name == rocksdb._WRITE_STALL_PROPERTIES[1])

    with mock.patch.object(store, "_db", Slow()):
        assert store.is_write_stalled is False  # The check is skipped because it has just run.
    store.write([("data", b"key", bytes(rocksdb._STALL_CHECK_INTERVAL_BYTES))])
    with mock.patch.object(store, "_db", Slow()):
        assert store.is_write_stalled is True
        assert store.is_write_stalled is True  # Every call checks until the stall ends.
    assert store.is_write_stalled is False
    store.close()


@pytest.mark.parametrize("compacts", [False, True])
def test_compactions_can_be_paused_from_the_start_or_later(tmp_path: Path, compacts: bool) -> None:
    def is_paused() -> bool:
        return "disable_auto_compactions=true" in max(tmp_path.glob("OPTIONS-*")).read_text()

    with closing(RocksStore(tmp_path, compacts=compacts)) as store:
        assert is_paused() != compacts
        for pauses in (compacts, not compacts):
            store.pause_compactions(pauses)
            files = set(tmp_path.glob("OPTIONS-*"))
            store.pause_compactions(pauses)  # each tick repeats the call
            assert is_paused() == pauses and set(tmp_path.glob("OPTIONS-*")) == files


@pytest.mark.parametrize("reason", ["No space left on device", "No such file or directory", "Input/output error"])
def test_a_failure_to_open_distinguishes_a_full_disk_from_damage(tmp_path: Path, reason: str) -> None:
    with mock.patch("rocksdict.Rdict", side_effect=Exception(reason)), pytest.raises(EngineError) as raised:
        RocksStore(tmp_path)
    assert (raised.type is EngineWriteError) == ("space" in reason)
    assert ("A file is missing" in str(raised.value)) == ("such file" in reason)


def test_reading_an_empty_directory_creates_no_database(tmp_path: Path) -> None:
    with rocksdb.open_meta_reader(tmp_path) as get_meta:
        assert get_meta(b"key") is None and not list(tmp_path.iterdir())
