"""Group commit: a leader holds new entries back, so that they share a message, a sync and an apply on each node.

An entry is held only while it would otherwise wait in a queue, and never across a tick. That is so while the
leader syncs a group that is not committed yet, because the followers then sync that group too, and while an
earlier group is overdue. Groups to distant followers therefore stay pipelined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import Persist, Role
from raftstorage.proto.util.round_trips import RoundTripFloor

#: A leader holds at most this much data back, so that bulk writers stay pipelined.
MAX_HELD_BYTES = 64 << 10
#: A follower that has had entries to store for more ticks than this is no longer part of the majority.
MAX_STALLED_TICKS = 1


class _Group(NamedTuple):
    last_index: int
    sent_at: float


class GroupCommit:
    """Decides whether the core's next output omits the new entries. There is no I/O here."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._floor = RoundTripFloor()
        self._groups: deque[_Group] = deque()  # sent, and not yet committed
        self._bytes_left = 0

    def record_proposed(self, data: Sequence[bytes]) -> None:
        self._bytes_left -= sum(map(len, data))

    def record_sent(self, write: Persist, now: float) -> None:
        """Record that the core has returned `write`. A leader sends its entries in the same output."""
        if write.entries and self._core.peers:
            self._groups.append(_Group(write.entries[-1].index, now))
            self._bytes_left = MAX_HELD_BYTES

    def tick(self) -> None:
        """Release the held entries with the next output, and notice whether other followers form the majority."""
        core = self._core
        self._bytes_left = 0
        responding = {node for node, peer in core.peers.items() if peer.stalled_ticks <= MAX_STALLED_TICKS}
        self._floor.set_path((core.voters, responding))

    def reset(self) -> None:
        """Forget the groups and round trips of an earlier leadership."""
        self._floor = RoundTripFloor()
        self._groups.clear()
        self._bytes_left = 0

    def should_hold(self, now: float) -> bool:
        """Return whether to hold the new entries back. Call this before each output."""
        core, groups = self._core, self._groups
        if not groups or core.role is not Role.LEADER:
            return False
        while groups and groups[0].last_index <= core.commit_index:
            self._floor.record(now - groups.popleft().sent_at)
        if not groups or self._bytes_left <= 0:
            return False
        # A successor or a new member must get the whole log.
        if core.transferring_to or core.membership_index > core.log.last_submitted:
            return False
        is_syncing = core.log.stable < core.log.last_submitted
        return is_syncing or now - groups[0].sent_at > self._floor.seconds
