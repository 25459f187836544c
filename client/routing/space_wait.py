"""Decides how long an application's write waits for disk space. There is no I/O here.

A waiting write holds one of the application's few threads, and so delays reads too. The write therefore fails
early if the leader reports that no other voter could accept it, and if it is known not to have committed. Copies,
packs and commits with an unknown outcome wait until their own deadlines.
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

    def record_rejection(self, failure: pb.Failure, now: float) -> float:
        """Return the longest pause before the next attempt, or 0 if the write must fail now."""
        self._until = min(self._until, now + self._timeout) if failure.is_cluster_full else math.inf
        return max(0.0, self._until - now)

    def record_progress(self) -> None:
        self._until = math.inf
