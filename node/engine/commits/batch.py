"""The write batch, which collects the changes of consecutive log entries and writes them atomically.

An entry is first *staged*: its result is computed, its changes join the batch, and the in-memory state advances.
Reads of the store do not see staged changes. An ordinary commit can still be staged after other ordinary commits,
because it reads only serials and transaction ids, and `EngineState` keeps the staged values of both in memory. For
any other entry, the engine writes the batch both before it stages the entry and before it stages the next entry.

The result of an entry therefore never depends on where a batch ends, which differs between nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftstorage.node.engine.reclaim_counters import WASTED_BYTES
from raftstorage.node.engine.state import EngineState, SharedState
from raftstorage.node.engine.store.kv import Change


class WriteBatch:
    """The staged changes of all databases. `default` is the state of the default database."""

    def __init__(self, shared: SharedState, default: EngineState) -> None:
        self._shared = shared
        self._default = default
        self._changes: list[Change] = []
        self._named: dict[int, EngineState] = {}  # The named databases that have staged entries, by number.
        self._written_waste = 0  # `wasted_bytes` as of the previous batch.
        #: True if the batch must be written before the next entry is staged.
        self.is_closed = False
        #: Called once, after the batch is in the store and before the applied index advances.
        self.after_write: list[Callable[[], None]] = []

    def add(self, state: EngineState, changes: Sequence[Change]) -> None:
        """Add the changes that the entry being staged makes to one database."""
        if state.slot_store is None:
            self._changes += changes
        else:
            self._changes += state.slot_store.encode_changes(changes)
            self._named[state.number] = state

    def prepare(self) -> Any:
        """Convert the batch into the store's format, for `write`. No entry may be staged in between."""
        changes = self._changes.copy()
        for state in self._named.values():
            if state.slot_store is not None:
                changes += state.slot_store.encode_changes([state.as_change()])
        if self._shared.wasted_bytes != self._written_waste:
            changes.append(WASTED_BYTES.as_change(self._shared.wasted_bytes))
        changes.append(self._default.as_change())
        return self._shared.store.prepare(changes)

    def write(self, prepared: Any = None) -> None:
        """Write the completely staged entries, if there are any, and advance the applied index.

        While an entry is being staged, the first call must come before the entry changes any state.
        """
        shared = self._shared
        if shared.staged_index == shared.applied_index:
            return
        shared.store.write(self.prepare() if prepared is None else prepared)
        self._changes.clear()
        self._written_waste = shared.wasted_bytes
        self._default.mark_written()
        while self._named:
            self._named.popitem()[1].mark_written()
        while self.after_write:
            self.after_write.pop(0)()
        self.is_closed = False
        # Advance the applied index last, because a concurrent flush assumes that the store contains every entry up
        # to that index.
        shared.applied_index, shared.applied_term = shared.staged_index, shared.staged_term
        shared.trim_serial_caches()
