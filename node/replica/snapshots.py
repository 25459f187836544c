"""The driver's side of Raft snapshots.

`SnapshotInstaller` fetches and installs a snapshot when the leader has compacted entries that this node needs.
`checkpoint` creates the copy of the database that is sent to such a node.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from raftstorage.node.diagnostics.problems import CORRUPTION_PAGE, format_problem
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.kv import KeyValueStore, close_discarded_store
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import Checkpoint, EngineError, is_disk_full
from raftstorage.node.process.stalls import timed_work
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import FetchSnapshot, SnapshotBase
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.log_compaction import delete_unneeded_segments as clean_log
from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles
from raftstorage.node.snapshots.install import (
    database_name,
    remove_database,
    remove_stale_databases,
    switch_database,
)
from raftstorage.node.snapshots.receiver import FetchedSnapshot, Requirements, SnapshotFetcher
from raftstorage.node.snapshots.types import SnapshotError, SnapshotObserver, SnapshotSource, SnapshotTooLarge
from raftstorage.node.wal import Wal

log = logging.getLogger(__name__)

Done = TypeVar("Done")

#: Initial and maximum delay before fetching again from the same leader after a failure. The delay doubles each
#: time. A node whose volume was enlarged must continue within a minute.
BACKOFF_SECONDS = 1.0, 50.0
FREE_SPACE_ADVICE = "free up space on its disk"
SEE_LOGS_ADVICE = "see the logs of both nodes"
CORRUPTION_ADVICE = f"start or reconnect an intact node, and do not replace this node ({CORRUPTION_PAGE})"


class SnapshotPostponed(SnapshotError):
    """Only a corrupt snapshot is available. Commits may come to need it at any time, so there is no backoff."""


class SnapshotInstaller:
    """Fetches and installs a snapshot whenever the driver requests one.

    Only one fetch runs at a time. Requests during a fetch are ignored, because every heartbeat repeats them.
    Requests during the backoff after a failure are also ignored, unless they name a different leader.

    `source(node_id, address)` returns the source to fetch from. `open_store(directory)` opens a fetched snapshot
    or raises EngineError. `clock` returns monotonic seconds. Use this class from the event loop; disk I/O runs in
    the fetcher's worker thread.

    Attributes:
        choose: Returns the snapshot to install for a leader's offer. By default, that is the leader's snapshot.
        lock: Held from a fetch to the end of its installation, also by a repair.
        is_stopped: Whether `stop` was called. The log's thread may then finish an installation without the lock.
    """

    def __init__(
        self,
        driver: Driver,
        directory: Path,
        wal: Wal,
        fetcher: SnapshotFetcher,
        source: Callable[[int, str], SnapshotSource],
        observer: SnapshotObserver,
        open_store: Callable[[Path], KeyValueStore] = RocksStore,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._driver = driver
        self._clock = clock
        self._open_store = open_store
        self.directory = directory
        self._wal = wal
        self.fetcher = fetcher
        self._source = source
        self._observer = observer
        self._task: asyncio.Task[None] | None = None
        self._needed: FetchSnapshot | None = None  # the latest request from the driver
        self._failed_from = 0  # id of the node from which the last fetch failed, or 0
        self._backoff = 0.0
        self._retry_at = 0.0  # a value of `clock`
        self._problem = ""
        self.choose: Callable[[FetchSnapshot], Awaitable[FetchedSnapshot]]
        self.choose = lambda offer: self.fetch(offer.from_node, Requirements())
        self.lock = asyncio.Lock()
        self.is_stopped = False
        driver.on_fetch.append(self._on_fetch_requested)

    async def stop(self) -> None:
        """Cancel the fetch in progress. The data already received is kept for the next start."""
        self.is_stopped = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def problem(self) -> str:
        """Return a message for operators if this node needs a snapshot and cannot get it, otherwise ""."""
        return self._problem if self.is_snapshot_needed else ""

    @property
    def is_snapshot_needed(self) -> bool:
        """Whether a leader has offered a snapshot, and the node has not caught up by any means since."""
        return self._needed is not None and self._driver.applied_index < self._needed.index

    async def fetch(self, node_id: int, wanted: Requirements) -> FetchedSnapshot:
        """Fetch a peer's snapshot without checking its data. Raises like `SnapshotFetcher.fetch`."""
        member = self._driver.membership.member(node_id)
        source = self._source(node_id, "" if member is None else member.address)
        return await self.fetcher.fetch(source, wanted, node_id)

    async def discard(self, fetched: FetchedSnapshot) -> None:
        await self._in_worker(remove_database, fetched.path, self.fetcher.files)

    async def discard_partial_snapshot(self) -> None:
        """Free the space of an abandoned fetch, unless the node still needs a snapshot."""
        if not (self.lock.locked() or self.is_snapshot_needed):
            async with self.lock:
                with suppress(OSError):
                    await self.fetcher.discard()

    def _on_fetch_requested(self, fetch: FetchSnapshot) -> None:
        self._needed = fetch
        if self._task is not None or self.lock.locked() or self.is_stopped:
            return
        if fetch.from_node == self._failed_from:
            if self._clock() < self._retry_at:
                return
        else:
            self._backoff = 0.0
        self._task = asyncio.create_task(self._fetch_in_turn(fetch), name="raftstorage-snapshot")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            self._driver.fail(error)

    async def _fetch_in_turn(self, offer: FetchSnapshot) -> None:
        async with self.lock:
            await self._fetch(offer)

    async def _fetch(self, offer: FetchSnapshot) -> None:
        node_id = offer.from_node
        try:
            fetched = await self.choose(offer)
        except SnapshotPostponed as error:
            self._backoff = 0.0
            self._record_failure(node_id, error, CORRUPTION_ADVICE)
            return
        except SnapshotError as error:  # the fetcher has already reported the failure to its observer
            full = isinstance(error, SnapshotTooLarge)
            self._record_failure(node_id, error, FREE_SPACE_ADVICE if full else SEE_LOGS_ADVICE)
            return
        problem = await self._install(fetched)
        if problem is not None:
            self._observer.snapshot_failed("install")
            full = is_disk_full(problem)
            self._record_failure(node_id, problem, FREE_SPACE_ADVICE if full else SEE_LOGS_ADVICE)
        else:
            self._failed_from, self._backoff, self._problem = 0, 0.0, ""

    def _record_failure(self, node_id: int, error: Exception, advice: str) -> None:
        initial, maximum = BACKOFF_SECONDS
        self._failed_from = node_id
        self._backoff = min(maximum, 2 * self._backoff or initial)
        self._retry_at = self._clock() + self._backoff
        problem = format_problem(f"it needs a snapshot but cannot get one from node {node_id} ({error})", advice)
        if problem != self._problem or self._backoff > initial:
            log.warning(
                "could not get a snapshot from node %d, retrying in %g s: %s", node_id, self._backoff, error
            )
        self._problem = problem

    async def _install(self, fetched: FetchedSnapshot) -> Exception | None:
        """Install a fetched snapshot, and return the error if its files are not valid.

        Invalid files are detected before anything is changed. They are deleted, and fetched again later.
        """
        begin = self._clock()
        try:
            membership = Membership.decode(fetched.membership)
            store = await self._in_worker(self.open, fetched)
        except (ValueError, EngineError) as error:
            await self.discard(fetched)
            return error
        old = await self._driver.install_snapshot(store, SnapshotBase(fetched.index, fetched.term, membership))
        await self._in_worker(close_discarded_store, old or store)
        if old is None:
            await self.discard(fetched)
            return None
        self._observer.snapshot_done("installed", self._clock() - begin)
        self._wal.compact(fetched.index)
        await clean_log(self._driver, self._wal)
        await self._in_worker(remove_stale_databases, self.directory, self.fetcher.files)
        return None

    def open(self, fetched: FetchedSnapshot) -> KeyValueStore:
        """Open the snapshot's store. Raises EngineError if it is not at the expected index and term."""
        store = self._open_store(fetched.path)
        state = Databases(store)
        found = state.applied_index, state.applied_term
        if found != (fetched.index, fetched.term):
            store.close()
            raise EngineError(
                f"the snapshot in {fetched.path} is at entry {found[0]}, but entry {fetched.index} was expected"
            )
        return store

    async def _in_worker(self, function: Callable[..., Done], *arguments: object) -> Done:
        return await self.fetcher.worker.run(partial(function, *arguments))


def snapshot_activator(
    directory: Path, wal: Wal, files: SnapshotFiles = SYSTEM_FILES
) -> Callable[[SnapshotBase], None]:
    """Return the driver's `activate_snapshot` callback.

    The callback switches the database first and then resets the log. After a crash between the two steps, the next
    start resets the log.
    """

    def activate(base: SnapshotBase) -> None:
        switch_database(directory, database_name(base.index, base.term), base.index, base.term, files)
        wal.reset(base.index, base.term)

    return activate


async def checkpoint(driver: Driver, initial_membership: Membership, directory: Path) -> Checkpoint:
    """Create a copy of the driver's database in `directory`, and return the log position that it represents.

    `initial_membership` is used if no log entry has changed the membership. Raises EngineError or OSError on
    failure.
    """
    made = await copy_after_flush(driver, partial(driver.databases.checkpoint, directory))
    if made.finish is not None:
        await driver.in_thread(made.finish)
    return replace(made, membership=made.membership or initial_membership.encode())


async def copy_after_flush(driver: Driver, copy: Callable[[], Done]) -> Done:
    """Call `copy` when the database has no unflushed entries, so that it only has to create hard links."""
    await driver.flush()
    with driver.pause_applying():
        await driver.flush()  # flush what was applied during the first flush
        with timed_work("creating a checkpoint"):
            return copy()
