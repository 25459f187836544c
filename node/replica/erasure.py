"""Replaces every file of one node that may hold removed data: its log, its linked files and RocksDB's files.

An erasure is local, and writes no log entry. Each step leaves a complete database, so it can stop at any time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar, cast

from raftstorage.node.datadir.disk_space import DiskWatcher, disk_usage
from raftstorage.node.datadir.old_copies import list_inactive_databases, list_snapshots, list_unregistered_links
from raftstorage.node.engine.chunk_erasure import ChunkEraser, ChunkMismatch, sync_database_directory
from raftstorage.node.engine.types import EngineError, EngineWriteError, ErasureStep
from raftstorage.node.replica.db_compaction import ReclaimGate, reclaim
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.log_compaction import compact_log
from raftstorage.node.replica.snapshots import SnapshotInstaller
from raftstorage.node.snapshots.install import InstallError, current_database
from raftstorage.node.snapshots.sender import SnapshotStore
from raftstorage.node.wal import Wal
from raftstorage.proto.util.files import sync_directory
from raftstorage.proto.util.presence import exists
from raftstorage.proto.util.text import format_size

T = TypeVar("T")

POLL_SECONDS = 0.1
#: On a busy node, the pause after a step is this multiple of the step's duration.
MAX_PAUSE_FACTOR = 3
LOG_PHASE, CLEANUP_PHASE = "ending the log", "waiting for old files"
RECEIVED_SNAPSHOT = "it has received a Raft snapshot, whose files may have the removed data. Erase again"

Steps = Generator[ErasureStep, None, None]
OnStep = Callable[[ErasureStep], None]


class NotErased(Exception):
    """Removed data may remain on this node. The message says why, and what to do."""


@dataclass(frozen=True, kw_only=True)
class ErasureParts:
    """The components of a node that an erasure uses. An embedded node lacks the last three.

    Attributes:
        needed_index: Returns the index after which another node or a repair needs the log, or None.
        check_files: Returns what is corrupt on the disk, or "". Its argument asks for a thorough check.
    """

    driver: Driver
    wal: Wal
    disk: DiskWatcher
    gate: ReclaimGate
    directory: Path
    needed_index: Callable[[], int | None]
    snapshots: SnapshotStore | None = None
    installer: SnapshotInstaller | None = None
    check_files: Callable[[bool], Awaitable[str]] | None = None

    async def in_thread(self, function: Callable[[], T]) -> T:
        return cast("T", await self.driver.in_thread(function))


class Eraser:
    """One erasure of one node. Use it from the event loop. Its methods raise NotErased.

    `wait_seconds` limits each wait for something else, such as a lagging member. `on_step` receives the progress.
    """

    def __init__(self, parts: ErasureParts, wait_seconds: float, on_step: OnStep) -> None:
        self._parts = parts
        self._driver = parts.driver
        self._wait_seconds = wait_seconds
        self._on_step = on_step
        self._store = parts.driver.databases.shared.store
        self._has_rewritten = False

    def begin(self) -> None:
        """Bind the erasure to the present store. Another node's files may be at an earlier stage of each pack."""
        self._store = self._driver.databases.shared.store

    @property
    def is_erased(self) -> bool:
        """Whether the node still has the files that `rewrite` has left."""
        return self._has_rewritten and self._has_same_store

    @property
    def _has_same_store(self) -> bool:
        return self._store is self._driver.databases.shared.store

    async def inspect(self) -> None:
        """Check that the node knows of no corruption, and has no data outside its active database."""
        if self._parts.installer is not None:
            await self._parts.installer.discard_partial_snapshot()
        await self._wait(self._describe_inactive_database)
        self._require_store()
        await self._wait_until_gone(
            partial(list_unregistered_links, self._store.blob_files),
            lambda path: f"a failure has left the unused file {path}. Restart the node, and erase again",
        )
        self._require_store()

    async def rewrite(self) -> None:
        """Erase everything that the node has removed from its databases so far."""
        store, linked_files = self._store, self._driver.databases.linked_files
        replaced: list[Path] = []
        self._require_store()
        self._retire_snapshots()
        await self._erase_log()
        await self._run_steps(ChunkEraser(store, linked_files, self._measure_spare).erase())
        await self._run_steps(store.rewrite_files(self._measure_spare, replaced))
        self._on_step(ErasureStep(CLEANUP_PHASE))
        await self._wait_for_snapshots()
        await self._wait(partial(self._parts.in_thread, partial(_describe_remaining_file, replaced)))
        await self._call(self._sync_deletions)
        self._has_rewritten = True

    def _require_store(self) -> None:
        if not self._has_same_store:
            raise NotErased(RECEIVED_SNAPSHOT)
        if self._parts.gate.is_closed():
            raise NotErased("it has found corrupt data. Erase again once `raftstorage status` shows it repaired")

    # ---- the log -------------------------------------------------------------------------------------

    async def _erase_log(self) -> None:
        """Start a new segment, and delete all earlier ones."""
        driver, wal = self._driver, self._parts.wal
        self._on_step(ErasureStep(LOG_PHASE))
        await self.require_space()
        sequence = wal.newest_sequence
        await driver.in_writer(partial(wal.end_segment, sequence))

        async def describe_obstacle() -> str:
            index, needed = wal.last_index_of(sequence), self._parts.needed_index()
            if driver.applied_index < index:
                return "it has not applied its log. Erase again once it has caught up"
            if needed is not None and needed < index:
                return "a member that lags or is down needs its log. Erase again once all members have caught up"
            return ""

        await self._wait(describe_obstacle)
        index = min(wal.last_index_of(sequence), driver.applied_index)
        await driver.flush()
        await compact_log(driver, wal, index)
        if wal.list_segments()[0].sequence <= sequence:
            raise NotErased("its log has kept an old segment. Erase again")

    # ---- steps ---------------------------------------------------------------------------------------

    async def _run_steps(self, steps: Steps) -> None:
        loop, gate = asyncio.get_running_loop(), self._parts.gate
        pacer = self._driver.databases.shared.time_budget.create_pacer(MAX_PAUSE_FACTOR)
        has_reclaimed = False
        with closing(steps):
            while True:
                async with gate.turn, gate.lock:
                    begun = loop.time()
                    step = await self._call(partial(next, steps, None))
                if step is None:
                    return
                self._on_step(step)
                worked_seconds = loop.time() - begun
                if step.missing_bytes and has_reclaimed:
                    raise _describe_shortage(step.missing_bytes)
                has_reclaimed = step.missing_bytes > 0
                if has_reclaimed:
                    await self._reclaim()
                # Like a reclamation, leave the disk to other work for at least as long as a bulk write took.
                await asyncio.sleep(max(pacer.choose_pause(worked_seconds), worked_seconds * step.is_bulk))

    async def _call(self, function: Callable[[], T]) -> T:
        """Call `function` in a thread, provided that the store is intact and active before and afterwards."""
        self._require_store()

        async def call() -> T:
            try:
                return await self._parts.in_thread(function)
            except EngineWriteError as error:
                if self._has_same_store:
                    self._driver.fail(error)
                raise

        try:
            result = await _complete(call())
        except (ChunkMismatch, EngineError, InstallError, OSError) as error:
            self._require_store()
            raise NotErased(f"{error}. No data was lost by that. Run `raftstorage verify --all`") from error
        self._require_store()
        return result

    # ---- disk space ----------------------------------------------------------------------------------

    def _measure_spare(self) -> int:
        """Return the free bytes beyond those at which writes resume after a shortage. May block."""
        gauge = self._parts.disk.gauge
        return disk_usage(self._parts.directory).free - gauge.unwritten - gauge.reserve * 5 // 4

    async def require_space(self) -> None:
        """Check that the first step fits, which is a new segment of the log. Later steps make their own checks."""

        def measure_missing() -> int:
            return self._parts.wal.next_segment_bytes - self._measure_spare()

        if await self._parts.in_thread(measure_missing) > 0:
            await self._reclaim()
            if (missing_bytes := await self._parts.in_thread(measure_missing)) > 0:
                raise _describe_shortage(missing_bytes)

    async def _reclaim(self) -> None:
        """Free the space of packs and drops now, because their own next attempt may be a minute away."""
        driver, gate = self._driver, self._parts.gate
        async with gate.turn:
            if driver.databases.reclaimer.has_reclaimable_space:
                try:
                    await reclaim(driver, self._parts.in_thread, gate)
                except EngineError as error:
                    driver.fail(error)

    # ---- old files -----------------------------------------------------------------------------------

    def _retire_snapshots(self) -> None:
        """Stop keeping Raft snapshots, and the log after them. All members had caught up when the run began."""
        if self._parts.snapshots is not None:
            self._parts.snapshots.retire_all()

    async def _wait_for_snapshots(self) -> None:
        """Wait until the node has none of its present Raft snapshots, which share its old files."""
        self._retire_snapshots()
        await self._wait_until_gone(
            partial(list_snapshots, self._parts.directory),
            lambda path: f"the Raft snapshot {path} is in use. Erase again once all members have caught up",
        )

    async def _wait_until_gone(self, list_paths: Callable[[], set[Path]], describe: Callable[[Path], str]) -> None:
        """Wait until `list_paths` returns none of the paths that it returns now."""
        old = await self._parts.in_thread(list_paths)

        async def describe_remaining() -> str:
            remaining = old & await self._parts.in_thread(list_paths)
            return describe(min(remaining)) if remaining else ""

        await self._wait(describe_remaining)

    async def _describe_inactive_database(self) -> str:
        try:
            found = await self._parts.in_thread(partial(list_inactive_databases, self._parts.directory))
        except (InstallError, OSError) as error:
            raise NotErased(f"it cannot list its databases: {error}. Run `raftstorage verify`") from error
        if not found:
            return ""
        return (
            f"{found[0]} may be another copy of its data. If you made it, move it away. Otherwise erase again "
            "once `raftstorage status` shows the node healthy"
        )

    def _sync_deletions(self) -> None:
        """Keep a power cut from bringing the old files back."""
        directory = self._parts.directory
        sync_database_directory(directory / current_database(directory).name)
        for each in (directory, directory / "snapshots", directory / "incoming"):
            if exists(each):
                sync_directory(each)

    async def _wait(self, describe_obstacle: Callable[[], Awaitable[str]]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._wait_seconds
        while obstacle := await describe_obstacle():
            if loop.time() > deadline:
                raise NotErased(obstacle)
            await asyncio.sleep(POLL_SECONDS)


def _describe_remaining_file(paths: list[Path]) -> str:
    remaining = next(filter(exists, paths), None)
    return "" if remaining is None else f"RocksDB has not deleted the old file {remaining}. Erase again"


def _describe_shortage(missing_bytes: int) -> NotErased:
    return NotErased(
        f"it needs at least {format_size(missing_bytes)} more free disk space to stay above its reserve. Enlarge "
        "its volume, and erase again"
    )


async def _complete(work: Awaitable[T]) -> T:
    """Await `work`, and let it end even after a cancellation, because its thread would outlive the locks."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task])
    finally:
        while not task.done():
            with suppress(asyncio.CancelledError):  # the first cancellation is raised afterwards
                await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # otherwise asyncio would log a failure that follows a cancellation
    return task.result()
