"""Measures how long the oldest log entry has been waiting to be committed and applied. Does no I/O."""

from __future__ import annotations

from collections import deque


class UncommittedAge:
    """Samples the end of the log while entries are waiting. The age is accurate to one sampling interval.

    An entry counts until it is applied, because its client gets no response before that. The age carries over a
    change of leader, so that repeated elections do not hide an outage.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[int, float]] = deque()  # the log's last index, and when it was first seen
        #: The age in seconds at the last sample, or 0 if no entry was waiting. May be read from any thread.
        self.seconds = 0.0

    def sample(self, now: float, last_index: int, applied_index: int) -> None:
        samples, since = self._samples, now
        while samples and samples[-1][0] > last_index:  # a new leader has truncated the log
            since = samples.pop()[1]
        if not samples or samples[-1][0] < last_index:
            samples.append((last_index, since))
        while samples and samples[0][0] <= applied_index:
            samples.popleft()
        self.seconds = now - samples[0][1] if samples else 0.0
