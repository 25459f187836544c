"""Finds the objects that a transaction has changed again since a lookup or a query last examined them.

A persistent object reports only its first change, so each lookup and query would have to examine every changed
object. In a large transaction, an examined object is therefore *watched*: its state is switched from "changed" to
"sticky". The cache still cannot evict the object, and its next change is reported again. The connection's list of
registered objects thus becomes a log, in which each reader keeps a position.

A commit or savepoint ignores these positions, and examines every object once more.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any

from persistent.list import PersistentList
from persistent.mapping import PersistentMapping

if TYPE_CHECKING:
    from .index_state_table import IndexStateTable
    from .interfaces import ObjectWriter

#: Up to this number of changed objects, all are examined each time, which also finds changes to plain lists.
MAX_UNWATCHED_OBJECTS = 50


def is_changed(obj: Any) -> bool:
    """Return whether an object has unsaved changes. Unlike `_p_changed`, this is true for a watched object."""
    return bool(obj._p_changed or getattr(obj, "_p_sticky", False))


def mark_saved(obj: Any) -> None:
    """Mark a changed or watched object as unchanged."""
    if getattr(obj, "_p_sticky", False):
        obj._p_sticky = False
    obj._p_changed = False


class ChangeWatcher:
    """The positions of the readers of one connection's registered objects. Any hashable value names a reader."""

    def __init__(self, connection: ObjectWriter, index_state: IndexStateTable) -> None:
        self._connection = connection
        self._index_state = index_state
        self._positions: dict[Hashable, int] = {}
        self._summaries: dict[Hashable, dict[Any, Any]] = {}
        self._end = 0  # the highest position of any reader
        self._examined: dict[int, Any] = {}  # the objects before `_end`, by identity

    def count_objects(self) -> int:
        """Return about how many different objects are registered."""
        return len(self._examined) + len(self._connection.registered) - self._end

    def position(self, reader: Hashable) -> int:
        """Return the position of the first registered object that a reader must examine."""
        return self._positions.get(reader, 0)

    def advance(self, reader: Hashable) -> None:
        """Record that a reader has examined all registered objects."""
        registered: Any = self._connection.registered
        if len(registered) <= MAX_UNWATCHED_OBJECTS:
            return
        for obj in registered[self._end :]:
            self._examined[id(obj)] = obj
            if obj._p_changed and self._is_watchable(obj):
                try:
                    obj._p_changed = False
                finally:  # an interrupt must not leave the object unchanged
                    obj._p_sticky = True
        self._positions[reader] = self._end = len(registered)

    def summarize(self, reader: Hashable, update: Callable[[dict[Any, Any], Any], None]) -> dict[Any, Any]:
        """Return a reader's dictionary, after calling `update` with it for each object that may have changed."""
        summary = self._summaries.setdefault(reader, {})
        for obj in self._connection.registered[self.position(reader) :]:
            update(summary, obj)
        self.advance(reader)
        return summary

    def clear(self) -> None:
        """Stop watching, because the registered objects have been saved or are being discarded."""
        for obj in self._examined.values():
            if getattr(obj, "_p_sticky", False):
                obj._p_sticky = False
        self._positions, self._summaries, self._end, self._examined = {}, {}, 0, {}

    def _is_watchable(self, obj: Any) -> bool:
        if obj._p_oid in self._index_state.by_oid:
            return not hasattr(type(obj), "minKey")  # BTrees set and clear the sticky state themselves
        return issubclass(type(obj), (PersistentList, PersistentMapping))
