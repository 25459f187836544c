"""Takes a marked node from the first finding to intact data, and explains what is in the way."""

from __future__ import annotations

import asyncio
import enum
import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial

from raftstorage.node.diagnostics.problems import CORRUPTION_PAGE, format_problem
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.integrity.inspector import Inspector
from raftstorage.node.integrity.marker import CorruptionMarker
from raftstorage.node.integrity.repair import Repairer
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.log_compaction import compact_log
from raftstorage.node.replica.snapshots import SnapshotInstaller
from raftstorage.node.replica.transfer_watcher import TransferWatcher
from raftstorage.node.snapshots.types import SnapshotCorrupt, SnapshotError, SnapshotTooLarge
from raftstorage.node.wal import Wal

log = logging.getLogger(__name__)

#: A disk that needs more repairs than this in 30 days should be replaced.
MAX_REPAIRS = 3
#: How often a marked node reconsiders its situation.
POLL_SECONDS = 0.25
#: The first and the longest pause between attempts: at a check without a result or at a repair, at a repair that
#: lacks space, which asks no peer, and at a check of damage that is already confirmed.
RETRY_SECONDS = 1.0, 3600.0
MAX_SPACE_RETRY_SECONDS = 50.0
RECHECK_SECONDS = 60.0, 6 * 3600.0


class Situation(enum.Enum):
    """Why a node is still marked. Each value is a statement and its advice."""

    CHECKING = "is checking its disk", "wait for the check"
    UNCHECKED = "cannot check its disk", "remove that cause, and run raftstorage verify"
    REPAIRING = "is repairing itself", "wait for the repair, and do not restart the node"
    ALONE = "has no other node to repair it from", "get the data back from a backup"
    NO_INTACT_PEER = (
        "reaches no intact node to repair it from",
        "start or reconnect an intact node. If there is none, replace no node, but back up and restore",
    )
    LEADING = (
        "cannot repair itself until an intact voter takes over as the leader",
        "wait, or if no other voter is intact and healthy, promote an intact replica",
    )
    NO_SPACE = "has no space for the second copy that a repair needs", "enlarge its volume, or replace the node"
    FAILING_DISK = (
        f"was already repaired {MAX_REPAIRS} times in 30 days",
        "replace the node and its disk, after raftstorage verify --all has found another node intact",
    )
    METADATA = (
        "would not start again",
        "make a backup, and replace the node after raftstorage verify --all has found another node intact",
    )
    FAILED = "will retry a repair that has failed", "see the logs of both nodes"


class Backoff:
    """Doubles the pause after each attempt, and starts over when the circumstances change."""

    def __init__(self, first_seconds: float, max_seconds: float) -> None:
        self._first, self._max = first_seconds, max_seconds
        self._pause = self._due_at = 0.0
        self._circumstances: object = None

    def is_due(self, circumstances: object = None) -> bool:
        return circumstances != self._circumstances or asyncio.get_running_loop().time() >= self._due_at

    def record_attempt(self, circumstances: object = None, max_seconds: float = 0.0) -> None:
        doubled = 2 * self._pause if circumstances == self._circumstances else 0.0
        self._pause, self._circumstances = min(max_seconds or self._max, doubled or self._first), circumstances
        self._due_at = asyncio.get_running_loop().time() + self._pause


class IntegrityMonitor:
    """Schedules the checks and repairs of a marked node. It does nothing while the node is not marked."""

    def __init__(
        self,
        driver: Driver,
        wal: Wal,
        installer: SnapshotInstaller,
        transfers: TransferWatcher,
        marker: CorruptionMarker,
        inspector: Inspector,
        repairer: Repairer,
    ) -> None:
        self._driver = driver
        self._wal = wal
        self._installer = installer
        self._transfers = transfers
        self._marker = marker
        self._inspector = inspector
        self._repairer = repairer
        self._store_number = 0
        self._reset()
        driver.on_installed.append(self._on_installed)

    def _on_installed(self) -> None:
        self._store_number += 1

    def _reset(self) -> None:
        self._checks = Backoff(*RETRY_SECONDS)
        self._repairs: dict[int, Backoff] = defaultdict(partial(Backoff, *RETRY_SECONDS))  # by peer
        self._rechecks = Backoff(*RECHECK_SECONDS)
        self._check_failure = ""
        self._repair_state = Situation.REPAIRING, ""

    def problem(self) -> str:
        """Return the finding and the advice for `raftstorage status`, or "" if the node is not marked."""
        marker = self._marker
        if not marker.is_set:
            return ""
        if not marker.is_confirmed:
            cause = self._check_failure
            situation = Situation.UNCHECKED if cause else Situation.CHECKING
        elif obstacle := self._find_obstacle():
            situation, cause = obstacle, ""
        else:
            situation, cause = self._repair_state
        state, advice = situation.value
        statement = f"it has found corrupt data ({marker.finding}), and {state}{cause and f' ({cause})'}"
        return format_problem(statement, f"{advice} ({CORRUPTION_PAGE})")

    async def run(self) -> None:
        """Run until cancelled."""
        marker = self._marker
        while True:
            marker.changed.clear()
            if not marker.is_set:
                await marker.changed.wait()
                continue
            while marker.is_set:
                await marker.try_to_save()
                await self._check_if_due()
                await self._drop_damaged_log()
                await self._repair_if_due()
                await asyncio.sleep(POLL_SECONDS)
            self._reset()
            await self._installer.discard_partial_snapshot()

    async def _check_if_due(self) -> None:
        databases = self._driver.databases
        # A pack, a drop or a snapshot may have removed the damaged data.
        contents = (
            self._store_number,
            *((each.pack.version, each.packs.has_pending_removal) for each in databases.engines.values()),
        )
        is_packing = any(each.packs.is_removing for each in databases.engines.values())
        is_settled = not is_packing or databases.shared.are_tables_suspect
        if self._marker.is_confirmed:
            is_due = is_settled and self._rechecks.is_due(contents)
        else:
            is_due = self._checks.is_due(self._store_number)
        if not is_due:
            return
        try:
            await self._inspector.check_node()
            self._check_failure = ""
        except CheckFailed as error:
            log.warning("cannot check the disk: %s", error)
            self._check_failure = str(error)
        self._checks.record_attempt(contents[0])
        self._rechecks.record_attempt(contents)

    async def _drop_damaged_log(self) -> None:
        """Compact the log beyond its damaged segments, which would make the next start fail.

        While the database is corrupt too, the entries stay until all members have applied them. A member would
        otherwise need this node's snapshot.
        """
        driver, marker = self._driver, self._marker
        damage, version = marker.damage, marker.checked_version
        if not damage.log:
            return
        await driver.in_writer(partial(self._wal.end_segment, damage.segment))
        index = self._wal.last_index_of(damage.segment)
        applied = {node: each.applied_index for node, each in self._transfers.connected_statuses().items()}
        applied[driver.node_id] = driver.applied_index
        awaited = {driver.node_id, *(driver.membership.ids if damage.is_in_database else ())}
        if any(applied.get(node, 0) < index for node in awaited):
            return
        await driver.flush()
        await compact_log(driver, self._wal, index)
        if marker.damage is damage and not self._wal.has_segment(damage.segment):
            with suppress(CheckFailed):  # the next check records the result
                await self._inspector.record_result(replace(damage, log="", segment=0), version)

    def _find_obstacle(self) -> Situation | None:
        """Return what rules out an attempt to repair the confirmed damage."""
        driver, marker = self._driver, self._marker
        if marker.damage.metadata:
            return Situation.METADATA
        if not marker.is_database_corrupt:
            return None
        if driver.membership.ids <= {driver.node_id}:
            return Situation.ALONE
        if not self._list_sources():
            return Situation.NO_INTACT_PEER
        if len(marker.repairs) >= MAX_REPAIRS:
            return Situation.FAILING_DISK
        return Situation.LEADING if driver.role is Role.LEADER else None

    def _list_sources(self) -> frozenset[int]:
        return self._transfers.list_intact_peers() & self._driver.membership.ids

    async def _repair_if_due(self) -> None:
        sources = self._list_sources()
        if not self._marker.is_database_corrupt or self._find_obstacle():
            return
        for peer in sorted(sources, key=lambda node: (node == self._driver.leader, node)):  # spare the leader
            if not self._repairs[peer].is_due(sources):
                continue
            try:
                await self._repair_from(peer)
                return
            except SnapshotError as error:
                log.warning("cannot repair the database from node %d: %s", peer, error)
                situations = {SnapshotTooLarge: Situation.NO_SPACE, SnapshotCorrupt: Situation.NO_INTACT_PEER}
                self._repair_state = situations.get(type(error), Situation.FAILED), f"from node {peer}: {error}"
            lacks_space = self._repair_state[0] is Situation.NO_SPACE
            self._repairs[peer].record_attempt(sources, MAX_SPACE_RETRY_SECONDS if lacks_space else 0.0)

    async def _repair_from(self, peer: int) -> None:
        marker = self._marker

        def on_switched() -> None:
            log.warning("repaired the database from node %d", peer)
            marker.record_repair()

        async with self._installer.lock:
            # A node that needs a Raft snapshot has no log to replay, and that snapshot will repair it.
            if marker.is_database_corrupt and not self._installer.is_snapshot_needed:
                self._repair_state = Situation.REPAIRING, ""
                damage = marker.damage
                index = self._wal.last_index_of(damage.segment)  # the replay must begin after the damaged segments
                await self._repairer.repair(peer, index, on_switched)
                if damage.log:  # a restart must not have to wait for the next check, which can take minutes
                    await compact_log(self._driver, self._wal, index)
                await marker.try_to_save()
