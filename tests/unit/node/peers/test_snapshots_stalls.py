"""A snapshot transfer must not stall other work on the same event loop."""

from __future__ import annotations

import sys
import threading
from asyncio import events
from pathlib import Path

import pytest

from tests.unit.node.snapshots.rpc import UNLIMITED, RecordingFiles, receiving, serving, write_files
from tests.unit.node.snapshots.sources import run


def count_calls_per_callback(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that receives the number of function calls in each callback of this thread's event loop."""
    counts: list[int] = []
    original, thread = events.Handle._run, threading.get_ident()

    def count(frame: object, event: str, argument: object) -> None:
        counts[-1] += event in ("call", "c_call")

    def run_counted(handle: events.Handle) -> None:
        previous = sys.getprofile()
        if threading.get_ident() == thread:
            counts.append(0)
            sys.setprofile(count)
        try:
            original(handle)
        finally:
            sys.setprofile(previous)

    monkeypatch.setattr(events.Handle, "_run", run_counted)
    return counts


def test_neither_side_stalls_the_loop(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfer 300 MB through one loop that both sends and receives.

    The limit is a multiple of the work for one chunk. Work is counted in function calls, because a virtual machine
    can report its own pauses as CPU time. Blocking on the disk is detected by the thread that it happens in.
    """
    size = 300 * 1_000_000

    async def work() -> None:
        database = write_files(disk_directory / "db", 5, size // 5)
        mine = RecordingFiles()
        chunks = size / UNLIMITED.chunk_bytes
        async with (
            serving(disk_directory, database) as server,
            receiving(disk_directory / "n2", files=mine) as fetching,
        ):
            counts = count_calls_per_callback(monkeypatch)
            fetched = await fetching.fetch(server.source)
            assert max(counts) < 20 * sum(counts) / chunks
            assert threading.get_ident() not in mine.threads | server.files.threads
        assert sum(path.stat().st_size for path in fetched.path.iterdir()) == size

    run(work())
