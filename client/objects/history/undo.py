"""Undo of committed transactions. Index records are not reverted, but recomputed from the undone members."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, islice, product, takewhile
from typing import Any

import transaction
from raftstorage.client.objects.changes.commit_plan import CommitPlan, PendingRecord
from raftstorage.client.objects.error_context import MEMBERS_STEP, find_route, format_object, format_route
from raftstorage.client.objects.history.entries import undo_id
from raftstorage.client.objects.indexes.audit import audit
from raftstorage.client.objects.indexes.replay import IndexRetries, StoredMember, plan_indexes
from raftstorage.client.objects.interfaces import DatabaseContext, ObjectReader
from raftstorage.client.objects.mvcc import Snapshot, current_serial
from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.conflict_resolution import ConflictResolver, recomputes_entries
from raftstorage.client.objects.records.graph import decode_record, load_record, load_record_before
from raftstorage.client.objects.records.index_state import (
    INDEX_STATE_ATTRIBUTES,
    INDEXED,
    WANTED_BY,
    attributes_in,
    protected_memberships,
)
from raftstorage.client.objects.records.kinds import is_collection_record, is_index_record
from raftstorage.client.storage.blob_staging import may_have_blob
from raftstorage.client.storage.errors import zodb_errors
from raftstorage.client.storage.history.in_place import RESTORE_MARK, includes_restore
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import may_have_attribute
from raftstorage.proto.tids import Z64, next_tid
from raftstorage.proto.util.text import format_count

#: The maximum number of objects that an UndoError lists as preventing the undo.
MAX_LISTED_OBJECTS = 20
#: The number of values to visit when searching for an object's path. It is low because this search loads objects.
MAX_ROUTE_SEARCH_VALUES = 300
#: What a collection records about its members. An undo keeps these attributes, because later members rely on them.
_MEMBER_FACTS = dict.fromkeys(("_stored_defaults", "_container_attributes"))
_DECLARATION_CHANGED = (
    "the transaction changed the declaration of a collection: apply the earlier declaration instead"
)


class UndoError(POSException.UndoError):
    """An undo failed. `tid` is the transaction that cannot be undone, or None if there is no single cause."""

    def __init__(self, reason: str, oid: bytes | None = None, tid: bytes | None = None) -> None:
        super().__init__(reason, oid)
        self.tid = tid

    def __str__(self) -> str:
        return str(self._reason)


class MultipleUndoErrors(UndoError, POSException.MultipleUndoErrors):
    """An UndoError that is also ZODB's MultipleUndoErrors, which storages raise for one or more objects."""

    def __init__(self, reason: str, oid: bytes | None = None, tid: bytes | None = None) -> None:
        POSException.UndoError.__init__(self, reason, oid)
        self.tid = tid
        self._errs = [(oid or b"", POSException.UndoError(reason, oid))]


def undo(
    database: DatabaseContext,
    snapshot: Snapshot,
    data: Any,
    tids: Iterable[bytes],
    *,
    dry_run: bool,
    on_voted: Callable[[], object],
) -> tuple[bytes | None, dict[bytes, bytes]]:
    """Implement `Database.undo_with_metadata`."""
    storage = snapshot.storage
    changed: dict[bytes, bytes] = {}
    root_tids = []
    recomputes = snapshot.features.can_edit_pending  # other storages undo index records like any other record
    tids, restore_check = list(tids), None
    if recomputes and snapshot.features.has_cluster and includes_restore(storage.cluster, tids):
        recomputes, data.extension[RESTORE_MARK] = False, True
        restore_check = RestoreUndoCheck(storage, database.classes, tids)
    tid, data.maintains_indexes = None, True
    data.find_class = database.classes.find  # see `TreeOrderCheck`
    storage.tpc_begin(data)
    try:
        for tid in tids:
            done = _undo_members(storage, tid, data) if recomputes else storage.undo(undo_id(tid), data)
            oids = done[1] if done else ()
            changed |= dict.fromkeys(oids, tid)
            if Z64 in oids:
                root_tids.append(tid)
        # Without a root, no program could open the database.
        if root_tids and load_record_before(storage, Z64, min(root_tids)) is None:
            raise POSException.UndoError("Can't undo the creation of the root object", Z64)
        tid = None
        if restore_check is not None:
            restore_check.run()
        has_collections = snapshot.features.can_edit_pending and _involves_collections(
            database, snapshot, data, changed
        )
        if restore_check is not None and has_collections:
            with _refusing():
                checks = audit(database, snapshot, _read_pending(snapshot, data, changed))
            CommitPlan({}, checks).send(storage, data)
        if recomputes and has_collections:
            others: Collection[bytes] = vote_undo(database, snapshot, data, changed)
        else:
            others = storage.tpc_vote(data) or ()
        if restore_check is not None:
            restore_check.run()  # the vote now blocks the writers that depend on a reverted declaration
        if not snapshot.features.can_edit_pending:  # some of these storages name the objects only at the vote
            _audit_other_storage(database, snapshot, tids, {*changed, *others})
        on_voted()
        if dry_run:
            storage.tpc_abort(data)
            return None, changed
        return snapshot.finish(data, {*changed, *others}), changed
    except POSException.UndoError as error:
        storage.tpc_abort(data)
        kind = MultipleUndoErrors if isinstance(error, POSException.MultipleUndoErrors) else UndoError
        raise kind("; ".join(_describe_failures(database, error)), error._oid, tid) from error
    except BaseException:
        storage.tpc_abort(data)
        raise


def _undo_members(storage: Any, tid: bytes, data: Any) -> Any:
    """Undo a transaction apart from its index records."""
    token = recomputes_entries.set(True)
    try:
        return storage.undo(undo_id(tid), data, lambda record: is_index_record(decode_record(storage, record)))
    finally:
        recomputes_entries.reset(token)


def _involves_collections(
    database: DatabaseContext, snapshot: Snapshot, data: Any, oids: Collection[bytes]
) -> bool:
    """Return whether the pending or the current record of any object may belong to a collection.

    Only such an undo needs all its records in memory. This check holds one response at a time.
    """
    storage = snapshot.storage
    snapshot.advance(sync=True)
    pending = (decode_record(storage, storage.get_pending_record(oid, data)) for oid in oids)
    records = filter(None, chain(pending, _iter_current_records(snapshot, oids)))
    return any(_may_belong_to_collection(record, database.classes) for record in records)


def _iter_current_records(snapshot: Snapshot, oids: Collection[bytes]) -> Iterator[bytes | None]:
    storage = snapshot.storage
    if not snapshot.features.has_cluster:
        return (load_record(snapshot, oid) for oid in oids)
    reader = SnapshotReader(storage.cluster, storage.lastTransaction())
    return (decode_record(storage, found.data) for _, found in reader.iter_before(oids, reader.end))


def _may_belong_to_collection(record: bytes, classes: ClassResolver) -> bool:
    if any(may_have_attribute(record, name) for name in INDEX_STATE_ATTRIBUTES):
        return True
    return is_index_record(record) or is_collection_record(record, classes)


def _read_pending(snapshot: Snapshot, data: Any, oids: Mapping[bytes, bytes]) -> dict[bytes, PendingRecord]:
    """Advance the snapshot, and return the records that the undo has stored. A deletion has no data."""
    storage = snapshot.storage
    snapshot.advance(sync=True)
    snapshot.prefetch(oids)
    records = {oid: decode_record(storage, storage.get_pending_record(oid, data)) or b"" for oid in oids}
    return {oid: PendingRecord(record, current_serial(snapshot, oid), None) for oid, record in records.items()}


def _audit_other_storage(
    database: DatabaseContext, snapshot: Snapshot, tids: Iterable[bytes], oids: Set[bytes]
) -> None:
    """Raise UndoError if a voted undo on another kind of storage would damage a collection.

    Such a storage does not expose its pending records, so they are computed here by the rules of FileStorage.
    """
    storage, undone, revisions = snapshot.storage, {}, []
    for tid, oid in product(tids, oids):
        with suppress(KeyError):
            if (written := storage.loadBefore(oid, next_tid(tid))) is not None and written[1] == tid:
                revisions.append((oid, tid, written[0], load_record_before(storage, oid, tid) or b""))
                undone[oid] = tid
    for oid, tid, _, old in revisions:  # the earlier indexes would lack the changes of later transactions
        if old and is_collection_record(old, database.classes) and tid != storage.lastTransaction():
            raise POSException.UndoError(_DECLARATION_CHANGED, oid)
    if not any(is_index_record(new) or may_have_attribute(new, INDEXED) for _, _, new, _ in revisions):
        return
    snapshot.advance(sync=True)
    records: dict[bytes, PendingRecord] = {}
    for oid, tid, new, old in revisions:
        serial = current_serial(snapshot, oid)
        now = records[oid].data if oid in records else load_record(snapshot, oid)
        try:
            if old and now and now != new:
                old = ConflictResolver(database.classes)(storage, oid, serial, tid, old, now)
        except POSException.ConflictError as error:
            raise POSException.UndoError("a later transaction has changed the object", oid) from error
        records[oid] = PendingRecord(old, serial, None)
    with _refusing():
        audit(database, snapshot, records, partial(_past_memberships, storage, undone))


def _past_memberships(storage: Any, tids: Mapping[bytes, bytes], member: bytes, referred: bytes) -> set[int]:
    """Implement `PastMemberships` for an undo. `tids` has the undone transaction of each object."""
    tid = tids.get(member) or min(tids.values())
    return protected_memberships(referred, load_record_before(storage, referred, tid))


@contextmanager
def _refusing() -> Iterator[None]:
    """Raise UndoError for a violated constraint, a value that cannot be indexed, or a missing class or list."""
    try:
        yield
    except (ValueError, TypeError, POSException.StateLoadError, POSException.POSKeyError) as error:
        raise POSException.UndoError(str(error)) from error


def _describe_failures(database: DatabaseContext, error: POSException.UndoError) -> Iterator[str]:
    """Yield one message for each object that prevents the undo, with the object's name."""
    failures = getattr(error, "_errs", [(error._oid, error)])
    with database.connect(transaction.TransactionManager()) as connection:
        for oid, each in islice(failures, MAX_LISTED_OBJECTS):
            reason = getattr(each, "_reason", str(each))
            yield reason if oid is None else f"{_describe_object(connection, oid)}: {reason}"
    if len(failures) > MAX_LISTED_OBJECTS:
        yield f"and {format_count(len(failures) - MAX_LISTED_OBJECTS, 'more object')}"


def _describe_object(connection: ObjectReader, oid: bytes) -> str:
    """Return an object's class and oid, and its path from the root if a path is found."""
    name = f"0x{int.from_bytes(oid):02x}"
    with suppress(Exception):  # the record may be unreadable
        obj = connection.get(oid)
        name = format_object(type(obj), oid)
        route = find_route(connection, obj, MAX_ROUTE_SEARCH_VALUES, loads=True)
        if route:
            outer = tuple(takewhile(lambda step: step is not MEMBERS_STEP, route))
            return f"{name}, {'a member of ' if len(outer) < len(route) else ''}{format_route(outer)}"
    return name


def vote_undo(database: DatabaseContext, snapshot: Snapshot, data: Any, tids: Mapping[bytes, bytes]) -> set[bytes]:
    """Recompute the indexes for an undo that skipped index records, then vote.

    `tids` has the undone transaction of each object. Returns the other oids that the transaction changes. Raises
    UndoError if the undo would change a collection's declaration, violate one of its constraints, or delete it
    with members that were added later.
    """
    storage, stored = snapshot.storage, _read_pending(snapshot, data, tids)
    past = partial(_past_memberships, storage, tids)
    members, undone, deleted = [], [], []
    for oid, (record, _, _) in list(stored.items()):
        now = load_record(snapshot, oid)
        if record and now and is_collection_record(record, database.classes):
            with database.at(storage.lastTransaction()) as view:
                old, new = (attributes_in(view.reader.load_state(each)) | _MEMBER_FACTS for each in (record, now))
                if old != new or record == now:
                    raise POSException.UndoError(_DECLARATION_CHANGED, oid)
            storage.discard_pending([oid], data)
            del stored[oid]
            continue
        if now and not record and is_collection_record(now, database.classes):
            deleted.append(oid)
        members.append(StoredMember(oid, record or None, now))
        if record and not may_have_blob(record):
            undone.append(oid)
    retries = IndexRetries()
    while True:
        with _refusing():
            plan, indexes = plan_indexes(database, members, stored, past, undone, deleted)
        try:
            plan.send(storage, data)
            return indexes.union(storage.tpc_vote(data) or ())
        except POSException.ConflictError as error:
            if error.oid not in indexes or not retries.try_take():
                raise
        storage.discard_pending(indexes, data)


class RestoreUndoCheck:
    """Compares the transactions `tids`, which are being undone, with all others since the first of them.

    The undo of an in-place restore is refused if later commits would leave a collection inconsistent. Such an undo
    reverts index records instead of recomputing them. The storage can merge them with later changes, but cannot
    index members under another declaration, or check a foreign key.
    """

    def __init__(self, storage: Any, classes: ClassResolver, tids: Collection[bytes]) -> None:
        self._storage = storage
        self._classes = classes
        self._tids = set(tids)
        self._unread_tid = min(tids)
        self._has_undone_change = self._has_kept_change = False  # of a collection, an index or a member
        self._is_mergeable = True

    def run(self) -> None:
        """Raise UndoError if the undo is unsafe. A repeated call reads only the transactions that are new."""
        with zodb_errors():
            last = self._storage.cluster.read_point()
        reader = TransactionReader(self._storage.cluster, last, on_pack="raise")
        for committed in reader.transactions(self._unread_tid, last):
            for record in committed:
                data = decode_record(self._storage, record.data) or b""
                self._add_record(data, is_undone=committed.tid in self._tids)
            if self._has_undone_change and self._has_kept_change and not self._is_mergeable:
                raise POSException.UndoError(
                    "collections were changed after the restore, and a declaration or a foreign key is involved, "
                    "so the undo could leave them inconsistent. Restore in place again, to a time just before "
                    "the restore, or undo the later transactions too. Both also revert those later changes"
                )
        self._unread_tid = next_tid(last)

    def _add_record(self, record: bytes, *, is_undone: bool) -> None:
        if is_collection_record(record, self._classes) or may_have_attribute(record, WANTED_BY):
            self._is_mergeable = False
        elif not (is_index_record(record) or may_have_attribute(record, INDEXED)):
            return
        self._has_undone_change |= is_undone
        self._has_kept_change |= not is_undone
