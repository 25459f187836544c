"""The cluster's time: this node's clock, unless the clocks of a majority of the voters overrule it.

Peers send their time on their links. Nothing here delays or refuses a commit, and Raft does not use this time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Set
from math import inf
from typing import NamedTuple

from raftstorage.proto.tids import MAX_CLOCK_SKEW_SECONDS

log = logging.getLogger(__name__)

#: A reading confirms the time for this long.
CONFIRMATION_TTL_SECONDS = 30.0
#: The last reading of a disconnected peer counts toward the median for this long. Clocks drift by seconds a day.
READING_TTL_SECONDS = 86_400.0
#: The monotonic clock that includes the time for which the machine slept. On macOS, that is CLOCK_MONOTONIC.
_UPTIME_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def read_uptime() -> float:
    """Return a monotonic time in seconds that, unlike `time.monotonic`, advances while the machine sleeps."""
    return time.clock_gettime(_UPTIME_CLOCK)


class _Reading(NamedTuple):
    """A peer's clock minus this node's monotonic clock, and the monotonic time at which it was received."""

    offset: float
    received_at: float


class ClockReport(NamedTuple):
    """How this node's clock compares with those of the other voters.

    Attributes:
        correction: The seconds that the cluster's time is ahead of this node's clock. 0 unless that is overruled.
        is_confirmed: A majority of the voters, and at least two, have recently agreed with the cluster's time.
        is_disputed: The time is not confirmed, and a voter's clock disagrees with it.
        trusted_time: The trusted time of the upkeep jobs, if that lags an unconfirmed time. Otherwise 0.
    """

    correction: float = 0.0
    is_confirmed: bool = False
    is_disputed: bool = False
    trusted_time: float = 0.0


class ClusterClock:
    """Compares the clocks of the voters. Readings are relative to `monotonic`, which exposes a local jump.

    `record` must be called on the event loop. The other methods are thread-safe.
    """

    def __init__(
        self,
        node_id: int,
        voters: Callable[[], Set[int]],
        wall_clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = read_uptime,
    ) -> None:
        self.wall_clock = wall_clock
        #: Returns the trusted time, or 0 if the cluster has none. The upkeep supervisor provides it.
        self.read_trusted_time: Callable[[], float] = lambda: 0.0
        self._node_id = node_id
        self._voters = voters
        self._monotonic = monotonic
        self._readings: dict[int, _Reading] = {}
        # The median is this node's offset, limited to this range. The range is valid until the third value.
        self._median_range = -inf, inf, inf
        self._was_overruled = False

    def record(self, node_id: int, seconds: float) -> None:
        """Record that a peer's clock has just shown `seconds`."""
        now, voters = self._monotonic(), self._voters()
        readings = self._readings | {node_id: _Reading(seconds - now, now)}
        self._readings = {
            node: each
            for node, each in readings.items()
            if node in voters and now - each.received_at < READING_TTL_SECONDS
        }
        offsets = sorted(each.offset for each in self._readings.values())
        count = len(offsets)
        if count >= 2 and 2 * (count + (self._node_id in voters)) > len(voters):
            # With an even number of clocks, both middle values are medians.
            self._median_range = offsets[count // 2 - 1], offsets[(count + 1) // 2], now + READING_TTL_SECONDS
        else:
            self._median_range = -inf, inf, inf
        correction = self._find_correction(self.wall_clock())
        if correction and not self._was_overruled:
            log.warning("this node's clock is off by %+.0f s; using the time of the other voters", -correction)
        self._was_overruled = bool(correction)

    def now(self) -> float:
        """Return the cluster's time, in Unix seconds."""
        own = self.wall_clock()
        return own + self._find_correction(own)

    def _find_correction(self, own: float) -> float:
        now = self._monotonic()
        low, high, expires_at = self._median_range
        offset = own - now
        if low - MAX_CLOCK_SKEW_SECONDS <= offset <= high + MAX_CLOCK_SKEW_SECONDS or now > expires_at:
            return 0.0
        return min(max(offset, low), high) - offset

    def report(self) -> ClockReport:
        own, now, voters = self.wall_clock(), self._monotonic(), self._voters()
        correction = self._find_correction(own)
        offsets = [
            each.offset
            for node, each in self._readings.items()
            if node in voters and now - each.received_at < CONFIRMATION_TTL_SECONDS
        ]
        offsets += [own - now] if self._node_id in voters else []
        agreeing = sum(abs(now + each - own - correction) <= MAX_CLOCK_SKEW_SECONDS for each in offsets)
        is_confirmed = agreeing >= 2 and 2 * agreeing > len(voters)
        if is_confirmed or (trusted := self.read_trusted_time()) > own + correction - MAX_CLOCK_SKEW_SECONDS:
            trusted = 0.0
        return ClockReport(correction, is_confirmed, not is_confirmed and agreeing < len(offsets), trusted)
