"""Lets threads share a read barrier while barriers are overdue.

**A thread uses only a barrier that was sent after the thread had asked.** A barrier becomes `_latest` once, before
it is sent. A thread that has found another barrier there is therefore in time for that barrier's successor.

There is no lock, because an asynchronous exception can stop a thread at any statement. Every wait has a limit,
after which the thread sends a barrier itself.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from raftstorage.client.cluster.wakeup import MAX_WOKEN_THREADS, Wakeup
from raftstorage.proto.util.round_trips import RoundTripFloor

#: The longest wait for an overdue barrier, which may be lost, or belong to the code that a signal has interrupted.
MAX_OVERDUE_WAIT_SECONDS = 0.02
#: The longest wait for the thread that sends the shared barrier.
MAX_SHARED_WAIT_SECONDS = 0.5


class _Barrier:
    """One request, and the threads that wait for its end. Each thread that was woken wakes one more."""

    def __init__(self) -> None:
        self.sent_at = math.inf
        self.tid: bytes | None = None  # set once the barrier has ended
        self.successor: _Barrier | None = None
        self.arrivals = count()  # of the threads that share this barrier; the first thread sends it
        self._waiters: deque[Wakeup] = deque()

    def wait(self, timeout: float) -> None:
        waiter = Wakeup()
        try:
            self._waiters.append(waiter)
            if self.tid is None:
                waiter.wait(timeout)
        finally:
            with suppress(ValueError):  # it was woken
                self._waiters.remove(waiter)
            if self.tid is not None:
                self._wake(1)

    def end(self, tid: bytes) -> None:
        self.tid = tid
        if self._waiters:
            self._wake(MAX_WOKEN_THREADS)

    def _wake(self, count: int) -> None:
        with suppress(IndexError):
            for _ in range(count):
                self._waiters.popleft().set()


class SharedBarrier:
    """Calls `query` for one thread or for several. It is thread-safe.

    Args:
        query: Returns the latest tid, or b"" if it has failed.
        describe_path: Returns a value that changes with the leader and with the voters that respond.
    """

    def __init__(self, query: Callable[[], bytes], describe_path: Callable[[], object]) -> None:
        self._query = query
        self._describe_path = describe_path
        self._floor = RoundTripFloor()
        self._latest = _Barrier()

    def fetch(self) -> bytes:
        """Return the result of a query that has begun after this call."""
        latest = self._latest
        if latest.tid is not None or not self._is_overdue(latest):
            return self._send(_Barrier())
        # Two threads may each create a successor, which only costs a request.
        shared = latest.successor = latest.successor or _Barrier()
        if next(shared.arrivals) == 0:
            return self._send(shared, after=latest)
        shared.wait(MAX_SHARED_WAIT_SECONDS)
        if shared.tid is None or shared.sent_at == math.inf:  # its sender is late, or was interrupted
            return self._send(_Barrier())
        return shared.tid

    def _is_overdue(self, barrier: _Barrier) -> bool:
        elapsed = time.monotonic() - barrier.sent_at
        if elapsed > self._floor.seconds:  # otherwise the path does not matter
            self._floor.set_path(self._describe_path())
        return elapsed > self._floor.seconds

    def _send(self, barrier: _Barrier, after: _Barrier | None = None) -> bytes:
        tid = b""
        try:
            if after is not None:
                after.wait(MAX_OVERDUE_WAIT_SECONDS)
            self._latest = barrier
            barrier.sent_at = time.monotonic()
            if tid := self._query():
                self._floor.record(time.monotonic() - barrier.sent_at)
            return tid
        finally:
            barrier.end(tid)
