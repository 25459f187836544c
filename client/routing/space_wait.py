"""Decides how long an application's write waits for disk space. There is no I/O here.

A waiting write holds one of the application's few threads, and so delays reads too. The write therefore fails
early if the leader reports that no other voter could accept it, and if it is known not to have committed. Copies,
packs and commits with an unknown outcome wait until their own deadlines.

A large transaction can fill a leader's disk itself. That leader then hands over, and has space again once it has
dropped the transaction. The cluster therefore also counts as full for a transaction that is still refused after
every voter has had a term as the leader.
"""

from __future__ import annotations

import math

from raftstorage.proto import storage_pb2 as pb

#: Long enough for a node, which measures its disk every second, to notice space that was freed before the write.
APPLICATION_SPACE_TIMEOUT_SECONDS = 2.0


class SpaceWait:
    """One write's wait of `timeout` seconds, from the first of its consecutive rejections for a full cluster.

    The write ends at a rejection, and never at a timer, which could leave a request with an unknown outcome.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._until = math.inf
        self._first_term: int | None = None  # in which the parts were refused
        self._fits_no_voter = False

    def record_refused_parts(self, term: int, voter_count: int) -> None:
        """Record that a leader had no space for the parts of the write. Call `record_rejection` afterwards."""
        if self._first_term is None:
            self._first_term = term
        leader_count = term - self._first_term + 1
        self._fits_no_voter = leader_count >= voter_count > 1

    def record_rejection(self, failure: pb.Failure, now: float) -> float:
        """Return the longest pause before the next attempt, or 0 if the write must fail now."""
        is_full = failure.is_cluster_full or (self._fits_no_voter and failure.reason == pb.STORAGE_FULL)
        self._until = min(self._until, now + self._timeout) if is_full else math.inf
        return max(0.0, self._until - now)

    def record_progress(self) -> None:
        self._until = math.inf
