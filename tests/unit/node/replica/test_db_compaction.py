"""When disk space is reclaimed, and that reclaiming blocks no other work."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.node.engine.types import OperationInterrupted
from raftstorage.node.replica import db_compaction
from raftstorage.node.replica.db_compaction import reclaim, reclaim_forever

from tests.unit.node.replica.driver_cluster import until

PACK = b"P" * 16


class Engine:
    """A fake engine. `steps` has the bytes that each step is short of; `to_copy` is the amount to copy after
    each.
    """

    def __init__(self, *steps: int, to_copy: int = 0) -> None:
        self.to_copy = to_copy
        self.left = self.unflushed = 0
        self.flushed: list[int] = []
        self.reclaimer = self.linked_files = self  # This fake also stands in for the parts of `Databases`.
        self.steps = steps
        self.tried = 0
        self.done: list[bytes] = []

    @property
    def has_reclaimable_space(self) -> bool:
        return not self.done

    def pending_deletions(self) -> bytes:
        return PACK

    def reclaim_space(self, deletions: bytes) -> Iterator[int]:
        self.tried += 1
        for missing_bytes in self.steps:
            assert not self.left, "pending copies must finish before space is reclaimed"
            self.left = self.to_copy
            yield missing_bytes

    @property
    def has_pending_copies(self) -> bool:
        return self.left > 0

    def copy_pending_chunks(self) -> None:
        self.left -= 1
        self.unflushed += 1 << 20

    def unflushed_bytes(self) -> int:
        return self.unflushed

    async def flush(self) -> None:
        self.flushed.append(self.unflushed >> 20)
        self.unflushed = 0

    def mark_reclaimed(self, deletions: bytes) -> None:
        self.done.append(deletions)


def driver(engine: Engine, may_write: bool = True) -> Any:
    return SimpleNamespace(databases=engine, may_write=may_write, flush=engine.flush)


def test_copies_wait_for_a_flush_long_before_they_fill_the_memtables() -> None:
    engine = Engine(0, to_copy=40)
    assert asyncio.run(reclaim(driver(engine))) == 0
    assert (engine.flushed, engine.left, engine.done) == ([16, 16], 0, [PACK])


def test_live_blob_data_is_copied_before_the_next_step() -> None:
    engine = Engine(0, 0, to_copy=3)
    assert asyncio.run(reclaim(driver(engine))) == 0
    assert (engine.left, engine.done) == (0, [PACK])


def test_the_loop_keeps_running_during_a_step() -> None:
    resume = threading.Event()

    class Slow(Engine):
        def reclaim_space(self, deletions: bytes) -> Iterator[int]:
            assert resume.wait(60), "the compaction blocked the event loop"
            yield 0

    async def work() -> None:
        engine = Slow()
        task = asyncio.create_task(reclaim(driver(engine)))
        await asyncio.sleep(0)
        resume.set()
        assert await task == 0
        assert engine.done == [PACK]

    asyncio.run(work())


def test_compaction_is_retried_after_running_out_of_space(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(db_compaction, "CHECK_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(db_compaction, "DISK_FULL_RETRY_SECONDS", 0.001)
    engine = Engine(0, 500, 70)

    async def work() -> None:
        task = asyncio.create_task(reclaim_forever(driver(engine)))
        await until(lambda: engine.tried >= 3, lambda: asyncio.sleep(0))
        assert not engine.done
        engine.steps = (0, 0)
        await until(lambda: engine.done, lambda: asyncio.sleep(0))
        tried = engine.tried
        await asyncio.sleep(0.05)
        assert engine.tried == tried, "a finished compaction must not be retried"
        task.cancel()

    asyncio.run(work())
    assert "500 more bytes are needed" in caplog.text


def test_the_engine_is_not_written_while_applying_is_paused() -> None:
    async def work() -> None:
        engine = Engine(0)
        still = driver(engine, may_write=False)
        task = asyncio.create_task(reclaim(still))
        assert not (await asyncio.wait((task,), timeout=0.1))[0] and not engine.done
        still.may_write = True
        assert await task == 0 and engine.done

    asyncio.run(work())


def test_a_replaced_database_is_checked_again() -> None:
    class Replaced(Engine):
        def reclaim_space(self, deletions: bytes) -> Iterator[int]:
            yield 0
            raise OperationInterrupted

    engine = Replaced()
    assert asyncio.run(reclaim(driver(engine))) == 0
    assert engine.has_reclaimable_space
