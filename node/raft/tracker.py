"""The leader's record of each follower's replication progress."""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import dataclass, field

from raftstorage.node.raft.types import Config


class ProgressState(enum.StrEnum):
    PROBE = "probe"  # one message at a time, until the logs are known to match
    REPLICATE = "replicate"  # entries are pipelined
    SNAPSHOT = "snapshot"  # the follower needs compacted entries, so the leader offers it a snapshot


@dataclass(slots=True)
class PeerProgress:
    """The replication progress of one peer.

    Attributes:
        next: The index of the next entry to send.
        match: The highest index known to be durable on the peer.
        earlier_match: The match index on the peer's earlier links, unless the peer has since rejected that entry.
            The peer's disk may have been rolled back, so nothing is committed on the strength of this index.
        catch_up_index: The peer is catching up until `match` reaches this index, which covers the entries that
            were committed before its link opened or this leader was elected.
        silent_ticks: Ticks since the peer's last response, or since tracking began.
        stalled_ticks: Consecutive ticks in which the peer was missing entries and acknowledged none.
        slow_ticks_left: Ticks for which the peer still counts as slow, after it stalled for an election timeout.
        has_responded: Whether the peer has responded to this leader.
        inflight: The last index and size in bytes of each unacknowledged, non-empty APPEND. The entries are
            not kept: a retransmission reads them from the log again.
    """

    next: int
    match: int = 0
    state: ProgressState = ProgressState.PROBE
    earlier_match: int = 0
    catch_up_index: int = 0
    silent_ticks: int = 0
    stalled_ticks: int = 0
    slow_ticks_left: int = 0
    has_responded: bool = False
    probe_sent: bool = False
    sent_commit: int = 0
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    inflight_bytes: int = 0

    @property
    def presumed_match(self) -> int:
        """The end of the peer's log, for reports and for the log's retention. It may be too high."""
        return max(self.match, self.earlier_match)

    def tick(self, last_index: int, election_ticks: int) -> None:
        """Advance the timers by one tick. `last_index` is the end of the leader's log."""
        self.silent_ticks += 1
        self.stalled_ticks = self.stalled_ticks + 1 if self.match < last_index else 0
        is_slow = self.stalled_ticks >= election_ticks
        self.slow_ticks_left = 2 * election_ticks if is_slow else max(0, self.slow_ticks_left - 1)

    def record_response(self) -> None:
        """Record that the peer responded in the current term."""
        self.has_responded = True
        self.silent_ticks = 0

    def is_live(self, ticks: int) -> bool:
        """Return whether the peer has responded within the last `ticks` ticks."""
        return self.has_responded and self.silent_ticks <= ticks

    def should_send(self, last_index: int, commit_index: int, config: Config) -> bool:
        """Return whether there is something to send to the peer and its in-flight window has space."""
        if self.state is ProgressState.PROBE:
            return not self.probe_sent
        return (
            self.state is ProgressState.REPLICATE
            and (self.next <= last_index or self.sent_commit < commit_index)
            and len(self.inflight) < config.max_inflight_messages
            and self.inflight_bytes < config.max_inflight_bytes
        )

    def record_sent(self, last_index: int, size: int) -> None:
        """Record that an APPEND with entries up to `last_index` was sent."""
        self.inflight.append((last_index, size))
        self.inflight_bytes += size
        self.next = last_index + 1

    def record_ack(self, index: int) -> None:
        """Record that the peer has durably stored all entries up to `index`."""
        if index > self.match:
            self.match = index
            if index > self.earlier_match:  # confirming old entries on a new link does not end a stall
                self.stalled_ticks = 0
        self.next = max(self.next, self.match + 1)
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def forget_match(self, commit_index: int) -> None:
        """Make the peer confirm its log again. An intact peer does so in one round trip."""
        self.earlier_match, self.match = self.presumed_match, 0
        self.catch_up_index = max(self.catch_up_index, commit_index)
        if self.earlier_match and self.state is not ProgressState.SNAPSHOT:
            self.become_probe(self.earlier_match + 1)

    def become_probe(self, next_index: int) -> None:
        self.state = ProgressState.PROBE
        self.probe_sent = False
        self.inflight.clear()
        self.inflight_bytes = 0
        self.next = max(next_index, self.match + 1)

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.probe_sent = False

    def become_snapshot(self) -> None:
        self.become_probe(self.next)
        self.state = ProgressState.SNAPSHOT
