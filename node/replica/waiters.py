"""Futures that wait for a ReadIndex confirmation, for an entry to be applied, or for a role change."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Iterator, Sequence

from raftstorage.node.raft.types import ReadState

Waiter = asyncio.Future[None]

#: Cancelled waiters are removed from the heap once it has at least this many entries.
SWEEP_THRESHOLD = 1024


class LeadershipLost(Exception):
    """No leader confirmed the read in time, or this node is stopping. The outcome is unknown, so retry."""


async def wait_with_timeout(waiter: Waiter, timeout: float, leader: Callable[[], int]) -> None:  # noqa: ASYNC109
    """Wait up to `timeout` seconds. On expiry, raise TimeoutError, or LeadershipLost if no leader is known."""
    try:
        async with asyncio.timeout(timeout):
            await waiter
    except TimeoutError:
        if leader() == 0:
            raise LeadershipLost(f"no leader is known after {timeout:g} s") from None
        raise


class ReadWaiters:
    """Tracks linearizable reads that use ReadIndex.

    A read passes through three stages: new, requested from the Raft core, and confirmed but waiting for its index
    to be applied. A read that the core reports as lost is requested again. `first_request` is the first request
    id.
    """

    def __init__(self, first_request: int = 1) -> None:
        self._request = itertools.count(first_request)
        self.new: list[Waiter] = []
        self._lost: list[Waiter] = []
        self._requested: dict[int, list[Waiter]] = {}  # by request id
        self.by_index: list[tuple[int, int, Waiter]] = []  # heap of (index, sequence number, future)
        self._order = itertools.count()
        self._sweep_at = SWEEP_THRESHOLD

    def add(self, waiter: Waiter) -> None:
        """Add a read that needs a ReadIndex confirmation."""
        self.new.append(waiter)

    def next_request(self) -> int:
        """Batch all new reads into one request and return its id. Returns 0 if there are no new reads."""
        waiters = [waiter for waiter in self.new if not waiter.done()]
        self.new.clear()
        if not waiters:
            return 0
        request = next(self._request)
        self._requested[request] = waiters
        return request

    def retry_lost(self) -> None:
        """Queue lost reads to be requested again."""
        self.new.extend(self._lost)
        self._lost.clear()

    def tick(self) -> None:
        self.retry_lost()
        # Remove cancelled waiters, which would otherwise stay until their index is applied, possibly much later.
        if len(self.by_index) >= self._sweep_at:
            self.by_index = [item for item in self.by_index if not item[2].done()]
            heapq.heapify(self.by_index)
            self._sweep_at = max(SWEEP_THRESHOLD, 2 * len(self.by_index))

    def on_lost(self, requests: Sequence[int]) -> None:
        """Queue requests that the Raft core dropped. They are retried once a leader is known, or next tick."""
        for request in requests:
            self._lost.extend(self._requested.pop(request, ()))

    def on_confirmed(self, reads: Sequence[ReadState], applied: int) -> None:
        for read in reads:
            for waiter in self._requested.pop(read.request, ()):
                self.wake_when_applied(read.index, waiter, applied)

    def wake_when_applied(self, index: int, waiter: Waiter, applied: int) -> None:
        """Wake `waiter` once `index` is applied. `applied` is the current applied index."""
        if applied >= index:
            resolve(waiter)
        else:
            heapq.heappush(self.by_index, (index, next(self._order), waiter))

    def on_applied(self, index: int) -> None:
        while self.by_index and self.by_index[0][0] <= index:
            resolve(heapq.heappop(self.by_index)[2])

    def fail(self, error: Exception) -> None:
        """Fail all waiters with `error`."""
        for waiter in self._all():
            if not waiter.done():
                waiter.set_exception(error)

    def _all(self) -> Iterator[Waiter]:
        yield from self.new
        yield from self._lost
        for waiters in self._requested.values():
            yield from waiters
        for _index, _order, waiter in self.by_index:
            yield waiter


class RoleWaiters:
    """Tasks that wait for the next change of role, term, leader or readiness. They are woken in FIFO order."""

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}

    async def wait(self) -> None:
        """Wait for the next call of `wake`, or raise the error passed to `fail`."""
        waiter: Waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)

    def wake(self) -> None:
        for waiter in self._waiters:
            resolve(waiter)

    def fail(self, error: Exception) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error)


def resolve(waiter: Waiter) -> None:
    if not waiter.done():
        waiter.set_result(None)
