"""Keeps the indexes of collections consistent with their members.

Each member's record contains its current index entries (see `index_state`). When a transaction stores a member,
those entries are compared with the member's new values, and the differences are applied to the indexes in the same
transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from raftstorage.client.storage.guards import veto_commit

from ..zodb import Broken, POSException
from .error_context import format_object
from .index_state import (
    INDEXED,
    PART_OF,
    WAITING,
    IndexEntries,
    entries_of,
    get_index_state,
    set_entries,
)
from .interfaces import ObjectWriter
from .record_kinds import is_collection, is_collection_record

if TYPE_CHECKING:
    from .index_state_table import IndexStateTable

#: Before each query, the transaction's unflushed changes are scanned again. Above this limit they are flushed
#: instead, as by a savepoint.
MAX_UNFLUSHED_CHANGES = 1000

Method = TypeVar("Method", bound=Callable[..., Any])

#: A member, its old index entries and its new index entries. None means that the member is not in the index.
IndexDelta = tuple[Any, IndexEntries | None, IndexEntries | None]


class IndexingConnection(ObjectWriter, Protocol):
    """The parts of `Connection` that index maintenance uses."""

    index_state: IndexStateTable
    indexing: IndexUpdater


class LazyCursor(Protocol):
    """A query cursor that reads member ids from the indexes while it is iterated."""

    def materialize(self) -> None:
        """Read all remaining ids now."""


def fail_if_interrupted(change: Method) -> Method:
    """Decorate a method that updates indexes, so that the transaction cannot commit if Ctrl-C interrupts it."""

    @wraps(change)
    def changing(self: Any, *arguments: Any) -> Any:
        try:
            return change(self, *arguments)
        except Exception:  # Either nothing was changed, or the load that failed has already prevented the commit.
            raise
        except BaseException as error:
            connection = self._connection
            if connection is not None:
                veto_commit(connection.transaction_manager.get(), error, "an index", connection.cache.minimize)
            raise

    return changing  # type: ignore[return-value]


class IndexUpdater:
    """Applies the changes that one connection makes to members to the indexes of their collections.

    Attributes:
        touched: The oids of the members whose index entries the current transaction has changed.
    """

    def __init__(self, connection: IndexingConnection) -> None:
        self.touched: set[bytes] = set()
        #: The query cursors that still read lazily, mapped to the id of their collection.
        self.cursors: dict[LazyCursor, int] = {}
        #: While a migration step runs: the ids of the collections to rebuild after its commit.
        self.deferred_rebuilds: list[int] | None = None
        self._connection = connection
        self._recorded: set[int] = set()
        self._deltas: dict[int, dict[int, IndexDelta]] = {}  # pending deltas, by collection id and member id
        # The transaction's changed objects. The first `_seen` entries have already been grouped into `_changed`.
        self._registered: Sequence[Any] = ()
        self._seen = 0
        self._changed: dict[int, dict[int, Any]] = {}

    @fail_if_interrupted
    def update_from(self, registered: Sequence[Any], position: int) -> int:
        """Update the indexes for the changed or added objects in `registered[position:]`.

        This runs before the objects are stored, so that a new index is stored with all of its entries. Returns the
        new length of `registered`, which now includes the changed index nodes.
        """
        while position < len(registered):
            for obj in registered[position:]:
                position += 1
                if self._is_tracked(obj):
                    self._record_delta(obj)
            self.apply()
        return position

    def update_before_query(self) -> None:
        """Bring the indexes up to date with the transaction's changes before a query.

        A small transaction is not flushed, because the application may still be filling new objects, and changes
        to their plain lists would not be detected after a flush.
        """
        registered = self._connection.registered
        if len(registered) > MAX_UNFLUSHED_CHANGES:
            self._connection.flush()
        else:
            self.update_from(registered, 0)

    def record_members(self, collection: int, numbers: Iterable[int]) -> None:
        """Record the current values of these changed members of a collection, for the next `apply`."""
        changed = self.changed_members(collection)
        for member in [changed[number] for number in numbers]:
            self._record_delta(member)

    def index_new_object(self, obj: Any) -> Sequence[Any]:
        """Update the indexes for a new object that was discovered through a reference during serialization.

        If the object is a collection, returns the objects whose index state changed as its members were added.
        """
        if not self._is_tracked(obj):
            return ()
        table = self._connection.index_state
        modified: list[Any] = []
        try:
            table.modified = modified if WAITING in obj.__dict__ else None
            self._record_delta(obj)
            self.apply()
        finally:
            table.modified = None
        return modified

    def materialize_cursors(self, collection: int | None = None) -> None:
        """Make open cursors read their remaining ids now, because the data that they read is about to change.

        If `collection` is given, only the cursors of that collection are affected.
        """
        for cursor, number in list(self.cursors.items()):
            if collection in (None, number):
                self.cursors.pop(cursor, None)
                cursor.materialize()

    def _is_tracked(self, obj: Any) -> bool:
        return obj._p_oid in self._connection.index_state.by_oid or WAITING in getattr(obj, "__dict__", ())

    def _record_delta(self, obj: Any) -> None:
        """Compare a tracked object's values with its index entries, and queue any difference for `apply`."""
        if obj._p_jar is not self._connection or obj._p_changed is None:
            return
        index_state, number = get_index_state(obj), int.from_bytes(obj._p_oid)
        if WAITING in obj.__dict__:
            obj.add_pending_members()
        for owner in index_state.get(PART_OF, ()) if obj._p_changed else ():
            if owner not in self._recorded:
                self._mark_owner_changed(owner)
        if INDEXED not in index_state:
            return
        self._recorded.add(number)
        entries, now = entries_of(obj), {}
        for collection, before in entries.items():
            found = self.collection(collection)
            if found is None:
                continue
            after = now[collection] = found.indexed_values(obj)
            if after != before:
                waiting = self._deltas.setdefault(collection, {})
                waiting[number] = obj, waiting[number][1] if number in waiting else before, after
                self.touched.add(obj._p_oid)
        if now != entries or not now:
            set_entries(obj, now)

    def defer(self, collection: int, delta: IndexDelta) -> None:
        """Queue the delta of a newly added member that is not yet in all indexes."""
        oid = delta[0]._p_oid
        self._deltas.setdefault(collection, {})[int.from_bytes(oid)] = delta
        self.touched.add(oid)

    def apply(self) -> None:
        """Apply the queued deltas to the indexes. If this raises, the remaining deltas stay queued."""
        self._recorded.clear()
        while self._deltas:
            self._apply_to(next(iter(self._deltas)))

    def _apply_to(self, number: int) -> None:
        collection = self.collection(number)
        if collection is not None:
            collection.update_indexes(self._deltas[number].values())
        del self._deltas[number]

    def remove(self, collection: int, member: Any, before: IndexEntries) -> None:
        """Remove a member from a collection's indexes now, and apply the collection's other queued deltas.

        If this raises, the member remains in the indexes.
        """
        waiting = self._deltas.setdefault(collection, {})
        number = int.from_bytes(member._p_oid)
        previous = waiting.get(number)
        waiting[number] = member, before if previous is None else previous[1], None
        try:
            self._apply_to(collection)
        except BaseException:
            del waiting[number]
            if previous is not None:
                waiting[number] = previous
            raise
        self.touched.add(member._p_oid)

    def changed_members(self, collection: int) -> dict[int, Any]:
        """Return the members of a collection that may have changed since they were indexed, by member id."""
        registered = self._connection.registered
        if registered is not self._registered:
            self._registered, self._seen, self._changed = registered, 0, {}
        for obj in registered[self._seen :]:
            if obj._p_changed and obj._p_oid in self._connection.index_state.by_oid:
                number = int.from_bytes(obj._p_oid)
                for each in entries_of(obj):
                    self._changed.setdefault(each, {})[number] = obj
        self._seen = len(registered)
        return self._changed.setdefault(collection, {})

    def discard_pending(self) -> None:
        """Discard the queued deltas, because their changes were rolled back."""
        self._recorded.clear()
        self._deltas.clear()

    def reset(self) -> None:
        """Clear all per-transaction state at the end of a transaction."""
        self.discard_pending()
        self.touched.clear()
        self._registered, self._seen, self._changed = (), 0, {}

    def _mark_owner_changed(self, number: int) -> None:
        """Mark a member as changed because a list or mapping in it changed, so that it is reindexed."""
        try:
            owner = self._connection.get(number.to_bytes(8))
            owner._p_activate()
        except POSException.POSKeyError:
            return
        if INDEXED in get_index_state(owner):
            owner._p_changed = True

    def collection(self, number: int) -> Any:
        """Return the collection with the given id, or None if it no longer exists.

        Raises StateLoadError if the collection's class is missing, because its indexes could not be maintained.
        """
        connection, oid = self._connection, number.to_bytes(8)
        try:
            found = connection.get(oid)
            if is_collection(found):
                return found
            if isinstance(found, Broken) and is_collection_record(
                connection.load(oid)[0], connection.db().classes
            ):
                raise POSException.StateLoadError(
                    f"cannot update the indexes of {format_object(type(found), oid)}: its class cannot be "
                    "imported, or is not allowed. Make the class available to this program"
                )
        except POSException.POSKeyError:
            pass
        return None
