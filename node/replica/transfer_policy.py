"""Decides when, and to which voter, a leader transfers leadership without being asked. Does no I/O.

The first reason that applies decides:

1. A full disk. The leader rejects writes, so any voter with space is better.
2. A slow disk. A leader responds to a commit only after its own sync, so its disk delays every commit even if the
   followers form a fast majority.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from raftstorage.node.raft.quorum import has_quorum

#: The time between two attempts to leave a full disk. The first applies if the target reports free space, and the
#: second if the target's free space is unknown.
TRANSFER_RETRY_SECONDS, BLIND_TRANSFER_RETRY_SECONDS = 5.0, 60.0
#: An interval is slow if the leader's longest write took at least MIN_SLOW_SECONDS, and SLOW_FACTOR times as long
#: as the longest wait for each voter of a quorum.
MIN_SLOW_SECONDS, SLOW_FACTOR = 0.2, 4
#: Leadership moves after this many slow intervals. Each fast interval cancels FAST_WEIGHT slow intervals.
MIN_SLOW_INTERVALS, FAST_WEIGHT = 10, 2
#: The minimum time between two transfers for one node's slow disk, in case an unknown load follows the leader.
SLOW_PAUSE_SECONDS = 600.0


class Reason(enum.Enum):
    """Why leadership moves. The values are used in log messages."""

    FULL_DISK = "this node's disk is nearly full"
    SLOW_DISK = "this node's disk is much slower"


class Transfer(NamedTuple):
    target: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class Voter:
    """What the leader observed of another voter in one interval.

    Attributes:
        match_index: The end of the voter's log.
        has_space: The voter's latest report, or None if it has sent none.
        wait: The longest wait for an acknowledgement, in seconds.
        is_current: Whether the voter has stored what the leader had applied when the interval began. A voter that
            is catching up acknowledges quickly, but a transfer to it would block commits and time out.
    """

    match_index: int = 0
    has_space: bool | None = True
    wait: float = 0.0
    is_current: bool = True


@dataclass(frozen=True, slots=True)
class Interval:
    """What the leader observed in about one second.

    Attributes:
        voters: The other voters that are connected.
        voter_sets: The sets of voters that each need a majority.
        is_disk_full: Whether the leader's free space is below its reserve.
        own_wait: The longest time, in seconds, that a write of the leader was pending while the others had
            committed it.
        has_commits: Whether any entry was applied.
        is_job_running: Whether an upkeep job may be loading the leader's disk. The next leader would restart the
            job, and become slow in turn.
    """

    voters: Mapping[int, Voter]
    voter_sets: Collection[Set[int]]
    is_disk_full: bool = False
    own_wait: float = 0.0
    has_commits: bool = True
    is_job_running: bool = False


class TransferPolicy:
    """One node's policy. Times are seconds on the node's monotonic clock."""

    def __init__(self) -> None:
        self._slow_intervals = 0
        self._last_full_transfer = self._last_slow_transfer = -inf

    def reset(self) -> None:
        """Forget the intervals, because the node's role has changed."""
        self._slow_intervals = 0

    def decide(self, seen: Interval, now: float) -> Transfer | None:
        """Record an interval in which this node led, and return the transfer to start now, if any."""
        if seen.is_disk_full:
            self.reset()
            target, reason = self._choose_for_full_disk(seen, now), Reason.FULL_DISK
        else:
            target, reason = self._choose_for_slow_disk(seen, now), Reason.SLOW_DISK
        return Transfer(target, reason) if target else None

    def _choose_for_full_disk(self, seen: Interval, now: float) -> int:
        """Prefer voters that report space to voters that have reported nothing, and then the longest log."""
        with_space = [node for node, voter in seen.voters.items() if voter.has_space]
        pause = TRANSFER_RETRY_SECONDS if with_space else BLIND_TRANSFER_RETRY_SECONDS
        candidates = with_space or [node for node, voter in seen.voters.items() if voter.has_space is None]
        if not candidates or now - self._last_full_transfer < pause:
            return 0
        self._last_full_transfer = now
        return max(candidates, key=lambda node: (seen.voters[node].match_index, -node))

    def _choose_for_slow_disk(self, seen: Interval, now: float) -> int:
        fast = {
            node: voter.wait
            for node, voter in seen.voters.items()
            if voter.has_space and voter.is_current and SLOW_FACTOR * voter.wait <= seen.own_wait
        }
        if seen.is_job_running:
            self._slow_intervals = 0
        elif seen.own_wait >= MIN_SLOW_SECONDS and has_quorum(seen.voter_sets, fast.keys()):
            self._slow_intervals = min(MIN_SLOW_INTERVALS, self._slow_intervals + 1)
            if self._slow_intervals == MIN_SLOW_INTERVALS and now - self._last_slow_transfer >= SLOW_PAUSE_SECONDS:
                self._slow_intervals, self._last_slow_transfer = 0, now
                return min(fast, key=lambda node: (fast[node], node))
        elif seen.has_commits:
            self._slow_intervals = max(0, self._slow_intervals - FAST_WEIGHT)
        return 0
