"""Checks that a change leaves the indexes consistent, from its records alone, whatever code wrote them.

Only the ordinary commit is trusted to maintain indexes. An undo, a replay, and a transaction that stores raw
records (a revert, an import or a rename) pass their final records to `audit` before they commit.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from typing import Any

from raftstorage.client.objects.changes.commit_plan import PendingRecord
from raftstorage.client.objects.interfaces import DatabaseContext, ObjectReader
from raftstorage.client.objects.mvcc import Snapshot
from raftstorage.client.objects.records.graph import iter_prefetched, load_record
from raftstorage.client.objects.records.index_state import PART_OF, IndexEntries, load_backlinks, load_entries
from raftstorage.client.objects.records.kinds import is_index_record
from raftstorage.client.zodb import POSException
from raftstorage.proto.tids import Z64

#: Takes the oids of a member and of an object that it refers to. Returns the ids of the collections that the
#: object was in at the time from which the member is restored.
PastMemberships = Callable[[bytes, bytes], Set[int]]
no_past: PastMemberships = lambda member, referred: frozenset()  # noqa: E731


class IndexMismatch(POSException.POSError, ValueError):
    """A change would leave an index inconsistent with its members. Nothing was stored."""


def find_changed_members(
    before: ObjectReader, after: Any, written: Iterable[bytes]
) -> Iterator[tuple[Any, bytes, IndexEntries | None, IndexEntries | None]]:
    """Yield the collection, oid, old entries and new entries of written members and owners of written lists."""
    oids = set(written)
    for oid in iter_prefetched(sorted(oids), before):
        oids.update(each.to_bytes(8) for each in load_backlinks(after, oid).get(PART_OF, ()))
    for oid in iter_prefetched(sorted(oids), before):
        old, new = load_entries(before, oid), load_entries(after, oid)
        for number in old.keys() | new.keys():
            if (collection := after.indexing.collection(number)) is not None:
                yield collection, oid, old.get(number), new.get(number)
        before.cache.incrgc()
        after.cache.incrgc()


def audit(
    database: DatabaseContext,
    base: Snapshot,
    records: Mapping[bytes, PendingRecord],
    past: PastMemberships = no_past,
    checked: Container[int] = (),
) -> dict[bytes, bytes]:
    """Raise IndexMismatch or StillReferred if storing `records` on top of `base` would damage a collection.

    A record without data is a deletion. Damage that `base` already has is ignored, and so are references to
    removed members from the members whose ids are in `checked`.

    Returns a read check for each other object that the result depends on. Conflicts on index nodes are merged or
    replayed, so a node is checked only if it proves that nothing refers to a removed member.
    """
    checks = {}

    def load_before(oid: bytes) -> tuple[bytes, bytes]:
        if oid in records and records[oid].serial == Z64:
            raise POSException.POSKeyError(oid)
        return base.load(oid)

    def load_after(oid: bytes) -> tuple[bytes, bytes]:
        if oid not in records:
            record, serial = base.load(oid)
            if not is_index_record(record):
                checks[oid] = serial
            return record, serial
        if not (record := records[oid].data):
            raise POSException.POSKeyError(oid)
        return record, records[oid].serial

    tid = database.storage.lastTransaction()
    with database.at(tid) as before, database.at(tid) as after:
        before.load, before.prefetch, after.load = load_before, base.prefetch, load_after
        for collection, oid, old, new in find_changed_members(before, after, records):
            # Either record of a removed member may name a foreign key that the other does not.
            for member in (view.get(oid) for view in (after, before) if load_record(view, oid)):
                if new is not None:
                    collection.check_protected_references([(member, old, new)], past)
                    break
                collection.require_unreferenced(member, checked)
            with suppress(TypeError):  # this program lacks the class of a value, and has not changed the value
                problems = collection._audit_member(oid, old, new)
                if problems and (earlier := before.indexing.collection(collection._id)) is not None:
                    problems -= earlier._audit_member(oid, old, old)
                if problems:
                    raise IndexMismatch(
                        f"cannot commit: {collection!r} would be inconsistent: {min(problems)}. Nothing was "
                        "stored. If check() reports problems, call rebuild() and try again"
                    )
        return {**checks, **after.read_set.serials}
