"""Tests of fetching a snapshot: resuming, retrying, disk failures and cancellation."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncGenerator, Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raftstorage.node.snapshots.receiver import FetchOptions
from raftstorage.node.snapshots.types import SnapshotTooLarge, SnapshotUnavailable, SourceFailed
from raftstorage.proto import raft_pb2 as pb

from tests.simulation.model_disk import ModelDisk
from tests.unit.node.snapshots.sources import (
    CHUNK,
    CONTENTS,
    NODE,
    OPTIONS,
    TOTAL,
    FetchObserver,
    Source,
    breaks_at,
    check_fetched,
    check_finished,
    fetcher,
    manifest_of,
    new_disk,
    run,
)


def test_fetched_snapshot_survives_a_power_loss(disk: ModelDisk) -> None:
    seen = FetchObserver()
    fetched = run(fetcher(disk, observer=seen).fetch(Source()))
    assert (fetched.path, fetched.index, fetched.term, fetched.membership) == (NODE / "db-9-2", 9, 2, b"members")
    check_fetched(disk, fetched)
    disk.end("nothing")
    check_fetched(disk, fetched)
    assert seen.received == TOTAL
    assert seen.done == ["fetched"] and seen.failed == []
    *steps, last = seen.progress
    assert steps == sorted(steps) and steps[-1] == (TOTAL, TOTAL) and last == (0, 0)


@pytest.mark.parametrize("does_end_fail", [False, True])
def test_stream_is_read_to_its_end_which_may_fail(disk: ModelDisk, does_end_fail: bool) -> None:
    """The source counts a snapshot as served only at the end of the stream."""
    ended = []

    class EndingSource(Source):
        async def open(self, request: pb.SnapshotRequest) -> AsyncGenerator[pb.SnapshotChunk, None]:
            async for chunk in super().open(request):
                yield chunk
            ended.append(True)
            if does_end_fail:
                raise SourceFailed("the cable is cut")

    check_fetched(disk, run(fetcher(disk).fetch(source := EndingSource())))
    assert len(ended) == len(source.requests) == 1


def test_progress_is_reported(disk: ModelDisk) -> None:
    fetching = fetcher(disk)
    found, interruptions = [], iter([True])

    def observe(number: int, chunk: pb.SnapshotChunk) -> Iterable[pb.SnapshotChunk]:
        found.append(fetching.progress())
        if number == 6 and next(interruptions, False):
            raise SourceFailed("the cable is cut")
        return [chunk]

    assert fetching.progress() == (0, 0)
    run(fetching.fetch(Source(always=observe)))
    assert fetching.progress() == (0, 0) and not list(interruptions)
    done_counts = [done for done, _ in found]
    assert (
        done_counts == sorted(done_counts) and done_counts[-1] == TOTAL - len(CONTENTS["MANIFEST-000005"]) % CHUNK
    )
    assert {total for _, total in found} == {0, TOTAL}


def test_interrupted_stream_resumes_without_refetching(disk: ModelDisk) -> None:
    source = Source(mangles=[breaks_at(n) for n in (0, 1, 4, 4, 1, 3)])
    check_fetched(disk, run(fetcher(disk).fetch(source)))
    assert source.sent == TOTAL
    assert source.streams == 0


def test_fetch_keeps_retrying_while_it_makes_progress(disk: ModelDisk) -> None:
    source = Source(always=breaks_at(2))  # Each stream delivers the manifest and one chunk.
    check_fetched(disk, run(fetcher(disk).fetch(source)))
    assert len(source.requests) > OPTIONS.attempts


@pytest.mark.parametrize("end", ["kill", "nothing"])
def test_fetch_resumes_after_a_restart(disk: ModelDisk, end: str) -> None:
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk).fetch(Source(always=breaks_at(12, final=True))))
    disk.end(end)
    source = Source()
    check_fetched(disk, run(fetcher(disk).fetch(source)))
    if end == "kill":
        assert source.requests[0].snapshot_id == source.manifest.snapshot_id
        assert source.sent == TOTAL - 11 * CHUNK + 50  # The last chunk of the first file is half the usual size.


def test_files_shared_with_a_new_snapshot_are_kept(disk: ModelDisk) -> None:
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk).fetch(Source(always=breaks_at(12, final=True))))
    other = {"000007.sst": CONTENTS["000007.sst"], "000008.sst": b"another", "000009.sst": b"new"}
    source = Source(other, manifest_of(other, 20, 3, "b" * 32))
    fetched = run(fetcher(disk).fetch(source))
    check_fetched(disk, fetched, other)
    assert fetched.index == 20
    assert source.sent == len(b"another" + b"new")
    assert [each.snapshot_id for each in source.requests] == ["a" * 32, "b" * 32]
    assert {each.file: each.bytes for each in source.requests[1].received} == {"000007.sst": 950}


def test_fetch_gives_up_if_the_snapshot_changes_on_every_request(disk: ModelDisk) -> None:
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk).fetch(Source(always=breaks_at(12, final=True))))
    source = Source()

    def change(number: int, chunk: pb.SnapshotChunk) -> Iterable[pb.SnapshotChunk]:
        source.manifest.snapshot_id = f"{len(source.requests):032x}"
        return [pb.SnapshotChunk(manifest=source.manifest)]

    source._always = change
    with pytest.raises(SnapshotUnavailable, match="a different snapshot on every request"):
        run(fetcher(disk).fetch(source))
    assert len(source.requests) <= 2 * OPTIONS.attempts


@pytest.mark.parametrize("final", [True, False])
def test_fetch_gives_up_on_a_source_that_sends_nothing(disk: ModelDisk, final: bool) -> None:
    source = Source(always=breaks_at(0, final=final))
    seen = FetchObserver()
    with pytest.raises(SnapshotUnavailable, match="the connection is gone"):
        run(fetcher(disk, observer=seen).fetch(source))
    assert len(source.requests) == (1 if final else OPTIONS.attempts)
    assert seen.failed == ["fetch"] and seen.done == []


def test_backoff_grows_with_jitter(disk: ModelDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    real = asyncio.sleep

    async def sleep(seconds: float) -> None:
        if seconds:
            waits.append(seconds)
        await real(0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    options = FetchOptions(attempts=9, backoff_seconds=(0.1, 5.0), reserve_bytes=0)
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk, options=options).fetch(Source(always=breaks_at(0))))
    bounds = [min(5.0, 0.2 * 2**n) for n in range(1, 9)]
    assert len(waits) == 8
    assert all(0.1 <= wait <= bound for wait, bound in zip(waits, bounds, strict=True))
    assert max(waits) > 1 and len(set(waits)) == 8


def test_stalled_stream_is_retried(disk: ModelDisk) -> None:
    class Silent(Source):
        async def open(self, request: pb.SnapshotRequest) -> AsyncGenerator[pb.SnapshotChunk, None]:
            count = 0
            async for chunk in super().open(request):
                count += 1
                if count == 4 and len(self.requests) == 1:
                    await asyncio.Event().wait()
                yield chunk

    source = Silent()
    options = FetchOptions(stall_seconds=0.05, backoff_seconds=(0, 0), reserve_bytes=0)
    check_fetched(disk, run(fetcher(disk, options=options).fetch(source)))
    assert len(source.requests) == 2


# ---- disk failures ---------------------------------------------------------------------------------------


def test_full_disk_is_reported_and_staged_data_is_kept(disk: ModelDisk) -> None:
    writes = 0

    def full(step: str) -> int:
        nonlocal writes
        writes += step.startswith("write /node/incoming/files")
        return errno.ENOSPC if writes > 11 else 0

    disk.fails = full
    with pytest.raises(SnapshotTooLarge, match="not enough disk space"):
        run(fetcher(disk).fetch(Source()))
    disk.fails = lambda step: 0
    source = Source()
    check_fetched(disk, run(fetcher(disk).fetch(source)))
    assert source.sent == TOTAL - 1050


def test_any_disk_failure_ends_the_fetch_and_the_next_fetch_succeeds() -> None:
    probe = new_disk(random.Random(0))
    run(fetcher(probe).fetch(Source()))
    for at in range(len(probe.steps)):
        disk = new_disk(random.Random(at))
        disk.fails = lambda step, disk=disk, at=at: errno.EIO if len(disk.steps) == at + 1 else 0
        with pytest.raises(OSError, match="Input/output"):
            run(fetcher(disk).fetch(Source()))
        assert disk.open_files() == 0
        disk.fails = lambda step: 0
        check_finished(disk, CONTENTS)
        fetched = run(fetcher(disk).fetch(Source()))
        disk.end("nothing")
        check_fetched(disk, fetched)


def test_data_is_not_trusted_after_a_failed_sync(disk: ModelDisk) -> None:
    """After a failed sync the kernel marks the pages clean, so only newly written pages reach the disk."""
    table = "sync /node/incoming/files/000007.sst"
    disk.fails = lambda step: errno.EIO if step == table else 0
    with pytest.raises(OSError, match="Input/output"):
        run(fetcher(disk).fetch(Source()))
    assert "000007.sst" not in disk.names(NODE / "incoming" / "files")


def test_directory_entries_are_not_trusted_after_a_failed_sync(disk: ModelDisk) -> None:
    disk.fails = lambda step: errno.EIO if step == "sync /node/incoming/files" and written(disk) == TOTAL else 0
    with pytest.raises(OSError, match="Input/output"):
        run(fetcher(disk).fetch(Source()))
    assert disk.names(NODE) == ["db"]


def written(disk: ModelDisk) -> int:
    directory = NODE / "incoming" / "files"
    return sum(disk.info(directory / name).size for name in disk.names(directory))


# ---- cancellation ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", range(16))
def test_a_fetch_can_be_cancelled_at_any_chunk(disk: ModelDisk, number: int) -> None:
    async def work() -> None:
        fetching = fetcher(disk)
        source = Source()

        async def fetch() -> None:
            try:
                await fetching.fetch(source)
            finally:
                assert disk.open_files() == 0, "the caller may start another fetch immediately"

        task = asyncio.create_task(fetch())

        def cancel(at: int, chunk: pb.SnapshotChunk) -> Iterable[pb.SnapshotChunk]:
            if at == number:
                task.cancel()
            return [chunk]

        source._always = cancel
        with pytest.raises(asyncio.CancelledError):
            await task
        assert source.streams == 0 and fetching.progress() == (0, 0)
        source = Source()
        check_fetched(disk, await fetching.fetch(source))
        assert source.sent == TOTAL - sum(each.bytes for each in source.requests[0].received)

    run(work())


def test_one_fetch_at_a_time(disk: ModelDisk) -> None:
    async def work() -> None:
        fetching = fetcher(disk)
        task = asyncio.create_task(fetching.fetch(Source()))
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError):
            await fetching.fetch(Source())
        check_fetched(disk, await task)

    run(work())


@settings(max_examples=60, deadline=None)
@given(st.binary(max_size=60), st.binary(max_size=200))
def test_invalid_staging_state_is_ignored(manifest: bytes, positions: bytes) -> None:
    disk = new_disk(random.Random(0))
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk).fetch(Source(always=breaks_at(12, final=True))))
    if manifest:
        disk.put(NODE / "incoming" / "manifest", manifest)
    disk.put(NODE / "incoming" / "positions", positions)
    check_fetched(disk, run(fetcher(disk).fetch(Source())))


def test_fetch_respects_the_rate_limit(disk: ModelDisk) -> None:
    async def work() -> float:
        loop = asyncio.get_running_loop()
        begin = loop.time()
        content = {"a": bytes(1 << 20)}
        burst = 4 << 20
        options = FetchOptions(bytes_per_second=8 << 20, reserve_bytes=0)
        fetching = fetcher(disk, options=options)
        fetching._limiter.take(burst, begin)  # Use up the burst allowance.
        await fetching.fetch(Source(content))
        return loop.time() - begin

    assert run(work()) >= 1 / 8 - 0.01
