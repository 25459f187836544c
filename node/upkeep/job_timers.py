"""Measures how long a node has waited for jobs that run elsewhere, also across its restarts."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)

TIMERS_FILE = "job-timers"


class JobTimers:
    """One timer for each of `jobs`, which starts when the node first expects the job. `now` returns the Unix time.

    The file is not synced. If a power cut damages it, the timers start again, which only delays a warning.
    """

    def __init__(self, directory: Path, jobs: Collection[str], now: Callable[[], float]) -> None:
        self._path = directory / TIMERS_FILE
        self._now = now
        stored: dict[str, float] = {}
        with suppress(OSError, ValueError, TypeError, OverflowError, RecursionError):
            stored = {job: float(since) for job, since in dict(json.loads(self._path.read_bytes())).items()}
        current = now()
        # A clock may have been ahead, and a damaged file may hold any number.
        self._since = {job: stored[job] if 0 <= stored.get(job, -1) < current else current for job in jobs}
        # While the node runs, a jump of the clock must not change the timers.
        self._monotonic_since = {job: time.monotonic() - (current - since) for job, since in self._since.items()}
        if self._since != stored:
            self._save()

    def read_seconds(self, job: str) -> float:
        """Return the time on the job's timer. Thread-safe."""
        return time.monotonic() - self._monotonic_since[job]

    def reset(self, job: str) -> None:
        """Start the job's timer again, if it has one."""
        if job in self._since:
            self._since[job], self._monotonic_since[job] = self._now(), time.monotonic()
            self._save()

    def _save(self) -> None:
        try:
            self._path.write_text(json.dumps(self._since), "ascii")
        except OSError as error:
            log.warning("cannot write %s, so a restart will misjudge which jobs are late: %s", self._path, error)
