"""The deadline of a call to the leader, which a transaction's progress moves. There is no I/O here."""

from __future__ import annotations

from raftstorage.proto import storage_pb2 as pb

#: How many interrupted attempts keep the time that their progress has gained. Without this bound, a commit that
#: deposes every leader would be sent for ever.
MAX_PROLONGED_RESENDS = 3
#: The node has stopped leading, which says nothing about the transaction.
LOST_LEADER_REASONS = frozenset({pb.NOT_LEADER, pb.STOPPING, pb.LEADERSHIP_LOST})


class Deadline:
    """Ends a call `timeout` seconds after its start, or after its latest progress.

    The progress of an attempt that the leader refuses does not count, because its repetition would make the same
    progress.

    Attributes:
        at: The time at which the attempt in flight is given up, and after which no attempt starts.
    """

    __slots__ = ("_at_attempt_start", "_resends_left", "_timeout", "at")

    def __init__(self, now: float, timeout: float) -> None:
        self.at = self._at_attempt_start = now + timeout
        self._timeout = timeout
        self._resends_left = MAX_PROLONGED_RESENDS

    def record_progress(self, now: float) -> None:
        """Record that a part has left the client, or that the leader has reported progress."""
        self.at = max(self.at, now + self._timeout)

    def record_interruption(self) -> None:
        """Record that the attempt in flight has lost its stream or its leader."""
        if self.at > self._at_attempt_start and self._resends_left:
            self._resends_left -= 1
            self._at_attempt_start = self.at
        self.at = self._at_attempt_start

    def record_rejection(self, failure: pb.Failure) -> None:
        """Record that a node has rejected the attempt in flight."""
        if failure.reason in LOST_LEADER_REASONS:
            self.record_interruption()
        else:
            self.at = self._at_attempt_start

    def limit(self, latest: float) -> None:
        """Make the deadline no later than `latest`. Call this between two attempts."""
        self.at = self._at_attempt_start = min(self.at, latest)
