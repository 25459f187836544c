"""Tests of the limits and the failure handling of reads from the blob store. The worker threads are a mock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.node.replica.admission import Amount
from raftstorage.node.service.reads import blob_store_reader
from raftstorage.node.service.reads.blob_store_reader import (
    MAX_THREADS,
    MAX_WAITING,
    MAX_WAITING_PER_CLIENT,
    BlobStoreReader,
    ObjectUnavailable,
    Overloaded,
)
from raftstorage.proto.offloading import owner_key
from raftstorage.proto.stores.interface import Missing, Unavailable


class MockClient:
    closed = False
    queued = Amount(0, 0)

    def can_queue_responses(self) -> bool:
        return True


class Harness:
    """A reader on a directory with one object. A read runs only when the test calls `finish`."""

    def __init__(self, path: Path) -> None:
        for name in (owner_key(1), "object"):
            (path / name).write_bytes(b"0123456789")
        self.started: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.results: asyncio.Queue[Any] = asyncio.Queue()
        self.reader = BlobStoreReader(str(path), run=lambda work, done: self.started.append((work, done)))

    def read(self, count: int = 1, key: str = "object", size: int = 3, client: Any = None) -> None:
        for _ in range(count):
            self.reader.read(key, 2, size, client or MockClient(), self.results.put_nowait)

    def finish(self) -> None:
        work, done = self.started.pop(0)
        done(work())

    def take(self) -> list[Any]:
        return [self.results.get_nowait() for _ in range(self.results.qsize())]


def run(test: Callable[[Harness], Any], path: Path) -> None:
    asyncio.run(test(Harness(path)))


def test_threads_and_the_queue_are_bounded(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        harness.read(MAX_THREADS + MAX_WAITING + 1)
        assert len(harness.started) == MAX_THREADS and [type(each) for each in harness.take()] == [Overloaded]
        while harness.started:
            harness.finish()
        assert harness.take() == [b"234"] * (MAX_THREADS + MAX_WAITING) and not harness.reader.error

    run(test, tmp_path)


def test_a_client_that_does_not_read_holds_back_only_its_own_reads(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        slow = MockClient()
        harness.read(20, size=1 << 20, client=slow)
        assert len(harness.started) == 5
        slow.queued = Amount(5, 5 << 20)
        while harness.started:
            harness.finish()
        harness.read()
        harness.finish()
        assert len(harness.take()) == 6 and not harness.started
        slow.closed = True
        assert [type(await harness.results.get()) for _ in range(15)] == [Overloaded] * 15

    run(test, tmp_path)


def test_a_hung_store_fails_reads_quickly_until_it_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blob_store_reader, "READ_TIMEOUT_SECONDS", 0.0)

    async def test(harness: Harness) -> None:
        harness.read(MAX_THREADS + 4)
        errors = [await harness.results.get() for _ in range(MAX_THREADS + 4)]
        assert all(type(each) is Unavailable and str(tmp_path) in str(each) for each in errors)
        assert "no response" in harness.reader.problem(True) and not harness.reader.problem(False)
        while harness.started:  # late results are dropped
            harness.finish()
        harness.read(3)  # one read tries the store, and the others fail without waiting
        assert [type(each) for each in harness.take()] == [Unavailable] * 2
        harness.finish()
        assert harness.take() == [b"234"] and not harness.reader.problem(True)

    run(test, tmp_path)


def test_a_missing_object_is_told_from_an_unmounted_directory(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        harness.read(key="absent")
        harness.finish()
        assert [type(each) for each in harness.take()] == [Missing] and not harness.reader.error
        (tmp_path / owner_key(1)).unlink()
        harness.read(key="absent")
        harness.finish()
        assert [type(each) for each in harness.take()] == [Unavailable] and "mounted" in harness.reader.error

    run(test, tmp_path)


def test_an_object_whose_reads_fail_does_not_fail_other_reads(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        (tmp_path / "broken").symlink_to("broken")  # every read fails with ELOOP, which stands in for status 500
        harness.read(key="broken")
        harness.read(MAX_THREADS + 1)
        while harness.started:
            harness.finish()
            assert not harness.reader.error
        error, *others = harness.take()
        assert type(error) is ObjectUnavailable and others == [b"234"] * (MAX_THREADS + 1)

    run(test, tmp_path)


def test_one_client_cannot_fill_the_queue_and_a_stop_fails_every_read(tmp_path: Path) -> None:
    async def test(harness: Harness) -> None:
        harness.read(MAX_THREADS + MAX_WAITING_PER_CLIENT + 1, client=MockClient())
        harness.read()
        assert [type(each) for each in harness.take()] == [Overloaded]
        harness.reader.close()
        assert [type(each) for each in harness.take()] == [Overloaded] * (MAX_THREADS + MAX_WAITING_PER_CLIENT + 1)
        assert not (harness.reader._waiting_by_client or harness.reader.error)

    run(test, tmp_path)


@pytest.mark.parametrize(
    ("outcome", "counted"),
    [
        ([b"234"], "ok"),
        ([Missing(), b"{"], "missing"),
        ([Unavailable(), b"{"], "unavailable"),
        ([Unavailable(), Unavailable()], "outage"),
        ([SystemExit()], "outage"),  # stands in for a panic of the bucket's native client
    ],
)
def test_reads_are_counted_by_result_and_only_an_outage_is_a_problem(tmp_path, outcome, counted) -> None:
    async def test(harness: Harness) -> None:
        harness.reader._store = Mock(read=Mock(side_effect=outcome))
        harness.read()
        harness.finish()
        assert harness.reader.results == {counted.replace("outage", "unavailable"): 1}
        assert harness.reader.bytes_read == 3 * (counted == "ok")
        assert bool(harness.reader.problem(True)) == (counted == "outage")

    run(test, tmp_path)


@pytest.mark.parametrize("hung", [0, MAX_THREADS - 1, MAX_THREADS])
def test_a_long_wait_is_the_stores_fault_only_if_every_thread_hangs(tmp_path: Path, hung: int) -> None:
    async def test(harness: Harness) -> None:
        reader = harness.reader
        harness.read(MAX_THREADS + 1)
        for read in list(reader._running)[:hung]:
            read.done = None  # imitates a read that has timed out earlier
        reader._time_out(*reader._waiting)
        assert [type(each) for each in harness.take()] == [Unavailable if hung == MAX_THREADS else Overloaded]
        assert bool(reader.error) == (hung == MAX_THREADS)

    run(test, tmp_path)


@pytest.mark.parametrize(("location", "has_blobs"), [("store", True), ("store", False), ("", True)])
def test_a_node_probes_a_store_that_it_needs(location, has_blobs, monkeypatch) -> None:
    monkeypatch.setattr(blob_store_reader, "asyncio", Mock(sleep=AsyncMock(side_effect=[None, EOFError])))
    reader = BlobStoreReader(location, Mock(side_effect=Unavailable("down")), run_now := Mock())
    run_now.side_effect = lambda work, done: done(work())
    with pytest.raises(EOFError):
        asyncio.run(reader.probe_forever(lambda: has_blobs))
    assert run_now.call_count == (2 if location and has_blobs else 0) and not reader.results
    assert ("down" if location else "--blob-store") in reader.problem(has_blobs) or not has_blobs


def test_worker_threads_are_reused_and_a_lack_of_threads_fails_only_one_read(monkeypatch) -> None:
    async def test() -> None:
        workers, results = blob_store_reader._Workers(), asyncio.Queue()
        with monkeypatch.context() as patch:
            patch.setattr(blob_store_reader, "start_thread", Mock(side_effect=RuntimeError))
            workers.run(lambda: b"never", results.put_nowait)
        assert type(await results.get()) is Overloaded
        for count, threads in ((1, 1), (1, 1), (3, 3), (2, 3)):
            for _ in range(count):
                workers.run(lambda: b"read", results.put_nowait)
            assert workers._threads == threads
            assert [await results.get() for _ in range(count)] == [b"read"] * count
        workers._queue = Mock(wraps=workers._queue)
        workers.close()
        assert workers._queue.put.call_count == 3

    asyncio.run(test())
