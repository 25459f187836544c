"""Replaces a corrupt database with a peer's Raft snapshot, without involving the Raft core.

The node keeps voting, appending and applying. It replays its own log into the snapshot, and switches when both
databases are at the same entry. So the applied index, the log, the term and the vote do not change.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.kv import KeyValueStore, close_discarded_store
from raftstorage.node.engine.types import EngineError, is_disk_full
from raftstorage.node.integrity.snapshot_guard import IncomingGuard
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import Driver, LeadershipLost
from raftstorage.node.replica.snapshots import SnapshotInstaller
from raftstorage.node.snapshots.install import (
    InstalledDatabase,
    current_database,
    database_name,
    remove_stale_databases,
    switch_database,
)
from raftstorage.node.snapshots.receiver import FetchedSnapshot, Requirements
from raftstorage.node.snapshots.types import SnapshotError, SnapshotTooLarge
from raftstorage.node.wal import Wal, WalError

log = logging.getLogger(__name__)

#: The bytes of log that are replayed in one iteration of the event loop.
REPLAY_BYTES = 64 << 10
WRITE_STALL_POLL_SECONDS = 0.05


class Repairer:
    """Repairs the database of one node. `open_databases` creates the state machine for a fetched store.

    Attributes:
        needed_index: The index after which a running repair needs the log, or None.
    """

    def __init__(
        self,
        driver: Driver,
        wal: Wal,
        disk: DiskWatcher,
        installer: SnapshotInstaller,
        guard: IncomingGuard,
        open_databases: Callable[[KeyValueStore], Databases],
    ) -> None:
        self._driver = driver
        self._wal = wal
        self._disk = disk
        self._installer = installer
        self._worker, self._files = installer.fetcher.worker, installer.fetcher.files
        self._guard = guard
        self._open_databases = open_databases
        self.needed_index: int | None = None

    async def repair(self, peer: int, min_index: int, on_switched: Callable[[], None]) -> None:
        """Replace the database with a snapshot of `peer` at `min_index` or later. Hold the installer's lock.

        `on_switched` is called before anything can read the new database. Raises SnapshotError if the old database
        stays active.
        """
        self.needed_index = min_index = max(min_index, self._wal.base[0])
        fetched, has_filled_disk = None, False
        try:
            active = await self._worker.run(partial(current_database, self._installer.directory, self._files))
            spare = self._choose_spare_name(active)
            wanted = Requirements(
                min_index, reserve_bytes=self._disk.gauge.reserve, spare_name=spare.name, waits_once=True
            )
            fetched = await self._guard.fetch_intact(
                peer,
                wanted,
                is_thorough=True,
                is_in_way=lambda: self._installer.is_snapshot_needed,
                is_obsolete=lambda: self._installer.is_snapshot_needed or self._is_disk_low(),
            )
            target = InstalledDatabase(fetched.path.name, fetched.index, fetched.term)
            await self._install(fetched, spare if target.name == spare.name else target, on_switched)
        except TimeoutError as error:
            raise SnapshotError("this node has not caught up with the snapshot") from error
        except (SnapshotTooLarge, EngineError, WalError, OSError, LeadershipLost) as error:
            if isinstance(error, SnapshotTooLarge) or is_disk_full(error):
                has_filled_disk = fetched is not None
                raise SnapshotTooLarge(str(error)) from error
            raise SnapshotError(str(error)) from error
        finally:
            self.needed_index = None
            try:
                await self._worker.run(partial(remove_stale_databases, self._installer.directory, self._files))
                if has_filled_disk:
                    await self._installer.fetcher.record_shortage()
            except (OSError, SnapshotError) as error:
                log.warning("cannot remove the unused database, so the next start will: %s", error)

    def _is_disk_low(self) -> bool:
        return self._disk.level is not SpaceLevel.AMPLE

    def _choose_spare_name(self, active: InstalledDatabase) -> InstalledDatabase:
        """Return the name for a snapshot that would have the active database's name, as on an idle cluster.

        A start only requires that the log has the entry in the name, or is compacted beyond it.
        """
        index = max(1, active.index - 1)
        term = self._wal.term(index) if self._wal.base[0] <= index <= self._wal.last_index() else active.term
        return InstalledDatabase(database_name(index, term), index, term)

    async def _install(
        self, fetched: FetchedSnapshot, target: InstalledDatabase, on_switched: Callable[[], None]
    ) -> None:
        driver, wal = self._driver, self._wal
        await driver.wait_applied(fetched.index)
        if fetched.index < wal.base[0] or wal.term(fetched.index) != fetched.term:
            raise SnapshotError(f"this node's log does not continue the snapshot at entry {fetched.index}")
        stores = [driver.databases.shared.store]
        try:
            await self._worker.run(lambda: stores.append(self._installer.open(fetched)))
            stores[1].pause_compactions(False)
            copy = self._open_databases(stores[1])  # it has no access to the log's files, and so links none
            await self._replay(copy)
            await self._worker.run(copy.flush)  # leaves little for the flush during which nothing is applied
            await self._replay(copy)
            if driver.role is Role.LEADER:
                raise SnapshotError("this node has become the leader")
            with driver.pause_applying():  # a node that is elected now accepts no commit before the block ends
                await self._worker.run(copy.flush)  # the log may be compacted up to the applied index
                await self._switch(stores[1], target, on_switched)
        finally:
            for store in stores:
                if store is not driver.databases.shared.store:
                    await self._worker.run(partial(close_discarded_store, store))

    async def _replay(self, copy: Databases) -> None:
        """Return in the iteration of the event loop in which `copy` reaches the node's applied index."""
        driver, store = self._driver, copy.shared.store
        while copy.applied_index < driver.applied_index:
            self.needed_index = copy.applied_index
            await asyncio.sleep(WRITE_STALL_POLL_SECONDS if store.is_write_stalled else 0)
            if copy.applied_index < self._wal.base[0]:
                raise SnapshotError("the cluster writes faster than this node can replay its log")
            if self._is_disk_low():
                raise SnapshotTooLarge("the disk has become too full for a second copy")
            if not store.is_write_stalled:
                copy.apply(self._wal.entries(copy.applied_index + 1, driver.applied_index + 1, REPLAY_BYTES))

    async def _switch(
        self, store: KeyValueStore, target: InstalledDatabase, on_switched: Callable[[], None]
    ) -> None:
        """Switch on disk and then in memory. Neither a failure nor a cancellation may leave the two different."""
        is_switched = False

        def switch_on_disk() -> None:
            nonlocal is_switched
            try:
                switch_database(self._installer.directory, target.name, target.index, target.term, self._files)
            except OSError as error:
                self._driver.fail(error)
            is_switched = True

        try:
            await self._worker.run(switch_on_disk)
        finally:
            if is_switched:
                self._driver.replace_store(store)
                on_switched()
