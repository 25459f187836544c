"""Raft log compaction: drops entries beyond the age or size limit, once the database has them on disk."""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.replica.driver import Driver
from raftstorage.node.wal import Wal

log = logging.getLogger(__name__)

#: How often to check whether the log can be compacted.
CHECK_INTERVAL_SECONDS = 5.0
#: The most log that is retained on a nearly full disk.
LOW_DISK_KEEP_BYTES = 16 << 20


class LogCompactor:
    """Periodically compacts the log, never beyond the entries that the engine has made durable.

    The retained log lets a member that was down catch up entry by entry, in time proportional to what it missed. A
    member that was down for longer needs a snapshot, which takes time proportional to the size of the database.

    Args:
        driver: The driver whose engine applies the log.
        wal: The log to compact.
        keep_bytes: The size above which the log is compacted.
        keep_seconds: The age above which entries are compacted.
        needed_index: Returns the index after which a lagging follower still needs the log, or None.
        max_retained_bytes: Returns the maximum log size to retain for lagging followers. If it is None, everything
            that they need is retained.
        max_replay_entries: The approximate maximum number of entries to reapply after a crash. If it is None, the
            number is only limited by what the database buffers in memory.
        interval_seconds: The time between checks.
    """

    def __init__(
        self,
        driver: Driver,
        wal: Wal,
        *,
        keep_bytes: int,
        keep_seconds: float,
        needed_index: Callable[[], int | None] = lambda: None,
        max_retained_bytes: Callable[[], int] | None = None,
        max_replay_entries: int | None = None,
        interval_seconds: float = CHECK_INTERVAL_SECONDS,
    ) -> None:
        self._driver = driver
        self._wal = wal
        self._keep_bytes = keep_bytes
        self._keep_seconds = keep_seconds
        self._needed_index = needed_index
        self._max_retained_bytes = max_retained_bytes
        self._max_replay_entries = max_replay_entries
        self._interval_seconds = interval_seconds

    async def run(self, disk: DiskWatcher) -> None:
        """Compact the log periodically, until cancelled. A failed write or flush terminates the process.

        An application's write waits only two seconds for disk space. So if `disk` is nearly full, neither the
        compaction nor the measurement of the freed space waits for its usual interval.
        """
        while True:
            await disk.wait_until_nearly_full(self._interval_seconds)
            before = self._wal.first_index()
            after = await self.compact(is_disk_low=disk.is_nearly_full())
            if after > before and disk.level is not SpaceLevel.AMPLE:
                await disk.update_gauge()

    async def compact(self, *, is_disk_low: bool = False) -> int:
        """Compact the log now if possible, and return its first index."""
        driver, wal = self._driver, self._wal
        if (
            self._max_replay_entries is not None
            and driver.applied_index - driver.databases.durable_index > self._max_replay_entries
        ):
            await driver.flush()
        keep = min(self._keep_bytes, LOW_DISK_KEEP_BYTES) if is_disk_low else self._keep_bytes
        target = wal.compaction_point(max_bytes=keep, max_seconds=self._keep_seconds)
        needed = self._needed_index()
        if needed is not None and needed < target:
            max_bytes = self._max_retained_bytes() if self._max_retained_bytes is not None else None
            target = min(target, max(needed, wal.compaction_point(max_bytes=max_bytes)))
        target = min(target, driver.applied_index)
        if target < wal.first_index():
            return wal.first_index()
        if driver.databases.durable_index < target:
            await driver.flush()
        index = min(target, driver.databases.durable_index)
        if index >= wal.first_index():
            await compact_log(driver, wal, index)
        return wal.first_index()


async def compact_log(driver: Driver, wal: Wal, index: int) -> None:
    """Drop the entries up to `index`, which the database must have on disk."""
    await driver.in_writer(lambda: wal.write_base(index))
    if index >= wal.first_index() - 1:  # a snapshot may have advanced the base meanwhile
        wal.compact(index)
    await delete_unneeded_segments(driver, wal)
    log.info("compacted the log", extra={"first_index": wal.first_index()})


async def delete_unneeded_segments(driver: Driver, wal: Wal) -> None:
    """Delete the compacted segments one at a time, so that log writes can run in between."""
    while wal.obsolete_segments:
        await driver.in_writer(lambda: wal.remove_obsolete_segments(1))
