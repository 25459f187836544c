"""Tests of the replicated state of offloading: marks, epochs, and the removal of rows by packs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from raftstorage.node.engine.blob_data.offloading import FENCED
from raftstorage.node.engine.schema import OFFLOADED_FORMAT
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import FIRST_PASS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import DEFAULT_FOLDER, MAX_MARKED_BLOBS, BlobKey

from tests.support.engine_commands import change, feed, finish, p64
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.unit.node.engine.blob_commands import DATA, commit, upload, with_blob
from tests.unit.node.engine.blob_model import crc
from tests.unit.node.engine.offload_commands import mark, offload_command

OTHER_TOKEN = b"O" * 16
KEY = BlobKey(DEFAULT_FOLDER, 1, p64(1), p64(10))


def pack(tid: int) -> bytes:
    return pb.Command(pack=pb.PackCommand(pack_id=b"%016d" % tid, tid=p64(tid))).SerializeToString()


def remove_packed(engine: StoreEngine) -> None:
    while engine.packs.pack_step(100):
        pass


def load(engine: StoreEngine, tid: int = 10) -> bytes | BlobKey:
    return engine.blobs.load_blob(p64(1), p64(tid), 0, len(DATA))[0]


def prepare(engine: StoreEngine) -> StoreEngine:
    feed(engine, *upload(DATA), *commit(10, with_blob(1)), offload_command(begin="store"))
    return engine


def test_an_offloaded_blob_is_not_read_directly() -> None:
    engine, data = MemoryEngine(), b"small"
    feed(engine, *upload(data), *commit(10, with_blob(1, data)), offload_command(begin="store"))
    assert engine.blobs.find_blob(p64(1), p64(10)) == (data, len(data), crc(data))
    feed(engine, mark(10, data=data))
    assert engine.blobs.find_blob(p64(1), p64(10)) is None


def test_a_mark_replaces_the_chunks_and_survives_a_restart(tmp_path: Path) -> None:
    engine = prepare(RocksEngine(tmp_path / "db"))
    assert engine.state.shared.format < OFFLOADED_FORMAT
    feed(engine, mark(10), mark(10))
    engine.flush()
    engine.close()
    engine = RocksEngine(tmp_path / "db")
    assert (
        load(engine) == KEY
        and engine.offloading.uses_object(KEY)
        and not engine.offloading.uses_object(KEY._replace(epoch=2))
    )
    assert (engine.offloading.blobs, engine.offloading.total_bytes, engine.offloading.cursor) == (
        1,
        len(DATA),
        p64(10),
    )
    assert engine.blobs.load_blob(p64(1), p64(10), 1 << 62, 1) == (b"", len(DATA), crc(DATA))
    assert list(engine.state.store.scan("blobs", b"")) == []
    assert (engine.state.shared.format, engine.offloading.cluster_state.epoch) == (OFFLOADED_FORMAT, 1)
    engine.close()


def test_only_the_current_epoch_can_mark(engine: StoreEngine) -> None:
    prepare(engine)
    outcomes = feed(
        engine,
        offload_command(begin="repeated"),
        offload_command(token=OTHER_TOKEN, begin="rival"),
        mark(10, token=OTHER_TOKEN),
        offload_command(2, OTHER_TOKEN, begin="later"),
        offload_command(begin="late repeat"),
        mark(10),
        offload_command(report=pb.OffloaderReport(has_finished_pass=True)),
    )
    assert [each.rejection for each in outcomes] == ["", FENCED, FENCED, "", FENCED, FENCED, FENCED]
    assert load(engine) == DATA and engine.offloading.cluster_state.location == "later"


@pytest.mark.parametrize(("level", "counts"), [(FIRST_PASS_LEVEL - 1, True), (FIRST_PASS_LEVEL, False)])
def test_the_first_epoch_counts_as_a_pass_only_while_older_nodes_count_it(level: int, counts: bool) -> None:
    engine = MemoryEngine()
    membership = replace(Membership.initial({1: "a:1"}), level=level).encode()
    engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, membership))
    assert bool(prepare(engine).offloading.cluster_state.last_pass_at) == counts


def test_a_halt_is_accepted_from_any_epoch_and_lasts_until_the_next_epoch() -> None:
    engine = prepare(MemoryEngine())
    feed(
        engine,
        offload_command(0, b"", report=pb.OffloaderReport(halted=True)),
        offload_command(report=pb.OffloaderReport()),
    )
    assert engine.offloading.cluster_state.halted
    feed(engine, offload_command(2, begin="store"))
    assert not engine.offloading.cluster_state.halted


@pytest.mark.parametrize(
    "entry",
    [
        mark(10, data=DATA[:-1]),
        mark(10, data=DATA[::-1]),
        mark(9, 11),
        mark(10, folder="ab" * 16),
        mark(*[10] * (MAX_MARKED_BLOBS + 1)),
        offload_command(
            mark=pb.MarkOffloaded(folder=DEFAULT_FOLDER, blobs=[pb.OffloadedBlob(oid=b"x")], cursor=p64(1))
        ),
        offload_command(1 << 63, begin="store"),
        offload_command(find_unused=pb.FindUnused()),
    ],
    ids=["size", "checksum", "serial", "folder", "too many", "short oid", "huge epoch", "not a change"],
)
def test_a_wrong_mark_keeps_the_blob(entry: bytes) -> None:
    engine = prepare(MemoryEngine())
    feed(engine, entry)
    assert load(engine) == DATA and (engine.offloading.blobs, engine.offloading.cluster_state.epoch) == (0, 1)


@pytest.mark.parametrize("is_undo_first", [True, False])
def test_a_blob_that_an_undo_shares_keeps_its_row_until_the_last_pack(
    engine: StoreEngine, is_undo_first: bool
) -> None:
    undo = [*commit(20, change(1, base=10)), *commit(30, with_blob(1, base=20, same_as=10))]
    feed(prepare(engine), *([*undo, mark(10, 30)] if is_undo_first else [mark(10), *undo]), pack(30))
    remove_packed(engine)
    assert load(engine, 30) == KEY and [each.serial for each in finish(engine.offloading.list_blobs(None, 9))] == [
        p64(10)
    ]
    assert finish(engine.offloading.list_blobs(KEY, 9)) == []
    feed(engine, *commit(40, change(1, base=30)), pack(40))
    remove_packed(engine)
    assert not engine.offloading.uses_object(KEY) and (engine.offloading.blobs, engine.offloading.total_bytes) == (
        0,
        0,
    )
    assert [key for key, _ in engine.state.store.scan("offloaded", b"")] == [b"t"]


@pytest.mark.parametrize("is_mark_first", [True, False])
def test_nodes_agree_however_much_packed_data_they_have_removed(is_mark_first: bool) -> None:
    fast, slow = prepare(MemoryEngine()), prepare(MemoryEngine())
    for engine in (fast, slow):
        feed(engine, *[mark(10)] * is_mark_first, *commit(20, change(1, base=10)), pack(20))
    remove_packed(fast)
    assert feed(fast, mark(10)) == feed(slow, mark(10))
    assert fast.digest() == slow.digest() and slow.offloading.uses_object(KEY) == is_mark_first


def test_a_blob_can_be_offloaded_while_it_is_verified(engine: StoreEngine) -> None:
    local = prepare(engine).start_verification(p64(10), False)
    while local.step():
        pass
    scan = engine.start_verification(p64(10), False)
    while scan.bytes_read < len(DATA) // 3:
        assert scan.step()
    feed(engine, mark(10))
    while scan.step():
        pass
    assert scan.bytes_read < len(DATA) and (scan.problems, scan.blobs, scan.digest) == ([], 1, local.digest)


@pytest.mark.parametrize(("cursor", "recorded"), [(9, 9), (11, 10)])
def test_a_mark_moves_the_bytes_out_of_the_database_and_its_cursor_skips_no_transaction(engine, cursor, recorded):
    state, offloading = prepare(engine).state, engine.offloading
    before = state.data_bytes, state.shared.wasted_bytes
    assert offloading.has_local_blob(p64(1), p64(10)) and not offloading.has_local_blob(p64(1), p64(9))
    feed(engine, mark(10), offload_command(mark={"folder": DEFAULT_FOLDER, "cursor": p64(cursor), "min_size": 7}))
    assert (state.data_bytes + len(DATA), state.shared.wasted_bytes - len(DATA)) == before
    offloading.reload()
    assert (offloading.cursor, offloading.min_size, offloading.has_local_blob(p64(1), p64(10))) == (
        p64(recorded),
        7,
        False,
    )
    assert [item[:2] for item in offloading.replicated_items()] == [("meta", b"tier"), ("meta", b"cursor")]


def test_a_new_epoch_keeps_the_times_of_the_last_pass_and_sweep() -> None:
    engine = prepare(MemoryEngine())
    feed(engine, offload_command(report={"has_finished_pass": True, "has_finished_sweep": True, "problem": "old"}))
    later = pb.OffloadCommand(request={"epoch": 2, "token": OTHER_TOKEN, "begin": "store"}, stamp=8)
    feed(engine, pb.Command(offload=later).SerializeToString())
    state = engine.offloading.cluster_state
    assert (state.reported_at, state.last_pass_at, state.last_sweep_at, state.problem) == (8, 7, 7, "")
    assert feed(engine, offload_command(2, OTHER_TOKEN, list={}))[0].rejection
