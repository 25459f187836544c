"""The inline log writer keeps writes in order and reports each once, whether the loop or the thread wrote it."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Sequence
from typing import Any, NoReturn
from unittest import mock

import pytest
from raftstorage.node.embedded import log_writer
from raftstorage.node.embedded.log_writer import InlineLogWriter
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind, HardState, Persist, SnapshotBase

SNAPSHOT = SnapshotBase(9, 1, Membership())


class Log:
    """A fake log. `slow()` returns the duration of the next write in seconds."""

    def __init__(self, slow: Any) -> None:
        self.written: list[int] = []
        self.syncs = 0
        self._slow = slow

    def write_many(self, writes: Sequence[tuple[HardState | None, Sequence[Entry]]]) -> None:
        time.sleep(self._slow())
        self.written += [entry.index for _state, entries in writes for entry in entries]
        self.syncs += 1


def persist(index: int, entries: int = 1) -> Persist:
    made = [Entry(1, index + number, EntryKind.COMMAND, b"x") for number in range(entries)]
    return Persist(index, None, tuple(made), ())


def fatal(error: BaseException) -> NoReturn:
    raise AssertionError from error


async def writing(log: Log, done: Any) -> InlineLogWriter:
    writer = InlineLogWriter(log, asyncio.get_running_loop(), done, fatal, lambda base: None)  # type: ignore[arg-type]
    writer.start()
    return writer


def test_writes_in_one_loop_iteration_share_a_sync() -> None:
    asyncio.run(_share_a_sync())


async def _share_a_sync() -> None:
    log, notified = Log(lambda: 0), asyncio.Event()
    writer = await writing(log, lambda batch: notified.set())
    for index in range(1, 6):
        writer.put(persist(index))
    await notified.wait()
    assert (log.written, log.syncs) == ([1, 2, 3, 4, 5], 1)
    await writer.stop()


def test_order_is_kept_across_inline_and_thread_writes(
    monkeypatch: pytest.MonkeyPatch, rng: random.Random
) -> None:
    monkeypatch.setattr(log_writer, "MAX_INLINE_SYNC_SECONDS", 0.001)
    asyncio.run(_check_write_order(rng))


@pytest.mark.parametrize("earlier", ["small write", "large write", "snapshot", "job"])
def test_a_direct_write_cannot_overtake_earlier_work(earlier, monkeypatch):
    monkeypatch.setattr(log_writer, "MAX_INLINE_SYNC_SECONDS", 600.0)
    log, steps = Log(lambda: 0), []

    async def work():
        ended = asyncio.Event()
        writer = InlineLogWriter(log, asyncio.get_running_loop(), lambda _: ended.set(), fatal, steps.append)
        writer.start()
        if earlier == "job":
            writer.run(lambda: None).add_done_callback(lambda _: ended.set())
        elif earlier == "snapshot":
            writer.put(Persist(1, HardState(1, 0), (), (), SNAPSHOT))
        else:
            writer.put(persist(1, 1 if earlier == "small write" else 40))
        may_overtake = writer.can_write_inline
        await ended.wait()
        await writer.stop()
        assert (may_overtake, writer.can_write_inline) == (False, True)

    asyncio.run(work())
    assert steps == [SNAPSHOT] * (earlier == "snapshot")


def test_stop_waits_for_the_queued_writes():
    log, resumed = Log(lambda: 0), threading.Event()

    async def work():
        writer = await writing(log, lambda batch: None)
        writer.run(resumed.wait)
        writer.put(persist(1))
        asyncio.get_running_loop().call_soon(resumed.set)
        await writer.stop()
        assert log.written == [1]

    asyncio.run(work())


def test_a_failed_inline_write_is_fatal_and_not_reported():
    failure, errors, reported = OSError("mock failure"), [], []
    log = Log(mock.Mock(side_effect=failure))

    async def work():
        InlineLogWriter(log, asyncio.get_running_loop(), reported.extend, errors.append, mock.Mock()).put(
            persist(1)
        )
        await asyncio.sleep(0)

    asyncio.run(work())
    assert (errors, reported) == ([failure], [])


async def _check_write_order(rng: random.Random) -> None:
    log = Log(lambda: rng.choice((0, 0, 0.002)))
    reported: list[int] = []
    jobs: list[tuple[int, list[int]]] = []

    def done(batch: list[Persist]) -> None:
        assert batch[-1].entries[-1].index in log.written, "a batch was reported before it was synced"
        reported.extend(each.ticket for each in batch)

    writer = await writing(log, done)
    index, tickets = 1, []
    for _ in range(300):
        entries = rng.choice((1, 1, 1, 2, 40))
        tickets.append(index)
        writer.put(persist(index, entries))
        index += entries
        if rng.random() < 0.1:
            job = writer.run(lambda last=index - 1: jobs.append((last, log.written[-1:])))  # type: ignore[misc]
            if rng.random() < 0.5:
                await job
        if rng.random() < 0.5:
            await asyncio.sleep(0)
    await writer.stop()
    await asyncio.sleep(0)
    assert log.written == list(range(1, index))
    assert reported == tickets
    assert jobs
    assert all(written == [last] for last, written in jobs), "a job must run after all earlier writes"


def test_the_thread_writes_after_a_slow_sync_until_a_sync_is_fast():
    log, threads, synced = Log(lambda: threads.append(threading.current_thread()) or 0), [], mock.Mock()

    async def work():
        written = asyncio.Queue()
        writer = InlineLogWriter(log, asyncio.get_running_loop(), written.put_nowait, fatal, mock.Mock(), synced)
        writer.start()
        limit = log_writer.MAX_INLINE_SYNC_SECONDS
        for index, (seconds, entries) in enumerate(
            [(limit, log_writer.MAX_INLINE_ENTRIES), (2 * limit, 1), (0, 1)]
        ):
            writer._record_sync(seconds, 1)
            synced.assert_called_with(seconds, 1)
            assert writer.can_write_inline == (seconds <= limit)
            writer.put(persist(100 * index + 1, entries))
            await written.get()
        await writer.stop()

    asyncio.run(work())
    assert [each is threading.current_thread() for each in threads] == [True, False, True]
