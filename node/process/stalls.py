"""Detects stalls of the event loop, which delay everything that the node does, and logs what ran.

Callbacks that use the engine time themselves with `record_work` or `timed_work`. A tick that is late then reports
the slowest work, and the CPU time, since the previous tick.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter, process_time, thread_time
from typing import NamedTuple, TypeVar

log = logging.getLogger(__name__)

T = TypeVar("T")

#: A tick that is late by more than STALL_SECONDS counts as a stall. Beyond LOGGED_STALL_SECONDS it is also logged.
STALL_SECONDS = 0.05
LOGGED_STALL_SECONDS = 0.2
#: Minimum interval between two log lines about stalls.
LOG_INTERVAL_SECONDS = 10.0
#: The maximum lag is reported for one to two windows of this length, so that a scrape once a minute sees it.
MAX_LAG_WINDOW_SECONDS = 60.0


class _Work(NamedTuple):
    begun: float
    seconds: float
    description: str


class _TickInterval(threading.local):
    """What the current thread's event loop has done since its last tick."""

    slowest: _Work | None = None
    #: The CPU seconds of the thread and of the process at that tick.
    cpu_times: tuple[float, float] | None = None


_interval = _TickInterval()


def record_work(begun: float, describe: Callable[[T], str], subject: T) -> None:
    """Record work that has occupied the event loop since the `perf_counter` time `begun`.

    `describe(subject)` returns a noun phrase. It is called only for slow work, and must not raise.
    """
    if (seconds := perf_counter() - begun) > STALL_SECONDS:
        slowest = _interval.slowest
        # Nested work is the more precise cause, if it has taken at least half of the time.
        if slowest is None or seconds > slowest.seconds * (2 if slowest.begun >= begun else 1):
            _interval.slowest = _Work(begun, seconds, describe(subject))


@contextmanager
def timed_work(description: str) -> Iterator[None]:
    """Call `record_work` for a block or a function that does not await. Too slow to use for every request."""
    begun = perf_counter()
    yield
    record_work(begun, str, description)


def describe_request(call: str) -> str:
    return f"a request ({call})"


def _describe_stall(seconds: float) -> str:
    if (work := _interval.slowest) is None:
        text = f"No single request, log entry or background step took more than {STALL_SECONDS * 1000:.0f} ms"
    else:
        text = f"It spent {work.seconds * 1000:.0f} ms on {work.description}"
    if (before := _interval.cpu_times) is None:
        return text
    loop_cpu, process_cpu = thread_time() - before[0], process_time() - before[1]
    state = "computing" if loop_cpu >= seconds / 2 else "waiting for the disk, memory, a CPU or another thread"
    return (
        f"{text}. The loop used {loop_cpu * 1000:.0f} ms of CPU time, and the process "
        f"{process_cpu * 1000:.0f} ms, so the loop was mostly {state}"
    )


class StallMonitor:
    """Tracks event loop lag, and logs long stalls at logging level `level`.

    `record_lag` must be called on the event loop. `max_lag` may be called from any thread, by any number of
    readers.
    """

    def __init__(self, level: int = logging.WARNING) -> None:
        self._level = level
        self._max_lag = self._previous_max_lag = 0.0  # in the current and the previous window
        self._window_end = 0.0
        self._next_log_time = 0.0
        self._unlogged_stalls = 0
        self._max_unlogged_lag = 0.0
        self._description = ""  # of the longest unlogged stall

    def max_lag(self) -> float:
        """Return the maximum lag in seconds over the current and the previous window.

        Each window lasts MAX_LAG_WINDOW_SECONDS.
        """
        return max(self._max_lag, self._previous_max_lag)

    def record_lag(self, seconds: float, now: float) -> bool:
        """Record that a tick was `seconds` late, and return whether that counts as a stall.

        `now` is monotonic time.
        """
        if now >= self._window_end:
            # After a long pause the previous value is too old to report.
            self._previous_max_lag = self._max_lag if now < self._window_end + MAX_LAG_WINDOW_SECONDS else 0.0
            self._max_lag, self._window_end = 0.0, now + MAX_LAG_WINDOW_SECONDS
        self._max_lag = max(self._max_lag, seconds)
        if seconds > LOGGED_STALL_SECONDS:
            self._unlogged_stalls += 1
            if seconds > self._max_unlogged_lag:
                self._max_unlogged_lag, self._description = seconds, _describe_stall(seconds)
        _interval.slowest, _interval.cpu_times = None, (thread_time(), process_time())
        if self._unlogged_stalls and now >= self._next_log_time:
            log.log(
                self._level,
                "the event loop stalled for %.0f ms, and the node answered no calls during that time. %s",
                self._max_unlogged_lag * 1000,
                self._description,
                extra={"stalls": self._unlogged_stalls},
            )
            self._next_log_time = now + LOG_INTERVAL_SECONDS
            self._unlogged_stalls, self._max_unlogged_lag = 0, 0.0
        return seconds > STALL_SECONDS
