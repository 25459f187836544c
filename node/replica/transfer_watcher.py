"""Observes a leader's disk and its voters, and starts the transfers that `TransferPolicy` decides on.

Waits are counted in ticks of the node's event loop, so a node that is short of CPU does not mistake that for a
slow disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.transfer_policy import Interval, TransferPolicy, Voter

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 1.0


class PeerReports(Protocol):
    """What a node has heard from the other nodes."""

    def is_connected(self, peer: int, /) -> bool: ...

    def has_space(self, peer: int, /) -> bool | None:
        """Return the peer's latest report, or None if the peer is disconnected or has sent none."""


class TransferWatcher:
    """Samples the driver at each tick, and asks the policy after each interval.

    While the disk is full, it asks after each measurement of the disk instead, because writes are being rejected.
    For `is_job_running`, see `Interval`.
    """

    def __init__(
        self, driver: Driver, disk: DiskWatcher, peers: PeerReports, is_job_running: Callable[[], bool]
    ) -> None:
        self._driver = driver
        self._disk = disk
        self._peers = peers
        self._is_job_running = is_job_running
        self._policy = TransferPolicy()
        self._begin_interval(0.0)
        driver.on_role.append(lambda change: self._policy.reset())
        driver.on_tick.append(self._sample)
        disk.on_shortage.append(self._leave_full_disk)

    def _begin_interval(self, now: float) -> None:
        self._began, self._applied_index = now, self._driver.applied_index
        self._own_wait = 0.0
        self._peer_waits: dict[int, float] = {}

    def _sample(self, now: float) -> None:
        driver, waits = self._driver, self._peer_waits
        if driver.role is not Role.LEADER:
            return
        if driver.is_disk_behind:
            self._own_wait = max(self._own_wait, driver.stall_seconds(driver.node_id))
        for node in driver.membership.voters - {driver.node_id}:
            waits[node] = max(waits.get(node, 0.0), driver.stall_seconds(node))
        if now - self._began < INTERVAL_SECONDS:
            return
        if not self._is_disk_full and (target := self._decide(now)):
            driver.start_transfer(target)
        self._begin_interval(now)

    async def _leave_full_disk(self) -> None:
        if self._driver.role is Role.LEADER and (target := self._decide(asyncio.get_running_loop().time())):
            try:
                await self._driver.transfer_leader(target)
            except Exception as error:
                reason = str(error) or type(error).__name__
                log.warning("leadership transfer to node %d failed: %s", target, reason)

    @property
    def _is_disk_full(self) -> bool:
        return self._disk.gauge.measured_level is not SpaceLevel.AMPLE

    def _decide(self, now: float) -> int:
        """Return the voter to transfer leadership to, or 0."""
        driver = self._driver
        matches = driver.transfer_candidates(self._peers.is_connected)
        seen = Interval(
            {node: self._observe_voter(node, match) for node, match in matches.items()},
            driver.quorum_voter_sets(),
            is_disk_full=self._is_disk_full,
            own_wait=self._own_wait,
            has_commits=driver.applied_index > self._applied_index,
            is_job_running=self._is_job_running(),
        )
        if (transfer := self._policy.decide(seen, now)) is None:
            return 0
        log.warning("transferring leadership to node %d because %s", transfer.target, transfer.reason.value)
        return transfer.target

    def _observe_voter(self, node: int, match_index: int) -> Voter:
        return Voter(
            match_index,
            self._peers.has_space(node),
            # A wait of less than a tick cannot be measured, and so counts as one tick.
            wait=max(self._peer_waits.get(node, 0.0), self._driver.tick_seconds),
            is_current=match_index >= self._applied_index,
        )
