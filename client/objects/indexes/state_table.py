"""Index state of the objects that a connection has loaded.

Records store this state as attributes (see `index_state`). The connection moves those attributes out of an object
when it loads the object, and puts them back only while it serializes the object. Application code that copies,
replaces or clears attributes therefore cannot see or change them.
"""

from __future__ import annotations

from typing import Any

from raftstorage.client.objects.interfaces import ObjectWriter
from raftstorage.client.objects.records.index_state import (
    BROKEN_STATE,
    INDEX_STATE_ATTRIBUTES,
    attributes_in,
    pop_index_state,
)

#: The table is pruned when its size exceeds twice the number of loaded objects plus this slack.
PRUNE_SLACK_ENTRIES = 100


class IndexStateTable:
    """Maps the id of each loaded object that has index state to that state, by attribute name."""

    def __init__(self, connection: ObjectWriter) -> None:
        self.by_oid: dict[bytes, dict[str, Any]] = {}
        #: The objects whose index state is newer than their record, by oid. That state describes the indexes, so
        #: it is kept and stored even if the application invalidates the object.
        self.modified: dict[bytes, Any] = {}
        self._connection = connection

    def modify(self, obj: Any) -> dict[str, Any]:
        """Return a loaded object's index state, which the caller is about to change."""
        oid = obj._p_oid
        self._connection.changes()  # the end of the transaction clears `modified`
        if oid not in self.by_oid and obj._p_changed:
            self._connection.register(obj)  # lookups and queries have ignored the object so far
        self.modified[oid] = obj
        return self.by_oid.setdefault(oid, {})

    def extract(self, obj: Any) -> None:
        """Move the index state of a newly loaded object into the table."""
        index_state = pop_index_state(_attributes_of(obj))
        if self.modified and obj._p_oid in self.modified:
            return
        if index_state:
            self.by_oid[obj._p_oid] = index_state
            self.prune()
        elif self.by_oid:
            self.by_oid.pop(obj._p_oid, None)

    def serialize(self, obj: Any) -> bytes:
        """Return the record of an object, including its index state."""
        attributes = _attributes_of(obj)
        # Drop any index attributes that the application copied from `oldstate` or similar.
        if not attributes.keys().isdisjoint(INDEX_STATE_ATTRIBUTES):
            pop_index_state(attributes)
        index_state = self.by_oid.get(obj._p_oid)
        if not index_state:
            return self._connection.writer.serialize(obj)
        try:
            attributes.update(index_state)
            return self._connection.writer.serialize(obj)
        finally:
            pop_index_state(attributes)

    def prune(self) -> None:
        """Drop the entries of objects that are no longer loaded, if there are many."""
        cache, new = self._connection.cache, self._connection.new_objects
        if len(self.by_oid) > 2 * (cache.cache_non_ghost_count + len(new)) + PRUNE_SLACK_ENTRIES:
            self.by_oid = {
                oid: marks
                for oid, marks in self.by_oid.items()
                if oid in new or oid in self.modified or getattr(cache.get(oid), "_p_changed", None) is not None
            }


def _attributes_of(obj: Any) -> dict[str, Any]:
    attributes: dict[str, Any] = getattr(obj, "__dict__", {})
    return attributes_in(attributes[BROKEN_STATE]) if BROKEN_STATE in attributes else attributes
