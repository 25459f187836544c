"""Tests of the file checksum cache, and of the worker threads that compute the checksums."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from raftstorage.node.snapshots.files import SystemSnapshotFiles, ThreadWorker, move_durably, remove_tree
from raftstorage.node.snapshots.types import SnapshotCorrupt

from tests.simulation.model_disk import CRASH_MODES, Crash, ModelDisk
from tests.unit.node.snapshots.serving_node import MIB, ServingNode, served
from tests.unit.node.snapshots.sources import NODE, run


def test_checksum_of_a_table_is_computed_once_for_all_snapshots(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        await node.take(until=0)
        assert node.files.bytes_read["000001.sst"] == 3 * MIB // 2
        node.index += 1000
        node.put("000002.sst", bytes(MIB))
        manifest, _ = await node.take(until=0)
        assert node.made == 2
        assert node.files.bytes_read == {"000001.sst": 3 * MIB // 2, "000002.sst": MIB, "CURRENT": 32}
        assert len(manifest.files) == 3

    served(tmp_path, work, max_lag=10)


def test_different_table_with_the_same_name_and_size_is_read_again(tmp_path: Path) -> None:
    """This happens after the database was replaced by a snapshot."""

    async def work(node: ServingNode) -> None:
        await node.take()
        other = random.Random(2).randbytes(3 * MIB // 2)
        (node.database / "000001.sst").unlink()
        node.put("000001.sst", other)
        node.index += 1000
        _, contents = await node.take()
        assert contents["000001.sst"] == other

    served(tmp_path, work, max_lag=10)


def test_corrupt_table_is_detected_and_never_served_as_intact(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        node.store.guard = guard = MagicMock(is_corrupt=False, check=AsyncMock(return_value=None))
        await node.take()
        table = node.database / "000001.sst"
        before = table.stat()
        with table.open("r+b") as file:
            file.seek(MIB)
            file.write(b"decay")
        # Bit rot does not change the modification time.
        os.utime(table, ns=(before.st_atime_ns, before.st_mtime_ns))
        node.index += 1000  # The next snapshot contains the same table.
        with pytest.raises(SnapshotCorrupt, match="no longer matches"):
            await node.take()
        assert "000001.sst is corrupt" in str(guard.report.call_args.args[0])
        guard.is_corrupt, guard.is_needed.return_value = True, False
        with pytest.raises(SnapshotCorrupt, match="has found corrupt data"):
            await node.take()

    served(tmp_path, work, max_lag=10)


def test_truncated_table_is_detected(tmp_path: Path) -> None:
    async def work(node: ServingNode) -> None:
        await node.take()
        os.truncate(node.database / "000001.sst", MIB)
        with pytest.raises(SnapshotCorrupt, match="is truncated"):
            await node.take()

    served(tmp_path, work)


def test_file_version_changes_on_write(tmp_path: Path) -> None:
    files = SystemSnapshotFiles()
    (tmp_path / "a").write_bytes(b"one")
    os.link(tmp_path / "a", tmp_path / "link")
    (tmp_path / "b").write_bytes(b"one")
    info = files.info(tmp_path / "a")
    assert files.info(tmp_path / "link") == info
    assert files.info(tmp_path / "b") != info
    assert info.size == 3
    with pytest.raises(OSError):
        files.info(tmp_path)
    (tmp_path / "symlink").symlink_to(tmp_path / "a")
    with pytest.raises(OSError):
        files.info(tmp_path / "symlink")


def test_remove_tree_does_not_follow_symlinks(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "file").write_bytes(b"precious")
    directory = tmp_path / "folder"
    directory.mkdir()
    (directory / "link").symlink_to(tmp_path / "elsewhere")
    remove_tree(SystemSnapshotFiles(), directory)
    assert not directory.exists()
    assert (tmp_path / "elsewhere" / "file").read_bytes() == b"precious"


def test_cancellation_waits_for_running_work() -> None:
    """Otherwise a file could be closed while a thread still writes to it."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        worker = ThreadWorker(1)
        started, resume = asyncio.Event(), asyncio.Event()
        ended = False

        def slow() -> None:
            nonlocal ended
            loop.call_soon_threadsafe(started.set)
            asyncio.run_coroutine_threadsafe(resume.wait(), loop).result()
            ended = True
            raise ValueError("nobody is interested")

        task = asyncio.create_task(worker.run(slow))
        await started.wait()
        for _ in range(3):
            task.cancel()
            await asyncio.sleep(0.01)
            assert not task.done()
        resume.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert ended
        await worker.close()

    run(work())


def test_a_moved_directory_survives_a_power_cut(disk: ModelDisk) -> None:
    disk.put(NODE / "snapshots/copy/synced", b"old")
    before, steps = disk.image("nothing"), range(12)
    for step in steps:
        for how in CRASH_MODES:
            disk.restore(before)
            disk.write(disk.create_empty(NODE / "snapshots/copy/unsynced"), b"new", 0)
            disk.crash_at = len(disk.steps) + step
            with suppress(Crash):
                move_durably(disk, NODE / "snapshots/copy", NODE / "kept")
            disk.end(how)
            if step == steps[-1]:
                assert not disk.names(NODE / "snapshots")
            if disk.is_directory(NODE / "kept") or step == steps[-1]:
                assert disk.directory_contents(NODE / "kept") == {"synced": b"old", "unsynced": b"new"}
