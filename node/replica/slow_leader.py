"""Moves leadership away from a node whose disk stays much slower than those of the other voters.

A leader responds to a commit only after its own sync, so its disk delays every commit even if the followers form a
fast majority. Waits are counted in ticks of the leader's event loop, so a node that is short of CPU does not
mistake that for a slow disk.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import dataclass
from math import inf

from raftstorage.node.raft.quorum import has_quorum
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import Driver

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 1.0
#: An interval is slow if the leader's longest write took at least MIN_SLOW_SECONDS, and SLOW_FACTOR times as long
#: as the longest wait for each voter of a quorum.
MIN_SLOW_SECONDS, SLOW_FACTOR = 0.2, 4
#: Leadership moves after this many slow intervals. Each fast interval cancels FAST_WEIGHT slow intervals.
MIN_SLOW_INTERVALS, FAST_WEIGHT = 10, 2
#: The minimum time between two transfers by one node, in case an unknown load follows the leader.
TRANSFER_PAUSE_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class Interval:
    """What the leader observed in one interval. Times are in seconds.

    Attributes:
        own_wait: The longest time that a write of the leader was pending while the others had committed it.
        peer_waits: The longest wait for an acknowledgement from each voter that could take over.
        voter_sets: The sets of voters that each need a majority.
        has_commits: Whether any entry was applied.
        is_job_running: Whether an upkeep job may be loading the leader's disk. The next leader would restart the
            job, and become slow in turn.
    """

    own_wait: float
    peer_waits: Mapping[int, float]
    voter_sets: Collection[Set[int]]
    has_commits: bool = True
    is_job_running: bool = False


class SlowLeaderPolicy:
    """Decides when, and to which voter, a slow leader transfers leadership. Does no I/O."""

    def __init__(self) -> None:
        self._slow_intervals = 0
        self._last_transfer = -inf

    def reset(self) -> None:
        self._slow_intervals = 0

    def choose_target(self, seen: Interval, now: float) -> int:
        """Record an interval, and return the voter to transfer leadership to, or 0."""
        fast = {node: wait for node, wait in seen.peer_waits.items() if SLOW_FACTOR * wait <= seen.own_wait}
        if seen.is_job_running:
            self.reset()
        elif seen.own_wait >= MIN_SLOW_SECONDS and has_quorum(seen.voter_sets, fast.keys()):
            self._slow_intervals = min(MIN_SLOW_INTERVALS, self._slow_intervals + 1)
            if self._slow_intervals == MIN_SLOW_INTERVALS and now - self._last_transfer >= TRANSFER_PAUSE_SECONDS:
                self._slow_intervals, self._last_transfer = 0, now
                return min(fast, key=lambda node: (fast[node], node))
        elif seen.has_commits:
            self._slow_intervals = max(0, self._slow_intervals - FAST_WEIGHT)
        return 0


class SlowLeaderWatcher:
    """Samples the driver at each tick, and acts on `SlowLeaderPolicy`.

    `can_lead(node)` returns whether a peer is connected and has disk space. For `is_job_running`, see `Interval`.
    """

    def __init__(
        self, driver: Driver, can_lead: Callable[[int], bool], is_job_running: Callable[[], bool]
    ) -> None:
        self._driver = driver
        self._can_lead = can_lead
        self._is_job_running = is_job_running
        self._policy = SlowLeaderPolicy()
        self._begin_interval(0.0)
        driver.on_role.append(lambda change: self._policy.reset())
        driver.on_tick.append(self._sample)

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
            # A wait of less than a tick cannot be measured, and so counts as one tick.
            waits[node] = max(waits.get(node, driver.tick_seconds), driver.stall_seconds(node))
        if now - self._began < INTERVAL_SECONDS:
            return
        # A voter that is catching up acknowledges quickly, but a transfer to it would block commits and time out.
        matches = driver.transfer_candidates(self._can_lead)
        seen = Interval(
            self._own_wait,
            {node: wait for node, wait in waits.items() if matches.get(node, -1) >= self._applied_index},
            driver.quorum_voter_sets(),
            has_commits=driver.applied_index > self._applied_index,
            is_job_running=self._is_job_running(),
        )
        self._begin_interval(now)
        if target := self._policy.choose_target(seen, now):
            log.warning("transferring leadership to node %d because this node's disk is much slower", target)
            driver.start_transfer(target)
