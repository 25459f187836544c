"""Observes a leader's disk and its voters, and starts the transfers that `TransferPolicy` decides on.

Waits are counted in ticks of the node's event loop, so a node that is short of CPU does not mistake that for a
slow disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.raft.quorum import has_quorum
from raftstorage.node.raft.tracker import ProgressState
from raftstorage.node.raft.types import Role, RoleChange
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.node.replica.state import UNRESPONSIVE_SECONDS
from raftstorage.node.replica.transfer_policy import (
    Interval,
    Reason,
    Transfer,
    TransferPolicy,
    Voter,
    ZoneSettings,
    assign_penalties,
)
from raftstorage.proto.admin_pb2 import ZoneStatus
from raftstorage.proto.raft_pb2 import ZoneNote

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 1.0
#: A node reports its disk as slow only if it was slow in this many consecutive intervals with writes.
DISK_WAIT_INTERVALS = 3


class PeerReports(Protocol):
    """The exchange of status with the other nodes."""

    def is_connected(self, peer: int, /) -> bool: ...
    def list_connected(self) -> Iterable[int]: ...

    def expedite_status(self) -> None:
        """Send this node's status with the next message to each peer."""

    def has_space(self, peer: int, /) -> bool | None:
        """Return the peer's latest report, or None if the peer is disconnected or has sent none."""


class Corruption(Protocol):
    """What the node knows about its own database. See `CorruptionMarker`."""

    @property
    def is_database_suspect(self) -> bool: ...
    @property
    def is_database_corrupt(self) -> bool: ...


class TransferWatcher:
    """Samples the driver at each tick, and asks the policy after each interval.

    While the disk is full, it asks after each measurement of the disk instead, because writes are being rejected.
    For `is_job_running`, see `Interval`.
    """

    def __init__(
        self,
        driver: Driver,
        disk: DiskWatcher,
        peers: PeerReports,
        zones: ZoneSettings,
        is_job_running: Callable[[], bool],
        corruption: Corruption,
    ) -> None:
        self._corruption = corruption
        self._driver = driver
        self._disk = disk
        self._peers = peers
        self._zones = zones
        self._is_job_running = is_job_running
        self._policy = TransferPolicy(driver.node_id, zones)
        self._statuses: dict[int, PeerStatus] = {}  # the latest of each member, also after it has disconnected
        self._disk_waits = deque([0.0], DISK_WAIT_INTERVALS)
        self._note = ZoneNote(zone=zones.zone, leader_zone=zones.leader_zone)
        #: See `IntegrityNote.needed_voters`. Updated after each interval.
        self.needed_voters: tuple[int, ...] = ()
        self._planned_transfer: asyncio.Task[None] | None = None  # the event loop has only a weak reference
        self._begin_interval(0.0)
        driver.on_role.append(self._on_role_change)
        driver.on_tick.append(self._sample)
        disk.on_shortage.append(self._leave_full_disk)

    def local_status(self) -> PeerStatus:
        """Return the status to send to the peers."""
        return PeerStatus(
            self._disk.level is not SpaceLevel.AMPLE,
            self._driver.applied_index,
            self._note,
            self._corruption.is_database_suspect,
            self.needed_voters,
        )

    def connected_statuses(self) -> dict[int, PeerStatus]:
        return {peer: self._statuses[peer] for peer in self._peers.list_connected() if peer in self._statuses}

    def list_intact_peers(self) -> frozenset[int]:
        """Return the connected peers that have not reported corrupt data."""
        corrupt = [peer for peer, status in self._statuses.items() if status.is_corrupt]
        return frozenset(self._peers.list_connected()) - {self._driver.node_id, *corrupt}

    def _find_needed_voters(self) -> tuple[int, ...]:
        """Return the voters without whose snapshot this leader cannot accept or finish a commit."""
        driver = self._driver
        if driver.role is not Role.LEADER:
            return ()
        voters = [peer for peer in driver.peers() if driver.membership.has_vote(peer.node_id)]
        behind = tuple(peer.node_id for peer in voters if peer.state == str(ProgressState.SNAPSHOT))
        with_space = {peer.node_id for peer in voters if self._peers.has_space(peer.node_id) is not False}
        is_stalled = driver.uncommitted_seconds >= UNRESPONSIVE_SECONDS and driver.commit_index < driver.last_index
        if not is_stalled and len(with_space) == len(voters):
            return ()
        silent = filter(driver.is_peer_unresponsive, with_space)
        stalled = (node for node in with_space if driver.stall_seconds(node) >= UNRESPONSIVE_SECONDS)
        storing = with_space.difference(behind, silent, stalled) | {driver.node_id}
        return () if has_quorum(driver.quorum_voter_sets(), storing) else behind

    def record_status(self, peer: int, status: PeerStatus) -> None:
        """Record a peer's status when it arrives."""
        if self._driver.membership.member(peer) is not None or peer == self._driver.leader:
            self._statuses[peer] = status
        if status.zone_note is not None and status.zone_note.pauses:
            self._policy.pauses.merge(status.zone_note.pauses, _now())

    def record_peer_gone(self, peer: int) -> None:
        """Report to the driver that a peer's process seems to have ended, and which voters are unfit to lead."""
        driver = self._driver
        statuses = {**self._statuses, driver.node_id: self.local_status()}
        voters = {node: status for node, status in statuses.items() if node in driver.membership.voters}
        driver.record_peer_gone(peer, assign_penalties(voters))

    def record_order(self, to_node: int) -> None:
        """Record an operator's order, just before it is passed to `Driver.transfer_leader`."""
        driver = self._driver
        others = driver.membership.voters - {driver.node_id}
        if driver.role is Role.LEADER and (to_node in others if to_node else others):
            self._record_resignation(_now())

    def describe_zone(self) -> ZoneStatus:
        """Return the node's zones and, if it leads outside the preferred zone, the reason."""
        status, zones = ZoneStatus(), self._zones
        if zones.is_outside and self._driver.role is Role.LEADER:
            status = self._policy.assess_zone(self._observe(), _now())
        status.zone, status.leader_zone = zones.zone, zones.leader_zone
        return status

    def _on_role_change(self, change: RoleChange) -> None:
        self._policy.reset()
        self.needed_voters = ()
        if change.role is Role.LEADER:
            self._begin_interval(_now())

    def _begin_interval(self, now: float) -> None:
        self._began, self._applied_index = now, self._driver.applied_index
        self._disk_wait = self._own_wait = 0.0
        self._peer_waits: dict[int, float] = {}
        self._unresponsive: set[int] = set()

    def _sample(self, now: float) -> None:
        driver = self._driver
        self._disk_wait = max(self._disk_wait, driver.stall_seconds(driver.node_id))
        if driver.role is Role.LEADER:
            self._sample_as_leader(now)
        if now - self._began < INTERVAL_SECONDS:
            return
        if self._disk_wait or driver.applied_index > self._applied_index:  # an idle disk shows nothing
            self._disk_waits.append(self._disk_wait)
        self._update_note(now)
        self.needed_voters = self._find_needed_voters()
        if driver.role is Role.LEADER and not self._is_disk_full and (transfer := self._decide(now)):
            self._start_transfer(transfer)
        self._begin_interval(now)

    def _sample_as_leader(self, now: float) -> None:
        driver, waits = self._driver, self._peer_waits
        if driver.is_disk_behind:
            self._own_wait = max(self._own_wait, driver.stall_seconds(driver.node_id))
        for node in driver.membership.voters - {driver.node_id}:
            waits[node] = max(waits.get(node, 0.0), driver.stall_seconds(node))
            if not (driver.is_peer_live(node) and self._peers.is_connected(node)):
                self._unresponsive.add(node)
        if driver.is_transferring and driver.is_disk_stalled:  # the Raft core has started this transfer
            self._record_resignation(now)

    def _record_resignation(self, now: float) -> None:
        self._policy.record_resignation(self._driver.term, now)
        self._announce_pause(now)

    def _announce_pause(self, now: float) -> None:
        """Let a new pause reach the successor with the order to take over, because this node may stop next."""
        self._update_note(now)
        self._peers.expedite_status()

    def _update_note(self, now: float) -> None:
        self._note = ZoneNote(
            zone=self._zones.zone,
            leader_zone=self._zones.leader_zone,
            disk_wait_seconds=min(self._disk_waits),
            connected=self._peers.list_connected(),
            pauses=self._policy.pauses.encode(now),
        )

    def _start_transfer(self, transfer: Transfer) -> None:
        if transfer.reason is Reason.ZONE:
            self._planned_transfer = asyncio.create_task(self._transfer(transfer.target, is_planned=True))
        else:
            self._driver.start_transfer(transfer.target)

    async def _leave_full_disk(self) -> None:
        if self._driver.role is Role.LEADER and (transfer := self._decide(_now())):
            await self._transfer(transfer.target, is_planned=False)

    async def _transfer(self, target: int, *, is_planned: bool) -> None:
        try:
            await self._driver.transfer_leader(target, is_planned=is_planned)
        except Exception as error:
            reason = str(error) or type(error).__name__
            log.warning("leadership transfer to node %d failed: %s", target, reason)

    @property
    def _is_disk_full(self) -> bool:
        return self._disk.gauge.measured_level is not SpaceLevel.AMPLE

    def _decide(self, now: float) -> Transfer | None:
        """Return the transfer that is due, or None."""
        if (transfer := self._policy.decide(self._observe(), self._driver.term, now)) is None:
            return None
        self._announce_pause(now)
        severity = logging.INFO if transfer.reason is Reason.ZONE else logging.WARNING
        log.log(severity, "transferring leadership to node %d because %s", transfer.target, transfer.reason.value)
        return transfer

    def _observe(self) -> Interval:
        driver = self._driver
        matches = driver.transfer_candidates(self._peers.is_connected)
        return Interval(
            {node: self._observe_voter(node, match) for node, match in matches.items()},
            driver.quorum_voter_sets(),
            is_disk_full=self._is_disk_full,
            own_wait=self._own_wait,
            has_commits=driver.applied_index > self._applied_index,
            is_job_running=self._is_job_running(),
            is_busy=self._zones.is_outside and self._is_busy(),
            zone_notes={
                node: status.zone_note
                for node, status in self._statuses.items()
                if status.zone_note is not None and node in driver.membership.voters
            },
            disk_wait=min(self._disk_waits),
            is_corrupt=self._corruption.is_database_corrupt,
        )

    def _observe_voter(self, node: int, match_index: int) -> Voter:
        return Voter(
            match_index,
            self._peers.has_space(node),
            # A wait of less than a tick cannot be measured, and so counts as one tick.
            wait=max(self._peer_waits.get(node, 0.0), self._driver.tick_seconds),
            is_current=match_index >= self._applied_index,
            is_responsive=node not in self._unresponsive,
            has_applied=node in self._statuses and self._statuses[node].applied_index >= self._applied_index,
            is_corrupt=node in self._statuses and self._statuses[node].is_corrupt,
        )

    def _is_busy(self) -> bool:
        driver = self._driver
        if driver.is_handing_over or driver.membership.is_joint or driver.membership_index > driver.commit_index:
            return True
        engines = driver.databases.engines.values()
        return any(engine.packs.pack_state().phase not in ("", "done") for engine in engines)


def _now() -> float:
    return asyncio.get_running_loop().time()
