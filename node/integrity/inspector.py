"""Checks a node's own files and the snapshots that it sends or receives, and updates its mark."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from raftstorage.node.datadir.disk_space import DiskWatcher
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.diagnostics.problems import CORRUPTION_PAGE, format_problem
from raftstorage.node.engine.types import EngineError, is_inaccessible
from raftstorage.node.integrity.access import AccessMonitor
from raftstorage.node.integrity.checks import Checker, CheckFailed, CheckRequest, Damage, describe_damage
from raftstorage.node.integrity.marker import CorruptionMarker
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.snapshots import SnapshotInstaller, copy_after_flush
from raftstorage.node.snapshots.install import InstallError, current_database
from raftstorage.node.snapshots.sender import SnapshotStore
from raftstorage.node.snapshots.types import SnapshotError
from raftstorage.node.wal import Wal

log = logging.getLogger(__name__)

#: The longest pause before a snapshot's check is repeated. The pauses double, starting from one second.
MAX_CHECK_PAUSE_SECONDS = 50


class Inspector:
    """Runs checks with `checker`, in temporary directories of `snapshots`. Use it from the event loop.

    Attributes:
        lock: Held during a check of the node itself. Whoever deletes the database's blob files must hold it too.
        access: Tracks the files that a read or a check could not open.
    """

    def __init__(
        self,
        driver: Driver,
        wal: Wal,
        disk: DiskWatcher,
        snapshots: SnapshotStore,
        installer: SnapshotInstaller,
        marker: CorruptionMarker,
        checker: Checker,
        identity: NodeIdentity,
    ) -> None:
        self._driver = driver
        self._wal = wal
        self._disk = disk
        self._snapshots = snapshots
        self._installer = installer
        self._marker = marker
        self._checker = checker
        self._identity = identity
        self.lock = asyncio.Lock()
        self.access = AccessMonitor(installer.directory, wal, snapshots.files, snapshots.worker)
        self._snapshot_lock = asyncio.Lock()  # each check reads a whole database, in a process of its own
        self._snapshot_failures: dict[Path, str] = {}
        driver.databases.shared.on_failed_read = self.report_failure

    def report_failure(self, error: EngineError) -> None:
        """Record a failure of this node's files that has not stopped the node."""
        if error.is_corrupt:
            self._marker.report(error)
        elif is_inaccessible(error):
            self.access.report(error)

    def list_problems(self) -> list[str]:
        """Return what keeps the node from reading its files or from checking a snapshot, with advice."""
        advice = f"remove that cause, such as a lack of memory. The node repeats the check ({CORRUPTION_PAGE})"
        causes = self._snapshot_failures.values()
        problems = [format_problem(f"it cannot check a snapshot ({cause})", advice) for cause in causes]
        return list(filter(None, [self.access.problem(), *problems]))

    async def check_snapshot(
        self,
        directory: Path,
        index: int,
        is_obsolete: Callable[[], bool],
        *,
        is_urgent: Callable[[], bool] = lambda: False,
        is_thorough: bool = False,
    ) -> EngineError | None:
        """Return what is corrupt in a closed snapshot, or None if it is intact.

        A check without a result is repeated until `is_obsolete()` or `is_urgent()`. Then this raises
        SnapshotError. An urgent check is still repeated once, because that is faster than another transfer.
        """
        pause_seconds = 1
        has_repeated = False
        try:
            while True:
                try:
                    async with self._snapshot_lock, self._snapshots.temporary_path() as scratch:
                        damage = await self._checker(CheckRequest(directory, index, scratch, is_thorough))
                    return damage.as_error()
                except CheckFailed as error:
                    log.warning("cannot check a snapshot: %s", error)
                    self._snapshot_failures[directory] = str(error)
                for _ in range(pause_seconds):
                    if is_obsolete() or (has_repeated and is_urgent()):
                        raise SnapshotError(f"cannot check the snapshot: {self._snapshot_failures[directory]}")
                    await asyncio.sleep(1)
                pause_seconds = min(2 * pause_seconds, MAX_CHECK_PAUSE_SECONDS)
                has_repeated = True
        finally:
            self._snapshot_failures.pop(directory, None)

    async def check_node(self, is_thorough: bool = False) -> str:
        """Return what is corrupt on this node, or "" if it is intact. Raises CheckFailed.

        A finding marks the node. If the node is already marked, the check confirms or clears the mark.
        For `is_thorough`, see `CheckRequest`.
        """
        marker, shared = self._marker, self._driver.databases.shared
        async with self.lock:
            with marker.hold_compactions():
                store, version, was_marked = shared.store, marker.version, marker.is_set
                try:
                    damage = await self._find_damage(is_thorough=is_thorough or was_marked)
                except CheckFailed:
                    self.access.report()
                    raise
                if store is not shared.store:
                    raise CheckFailed("the database was replaced during the check")
                if was_marked:
                    await self.record_result(damage, version)
                elif damage.finding:
                    marker.report(damage.finding)
        return damage.finding

    async def verify_node(self) -> str:
        """Like `check_node`, but if the check cannot run on a marked node, return the earlier finding."""
        try:
            return await self.check_node()
        except CheckFailed as error:
            if not self._marker.is_set:
                raise
            return f"{self._marker.finding} (found earlier; a new check has failed: {error})"

    async def record_result(self, damage: Damage, version: int) -> None:
        """Confirm or clear the mark, given all damage as of the marker's `version`. Raises CheckFailed."""
        if damage.finding:
            self._marker.confirm(damage, version)
            return
        async with self._installer.lock:  # a node marks itself just before it installs a corrupt snapshot
            if self._installer.is_stopped:
                raise CheckFailed("the node is stopping")
            try:
                await self._marker.clear(version)
            except OSError as error:
                raise CheckFailed(f"cannot record the result: {error}") from error

    async def _find_damage(self, *, is_thorough: bool) -> Damage:
        snapshots, directory, gauge = self._snapshots, self._installer.directory, self._disk.gauge
        if gauge.space.free < gauge.reserve // 2 + self._driver.databases.unflushed_bytes():
            raise CheckFailed("the disk is too full")  # a failed flush would stop the node
        try:
            installed = await snapshots.worker.run(partial(current_database, directory, snapshots.files))
        except (InstallError, OSError) as error:
            finding = describe_damage(error)
            return Damage(tables=finding, metadata=finding)  # nothing has shown that the tables are intact
        async with snapshots.temporary_path() as copy, snapshots.temporary_path() as scratch:
            try:
                index = await copy_after_flush(self._driver, partial(self._copy_store, copy))
            except (EngineError, OSError) as error:
                return Damage(tables=describe_damage(error))
            original, segments = directory / installed.name, self._wal.list_segments()
            count_requests = self._driver.databases.shared.time_budget.count_requests
            damage = await self._checker(
                CheckRequest(copy, index, scratch, is_thorough, original, segments, self._identity, count_requests)
            )
        return damage if self._wal.has_segment(damage.segment) else replace(damage, log="", segment=0)

    def _copy_store(self, directory: Path) -> int:
        """Copy the store without its blob files. Linking those of a large site would stall the event loop."""
        self._driver.databases.shared.store.checkpoint(directory)
        return self._driver.applied_index
