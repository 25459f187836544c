"""Bounds the time for which one iteration of the event loop reads the store.

A lookup takes microseconds in a cache, but a millisecond on a cloud volume, so counting lookups bounds nothing.
Work therefore runs in *slices* of elapsed time. A loop over lookups first makes some progress, and then stops as
soon as `TimeBudget.is_spent` is true.

Each kind of work has a `Lane`, which starts no further slice in an iteration once it has used its share. The
length of an iteration thus does not depend on how much work waits, and no kind of work can starve another.

Time must never decide what a log entry does. Nothing that `Databases.stage` calls may use this module.

With warm caches, the slices cost about a tenth of the rate of small commits and backups (`tests.bench.cold_disk`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

from raftstorage.proto.util.pacing import Pacer

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

SLICE_SECONDS = 0.005
#: Applying gets a larger share of an iteration, because a node that lags cannot take over as the leader quickly.
APPLY_SHARE_SECONDS = 4 * SLICE_SECONDS
#: Lookups between two readings of the clock, wherever a batch is cheaper than single lookups.
LOOKUP_BATCH_SIZE = 8


class TimeBudget:
    """The running slice and the lanes of one node. Use it from the event loop.

    Attributes:
        clock: Returns elapsed seconds. It stands still until the driver sets its own, which may be simulated.
        deadline: The end of the running slice, or None outside a slice.
        reads: Runs the first step of each read.
        long_reads: Runs the further steps, which would otherwise delay every small read.
        writes: Runs the requests that need the leader.
        checks: Runs the further steps of conflict checks.
        applying: Applies log entries.
        background: Runs packs and verifications, which pause as a `Pacer` says.
        count_requests, is_gil_contended: See `Pacer`. The storage service sets them.
        load_count: The number of LoadBefore requests received. A copy reads with other requests.
    """

    def __init__(self) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        self.deadline: float | None = None
        self.reads, self.long_reads = Lane(self), Lane(self)
        self.writes, self.checks = Lane(self), Lane(self)
        self.applying, self.background = Lane(self, APPLY_SHARE_SECONDS), Lane(self)
        self.count_requests: Callable[[], int] = int
        self.is_gil_contended: Callable[[], bool] = bool
        self.load_count = 0

    def create_pacer(self, max_factor: float) -> Pacer:
        """Return the pacer for a job that begins now."""
        return Pacer(self.count_requests, max_factor, self.is_gil_contended)

    def is_spent(self) -> bool:
        """Return whether the running slice must end."""
        return self.deadline is not None and self.clock() > self.deadline

    def repeat(self, step: Callable[[], bool], seconds: float) -> bool:
        """Call `step` until it returns False or `seconds` have passed, and return its last result."""
        end = self.clock() + seconds
        while (has_more := step()) and self.clock() < end:
            pass
        return has_more


class Lane:
    """One kind of work, whose slices run in the order of their arrival.

    Noticing each new iteration would cost a callback per request. A lane therefore adds up its slices across
    iterations, and closes until the next iteration whenever the sum exceeds `share_seconds`.
    """

    def __init__(self, budget: TimeBudget, share_seconds: float = SLICE_SECONDS) -> None:
        self._budget = budget
        self._share_seconds = share_seconds
        self._used_seconds = 0.0
        self._waiting: deque[Callable[[], object]] = deque()
        self._is_running = self._is_closed = False

    @property
    def is_open(self) -> bool:
        """Whether work may run now, in a new slice or as a part of this lane's running slice."""
        return self._is_running or not self._is_closed

    def run(self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Run `work` in a slice now, and return its result. The caller checks `is_open`, or paces itself."""
        if self._is_running:
            return work(*arguments)
        budget = self._budget
        outer_deadline, begin = budget.deadline, budget.clock()
        try:
            budget.deadline, self._is_running = begin + SLICE_SECONDS, True
            return work(*arguments)
        finally:
            budget.deadline, self._is_running = outer_deadline, False
            self._used_seconds += budget.clock() - begin
            if self._used_seconds > self._share_seconds:
                self._close()

    def defer(self, work: Callable[[], object]) -> None:
        """Run `work` in a slice of a later iteration. It must handle its own errors."""
        self._waiting.append(work)
        self._close()

    async def run_in_turn(self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Run `work` in a slice as soon as possible, unless the caller is cancelled first."""
        if self.is_open:
            return self.run(work, *arguments)
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def complete() -> None:
            if not result.cancelled():
                try:
                    result.set_result(work(*arguments))
                except Exception as error:
                    result.set_exception(error)

        self.defer(complete)
        return await result

    def _close(self) -> None:
        if not self._is_closed:
            asyncio.get_running_loop().call_soon(self._reopen)
            self._is_closed = True

    def _reopen(self) -> None:
        self._used_seconds, self._is_closed = 0.0, False
        try:
            for _ in range(len(self._waiting)):
                self.run(self._waiting.popleft())
                if self._used_seconds > self._share_seconds:
                    break
        finally:
            if self._waiting:
                self._close()
