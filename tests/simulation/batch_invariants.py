"""Checks that a leader holds new entries back, and a follower delays committed entries, only briefly."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import Driver

from tests.simulation.delivery_invariants import MAX_DELAY_SECONDS


class BatchMonitor:
    """Watches one driver, passes violations to `report`, and adds what the run has covered to `counts`."""

    def __init__(self, driver: Driver, counts: Counter[str], report: Callable[[str], None]) -> None:
        self._core = driver._core
        self._counts = counts
        self._report = report
        self._at_last_tick = (0, 0)  # the term and the end of the log
        self._delayed_index = self._overdue_index = 0
        batching = driver.apply_batching
        self._should_delay, batching.should_delay = batching.should_delay, self.should_delay
        driver.on_tick.append(self._check_held_entries)

    def _check_held_entries(self, now: float) -> None:
        core = self._core
        if core.role is not Role.LEADER:
            return
        term, index = self._at_last_tick
        if term == core.term and core.log.last_submitted < index:
            self._report(f"has held entry {index} back across a tick")
        if core.log.last_submitted < core.last_index:
            self._counts["ticks that released held entries"] += 1
        self._at_last_tick = core.term, core.last_index

    def should_delay(self, applied_index: int) -> bool:
        if not self._should_delay(applied_index):
            return False
        if applied_index < self._overdue_index:
            self._report(f"has delayed applying entry {self._overdue_index} for too long")
        if (index := self._core.commit_index) > self._delayed_index:
            self._delayed_index = index
            self._counts["delays of applying"] += 1
            asyncio.get_running_loop().call_later(MAX_DELAY_SECONDS, self._mark_overdue, index)
        return True

    def _mark_overdue(self, index: int) -> None:
        self._overdue_index = index
