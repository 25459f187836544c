"""Iteration over a query whose result is fixed when the iteration starts, but is read lazily.

Indexes change only at known points: when pending changes are applied to them, at a savepoint or rollback, and at
the end of a transaction. Just before such a point, the connection asks each open cursor to read the rest of its
ids. Objects can change at any time, so conditions that inspect objects use the state from the start of the
iteration.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections.declared import SCALAR_TYPES, is_multivalued
from raftstorage.client.collections.query.planner import MAX_BATCH_OBJECTS, QueryContext
from raftstorage.client.objects.records.field_defaults import add_missing_defaults
from raftstorage.client.objects.records.index_state import entries_of, state_of
from raftstorage.client.zodb import POSException

#: Number of members loaded by the first round trip. It is small because the caller may not need more.
FIRST_BATCH_MEMBERS = 20


class Cursor:
    """Iterates once over each member that matched a query at the start, skipping members removed since then."""

    def __init__(self, scope: QueryContext, member_ids: Iterator[int]) -> None:
        self._scope = scope
        self._member_ids = member_ids
        self._collection_id = int.from_bytes(scope.collection._p_oid)
        self._is_materialized = False
        self._error: BaseException | None = None

    def __iter__(self) -> Iterator[Any]:
        scope = self._scope
        indexing = getattr(scope.jar, "indexing", None)
        if indexing is None:  # A ZODB connection does not change indexes.
            yield from map(scope.load, self._oids())
            return
        first = list(islice(self._member_ids, FIRST_BATCH_MEMBERS))
        if len(first) == FIRST_BATCH_MEMBERS:  # The remaining ids are evaluated after the loop body has run.
            scope.state_of = _InitialStates(scope.jar).state_of
        self._member_ids = chain(first, self._member_ids)
        indexing.cursors[self] = self._collection_id
        try:
            for oid in self._oids():
                member = self._load_if_member(oid) if self._is_materialized else scope.load(oid)
                if member is not None:
                    yield member
        finally:
            indexing.cursors.pop(self, None)

    def materialize(self) -> None:
        """Read all remaining ids now. A failure is raised when the iteration resumes."""
        self._is_materialized = True
        self._scope.keeps_matches = False
        try:
            self._member_ids = iter(list(self._member_ids))
        except BaseException as error:
            self._error = error
            if not isinstance(error, Exception):
                raise

    def _oids(self) -> Iterator[bytes]:
        size = FIRST_BATCH_MEMBERS
        while self._error is None:
            oids = [number.to_bytes(8) for number in islice(self._member_ids, size)]
            if not oids:
                return
            self._scope.prefetch(oids)
            if size == FIRST_BATCH_MEMBERS:  # the loop body has not run yet
                self._scope.verify_hits(oids)
            yield from oids
            size = min(size * 2, MAX_BATCH_OBJECTS)
        raise self._error

    def _load_if_member(self, oid: bytes) -> Any:
        """Return the loaded object, or None if it has left the collection."""
        collection = self._scope.collection
        try:
            member = self._scope.load(oid)
        except POSException.POSKeyError:
            if collection._p_jar is not None and int.from_bytes(oid) in collection.index_set().members:
                raise
            return None  # The member's creation was rolled back.
        # The member's own index state usually answers without loading a leaf of the member tree.
        return member if self._collection_id in entries_of(member) or member in collection else None


class _InitialStates:
    """Provides the attributes that objects had when this instance was created, until the next savepoint."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # Objects with unsaved changes have no record to read their initial state from.
        watcher, new = connection.indexing.get_watcher(_InitialStates), connection.new_objects
        copies = watcher.summarize(connection.registered, self._copy_state, self._may_be_inspected)
        self._unsaved: dict[bytes, dict[str, Any]] = {
            oid: state for oid, (obj, state) in copies.items() if oid in new or obj._p_changed
        }

    def _may_be_inspected(self, obj: Any) -> bool:
        if obj._p_oid in self._connection.new_objects:  # it may become a member
            return hasattr(obj, "__dict__")
        return obj._p_oid in self._connection.index_state.by_oid or is_multivalued(obj)

    def _copy_state(self, copies: dict[bytes, Any], obj: Any) -> None:
        copies[obj._p_oid] = obj, {name: _copy_container(value) for name, value in state_of(obj).items()}

    def state_of(self, member: Any) -> dict[str, Any]:
        """Return the initial attributes of a member, with the initial contents of its persistent lists."""
        if not self._connection.registered:
            return state_of(member)
        return {name: self._initial_value(value) for name, value in self._attributes_of(member).items()}

    def _initial_value(self, value: Any) -> Any:
        if type(value) in SCALAR_TYPES or not isinstance(value, PersistentList | PersistentMapping):
            return value
        if value._p_jar is not self._connection or not (value._p_changed or value._p_oid in self._unsaved):
            return value
        initial: Any = PersistentList()
        vars(initial).update(self._attributes_of(value))
        initial._p_oid = value._p_oid  # An index without `each` compares the container by its id.
        return initial

    def _attributes_of(self, obj: Any) -> dict[str, Any]:
        unsaved = self._unsaved.get(obj._p_oid)
        if unsaved is not None:
            return unsaved
        if not obj._p_changed:
            return state_of(obj)
        stored, read_state = self._connection.reader.make_ghost_and_loader(self._connection.load(obj._p_oid)[0])
        stored.__setstate__(add_missing_defaults(stored, read_state()))
        return state_of(stored)


def _copy_container(value: Any) -> Any:
    """Copy the items of a container that is not a database object of its own."""
    if type(value) in SCALAR_TYPES or not is_multivalued(value):
        return value
    return value if isinstance(value, Persistent) and value._p_oid is not None else list(value)
