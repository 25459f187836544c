"""Monitors free disk space, and stops accepting writes before the disk is full.

If a log write fails for lack of space, the node must exit, because the contents of its log are then unknown. A
leader therefore rejects new writes while a reserve is still free, and transfers leadership to a voter with enough
space. The reserve is for transactions that have already voted.

A follower with a nearly full disk keeps replicating, because its vote is needed. New entries would fill that disk,
so the leader also rejects writes unless a majority of voters is reachable and has space.

A ballast file (named `spare`) sets aside space for starting on a full disk. A node has to write before it can be
packed: RocksDB creates files whenever it is opened, and the log may need a new segment. The ballast is as large as
the log, within bounds, so that a small database stays small.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import os
from collections.abc import Awaitable, Callable, Collection, Set
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from raftstorage.node.datadir.identity import NodeDirectory
from raftstorage.node.diagnostics.notices import LOW_SPACE_RESERVES
from raftstorage.node.diagnostics.problems import format_problem
from raftstorage.node.engine.types import is_disk_full
from raftstorage.node.raft.quorum import is_vote_lost
from raftstorage.node.wal.files import SYSTEM
from raftstorage.proto.util.presence import exists

log = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 1.0
MIB = 1 << 20
MIN_RESERVE_BYTES, MAX_RESERVE_BYTES = 256 * MIB, 4096 * MIB
#: The log is shortened this far above the reserve, or half a reserve above it if that is less. The margin has to
#: last until the next poll. A larger margin would needlessly make lagging followers install snapshots.
MAX_SHORTAGE_MARGIN_BYTES = 256 * MIB

BALLAST_FILE = "spare"
MIN_BALLAST_BYTES, MAX_BALLAST_BYTES = 2 << 20, 64 << 20


class SpaceLevel(enum.Enum):
    """How much disk space is free, and so which writes are accepted. The values are used in log messages."""

    AMPLE = "enough space is free"
    QUORUM_LOW = "a majority of voters is low on space; new transactions are rejected"
    LOW = "free space is below the reserve; new transactions are rejected"
    CRITICAL = "free space is below 25% of the reserve; all writes are rejected"


class DiskUsage(NamedTuple):
    """The bytes that this process may still write (`free`), and the size of the file system (`total`)."""

    free: int
    total: int


def disk_usage(directory: Path) -> DiskUsage:
    """Return the usage of the file system that contains `directory`. May block, and raises OSError on failure."""
    found = os.statvfs(directory)
    return DiskUsage(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)


def default_reserve(total: int) -> int:
    """Return the default disk space reserve in bytes.

    The reserve is 2% of the disk, clamped to between 256 MiB and 4 GiB, but at most 10% of the disk.
    """
    return min(max(MIN_RESERVE_BYTES, min(MAX_RESERVE_BYTES, total // 50)), total // 10)


class SpaceGauge:
    """Classifies free disk space as a `SpaceLevel`. No I/O.

    The gauge has hysteresis: after a shortage, 125% of the reserve must be free again.

    `reserve` is in bytes, and 0 selects `default_reserve`. `written()` returns the bytes that this node has
    written or queued since it started. Bytes written since the last measurement are subtracted from the free
    space, because a fast node could otherwise use up its reserve between two measurements.
    """

    def __init__(self, reserve: int = 0, written: Callable[[], int] = lambda: 0) -> None:
        self._reserve = reserve
        self.written = written
        self.space = DiskUsage(0, 0)
        self.unwritten = 0
        self._written_at_measurement = 0  # the value of `written()` at the last measurement
        self._ample_threshold = self._critical_threshold = -inf  # not measured yet
        self._ample_until_written = inf  # space is ample until `written()` exceeds this value
        self.measured_level = SpaceLevel.AMPLE  # the level at the last measurement

    @property
    def reserve(self) -> int:
        return self._reserve or default_reserve(self.space.total)

    @property
    def pending_bytes(self) -> int:
        """Bytes of the measured free space that are taken by buffered data and by writes since the measurement."""
        return self.unwritten + max(0, self.written() - self._written_at_measurement)

    @property
    def level(self) -> SpaceLevel:
        """The current space level. May be read from any thread."""
        if self.written() <= self._ample_until_written:
            return SpaceLevel.AMPLE
        free = self.space.free - self.pending_bytes
        if free >= self._ample_threshold:
            return SpaceLevel.AMPLE
        return SpaceLevel.LOW if free >= self._critical_threshold else SpaceLevel.CRITICAL

    def update(self, space: DiskUsage, unwritten: int = 0, written: int | None = None) -> SpaceLevel:
        """Record a new measurement, and return the resulting space level.

        `unwritten` is the number of bytes that the database has buffered in memory. `written` is the value of
        `written()` just before the measurement.
        """
        self._written_at_measurement = self.written() if written is None else written
        self.space, self.unwritten = space, unwritten
        reserve = self.reserve
        self._critical_threshold = reserve // 4
        self._ample_threshold = reserve + reserve // 4 if self.measured_level is not SpaceLevel.AMPLE else reserve
        self._ample_until_written = self._written_at_measurement + space.free - unwritten - self._ample_threshold
        self.measured_level = self.level
        return self.measured_level


class DiskWatcher:
    """Measures free disk space every second.

    It uses a thread, so that a slow file system cannot block the event loop.

    Args:
        measure: Returns the disk usage. An OSError is tolerated, and any other exception ends `run`.
        reserve: See `SpaceGauge`.
        peer_has_space: Returns a peer's latest report, or None if the peer is disconnected or has sent none.
        in_thread: Runs `measure` in a thread.
        unwritten: Returns the number of bytes that the database has buffered in memory.
        voter_sets: Returns the voter sets in which the leader needs a majority. There are two during joint
            consensus, and none on a follower.
        node_id: This node's id.
        full: A live collection of the peers for which `peer_has_space` is False, or None if there is none.
        written: See `SpaceGauge`.

    Attributes:
        on_shortage: Awaited after each poll that ends with less free space than the reserve.
    """

    def __init__(
        self,
        measure: Callable[[], DiskUsage],
        reserve: int,
        peer_has_space: Callable[[int], bool | None] = lambda node: None,
        in_thread: Callable[[Callable[[], DiskUsage]], Awaitable[DiskUsage]] = asyncio.to_thread,
        unwritten: Callable[[], int] = lambda: 0,
        voter_sets: Callable[[], Collection[Set[int]]] = lambda: (),
        node_id: int = 0,
        full: Collection[int] | None = None,
        written: Callable[[], int] = lambda: 0,
    ) -> None:
        self.gauge = SpaceGauge(reserve, written)
        self.on_shortage: list[Callable[[], Awaitable[None]]] = []
        self._measure = measure
        self._in_thread = in_thread
        self._unwritten = unwritten
        self._peer_has_space = peer_has_space
        self._voter_sets = voter_sets
        self._node_id = node_id
        self._full = full
        self.full_peers = () if full is None else full
        self._measure_error = ""  # empty if the last measurement succeeded
        self._is_fresh = False
        self._found_nearly_full = asyncio.Event()

    @property
    def level(self) -> SpaceLevel:
        """The space level of this node's own disk."""
        return self.gauge.level

    def level_for_writes(self) -> SpaceLevel:
        """Return the space level that decides whether the leader accepts writes.

        This is the local level, or QUORUM_LOW if too many other voters have full disks and the local level is not
        CRITICAL.
        """
        level = self.gauge.level
        return (
            SpaceLevel.QUORUM_LOW if level is not SpaceLevel.CRITICAL and self._blocking_full_voters() else level
        )

    def is_low_on_space(self) -> bool:
        """Return whether a pack is urgent: writes are being rejected, or less than twice the reserve is free."""
        is_near = self._has_less_free(LOW_SPACE_RESERVES * self.gauge.reserve)
        return is_near or self.level_for_writes() is not SpaceLevel.AMPLE

    def is_nearly_full(self) -> bool:
        """Return whether this node's own disk is too full for new transactions, or is about to be."""
        reserve = self.gauge.reserve
        margin = min(reserve // 2, MAX_SHORTAGE_MARGIN_BYTES)
        return self._has_less_free(reserve + margin) or self.level is not SpaceLevel.AMPLE

    def _has_less_free(self, size: float) -> bool:
        space = self.gauge.space
        return space.total > 0 and space.free - self.gauge.pending_bytes < size  # the total is 0 until measured

    async def wait_until_nearly_full(self, max_seconds: float) -> None:
        """Wait until the next poll that finds the disk nearly full, but for at most `max_seconds`."""
        self._found_nearly_full.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(max_seconds):
                await self._found_nearly_full.wait()

    def is_cluster_full(self) -> bool:
        """Return whether this leader rejects writes, and no majority is known to have space for a new leader."""
        if self.gauge.level is SpaceLevel.AMPLE:
            return bool(self._blocking_full_voters())
        led = self._voter_sets()
        others = {node for voters in led for node in voters} - {self._node_id}
        return is_vote_lost(led, {self._node_id, *(node for node in others if not self._peer_has_space(node))})

    def _blocking_full_voters(self) -> list[int]:
        """Return the voters whose full disks block writes.

        The result is empty if the reachable voters with free space form a majority. Unreachable voters do not
        count as having space, because the leader must not fill another disk while one full disk is being replaced.
        """
        if self._full is not None and not self._full:  # fast path: this runs before every write
            return []
        led = self._voter_sets()
        others = {node: self._peer_has_space(node) for voters in led for node in voters if node != self._node_id}
        full = sorted(node for node, has_space in others.items() if has_space is False)
        without_space = {node for node, has_space in others.items() if not has_space}
        return full if full and is_vote_lost(led, without_space) else []

    def problem(self) -> str:
        """Return a description of the disk space problem for the operator, or an empty string if there is none."""
        if self._measure_error:
            return format_problem(f"cannot measure free disk space ({self._measure_error})", "check the disk")
        if self.gauge.level is SpaceLevel.AMPLE:
            nodes = ", ".join(map(str, self._blocking_full_voters()))
            return nodes and format_problem(
                "writes are rejected because no majority of voters has disk space",
                f"free up space on the disk of node {nodes}, or enlarge that disk",
            )
        gauge = self.gauge
        free, reserve, taken = gauge.space.free, gauge.reserve, gauge.pending_bytes
        pending = f" ({taken / MIB:,.0f} MiB of that is needed for buffered writes)" if taken >= MIB else ""
        return format_problem(
            f"the disk is nearly full. {free / MIB:,.0f} MiB are free{pending}, and the reserve is "
            f"{reserve / MIB:,.0f} MiB. Writes are rejected while this node is the leader",
            "free up space, or enlarge the disk",
        )

    def set_initial_usage(self, space: DiskUsage) -> None:
        """Use a measurement that the caller has just taken, so that `run` can skip its first one."""
        self.gauge.update(space, self._unwritten())
        # If space is short, do not skip the first `poll`, because it has to log the shortage.
        self._is_fresh = self.level is SpaceLevel.AMPLE

    async def run(self) -> None:
        """Poll the disk until cancelled. Raises DirectoryError if the data directory has been removed."""
        if self._is_fresh:
            self._is_fresh = False
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        while True:
            await self.poll()
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def poll(self) -> None:
        """Measure the free space now, and notify the listeners of a shortage."""
        await self.update_gauge()
        if self.is_nearly_full():
            self._found_nearly_full.set()
        if self.gauge.measured_level is not SpaceLevel.AMPLE:
            for listener in self.on_shortage:
                await listener()

    async def update_gauge(self) -> None:
        """Measure the free space now, without notifying the listeners."""
        written = self.gauge.written()
        try:
            space = await self._in_thread(self._measure)
        except OSError as error:
            if not self._measure_error:
                log.warning("cannot measure free disk space: %s", error)
            self._measure_error = str(error)
            return
        self._measure_error = ""
        before = self.gauge.measured_level
        level = self.gauge.update(space, self._unwritten(), written)
        if level is not before:
            numbers = {"free": space.free, "reserve": self.gauge.reserve}
            severity = logging.INFO if level is SpaceLevel.AMPLE else logging.WARNING
            log.log(severity, "disk: %s", level.value, extra=numbers)

    def poll_inline(self) -> None:
        """Measure the free space in the calling thread. Errors are ignored, because `run` will report them."""
        with suppress(Exception):
            self.gauge.update(self._measure(), self._unwritten())


class DiskFull(OSError):
    """The disk is full. The message names the directory and says what to do."""


def measure_and_ensure_ballast(
    directory: NodeDirectory, log_bytes: Callable[[], int], min_bytes: int = MIN_BALLAST_BYTES
) -> DiskUsage:
    """Return the disk usage, and create or grow the ballast file if there is space.

    `log_bytes()` returns the size of the log on disk. Raises DirectoryError if the directory was removed. The node
    would otherwise keep writing to deleted files that the next start cannot find.
    """
    directory.check()
    space = disk_usage(directory.path)
    ensure_ballast(directory.path, space, log_bytes(), min_bytes)
    return space


def ensure_ballast(directory: Path, space: DiskUsage, log_bytes: int, min_bytes: int = MIN_BALLAST_BYTES) -> None:
    """Create or grow the ballast file if there is ample space. May raise OSError."""
    reserve = default_reserve(space.total)
    size = min(max(min_bytes, log_bytes), MAX_BALLAST_BYTES, reserve // 4)
    path = directory / BALLAST_FILE
    current_size = path.stat().st_size if exists(path) else 0
    if size <= current_size or space.free - size < 2 * reserve:
        return
    try:
        os.close(SYSTEM.create(path, size))
    except OSError:
        with suppress(OSError):
            path.unlink()


def release_ballast(directory: Path) -> None:
    """Delete the ballast file at startup if the free space is smaller than the file. May raise OSError."""
    path = directory / BALLAST_FILE
    if exists(path) and disk_usage(directory).free < (size := path.stat().st_size):
        path.unlink()
        log.warning("the disk is full: released %d bytes of ballast so that the node can start; pack now", size)


def explain_disk_full(
    error: BaseException, directory: Path, next_step: str = "then restart and pack"
) -> BaseException:
    """Return a DiskFull with advice if `error` reports a full disk or quota, and otherwise `error` itself.

    `next_step` tells the operator what to do after freeing space.
    """
    if isinstance(error, DiskFull) or not is_disk_full(error):
        return error
    return DiskFull(
        f"{error}. The disk of {directory} is full: free up space until df shows "
        f"{MAX_BALLAST_BYTES >> 20} MiB and df -i shows free inodes, or enlarge the disk, {next_step}. Do not "
        f"delete anything in {directory} itself"
    )
