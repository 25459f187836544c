"""Adds up the time that each transaction spends in a storage, for its trace and for the log of slow transactions.

The totals belong to a thread or a greenlet, and are reported when a connection ends a transaction there. An
asyncio transaction has a worker thread of its own.
"""

from __future__ import annotations

import logging
import math
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from time import monotonic, perf_counter
from typing import Any, Literal, TypeVar, cast

log = logging.getLogger(__name__)

Activity = Literal["barrier", "loads", "blobs", "reservations", "locks", "commit"]
Method = TypeVar("Method", bound=Callable[..., Any])

ACTIVITIES: tuple[Activity, ...] = ("barrier", "loads", "blobs", "reservations", "locks", "commit")
#: A storage logs at most one slow transaction in this time.
LOG_INTERVAL_SECONDS = 10.0
#: A trace omits a smaller total, such as that of closing a connection after its commit.
MIN_TRACED_SECONDS = 0.0001


class Totals:
    """The time of one transaction. An activity does not include the activities that are nested in it.

    A measurement starts with `perf_counter() - totals.seconds`, so that nested measurements cancel out.

    Attributes:
        seconds: The time in all activities.
        blocking_loads: The number of loads that waited for a node.
        by_activity: The seconds of each activity. Loads are left out, because they are too frequent: they have
            taken the rest of `seconds`.
    """

    __slots__ = ("blocking_loads", "by_activity", "seconds")

    def __init__(self) -> None:
        self.seconds = 0.0
        self.blocking_loads = 0
        self.by_activity: dict[Activity, float] = defaultdict(float)

    def add(self, activity: Activity, seconds: float) -> None:
        self.seconds += seconds
        self.by_activity[activity] += seconds

    def list_activities(self) -> dict[Activity, float]:
        found = {activity: self.by_activity[activity] for activity in ACTIVITIES}
        found["loads"] += self.seconds - sum(found.values())
        return {activity: max(0.0, seconds) for activity, seconds in found.items()}


class TransactionTimer:
    """Keeps the totals of a storage's transactions. It logs those that exceed `slow_seconds`. Thread-safe."""

    def __init__(self, name: str = "", slow_seconds: float = math.inf) -> None:
        self._name = name
        self._slow_seconds = slow_seconds
        self._threads = threading.local()  # created late, because gevent replaces the class
        self._next_log_at = -math.inf
        self._unlogged = 0

    def get_totals(self) -> Totals:
        """Return the totals of this thread's transaction."""
        try:
            totals: Totals = self._threads.totals
        except AttributeError:
            totals = self._threads.totals = Totals()
        return totals

    @contextmanager
    def measure(self, activity: Activity) -> Iterator[None]:
        """Count a block as `activity`. The decorator `timed` is faster."""
        totals = self.get_totals()
        started = perf_counter() - totals.seconds
        try:
            yield
        finally:
            totals.add(activity, perf_counter() - totals.seconds - started)

    def end_transaction(self) -> None:
        """Report the totals of this thread, and reset them."""
        totals = self.get_totals()
        if not totals.seconds:
            return
        if totals.seconds > self._slow_seconds:
            self._log(totals)
        # An application that has a span has imported this module.
        if totals.seconds >= MIN_TRACED_SECONDS and "opentelemetry.trace" in sys.modules:
            self._add_to_trace(totals)
        totals.seconds, totals.blocking_loads = 0.0, 0
        totals.by_activity.clear()

    def _log(self, totals: Totals) -> None:
        if (now := monotonic()) < self._next_log_at:
            self._unlogged += 1
            return
        self._next_log_at = now + LOG_INTERVAL_SECONDS
        unlogged, self._unlogged = self._unlogged, 0
        log.warning(
            "%s: a slow transaction spent %.3f s in the storage: %s blocking_loads=%d%s",
            self._name,
            totals.seconds,
            " ".join(f"{activity}={seconds:.3f}" for activity, seconds in totals.list_activities().items()),
            totals.blocking_loads,
            f" (and {unlogged} more since the previous report)" if unlogged else "",
        )

    def _add_to_trace(self, totals: Totals) -> None:
        span = sys.modules["opentelemetry.trace"].get_current_span()
        if span.is_recording():
            attributes = {f"raftstorage.{name}_seconds": each for name, each in totals.list_activities().items()}
            others = {
                "raftstorage.storage": self._name,
                "raftstorage.total_seconds": totals.seconds,
                "raftstorage.blocking_loads": totals.blocking_loads,
            }
            span.add_event("raftstorage transaction", attributes | others)


def timed(activity: Activity) -> Callable[[Method], Method]:
    """Return a decorator that counts a method's calls as `activity`. Its object needs a `_transaction_timer`."""

    def decorate(method: Method) -> Method:
        @wraps(method)
        def call_timed(self: Any, *arguments: Any, **keywords: Any) -> Any:
            totals = self._transaction_timer.get_totals()
            started = perf_counter() - totals.seconds
            try:
                return method(self, *arguments, **keywords)
            finally:  # saves the call of `add`
                seconds = perf_counter() - started
                totals.by_activity[activity] += seconds - totals.seconds
                totals.seconds = seconds

        return cast(Method, call_timed)

    return decorate
