"""Lets a follower apply its committed entries in batches while all its clients are idle.

Such clients get their invalidations in batches anyway, and one batch costs far less than its entries would
separately. No read depends on this: a follower may always lag, so each read names the tid that it needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import Role

#: The interval between batches, of entries and of invalidations. It leaves a margin below the documented 50 ms.
BATCH_SECONDS = 0.045
#: A batch is applied early once it has this many entries, which bounds the work before a read or a failover.
MAX_DELAYED_ENTRIES = 32


class ApplyBatching:
    """Decides whether the core's next output omits the committed entries. Use it from the event loop.

    The first entries after a pause are applied immediately, and start an interval. `schedule_output` is called if
    entries are waiting when the interval ends.

    Attributes:
        has_active_clients: Returns whether any client expects its invalidations without delay.
        has_delayed_entries: True until the listeners have been notified of every entry that was delayed.
        delayed_index: The latest entry that was delayed.
    """

    def __init__(self, core: RaftCore, schedule_output: Callable[[], None]) -> None:
        self.has_active_clients: Callable[[], bool] = lambda: True
        self.has_delayed_entries = False
        self.delayed_index = 0
        self._core = core
        self._schedule_output = schedule_output
        self._timer: asyncio.TimerHandle | None = None  # set during an interval
        self._due_index = 0  # the end of the latest batch, which may take several time slices

    def should_delay(self, applied_index: int) -> bool:
        """Return whether to delay the committed entries after `applied_index`. Nothing may be waiting for them."""
        commit_index = self._core.commit_index
        if self._timer is None or not self._due_index <= applied_index < commit_index:
            return False
        if commit_index - applied_index >= MAX_DELAYED_ENTRIES or not self._is_idle_follower():
            self._due_index = commit_index
            return False
        self.delayed_index = commit_index
        self.has_delayed_entries = True
        return True

    def record_applied(self, applied_index: int) -> None:
        """Record that the driver has applied entries, and notified its listeners."""
        self.has_delayed_entries = applied_index < self.delayed_index
        if self._timer is None and self._is_idle_follower():
            self._timer = asyncio.get_running_loop().call_later(BATCH_SECONDS, self.end_interval)

    def end_interval(self) -> None:
        """Schedule the delayed entries, so that they precede any callback or task that is scheduled later.

        Nothing is applied during this call, so the handler of a request may make it.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.has_delayed_entries:
            self._due_index = self.delayed_index
            self._schedule_output()

    def _is_idle_follower(self) -> bool:
        core = self._core
        return core.role is not Role.LEADER and core.has_live_leader and not self.has_active_clients()
