"""Recomputes a transaction's index changes from its member records, against the latest state.

A commit does this after a conflict on an index node, so that the application sees no conflict. Undo always does
it, because it does not revert index records.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import transaction
from raftstorage.client.objects.changes.commit_plan import CommitPlan, PendingRecord
from raftstorage.client.objects.indexes.audit import PastMemberships, audit
from raftstorage.client.objects.indexes.update import IndexDelta, IndexingConnection
from raftstorage.client.objects.interfaces import DatabaseContext
from raftstorage.client.objects.records.graph import load_record
from raftstorage.client.objects.records.index_state import (
    PART_OF,
    WANTED_BY,
    IndexEntries,
    entries_in_record,
    entries_of,
    load_backlinks,
    load_entries,
    restore_backlinks,
    set_entries,
)
from raftstorage.client.objects.records.kinds import is_index_node, is_index_record
from raftstorage.client.zodb import POSException

#: How long a commit retries after index conflicts. The ConflictError is then raised, and `db.run` can retry it.
INDEX_RETRY_TIMEOUT_SECONDS = 10.0
#: The retries that a commit gets in any case. The time may have gone into an upload or a wait for another thread,
#: and a commit that another thread had already sent can outdate the first retry.
MIN_INDEX_RETRIES = 3


class IndexRetries:
    """Limits the retries of one commit after index conflicts."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._count = 0

    def try_take(self) -> bool:
        """Count a retry, and return whether it is allowed."""
        self._count += 1
        return self._count <= MIN_INDEX_RETRIES or time.monotonic() - self._began <= INDEX_RETRY_TIMEOUT_SECONDS


class StoredMember(NamedTuple):
    """A member's new record and its record before the transaction. None means that the object does not exist."""

    oid: bytes
    record: bytes | None
    earlier: bytes | None


def plan_indexes(
    database: DatabaseContext,
    members: Sequence[StoredMember],
    stored: Mapping[bytes, PendingRecord],
    past: PastMemberships,
    undone: Sequence[bytes] = (),
    deleted: Sequence[bytes] = (),
) -> tuple[CommitPlan, set[bytes]]:
    """Return the plan that applies the changes of `members` to the latest indexes.

    `stored` has the transaction's records other than index nodes, for `audit`. `undone` has the oids of those that
    an undo restores. Such a record is stored again if its entries were computed under an earlier
    declaration. `deleted` has the collections whose creation is undone.

    The second result has the oids that a new plan would replace: a conflict on one of them can be replayed.
    """
    manager = transaction.TransactionManager()
    manager.begin()
    latest: IndexingConnection = database.connect(manager)
    try:
        deltas: dict[int, list[IndexDelta]] = {}
        for member in [*members, *_find_other_owners(latest, members, undone)]:
            for collection, delta in _compute_deltas(latest, member, is_undo=bool(undone)):
                deltas.setdefault(collection, []).append(delta)
        if undone and (deltas or deleted):
            _stage_undone_records(latest, undone, stored)
        for number, changes in deltas.items():
            _update_collection(latest, number, changes, is_undo=bool(undone))
        for oid in deleted:
            _require_no_members(latest, oid)
        plan = latest.changes().build_plan()
        records = {oid: each for oid, each in plan.records.items() if each != stored.get(oid)}
        # A commit has already checked the references of its own members, at the time of each removal.
        checked = () if undone else {int.from_bytes(each.oid) for each in members}
        checks = audit(database, latest.snapshot, {**stored, **records}, past, checked)
        plan = CommitPlan(records, {**checks, **plan.checks})
        return plan, find_index_nodes(latest, plan) | (plan.records.keys() - set(undone))
    finally:
        manager.abort()
        latest.close()


def _find_other_owners(
    latest: IndexingConnection, members: Sequence[StoredMember], undone: Sequence[bytes]
) -> Iterator[StoredMember]:
    """Yield the owners of undone lists and mappings that are not in `members`. They may have been added since."""
    owners = {number.to_bytes(8) for oid in undone for number in load_backlinks(latest, oid).get(PART_OF, ())}
    for oid in sorted(owners - {each.oid for each in members}):
        if (record := load_record(latest, oid)) is not None:
            yield StoredMember(oid, record, record)


def _compute_deltas(
    latest: IndexingConnection, stored: StoredMember, *, is_undo: bool
) -> Iterator[tuple[int, IndexDelta]]:
    """Yield the collection id and the index delta for each collection in which the member's entries changed.

    An undo gets a delta for each of the member's collections, because the declaration may have changed since.
    """
    before, after = (
        entries_in_record(latest, stored.oid, stored.earlier),
        entries_in_record(latest, stored.oid, stored.record),
    )
    if before == after and not (is_undo and after):
        return
    now = load_entries(latest, stored.oid)
    member = latest.cache.get(stored.oid)
    if member is None:
        member = latest.reader.add_to_cache(
            stored.oid, latest.reader.make_ghost(stored.record or stored.earlier or b"")
        )
    for collection in before.keys() | after.keys():
        old, current, new = before.get(collection), now.get(collection), after.get(collection)
        if old != new or is_undo:
            yield collection, (member, current, new)


def _stage_undone_records(latest: IndexingConnection, oids: Sequence[bytes], stored: Mapping[bytes, Any]) -> None:
    """Make the connection see objects as they will be after the undo, keeping their current `__wanted_by__`."""
    links = {oid: load_backlinks(latest, oid) for oid in oids}
    latest.changes().savepoint()
    for oid in oids:
        latest.changes().put(oid, stored[oid].data, None, stored[oid].serial)
    latest.invalidate(links)
    for oid, found in links.items():
        if WANTED_BY in found:
            restore_backlinks(latest.get(oid), {WANTED_BY: found[WANTED_BY]})


def _update_collection(
    latest: IndexingConnection, number: int, changes: Sequence[IndexDelta], *, is_undo: bool
) -> None:
    """Apply deltas to the indexes of one collection, if it still exists. Raises NotUnique."""
    collection = latest.indexing.collection(number)
    if collection is None:
        return
    if is_undo:
        changes = [
            (member, before, None if after is None else _refresh_entries(collection, number, member))
            for member, before, after in changes
        ]
        changes = [(member, before, after) for member, before, after in changes if before != after]
    collection.update_indexes(changes, checks_references=False)


def _require_no_members(latest: IndexingConnection, oid: bytes) -> None:
    """Raise UndoError if a collection that the undo deletes has members that the undo does not remove."""
    number = int.from_bytes(oid)
    index_set = latest.indexing.collection(number).index_set()
    # The members of a copy that ZODB made have no entries for it, so the undo has not removed them.
    if any(number in entries_of(member) for member in index_set.members.values()):
        raise POSException.UndoError(
            "the undo would delete this collection with members that later transactions added. Undo those "
            "transactions too, or remove the members",
            oid,
        )
    for counter in index_set.counts:  # conflict with a concurrent `add`
        counter._p_activate()
        latest.read_set.add_exclusive(counter)


def _refresh_entries(collection: Any, number: int, member: Any) -> IndexEntries:
    """Return the entries of a restored member under the current declaration, and store them if they differ."""
    entries = entries_of(member)
    current: IndexEntries = collection.indexed_values(member, is_complete=True)
    if current != entries.get(number):
        set_entries(member, {**entries, number: current})
        member._p_changed = True
    return current


def find_index_nodes(connection: IndexingConnection, plan: CommitPlan) -> set[bytes]:
    """Return the oids of the index nodes that a connection's plan stores or checks."""

    def is_node(oid: bytes) -> bool:
        if (obj := connection.cache.get(oid)) is not None:
            return is_index_node(obj)
        return is_index_record(plan.records[oid].data if oid in plan.records else load_record(connection, oid))

    return set(filter(is_node, {*plan.records, *plan.checks}))
