"""Reclaims disk space after deletions, such as by packs, by making RocksDB compact the affected files."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from raftstorage.node.engine.types import OperationInterrupted
from raftstorage.node.replica.driver import Driver

log = logging.getLogger(__name__)

#: How often to check for reclaimable space, and how long to wait before retrying when the disk was too full.
CHECK_INTERVAL_SECONDS, DISK_FULL_RETRY_SECONDS = 1.0, 60.0
#: How often to poll while the engine cannot be written.
WRITABLE_POLL_SECONDS = 0.05
#: Copies of blob chunks wait for a flush at this size. If they filled the memtables, no commit could be applied.
MAX_UNFLUSHED_COPY_BYTES = 16 << 20

InThread = Callable[[Callable[[], int | None]], Awaitable[int | None]]


@dataclass(frozen=True, slots=True)
class ReclaimGate:
    """Each step of a reclamation holds `lock`. No step starts while `is_closed()`, as on a corrupt node.

    A reclamation holds `turn` throughout, and an erasure for each of its steps. So a reclamation goes first.
    """

    lock: AbstractAsyncContextManager[object] = field(default_factory=nullcontext)
    is_closed: Callable[[], bool] = lambda: False
    turn: AbstractAsyncContextManager[object] = field(default_factory=nullcontext)


OPEN_GATE = ReclaimGate()


async def reclaim_forever(
    driver: Driver, in_thread: InThread = asyncio.to_thread, gate: ReclaimGate = OPEN_GATE
) -> None:
    """Reclaim disk space whenever it is worthwhile, until cancelled. A failed write terminates the process."""
    while True:
        await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        if not driver.databases.reclaimer.has_reclaimable_space:
            continue
        async with gate.turn:
            missing_bytes = await reclaim(driver, in_thread, gate)
        if missing_bytes:
            log.warning(
                "not enough free disk space to compact the database: %d more bytes are needed", missing_bytes
            )
            await asyncio.sleep(DISK_FULL_RETRY_SECONDS)


async def reclaim(driver: Driver, in_thread: InThread = asyncio.to_thread, gate: ReclaimGate = OPEN_GATE) -> int:
    """Run one round of compaction, and return how many more bytes of free disk space it would have needed.

    Returns 0 if all worthwhile compaction is done, or if the gate was closed or the database replaced meanwhile.
    """
    reclaimer, linked_files = driver.databases.reclaimer, driver.databases.linked_files
    loop = asyncio.get_running_loop()
    deletions = reclaimer.pending_deletions()
    steps = reclaimer.reclaim_space(deletions)
    missing_bytes = 0
    try:
        while True:
            async with gate.lock:
                if gate.is_closed():
                    return 0
                begin = loop.time()
                if (step_missing_bytes := await in_thread(partial(next, steps, None))) is None:
                    break
            missing_bytes = max(missing_bytes, step_missing_bytes)
            while linked_files.has_pending_copies:
                await _wait_until_writable(driver)
                if gate.is_closed():
                    return 0
                linked_files.copy_pending_chunks()
                if driver.databases.unflushed_bytes() >= MAX_UNFLUSHED_COPY_BYTES:
                    await driver.flush()
                await asyncio.sleep(0)
            await asyncio.sleep(loop.time() - begin)  # leave the disk to other work for as long as this step took
    except OperationInterrupted:
        return 0
    await _wait_until_writable(driver)
    if not missing_bytes:
        reclaimer.mark_reclaimed(deletions)
        log.info("reclaimed the disk space of deleted data")
    return missing_bytes


async def _wait_until_writable(driver: Driver) -> None:
    # There is no event to wait for.
    while not driver.may_write:  # noqa: ASYNC110
        await asyncio.sleep(WRITABLE_POLL_SECONDS)
