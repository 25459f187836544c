"""The rule that paces packs, verifications, checks and backups by what the clients ask for.

Each request buys a short pause of the job. A few requests thus leave the job most of its time. A client that sends
one request after another sends more of them in each pause, and so soon gets the longest pause that the job allows.
"""

from __future__ import annotations

from collections.abc import Callable

PAUSE_SECONDS_PER_REQUEST = 0.002
#: The load of a single object counts as this many requests. A page loads one object at a time, so the pause must
#: outlast a cold read, a round trip and the application's work. Otherwise every load waits for a slice of the job.
REQUESTS_PER_LOAD = 8
#: Unused pause time is kept up to this limit, because a busy client visits the replicas in turn. A job that took
#: the time between two visits would delay the next visit, and take the CPU from other programs on the machine.
MAX_SAVED_SECONDS = 0.1


class Pacer:
    """Chooses the pauses of one job.

    Args:
        count_requests: Returns a counter of the clients' requests.
        max_factor: The longest pause, as a multiple of the work before it.
        is_gil_contended: Returns whether an application's threads need the GIL, which also buys the longest pause.
    """

    def __init__(
        self, count_requests: Callable[[], int], max_factor: float, is_gil_contended: Callable[[], bool] = bool
    ) -> None:
        self._count_requests = count_requests
        self._max_factor = max_factor
        self._is_gil_contended = is_gil_contended
        self._count = count_requests()
        self._saved_seconds = 0.0

    def choose_pause(self, worked_seconds: float) -> float:
        """Return how many seconds the job must pause after `worked_seconds` of work."""
        before, self._count = self._count, self._count_requests()
        bought = self._saved_seconds + PAUSE_SECONDS_PER_REQUEST * (self._count - before)
        longest = self._max_factor * worked_seconds
        self._saved_seconds = min(max(0.0, bought - longest), MAX_SAVED_SECONDS)
        return longest if bought >= longest or self._is_gil_contended() else bought
