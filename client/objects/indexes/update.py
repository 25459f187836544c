"""Keeps the indexes of collections consistent with their members.

Each member's record contains its current index entries (see `index_state`). When a transaction stores a member,
those entries are compared with the member's new values, and the differences are applied to the indexes in the same
transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any, Protocol, TypeVar

from raftstorage.client.objects.changes.change_watcher import ChangeWatcher
from raftstorage.client.objects.changes.implicit_flush import UnfinishedObjects
from raftstorage.client.objects.error_context import format_object
from raftstorage.client.objects.indexes.state_table import IndexStateTable
from raftstorage.client.objects.interfaces import ObjectWriter
from raftstorage.client.objects.records.index_state import (
    INDEXED,
    PART_OF,
    WAITING,
    IndexEntries,
    entries_of,
    get_index_state,
    set_entries,
)
from raftstorage.client.objects.records.kinds import is_collection, is_collection_record
from raftstorage.client.objects.strict import StrictChecker
from raftstorage.client.storage.guards import veto_commit
from raftstorage.client.zodb import Broken, POSException

#: A query flushes a transaction that has more unsaved objects, to bound its time and memory.
MAX_UNFLUSHED_CHANGES = 1000

#: Instead of a collection id: the changed lists and mappings of members, and collections with waiting members.
_CONTAINERS = 0

Method = TypeVar("Method", bound=Callable[..., Any])

#: A member, its old index entries and its new index entries. None means that the member is not in the index.
IndexDelta = tuple[Any, IndexEntries | None, IndexEntries | None]


class IndexingConnection(ObjectWriter, Protocol):
    """The parts of `Connection` that index maintenance and serialization use."""

    index_state: IndexStateTable
    indexing: IndexUpdater
    _unfinished: UnfinishedObjects
    strict_checker: StrictChecker | None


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
    """Applies the changes that one connection makes to members to the indexes of their collections."""

    def __init__(self, connection: IndexingConnection) -> None:
        #: The query cursors that still read lazily, mapped to the id of their collection.
        self.cursors: dict[Any, int] = {}
        #: While a migration step runs: the ids of the collections to rebuild after its commit.
        self.deferred_rebuilds: list[int] | None = None
        #: By oid: the collection and the attributes for which a member was verified since it was loaded.
        self.verified: dict[bytes, Any] = {}
        self._connection = connection
        self._touched: set[bytes] = set()  # the members whose index entries the transaction has changed
        self._can_replay = True
        self._watchers: dict[Hashable, ChangeWatcher] = {}
        self._indexed_containers: set[bytes] = set()  # lists and mappings whose unsaved changes are in the indexes
        self._recorded: set[int] = set()
        self._deltas: dict[int, dict[int, IndexDelta]] = {}  # pending deltas, by collection id and member id
        self._seen = 0  # the number of registered objects that have been grouped into `_changed`
        self._changed: dict[int, dict[int, Any]] = {}

    def get_watcher(self, reader: Hashable, attribute: str | None = None) -> ChangeWatcher:
        """Return a reader's watcher, which lasts until the next savepoint. Any hashable value names a reader."""
        if reader not in self._watchers:
            self._watchers[reader] = ChangeWatcher(attribute)
        return self._watchers[reader]

    @fail_if_interrupted
    def update_from(self, registered: Sequence[Any], position: int, earlier: Sequence[Any] = ()) -> int:
        """Update the indexes for the changed or added objects in `earlier` and `registered[position:]`.

        This runs before the objects are stored, so that a new index is stored with all of its entries. Returns the
        new length of `registered`, which now includes the changed index nodes.
        """
        self._recorded.clear()  # an earlier call may have failed
        while earlier or position < len(registered) or self._deltas:
            batch, position, earlier = [*earlier, *registered[position:]], len(registered), ()
            for obj in {id(obj): obj for obj in batch if self._is_tracked(obj)}.values():
                self._record_delta(obj)
            self.apply()
        return position

    def update_before_query(self) -> None:
        """Bring the indexes up to date with the transaction's changes before a query."""
        if (unfinished := self._connection._unfinished).loaded:
            unfinished.mark_changed()
        registered, new = self._connection.registered, self._connection.new_objects
        limit = MAX_UNFLUSHED_CHANGES + unfinished.allowance
        if len(registered) > limit and len(set(map(id, registered))) > limit:
            self._connection.flush()
        elif registered or self._deltas:
            watcher, position = self.get_watcher(self), len(registered)
            changed = watcher.find_changed(registered)
            self.update_from(registered, position, changed)
            changed += registered[position:]
            # A new object is not registered again when it becomes a member.
            watcher.advance(registered, (obj for obj in changed if obj._p_oid in new or self._is_tracked(obj)))

    def forbid_replay(self) -> None:
        """Record that an index or a collection has changed in a way that does not follow from member records."""
        self._can_replay = False

    def replayable_members(self) -> frozenset[bytes]:
        """Return the value for `CommitPlan.replayable`."""
        return frozenset(self._touched if self._can_replay else ())

    def record_members(self, collection: int, numbers: Iterable[int]) -> None:
        """Record the current values of these changed members of a collection, for the next `apply`."""
        changed = self.changed_members(collection)
        for member in [changed[number] for number in numbers]:
            self._record_delta(member)

    def register_references(self) -> None:
        """Make foreign keys record themselves on the objects that unsaved changes refer to."""
        self._connection._unfinished.mark_changed()
        self.changed_members(_CONTAINERS)
        for number, changed in list(self._changed.items()):
            found = self.collection(number) if changed and number != _CONTAINERS else None
            if found is None or any(index.protects for index in found.index_set().indexes.values()):
                if len(changed) > MAX_UNFLUSHED_CHANGES:
                    self.update_before_query()
                elif changed:
                    self.get_watcher((number, PART_OF)).summarize(changed.values(), self._register_references_of)

    def _register_references_of(self, _: object, obj: Any) -> None:
        if WAITING in obj.__dict__:
            with suppress(TypeError, ValueError):  # the commit reports the members that are rejected
                obj.add_pending_members()
        for number in (int.from_bytes(obj._p_oid), *get_index_state(obj).get(PART_OF, ())):
            with suppress(TypeError, POSException.POSKeyError):  # the commit reports an invalid value
                member = self._connection.get(number.to_bytes(8))
                for collection in self.find_collections(entries_of(member)).values():
                    collection.indexed_values(member)

    def materialize_cursors(self, collection: int | None = None) -> None:
        """Make open cursors read their remaining ids now, because the data that they read is about to change.

        If `collection` is given, only the cursors of that collection are affected.
        """
        for cursor, number in list(self.cursors.items()):
            if collection in (None, number):
                self.cursors.pop(cursor, None)
                cursor.materialize()

    def _is_tracked(self, obj: Any) -> bool:
        return (
            obj._p_oid in self._connection.index_state.by_oid
            or obj._p_oid in self._indexed_containers
            or WAITING in getattr(obj, "__dict__", ())
        )

    def _record_delta(self, obj: Any) -> None:
        """Compare a tracked object's values with its index entries, and queue any difference for `apply`."""
        connection, oid = self._connection, obj._p_oid
        if obj._p_jar is not connection:
            return
        if not (obj._p_changed or oid in connection.new_objects):
            if oid not in connection.index_state.modified and oid not in self._indexed_containers:
                return
            obj._p_changed = True  # the application has discarded a change that the indexes contain
        index_state = get_index_state(obj)
        if WAITING in obj.__dict__:
            obj.add_pending_members()
        if PART_OF in index_state and obj._p_changed:
            self._indexed_containers.add(oid)
            for owner in index_state[PART_OF]:
                if owner not in self._recorded:
                    self._mark_owner_changed(owner)
        if INDEXED in index_state:
            self._record_member(obj)

    def _record_member(self, member: Any) -> None:
        number, entries = int.from_bytes(member._p_oid), entries_of(member)
        # Compute all values first, so that nothing is queued if one of them cannot be indexed.
        now = {each: found.indexed_values(member) for each, found in self.find_collections(entries).items()}
        self._recorded.add(number)
        for collection, after in now.items():
            if after != (before := entries[collection]):
                waiting = self._deltas.setdefault(collection, {})
                waiting[number] = member, waiting[number][1] if number in waiting else before, after
                self._changed.setdefault(collection, {})[number] = member
                self._touch(member)
        if now != entries or not now:
            set_entries(member, now)

    def _touch(self, member: Any) -> None:
        """Record that a member's index entries have changed."""
        self._touched.add(member._p_oid)
        if self in self._watchers:
            self._watchers[self].expire(member)

    def defer(self, collection: int, delta: IndexDelta) -> None:
        """Queue the delta of a member that is being added or removed. The caller updates the other indexes."""
        oid = delta[0]._p_oid
        self._deltas.setdefault(collection, {})[int.from_bytes(oid)] = delta
        self._touch(delta[0])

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
        self._touch(member)

    def changed_members(self, collection: int) -> dict[int, Any]:
        """Return the members of a collection that may have changed since they were indexed, by member id."""
        registered, by_oid = self._connection.registered, self._connection.index_state.by_oid
        for obj in registered[self._seen :]:
            if obj._p_oid in by_oid and obj._p_changed:
                number = int.from_bytes(obj._p_oid)
                for each in entries_of(obj):
                    self._changed.setdefault(each, {})[number] = obj
            if WAITING in getattr(obj, "__dict__", ()) or (
                obj._p_changed and PART_OF in by_oid.get(obj._p_oid, ())
            ):
                self._changed.setdefault(_CONTAINERS, {})[id(obj)] = obj
        self._seen = len(registered)
        return self._changed.setdefault(collection, {})

    def clear_unsaved(self) -> None:
        """Forget the registered objects and their queued deltas, after they were saved or discarded."""
        self._watchers.clear()
        self._indexed_containers.clear()
        self._connection.index_state.modified.clear()
        self._recorded.clear()
        self._deltas.clear()
        self._seen, self._changed = 0, {}

    def reset(self) -> None:
        """Clear all per-transaction state at the end of a transaction."""
        self.clear_unsaved()
        self._touched.clear()
        self._can_replay = True

    def _mark_owner_changed(self, number: int) -> None:
        """Mark a member as changed because a list or mapping in it changed, so that it is reindexed."""
        try:
            owner = self._connection.get(number.to_bytes(8))
            owner._p_activate()
        except POSException.POSKeyError:
            return
        if INDEXED in get_index_state(owner):
            if owner._p_changed:  # it will not be registered again
                self._record_member(owner)
            owner._p_changed = True
        else:  # conflict with a transaction that adds the former member again, with the container's old items
            self._connection.read_set.add_exclusive(owner)

    def find_collections(self, numbers: Iterable[int]) -> dict[int, Any]:
        """Return the collections with these ids that still exist, by id."""
        return {number: found for number in numbers if (found := self.collection(number)) is not None}

    def collection(self, number: int) -> Any:
        """Return the collection with the given id, or None if it no longer exists.

        Raises StateLoadError if the collection's class is missing, because its indexes could not be maintained.
        """
        connection, oid = self._connection, number.to_bytes(8)
        try:
            found = connection.get_loaded(oid)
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
