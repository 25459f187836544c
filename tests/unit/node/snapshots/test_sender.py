"""Tests of creating, retaining and removing the snapshots that a node serves."""

from __future__ import annotations

import asyncio
import errno
from contextlib import AbstractContextManager, AsyncExitStack
from pathlib import Path
from unittest import mock

import google_crc32c
import pytest
from raftstorage.node.snapshots.sender import BadRequest, ServeOptions, TooManyReceivers, stream_snapshot
from raftstorage.node.snapshots.types import SnapshotError
from raftstorage.proto import raft_pb2 as pb

from tests.support.polling import until
from tests.unit.node.snapshots.serving_node import MIB, ServingNode, served


async def settle(node: ServingNode) -> None:
    """Wait until the store's background work has finished."""
    while node.store._tasks:
        await asyncio.gather(*node.store._tasks)


def suspend_expiry() -> AbstractContextManager[object]:
    """Stop the store's clock, so that no snapshot expires within the block, however long it takes."""
    return mock.patch("raftstorage.node.snapshots.sender._now", return_value=asyncio.get_running_loop().time())


def test_a_stream_is_a_manifest_and_all_files(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        manifest, contents = await node.take()
        assert (manifest.index, manifest.term, manifest.membership, manifest.format) == (10, 2, b"members", 1)
        assert contents == {path.name: path.read_bytes() for path in node.database.iterdir()}
        assert {file.name: (file.size, file.crc32c) for file in manifest.files} == {
            name: (len(content), google_crc32c.value(content)) for name, content in contents.items()
        }

    node = served(tmp_path, work)
    assert node.events.events == ["made", "served"]
    assert node.events.sent == 3 * MIB // 2 + 16


def test_snapshots_from_before_a_restart_are_removed(tmp_path: Path) -> None:
    left = tmp_path / "snapshots" / ("a" * 32) / "deep"
    left.mkdir(parents=True)
    (left / "000001.sst").write_bytes(b"x")
    (tmp_path / "snapshots" / f"{'b' * 32}.tmp").mkdir()  # RocksDB's name for an unfinished checkpoint
    (tmp_path / "snapshots" / "file").write_bytes(b"x")

    async def work(node: ServingNode) -> None:
        assert node.directories() == ["file"]  # the node has not created this file

    served(tmp_path, work)


def test_stream_resumes_at_the_requested_positions(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        manifest, _ = await node.take(until=2)
        have = [pb.SnapshotPosition(file="000001.sst", bytes=MIB), pb.SnapshotPosition(file="CURRENT", bytes=16)]
        request = pb.SnapshotRequest(snapshot_id=manifest.snapshot_id, received=have)
        again, contents = await node.take(request=request)
        assert again == manifest
        assert contents == {"000001.sst": (node.database / "000001.sst").read_bytes()[MIB:], "CURRENT": b""}
        assert node.made == 1

    served(tmp_path, work)


def test_request_for_a_removed_snapshot_gets_a_new_manifest(tmp_path: Path) -> None:
    """The receiver may already have most of the files, and requests the others."""

    async def work(node: ServingNode) -> None:
        have = [pb.SnapshotPosition(file="gone.sst", bytes=5), pb.SnapshotPosition(file="CURRENT", bytes=16)]
        manifest, contents = await node.take(request=pb.SnapshotRequest(snapshot_id="f" * 32, received=have))
        assert manifest.snapshot_id != "f" * 32
        assert contents == {"000001.sst": b"", "CURRENT": b""}
        request = pb.SnapshotRequest(snapshot_id=manifest.snapshot_id, received=have[1:])
        assert (await node.take(request=request))[1]["000001.sst"] == (node.database / "000001.sst").read_bytes()

    served(tmp_path, work)


@pytest.mark.parametrize(
    ("file", "position"), [("../../db/CURRENT", 0), ("/etc/passwd", 0), ("nothing", 1), ("CURRENT", 17)]
)
def test_invalid_resume_positions_are_rejected(tmp_path: Path, file: str, position: int) -> None:
    async def work(node: ServingNode) -> None:
        manifest, _ = await node.take()
        have = [pb.SnapshotPosition(file=file, bytes=position)]
        with pytest.raises(BadRequest):
            await node.take(request=pb.SnapshotRequest(snapshot_id=manifest.snapshot_id, received=have))

    served(tmp_path, work)


def test_recent_snapshot_is_shared_by_all_receivers(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        ids = {(await node.take(str(receiver)))[0].snapshot_id for receiver in range(5)}
        assert len(ids) == 1 and node.made == 1
        assert node.directories() == sorted(ids)

    served(tmp_path, work)


@pytest.mark.parametrize("case", ["lag", "floor", "age"])
def test_outdated_snapshot_is_replaced(tmp_path: Path, case: str) -> None:
    async def work(node: ServingNode) -> None:
        first, _ = await node.take()
        if case == "lag":
            node.index += 101
        elif case == "floor":
            node.index += 1
            node.floor = node.index
        else:
            await asyncio.sleep(0.06)
        second, _ = await node.take()
        assert first.snapshot_id != second.snapshot_id
        assert second.index == node.index
        # A receiver can still resume the first snapshot, unless the log has been compacted past it.
        request = pb.SnapshotRequest(snapshot_id=first.snapshot_id)
        third, _ = await node.take(request=request)
        assert third == (second if case == "floor" else first)

    served(tmp_path, work, max_lag=100, max_age_seconds=0.05 if case == "age" else 100.0)


def test_waiting_receivers_share_the_snapshot_being_created(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.gate = asyncio.Event()
        takes = [asyncio.create_task(node.take(str(receiver))) for receiver in range(4)]
        await until(lambda: node.made)
        node.gate.set()
        ids = {manifest.snapshot_id for manifest, _ in await asyncio.gather(*takes)}
        assert len(ids) == 1 and node.made == 1

    served(tmp_path, work, max_receivers=4)


def test_a_receiver_that_gives_up_waiting_finds_the_snapshot_later(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.gate = asyncio.Event()
        take = asyncio.create_task(node.take())
        await until(lambda: node.made)
        take.cancel()
        await asyncio.gather(take, return_exceptions=True)
        node.gate.set()
        await node.take()
        assert node.made == 1

    served(tmp_path, work)


def test_unused_snapshots_are_removed(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        with suspend_expiry():
            first, _ = await node.take()
            assert node.directories() == [first.snapshot_id]
        await until(lambda: not node.directories())
        assert node.store._snapshots == {}
        with suspend_expiry():
            second, _ = await node.take()
            assert node.directories() == [second.snapshot_id]

    served(tmp_path, work, max_age_seconds=0.1, linger_seconds=0.0)


def test_snapshot_with_readers_is_kept_regardless_of_age(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        chunks = stream_snapshot(node.store, "2", pb.SnapshotRequest())
        with suspend_expiry():
            first = (await anext(chunks)).manifest
        await asyncio.sleep(0.02)
        node.index = 50
        with suspend_expiry():
            second, _ = await node.take("3")
        await asyncio.sleep(0.02)
        await settle(node)
        assert first.snapshot_id in node.directories()
        assert node.store.needed_index == 10
        contents = [chunk async for chunk in chunks]
        assert len(contents) == 4
        await settle(node)
        assert first.snapshot_id not in node.directories()
        assert node.store.needed_index is None
        del second

    served(tmp_path, work, max_age_seconds=0.01, max_lag=10, linger_seconds=0.0)


def test_log_is_retained_for_a_while_after_a_stream_ends(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        assert node.store.needed_index is None
        with suspend_expiry():
            await node.take()
            assert node.store.needed_index == 10
        await until(lambda: node.store.needed_index is None)

    served(tmp_path, work, linger_seconds=0.1)


def test_log_is_retained_while_a_snapshot_is_created(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.gate = asyncio.Event()
        take = asyncio.create_task(node.take())
        await until(lambda: node.made)
        node.index = 60
        assert node.store.needed_index == 10
        take.cancel()  # A receiver that gives up waiting will retry.
        await asyncio.gather(take, return_exceptions=True)
        with suspend_expiry():
            node.gate.set()
            await until(lambda: node.events.events)
            assert node.store.needed_index == 10
        node.gate = None
        node.error = RuntimeError("no")
        node.index = 500  # The snapshot now lags by too many entries.
        with pytest.raises(SnapshotError):
            await node.take()
        await until(lambda: node.store.needed_index is None)

    served(tmp_path, work, linger_seconds=0.2, max_lag=100)


@pytest.mark.parametrize("always", [False, True])
def test_snapshot_is_not_sent_if_the_log_was_compacted_past_it(tmp_path: Path, always: bool) -> None:
    async def work(node: ServingNode) -> None:
        def cut() -> int:  # When the disk fills up, the log is compacted even if receivers need it.
            if node.made == 1 or always:
                node.index = 10 + 10 * node.made
                return node.index - 1
            return 19

        node.store._floor = cut
        if always:
            with pytest.raises(SnapshotError, match="was compacted past"):
                await node.take()
            assert node.made == 3
        else:
            assert (await node.take())[0].index == 20
            assert node.made == 2

    served(tmp_path, work)


def test_last_sent_index_is_recorded_per_receiver(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        assert node.store.last_sent_index("2") is None
        await node.take("2", until=1)
        assert (node.store.last_sent_index("2"), node.store.last_sent_index("3")) == (10, None)

    served(tmp_path, work)


def test_receivers_are_bounded(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        async with AsyncExitStack() as stack:
            for receiver in ("2", "3", "3"):  # a second stream may be the newer one of a broken connection
                chunks = stream_snapshot(node.store, receiver, pb.SnapshotRequest())
                stack.push_async_callback(chunks.aclose)
                await anext(chunks)
            for receiver in ("3", "4"):
                with pytest.raises(TooManyReceivers):
                    await node.take(receiver)
            await node.take("2")
        await node.take("4")
        assert node.store._receivers == {}

    served(tmp_path, work)


def test_failed_checkpoint_is_reported_and_leaves_no_files(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.error = RuntimeError("the engine is closed")
        with pytest.raises(SnapshotError, match="the engine is closed"):
            await node.take()
        assert node.directories() == [] and node.store._receivers == {}
        node.error = None
        await node.take()

    assert served(tmp_path, work).events.events == ["make failed", "made", "served"]


def test_a_file_that_shrinks_while_it_is_read_gets_no_checksum(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        with mock.patch.object(node.files, "read", return_value=b""), pytest.raises(SnapshotError, match="shrank"):
            await node.take(until=0)
        assert node.directories() == []

    served(tmp_path, work)


def test_a_stopped_store_creates_no_snapshot(tmp_path: Path) -> None:
    node = served(tmp_path, settle)
    with pytest.raises(SnapshotError, match="shutting down"):
        asyncio.run(node.take())
    assert not node.made


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.files.error = errno.EIO
        with pytest.raises(SnapshotError, match="Input/output"):
            await node.take()
        assert node.directories() == []

    served(tmp_path, work)


# ---- rate limit and threads ------------------------------------------------------------------------------


def test_rate_limit_applies_to_all_receivers_combined(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        loop = asyncio.get_running_loop()
        await node.take()  # Use up the burst allowance.
        begin = loop.time()
        await asyncio.gather(node.take("2"), node.take("3"))
        assert loop.time() - begin >= (3 * MIB - 2 * MIB) / (16 * MIB) - 0.01

    served(tmp_path, work, bytes_per_second=16 * MIB)


@pytest.mark.parametrize("options", [{"chunk_bytes": 1000}, {"chunk_bytes": 2 << 20}, {"max_receivers": 0}])
def test_invalid_options_are_rejected(options: dict[str, int]) -> None:
    with pytest.raises(ValueError):
        ServeOptions(**options)


def test_failed_removal_neither_hides_the_error_nor_stops_the_store(tmp_path, caplog):
    async def work(node: ServingNode) -> None:
        before = {path.name: path.read_bytes() for path in node.database.iterdir()}
        node.files.error = errno.EIO
        with (
            mock.patch("raftstorage.node.snapshots.sender.remove_tree", side_effect=PermissionError),
            pytest.raises(SnapshotError, match="Input/output"),
        ):
            await node.take()
        (left,) = node.directories()
        assert f"{left}, so it will be removed at the next startup" in caplog.text
        node.files.error = 0
        manifest, contents = await node.take()
        assert manifest.snapshot_id != left and contents == before

    served(tmp_path, work)
