"""Distinguishes a round trip that is waiting in a queue from one that is merely long."""

from __future__ import annotations

import math

#: Each round trip raises the estimate by this factor, so that it follows a path that has become slower.
GROWTH_FACTOR = 1.01


class RoundTripFloor:
    """The shortest recent round trip on one path. Threads may share it, because a lost update is harmless.

    A round trip that has taken longer is *overdue*: it waits for a CPU, the GIL or a disk. Further requests would
    wait there too, so they lose little if they share the next round trip. Distance alone makes nothing overdue.

    Attributes:
        seconds: The estimate. It is infinite until the path has had a round trip.
    """

    def __init__(self) -> None:
        self.seconds = math.inf
        self._path: object = None

    def record(self, seconds: float) -> None:
        """Record the duration of a round trip that has succeeded."""
        if self.seconds > 0:
            seconds = min(seconds, self.seconds * GROWTH_FACTOR)
        self.seconds = seconds

    def set_path(self, path: object) -> None:
        """Forget the estimate if `path`, which identifies the nodes that respond, has changed."""
        if path != self._path:
            self._path = path
            self.seconds = math.inf
