"""What a client has seen of its database's history, and whether a node continues it. There is no I/O here.

docs/internals/history.md explains the ids. `handshake.py` judges a node's Welcome.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import MAX_EPOCHS
from raftstorage.proto.tids import Z64, previous_tid

from .balancer import Replica
from .handshake import Reconnect


class ReceivedTransactions(Protocol):
    """The transactions that the client has received. `InvalidationQueue` implements and describes this."""

    accepted: bytes
    accepted_rollback_count: int
    is_rollback_proven: bool

    @property
    def latest(self) -> bytes: ...
    @property
    def rollback_message(self) -> str: ...
    def record_rollback(self, tid: bytes, common: bytes) -> None: ...
    def record_own_commit(
        self, tid: bytes, previous: bytes, rollback_count: int, included: Sequence[tuple[bytes, Sequence[bytes]]]
    ) -> None: ...


class ClientHistory:
    """The database that a client has read, and the epochs of the transactions that it has received.

    Use it from the event loop, except for the methods that are thread-safe.

    Attributes:
        cluster_id: Empty until the client has accepted a node.
        timeline_id: Empty if the database has no timeline id yet.
        is_started: Whether the client has chosen the tid at which its invalidations start.
    """

    def __init__(self, received: ReceivedTransactions) -> None:
        self.cluster_id = ""
        self.timeline_id = ""
        self.is_started = False
        self._received = received
        # The first rollback count whose commits have failed if this site does not know their transaction id.
        self._first_resolvable_count = 0
        # The latest received transaction whose epoch a node has reported, and that epoch's id. With these, a node
        # can prove that it has this client's history even after a pack. The tid is at most `latest`, once the
        # client has started. The pair is replaced as a whole, because other threads read it.
        self._seen_epoch = b"", b""
        # The epoch in the latest response to a commit, which no stream may have reported yet: its id, the commit's
        # tid, the response's last tid, and the commit's rollback count.
        self._commit_epoch = b"", b"", b"", 0
        # The epochs of the received transactions, oldest first. Each has its id, and its known range (low, high].
        self._epoch_ranges: deque[tuple[bytes, bytes, bytes]] = deque(maxlen=MAX_EPOCHS)

    def begin(self, tid: bytes) -> None:
        """Start the invalidations after `tid`."""
        self._received.accepted = tid
        self.is_started = True
        if self._seen_epoch[0] > tid:  # it came from a node that the client does not follow
            self.forget_epochs()

    def resume(self, tid: bytes, timeline_id: str, epoch: bytes) -> None:
        """Start at the position of a persistent cache. `epoch` is an earlier result of `describe_epoch`."""
        self._received.accepted = tid
        self.timeline_id = timeline_id
        self.is_started = True
        if epoch[8:] and Z64 < epoch[:8] <= tid:
            self.record_epoch(epoch[8:], previous_tid(epoch[:8]), epoch[:8])

    def describe_epoch(self, tid: bytes) -> bytes:
        """Return the latest tid up to `tid` whose epoch is known, followed by that epoch's id. Thread-safe."""
        ranges = reversed(self._epoch_ranges.copy())
        streamed = next((min(high, tid) + epoch_id for epoch_id, low, high in ranges if low < tid), b"")
        return max(streamed, b"".join(self.find_latest_epoch(tid)))

    def find_latest_epoch(self, tid: bytes) -> tuple[bytes, bytes]:
        """Return the latest transaction whose epoch is known, and that epoch's id, unless it is after `tid`."""
        seen, (epoch_id, first, last, rollback_count) = self._seen_epoch, self._commit_epoch
        last = tid if tid < last else last
        if first <= last and seen[0] < last and rollback_count == self._received.accepted_rollback_count:
            return last, epoch_id
        return seen if seen[0] <= tid else (b"", b"")

    def set_last_seen(self, message: pb.LastSeen) -> None:
        """Describe the client's history for a vote or commit. Thread-safe."""
        message.tid = self._received.latest
        message.epoch_tid, message.epoch = self.find_latest_epoch(message.tid)

    def check_stream(self, replica: Replica, message: pb.Invalidations) -> None:
        """Raise Reconnect if the stream passes the client's last transaction without having it.

        A stream has no gaps, so either the histories have diverged, or a pack has removed that transaction. The
        new handshake decides.
        """
        start, end = replica.stream_tid, message.transactions[-1].tid
        for tid in self._received.accepted, self._received.latest:
            if start < tid < end and all(each.tid != tid for each in message.transactions):
                raise Reconnect(f"{replica.address} lacks a transaction that this client has seen")

    def contradicts(self, epoch_id: bytes, low: bytes, high: bytes) -> bool:
        """Return whether the client has seen a tid in (low, high] in another epoch than `epoch_id`."""
        return epoch_id != self._seen_epoch[1] and any(
            known != epoch_id and max(low, start) < min(high, end) for known, start, end in self._epoch_ranges
        )

    def record_epoch(self, epoch_id: bytes, low: bytes, high: bytes) -> None:
        if high > self._seen_epoch[0]:
            if epoch_id == self._seen_epoch[1]:
                low = min(low, self._epoch_ranges.pop()[1])
            self._epoch_ranges.append((epoch_id, low, high))
            self._seen_epoch = high, epoch_id

    def forget_epochs(self) -> None:
        self._seen_epoch = b"", b""
        self._epoch_ranges.clear()

    def record_commit(self, committed: pb.Committed, rollback_count: int, leader: Replica | None) -> None:
        """Record the response of `leader` to a commit sent at `rollback_count`. Thread-safe."""
        applied, included = committed.tid, []
        if committed.invalidations:
            transactions = pb.Invalidations.FromString(committed.invalidations).transactions
            included = [(each.tid, each.oids) for each in transactions]
            applied = included[-1][0]
        if committed.epoch:
            self._commit_epoch = committed.epoch, committed.tid, applied, rollback_count
        if committed.previous:
            self._received.record_own_commit(committed.tid, committed.previous, rollback_count, included)
        if leader is not None and leader.applied_tid < applied:
            leader.applied_tid = applied

    def record_rollback(self, tid: bytes, common: bytes, *, has_ids: bool, is_proven: bool) -> None:
        """Continue after `tid` of a history that has the client's transactions only up to `common`.

        `has_ids` says whether a commit whose transaction id the nodes do not know is certain to have failed.
        """
        if not has_ids:
            self._first_resolvable_count = self._received.accepted_rollback_count + 1
        self._received.is_rollback_proven = is_proven
        self._received.record_rollback(tid, common)
        self.forget_epochs()  # only now, because a vote that lacks the epoch must fail for the rollback

    @property
    def rollback_message(self) -> str:
        """The reason why a transaction from before the latest rollback fails."""
        return self._received.rollback_message

    def can_resolve(self, rollback_count: int) -> bool:
        """Return whether a commit sent at `rollback_count` has failed if this site does not know its id."""
        return rollback_count >= self._first_resolvable_count


def list_epochs(message: pb.Invalidations) -> Sequence[tuple[bytes, bytes, bytes]]:
    """Return the id and the tid range (low, high] of each recorded epoch in `message`, oldest first."""
    high, ranges = message.transactions[-1].tid, []
    for epoch in message.epochs or [pb.Epoch(id=message.epoch, tid=previous_tid(high))]:
        if epoch.id:
            ranges.append((epoch.id, epoch.tid, high))
        high = epoch.tid
    return ranges[::-1]
