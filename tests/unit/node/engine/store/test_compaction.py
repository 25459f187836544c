"""Tests that the space of deleted data is reclaimed, in steps that fit into the free disk space."""

from __future__ import annotations

import random
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from raftstorage.node.datadir.disk_space import default_reserve
from raftstorage.node.engine.reclaim import MAX_WASTED_BYTES
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.compaction import (
    BLOB_GC_CUTOFF_OPTION,
    KeyRange,
    Table,
    reclaim_space,
    space_needed,
    split_range,
)
from raftstorage.node.engine.store.rocksdb import table_bytes
from raftstorage.node.engine.types import EngineError, OperationInterrupted
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import feed, in_fragments, p64
from tests.support.engines import RocksEngine
from tests.support.memory_store import MemoryStore

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
PACK = b"P" * 16


def used(directory: Path) -> int:
    """Return the bytes used on disk. RocksDB deletes files in the background, so a file may vanish meanwhile."""
    size = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


def write(engine: RocksEngine, tid: int, oids: range, size: int) -> None:
    """Write random, incompressible data."""
    transaction = pb.Transaction()
    for oid in oids:
        base = engine.reader.current_serial(p64(oid)) or p64(0)
        transaction.records.add(oid=p64(oid), base_serial=base, data=random.randbytes(size))
    assert feed(engine, *in_fragments(b"%016d" % tid, tid, transaction))[-1].tid == p64(tid)


def write_revisions(engine: RocksEngine, size: int) -> int:
    """Write objects with five revisions next to objects with one, and return the size of the current data."""
    count = 8 * MIB // size
    some = count // 8
    for turn in range(5):
        for part in range(8):
            oids = range(part * some, part * some + some, 1 if turn == 0 else 2)
            write(engine, turn * 8 + part + 1, oids, size)
    return 8 * some * size


def pack(engine: RocksEngine) -> None:
    feed(engine, pb.Command(pack=pb.PackCommand(pack_id=PACK, tid=engine.last_tid)).SerializeToString())
    while engine.packs.pack_step(100):
        assert not engine.databases.reclaimer.has_reclaimable_space, (
            "space must not be reclaimed before the pack finishes"
        )


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RocksEngine]:
    """An engine with many small tables, as on a small disk."""
    monkeypatch.setattr(rocksdb, "table_bytes", lambda disk_bytes: 2 * MIB)
    made = RocksEngine(tmp_path / "db")
    yield made
    made.close()


@pytest.fixture
def leave(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Provide a function that sets the reported free disk space."""

    def leave(free: int) -> None:
        monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free, total=GIB))

    return leave


@pytest.mark.parametrize("size", [4 * KIB, 40 * KIB, 512 * KIB])
def test_pack_reclaims_disk_space(
    engine: RocksEngine, tmp_path: Path, size: int, leave: Callable[[int], None], wait_for: Callable[..., Any]
) -> None:
    live = write_revisions(engine, size)
    # The pack's deletions start a background compaction, which could free the space before it is measured.
    engine.state.store._db.set_options({"disable_auto_compactions": "true"})
    pack(engine)
    engine.flush()
    assert engine.databases.reclaimer.has_reclaimable_space and used(tmp_path / "db") > 1.15 * live + MIB
    engine.state.store._db.set_options({"disable_auto_compactions": "false"})
    digest = engine.digest()
    leave(48 * MIB)
    assert not any(engine.reclaim_space())
    wait_for(lambda: used(tmp_path / "db") < 1.15 * live + MIB, "the disk space to be reclaimed")
    assert engine.digest() == digest
    engine.packs.mark_reclaimed(PACK)
    assert not engine.databases.reclaimer.has_reclaimable_space


def test_completed_reclamation_survives_a_restart(engine: RocksEngine, tmp_path: Path) -> None:
    write(engine, 1, range(3), 100)
    write(engine, 2, range(3), 100)
    pack(engine)
    for done in (False, True):
        engine.flush()
        engine.checkpoint(tmp_path / f"{done}")
        copy = RocksEngine(tmp_path / f"{done}")
        assert copy.databases.reclaimer.has_reclaimable_space is not done
        copy.close()
        engine.packs.mark_reclaimed(PACK)


def test_nothing_is_compacted_without_free_space(tmp_path: Path, leave: Callable[[int], None]) -> None:
    """RocksDB rejects all writes once it has hit a full disk."""
    written: list[tuple[bytes, bytes]] = []
    names = ("level", "size", "start_key", "end_key", "num_entries", "num_deletions")
    tables = [dict(zip(names, table(0, 1, 9, deletions=100), strict=True))]
    database = SimpleNamespace(
        live_files=lambda: tables,
        compact_range=lambda first, last, how: written.append((first, last)),
        property_int_value=lambda name: 0,
    )
    keys = (p64(0), p64(5)), (p64(6), p64(9))
    leave(17 * MIB)
    missing_bytes = list(reclaim_space(database, tmp_path, GIB, *([bounds] for bounds in keys)))
    assert all(0 < each < 2 * MIB for each in missing_bytes) and len(missing_bytes) == 2 and not written
    leave(22 * MIB)
    assert not any(reclaim_space(database, tmp_path, GIB, *([bounds] for bounds in keys)))
    assert written == [keys[1], keys[0]]


def test_expired_uploads_are_reclaimed(engine: RocksEngine, tmp_path: Path, wait_for: Callable[..., Any]) -> None:
    chunk = random.randbytes(BLOB_CHUNK_BYTES)
    for number in range(MAX_WASTED_BYTES // len(chunk)):
        blob = pb.BlobCommand(upload_id=PACK, offset=number * len(chunk), data=chunk, stamp=1)
        feed(engine, pb.Command(blob=blob).SerializeToString())
    engine.flush()
    assert not engine.databases.reclaimer.has_reclaimable_space
    feed(engine, pb.Command(expire_uploads=pb.ExpireUploadsCommand(stamp=2)).SerializeToString())
    assert engine.databases.reclaimer.has_reclaimable_space
    assert not any(engine.reclaim_space())
    wait_for(lambda: used(tmp_path / "db") < MIB, "the disk space to be reclaimed")
    engine.databases.reclaimer.mark_reclaimed(engine.databases.reclaimer.pending_deletions())
    assert not engine.databases.reclaimer.has_reclaimable_space


@pytest.mark.parametrize("closed", [False, True])
def test_replacing_the_store_interrupts_reclamation(engine: RocksEngine, closed: bool) -> None:
    for tid in (1, 2):
        write(engine, tid, range(3), 100)
    pack(engine)
    steps = engine.reclaim_space()
    assert next(steps) == 0
    store = engine.replace_store(MemoryStore())
    if closed:
        store.close()
    with pytest.raises(OperationInterrupted):
        next(steps)
    if not closed:
        store.close()


# ---- splitting into key ranges ---------------------------------------------------------------------------------


def table(level: int, first: int, last: int, deletions: int = 0) -> Table:
    return Table(level, 10 * MIB, p64(first), p64(last), 1000, deletions)


def test_key_ranges_have_the_target_size_and_no_gaps() -> None:
    tables = [table(6, at * 10, at * 10 + 9) for at in range(10)] + [table(5, 0, 99, deletions=300)]
    found = split_range(tables, p64(0), p64(1000), step_bytes=30 * MIB)
    assert [(each.first, each.last) for each in found] == [
        (p64(0), p64(29)),
        (p64(29) + b"\0", p64(59)),
        (p64(59) + b"\0", p64(89)),
        (p64(89) + b"\0", p64(1000)),
    ]
    assert [each.size // MIB for each in found] == [30, 30, 30, 20]
    assert {round(each.deleted / 10 / MIB * 1000) for each in found} == {75}, (
        "the deletions must be spread evenly over the ranges"
    )
    assert [each.deleted for each in split_range(tables, p64(0), p64(1000), GIB, value_bytes=7)] == [2100]
    assert split_range([], p64(0), p64(9), GIB) == [KeyRange(p64(0), p64(9), 0)]


def test_space_needed_for_a_compaction() -> None:
    low = [table(6, at * 10, at * 10 + 9) for at in range(10)]
    assert space_needed(low, p64(5), p64(15)) == 20 * MIB
    assert space_needed([*low, table(5, 0, 99)], p64(5), p64(15)) == 30 * MIB
    assert space_needed([*low, table(0, 0, 99)], p64(5), p64(15)) == 110 * MIB, (
        "level 0 tables must be compacted together"
    )
    assert space_needed([*low, table(0, 0, 99, 1000)], p64(5), p64(15)) == 99 * MIB, (
        "deleted data must be subtracted"
    )


@pytest.mark.parametrize("disk", [GIB, 4 * GIB, 20 * GIB, 100 * GIB, 10_000 * GIB])
def test_a_compaction_fits_into_the_reserve(disk: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert 8 * table_bytes(disk) <= default_reserve(disk)
    monkeypatch.setattr(rocksdb, "table_bytes", lambda disk_bytes: table_bytes(disk))
    rocksdb.RocksStore(tmp_path / "db").close()
    options_in_effect = max((tmp_path / "db").glob("OPTIONS-*")).read_text()
    limits = re.findall(r"\bmax_compaction_bytes=(\d+)", options_in_effect)
    assert max(map(int, limits)) <= 8 * table_bytes(disk)


# ---- failed steps ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("free", "missing", "cutoffs"), [(20, 1, []), (30, 6, ["0.375", "0.0"])])
def test_no_blob_is_relocated_without_free_space(tmp_path, leave, free, missing, cutoffs):
    """A step needs 10 MiB for a blob file, 10 MiB for a table and 1 MiB more, within half of the free space."""
    names = ("level", "size", "start_key", "end_key", "num_entries", "num_deletions")
    stats = {"live-blob-file-size": 40 * MIB, "live-blob-file-garbage-size": 20 * MIB, "num-blob-files": 4}
    database = Mock(
        live_files=lambda: [dict(zip(names, table(1, 1, 9), strict=True))],
        property_int_value=lambda name: stats[name.removeprefix("rocksdb.")],
    )
    leave(free * MIB)
    ranges = (p64(0), p64(5)), (p64(6), p64(9))
    assert list(reclaim_space(database, tmp_path, GIB, [], ranges)) == [missing * MIB]
    database.compact_range.assert_not_called()
    assert [each.args[0][BLOB_GC_CUTOFF_OPTION] for each in database.set_options.call_args_list] == cutoffs


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_failed_step_is_an_interruption_only_if_the_store_was_replaced(engine, monkeypatch, is_replaced):
    def mock_steps(emptied):
        yield 0
        if is_replaced:
            engine.replace_store(MemoryStore()).close()
        raise EngineError("cannot compact")

    for tid in (1, 2):
        write(engine, tid, range(3), 100)
    pack(engine)
    monkeypatch.setattr(engine.databases.shared.store, "reclaim_space", mock_steps)
    with pytest.raises((EngineError, OperationInterrupted)) as caught:
        list(engine.reclaim_space())
    assert caught.type is (OperationInterrupted if is_replaced else EngineError)
    assert engine.databases.reclaimer.has_reclaimable_space is not is_replaced
