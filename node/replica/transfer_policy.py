"""Decides when, and to which voter, a leader transfers leadership without being asked. Does no I/O.

The first reason that applies decides:

1. A full disk. The leader rejects writes, so any voter with space is better.
2. A slow disk. A leader responds to a commit only after its own sync, so its disk delays every commit even if the
   followers form a fast majority.
3. Corrupt data. A leader cannot repair itself, so it hands over to a healthy voter that reports no corruption.
4. The zone. A leader outside its preferred zone hands over to a healthy voter in that zone.

A transfer for the zone must not start a cycle. Its target prefers the same zone, and so stays the leader. The
target has no disk for which it would hand over again. Whatever else takes leadership out of the zone, `ZonePauses`
delays its return.

The same reasons order the voters' campaigns after a crash; see `assign_penalties`.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from raftstorage.node.raft.quorum import has_quorum
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.node.replica.zone_pauses import ALL_NODES, ZonePauses
from raftstorage.proto.admin_pb2 import ZoneStatus
from raftstorage.proto.raft_pb2 import ZoneNote

#: How long a leader with a full disk waits between attempts to transfer its leadership. The first value applies if
#: the target reports free space, and the second value if the target's free space is unknown.
TRANSFER_RETRY_SECONDS, BLIND_TRANSFER_RETRY_SECONDS = 5.0, 60.0
#: An interval is slow if the leader's longest write took at least MIN_SLOW_SECONDS, and SLOW_FACTOR times as long
#: as the longest wait for each voter of a quorum.
MIN_SLOW_SECONDS, SLOW_FACTOR = 0.2, 4
#: Leadership moves after this many slow intervals. Each fast interval cancels FAST_WEIGHT slow intervals.
MIN_SLOW_INTERVALS, FAST_WEIGHT = 10, 2
#: The minimum time between two transfers for one node's slow disk, in case an unknown load follows the leader.
SLOW_PAUSE_SECONDS = 600.0
#: A voter is not chosen for its zone if its writes take MIN_SLOW_SECONDS, and this many times as long as the
#: leader's. The factor is below SLOW_FACTOR, so that a borderline disk does not get leadership and return it.
ZONE_SLOW_FACTOR = 2
#: The first and the longest pause between two transfers for corrupt data. The pause doubles while the data stays
#: corrupt, because the target may fail to take over, or hand leadership back for its own disk.
CORRUPT_PAUSE_SECONDS = 2.0, 600.0


@dataclass(frozen=True, slots=True)
class ZoneSettings:
    """A node's `--zone` and `--leader-zone`. Only the simulator changes the other fields.

    Attributes:
        healthy_intervals: For how many consecutive intervals a voter must be healthy before it is chosen.
        pause_seconds: The length of each of the `ZonePauses`.
    """

    zone: str = ""
    leader_zone: str = ""
    healthy_intervals: int = 30
    pause_seconds: float = 600.0

    @property
    def is_outside(self) -> bool:
        """Whether the node prefers a leader in another zone than its own."""
        return self.leader_zone not in ("", self.zone)


class Reason(enum.Enum):
    """Why leadership moves, the most urgent reason first. The values are used in log messages."""

    FULL_DISK = "this node's disk is nearly full"
    SLOW_DISK = "this node's disk is much slower"
    CORRUPTION = "this node's data is corrupt"
    ZONE = "that node is in the zone that --leader-zone names"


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
        is_responsive: Whether the voter was connected and responded throughout the interval.
        has_applied: Like `is_current`, but for applying. A new leader accepts no commits until it has caught up.
        is_corrupt: Whether the voter reports corrupt data, even if no check has confirmed it.
    """

    match_index: int = 0
    has_space: bool | None = True
    wait: float = 0.0
    is_current: bool = True
    is_responsive: bool = True
    has_applied: bool = True
    is_corrupt: bool = False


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
        is_busy: Whether a pack, a membership change or another transfer is in progress.
        zone_notes: The latest note of each other voter that has sent one, even if it is disconnected now.
        disk_wait: The leader's own `ZoneNote.disk_wait_seconds`.
        is_corrupt: Whether a check has confirmed that the leader's database is corrupt.
    """

    voters: Mapping[int, Voter]
    voter_sets: Collection[Set[int]]
    is_disk_full: bool = False
    own_wait: float = 0.0
    has_commits: bool = True
    is_job_running: bool = False
    is_busy: bool = False
    zone_notes: Mapping[int, ZoneNote] = field(default_factory=dict)
    disk_wait: float = 0.0
    is_corrupt: bool = False


class TransferPolicy:
    """One node's policy. Times are seconds on the node's monotonic clock."""

    def __init__(self, node_id: int, zones: ZoneSettings) -> None:
        self.pauses = ZonePauses(zones.pause_seconds)
        self._node_id = node_id
        self._zones = zones
        self._slow_intervals = 0
        self._healthy_intervals: dict[int, int] = {}  # by voter
        self._last_full_transfer = self._last_slow_transfer = self._last_corrupt_transfer = -inf
        self._corrupt_pause = 0.0

    def reset(self) -> None:
        """Forget the intervals, because the node's role has changed."""
        self._slow_intervals, self._healthy_intervals = 0, {}

    def record_resignation(self, term: int, now: float) -> None:
        """Record that this node gives up leading in `term`, for its disk or on an operator's order."""
        self.pauses.begin(self._node_id, term, now)

    def decide(self, seen: Interval, term: int, now: float) -> Transfer | None:
        """Record an interval in which this node led in `term`, and return the transfer to start now, if any."""
        if seen.is_disk_full:
            self.reset()
            target, reason = self._choose_for_full_disk(seen, now), Reason.FULL_DISK
        else:
            target, reason = self._choose_for_slow_disk(seen, now), Reason.SLOW_DISK
        if target:
            self.record_resignation(term, now)
            return Transfer(target, reason)
        if target := self._choose_for_corruption(seen, now):
            return Transfer(target, Reason.CORRUPTION)
        if seen.is_disk_full or not self._zones.is_outside:
            return None
        self._healthy_intervals = {
            node: self._healthy_intervals.get(node, 0) + 1 for node in seen.voters if _is_healthy(node, seen)
        }
        status = self.assess_zone(seen, now)
        if status.obstacle != ZoneStatus.NONE:
            return None
        self.pauses.begin(ALL_NODES, term, now)  # also if the transfer fails, because each attempt delays commits
        return Transfer(status.node_id, Reason.ZONE)

    def assess_zone(self, seen: Interval, now: float) -> ZoneStatus:
        """Return the voter to which a leader outside its zone can hand over, or else the obstacle.

        An obstacle that needs an operator comes before one that passes.
        """
        wanted, notes = self._zones.leader_zone, seen.zone_notes
        in_zone = sorted(node for node, note in notes.items() if note.zone == wanted)
        if not in_zone:
            unknown = {node for voters in seen.voter_sets for node in voters} - notes.keys() - {self._node_id}
            obstacle = ZoneStatus.UNKNOWN_ZONE if unknown else ZoneStatus.NO_VOTER
            return ZoneStatus(obstacle=obstacle, node_id=min(unknown, default=0))
        if not (willing := [node for node in in_zone if notes[node].leader_zone == wanted]):
            return ZoneStatus(obstacle=ZoneStatus.OTHER_LEADER_ZONE, node_id=in_zone[0])
        waits = {node: self.pauses.remaining_seconds(node, now) for node in willing}
        if not (allowed := [node for node in willing if not waits[node]]):
            first = min(willing, key=waits.__getitem__)
            return ZoneStatus(obstacle=ZoneStatus.RESIGNED, node_id=first, seconds=waits[first])
        if seconds := self.pauses.remaining_seconds(ALL_NODES, now):
            return ZoneStatus(obstacle=ZoneStatus.RECENT_TRANSFER, seconds=seconds)
        needed = self._zones.healthy_intervals
        if not (ready := [node for node in allowed if self._healthy_intervals.get(node, 0) >= needed]):
            return ZoneStatus(obstacle=ZoneStatus.UNHEALTHY, node_id=allowed[0])
        # A target that misses one of this leader's voters could lose the election, or leave that voter behind.
        followers = {node for node, voter in seen.voters.items() if voter.is_responsive}
        if not (targets := [node for node in ready if followers <= {node, *notes[node].connected}]):
            return ZoneStatus(obstacle=ZoneStatus.PARTITIONED, node_id=ready[0])
        if seen.is_job_running or seen.is_busy:
            return ZoneStatus(obstacle=ZoneStatus.BUSY)
        return ZoneStatus(node_id=targets[0])

    def _choose_for_full_disk(self, seen: Interval, now: float) -> int:
        """Prefer voters with space, then current voters that have not resigned lately, then the longest log.

        A voter that has resigned may have space only because it has dropped the transaction that filled its disk.
        """
        with_space = [node for node, voter in seen.voters.items() if voter.has_space]
        pause = TRANSFER_RETRY_SECONDS if with_space else BLIND_TRANSFER_RETRY_SECONDS
        candidates = with_space or [node for node, voter in seen.voters.items() if voter.has_space is None]
        if not candidates or now - self._last_full_transfer < pause:
            return 0
        self._last_full_transfer = now

        def rank(node: int) -> tuple[bool, int, int]:
            voter = seen.voters[node]
            return voter.is_current and not self.pauses.remaining_seconds(node, now), voter.match_index, -node

        return max(candidates, key=rank)

    def _choose_for_corruption(self, seen: Interval, now: float) -> int:
        """Prefer voters that have not resigned lately, and then voters that would not hand over for their zone."""
        if not seen.is_corrupt:
            self._corrupt_pause = 0.0
            return 0
        healthy = [node for node in seen.voters if _is_healthy(node, seen)]
        if not healthy or now - self._last_corrupt_transfer < self._corrupt_pause:
            return 0
        first, longest = CORRUPT_PAUSE_SECONDS
        self._last_corrupt_transfer, self._corrupt_pause = now, min(longest, 2 * self._corrupt_pause or first)

        def rank(node: int) -> tuple[float, bool, int]:
            note = seen.zone_notes[node]
            return (
                self.pauses.remaining_seconds(node, now),
                ZoneSettings(note.zone, note.leader_zone).is_outside,
                node,
            )

        return min(healthy, key=rank)

    def _choose_for_slow_disk(self, seen: Interval, now: float) -> int:
        fast = {
            node: voter.wait
            for node, voter in seen.voters.items()
            if voter.has_space and voter.is_current and _is_slower(seen.own_wait, voter.wait)
        }
        if seen.is_job_running:
            self._slow_intervals = 0
        elif has_quorum(seen.voter_sets, fast.keys()):
            self._slow_intervals = min(MIN_SLOW_INTERVALS, self._slow_intervals + 1)
            if self._slow_intervals == MIN_SLOW_INTERVALS and now - self._last_slow_transfer >= SLOW_PAUSE_SECONDS:
                self._slow_intervals, self._last_slow_transfer = 0, now
                return min(fast, key=lambda node: (fast[node], node))
        elif seen.has_commits:
            self._slow_intervals = max(0, self._slow_intervals - FAST_WEIGHT)
        return 0


def assign_penalties(voters: Mapping[int, PeerStatus]) -> dict[int, int]:
    """Return each voter's penalty in the election after a crash.

    It is 0 for a voter that would keep leadership, and otherwise grows with the urgency of the voter's `Reason` to
    hand over. Only the statuses that all voters receive count, so that the voters arrive at the same order.
    """
    notes = [status.zone_note for status in voters.values() if status.zone_note is not None]
    shortest_wait = min((note.disk_wait_seconds for note in notes), default=0.0)
    order = [None, *reversed(Reason)]
    return {node: order.index(_predict_reason(status, shortest_wait)) for node, status in voters.items()}


def _predict_reason(status: PeerStatus, shortest_wait: float) -> Reason | None:
    note = status.zone_note or ZoneNote()
    applies = {
        Reason.FULL_DISK: status.disk_full,
        Reason.SLOW_DISK: _is_slower(note.disk_wait_seconds, shortest_wait),
        Reason.CORRUPTION: status.is_corrupt,
        Reason.ZONE: ZoneSettings(note.zone, note.leader_zone).is_outside,
    }
    return next((reason for reason in Reason if applies[reason]), None)


def _is_slower(wait: float, other_wait: float, factor: int = SLOW_FACTOR) -> bool:
    """Return whether writes that take `wait` seconds are slow, both in themselves and beside another node's."""
    return wait >= max(MIN_SLOW_SECONDS, factor * other_wait)


def _is_healthy(node: int, seen: Interval) -> bool:
    """Return whether a voter could have led during the interval.

    The voter reports the speed of its own disk, because a distant leader waits long for every acknowledgement.
    """
    voter, note = seen.voters[node], seen.zone_notes.get(node)
    if voter.is_corrupt or note is None or _is_slower(note.disk_wait_seconds, seen.disk_wait, ZONE_SLOW_FACTOR):
        return False
    return bool(voter.has_space) and voter.is_responsive and voter.is_current and voter.has_applied
