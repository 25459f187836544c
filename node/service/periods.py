"""Notices on the leader that a database's tids are ahead of the clock, and records that period in the log."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftstorage.node.raft.types import NotLeader
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.proto import PERIODS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import MAX_CLOCK_SKEW_SECONDS, Z64, format_tid_time, tid_to_seconds, timestamp_tid

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 0.5
#: A clock that shows a time before 2020 has been reset, and says nothing about earlier transactions.
MIN_PLAUSIBLE_TIME = 1_577_836_800.0


class PeriodRecorder:
    """Records the periods of one database. `clock` returns the time from which tids are derived.

    Either the tids are ahead or the clock is behind, and the node cannot tell which. A period therefore begins at
    the last transaction that is dated before the clock, unless the clock later proves that it was behind.
    """

    def __init__(self, driver: DatabaseDriver, level: Callable[[], int], clock: Callable[[], float]) -> None:
        self._driver = driver
        self._level = level
        self._clock = clock
        self._next_check = -inf
        self._proposed = 0, 0  # the term and index of the latest proposal
        self._offset_before = inf  # the clock minus the monotonic time, at the last check outside a period
        self._has_jumped_back = False  # the current period began with a jump of the clock

    def tick(self, monotonic: float) -> None:
        driver = self._driver
        if monotonic < self._next_check or not driver.is_ready_leader or self._level() < PERIODS_LEVEL:
            return
        self._next_check = monotonic + CHECK_INTERVAL_SECONDS
        state = driver.engine.state
        # A copy gets the periods of its source, whose clock has dated the transactions.
        is_copy = state.is_filling or state.site_role.following or state.site_role.stopped
        if is_copy or self._proposed > (driver.term, driver.applied_index):
            return
        if (command := self._find_change(monotonic)) is not None:
            with suppress(NotLeader):  # leadership is being transferred
                self._proposed = driver.term, driver.propose(pb.Command(periods=command).SerializeToString())

    def _find_change(self, monotonic: float) -> pb.PeriodsCommand | None:
        state, now = self._driver.engine.state, self._clock()
        last, current = state.last_tid, state.periods.current
        command = pb.PeriodsCommand(current=current)
        if last > timestamp_tid(now + MAX_CLOCK_SKEW_SECONDS):
            start = last if now < MIN_PLAUSIBLE_TIME else self._find_tid_before(now)
            if current.tid and current.period.start <= start and last <= current.period.end:
                return None
            log.warning("the last transaction is dated %s, which is ahead of the clock", format_tid_time(last))
            if not current.tid:
                self._has_jumped_back = now - monotonic < self._offset_before - MAX_CLOCK_SKEW_SECONDS
            command.current.tid = current.tid or last
            command.current.period.start = min(start, current.period.start or start)
            command.current.period.end = max(last, timestamp_tid(tid_to_seconds(last) + MAX_CLOCK_SKEW_SECONDS))
            return command
        if not current.tid:
            self._offset_before, self._has_jumped_back = now - monotonic, False
            return None
        if last > timestamp_tid(now):
            return None
        # If the clock has returned to where it was, the earlier transactions have the right time.
        was_behind = self._has_jumped_back and abs(now - monotonic - self._offset_before) <= MAX_CLOCK_SKEW_SECONDS
        start = current.tid if was_behind else current.period.start
        if last != current.tid:  # these commits may have happened at any time until now
            command.ended.periods.add(start=start, end=max(current.period.end, timestamp_tid(now)))
        elif start != last:
            command.ended.periods.append(current.period)
        command.current.Clear()
        command.current.SetInParent()
        return command

    def _find_tid_before(self, now: float) -> bytes:
        found = next(self._driver.engine.state.store.scan_back("transactions", timestamp_tid(now)), None)
        return Z64 if found is None else found[0]
