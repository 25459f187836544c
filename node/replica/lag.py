"""Measures a follower's replication lag in entries, transactions, bytes and seconds."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from typing import NamedTuple

#: Number of samples kept. For a follower that is behind the oldest sample, the lag in seconds is a lower bound.
MAX_SAMPLES = 4096


class Lag(NamedTuple):
    """A follower's replication lag.

    `seconds` is a lower bound. In `transactions`, each missing entry that is older than all of the `LagMeter`'s
    samples counts as one transaction.
    """

    entries: int
    transactions: int
    bytes: int
    seconds: float


class _Sample(NamedTuple):
    at: float
    end: int  # index of the log's last entry at that time
    transactions: int


class LagMeter:
    """Samples the leader's log position over time, to convert a match index into a lag."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=MAX_SAMPLES)

    def clear(self) -> None:
        self._samples.clear()

    def sample(self, at: float, index: int, transactions: int) -> None:
        """Record that the log ended at `index` at time `at` (seconds). `transactions` is a cumulative count."""
        if not self._samples or index > self._samples[-1].end:
            self._samples.append(_Sample(at, index, transactions))

    def find_first_index_since(self, at: float) -> int | None:
        """Return the first index that was sampled at or after time `at`, or None if there is no such sample.

        The index covers everything that the log had at that time, even if the sampling began later.
        """
        position = bisect_left(self._samples, at, key=lambda sample: sample.at)
        return self._samples[position].end if position < len(self._samples) else None

    def lag(self, match: int, at: float, size: int) -> Lag:
        """Return the lag of a follower that has match index `match` and is missing `size` bytes of the log.

        The result is accurate to one sampling interval.
        """
        samples = self._samples
        if not samples or match >= samples[-1].end:
            return Lag(0, 0, 0, 0.0)
        newest = samples[-1]
        position = bisect_right(samples, match, key=lambda sample: sample.end)
        # Count from the last sample at or before the follower's match index. The follower may also have some of
        # the entries after that sample.
        known = samples[position - 1] if position else samples[0]
        return Lag(
            newest.end - match,
            newest.transactions - known.transactions + max(0, known.end - match),
            size,
            max(0.0, at - samples[position].at),
        )
