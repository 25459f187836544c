"""Keeps a loop awake between the requests of a client that commits without pause.

A virtual machine takes about as long to wake a processor as a node takes for a vote, and longer on a busy host.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from time import perf_counter

#: The loop stays awake for so long, where the client's next request has come sooner the last time.
LINGER_SECONDS = 0.0004


class Lingering:
    """Used from a loop that has its process to itself. `clock`: in seconds."""

    def __init__(self, clock: Callable[[], float] = perf_counter) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._call = ""  # that was answered last, until the next request comes
        self._until = 0.0
        self._followed: dict[str, bool] = {}  # by call: the next request came in time

    def asked(self) -> None:
        """Any request has come."""
        if self._call:
            self._followed[self._call] = self._clock() < self._until
            self._call = ""

    def answered(self, call: str) -> None:
        """Its client may have more to ask at once."""
        self._call, self._until = call, self._clock() + LINGER_SECONDS
        if self._followed.get(call):
            self._loop.call_soon(self._linger, self._until)

    def _linger(self, until: float) -> None:
        """A loop with something to call looks at its sockets, and does not sleep."""
        if self._call and until == self._until and self._clock() < until:
            os.sched_yield()  # the client may want this very processor
            self._loop.call_soon(self._linger, until)
