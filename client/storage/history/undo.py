"""ZODB's IStorageUndoable: lists transactions, and undoes them by storing previous revisions.

The behaviour and the errors match those of FileStorage; see its `_transactionalUndoRecord`.
"""

from __future__ import annotations

import binascii
import contextlib
from base64 import decodebytes, encodebytes
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from persistent.TimeStamp import TimeStamp
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.routing.payload import Record
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.bucket_merge import merging_for_undo
from raftstorage.client.zodb.pickles import loads
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from ..blob_staging import may_have_blob
from ..errors import zodb_errors
from .snapshot_reader import ObjectRevision

#: Maximum number of transaction headers per request.
PAGE_SIZE = 1000
Description = dict[str, Any]


class _CurrentState(NamedTuple):
    """An object's state before the undo.

    This is the object's pending change in the undoing transaction if there is one, or else its committed state.
    """

    base: bytes  # the latest committed serial
    data: bytes | None  # None if the object does not exist
    tid: bytes | None  # None if the state is a pending change
    repeats: bytes = b""  # for a pending change: the tid whose data it reuses
    blob: bytes | None = None  # for a pending change: the tid whose blob it reuses, if any


class UndoReader(Protocol):
    """The reads that an undo needs. Implemented by `SnapshotReader`."""

    @property
    def end(self) -> bytes: ...
    def last_pack_tid(self) -> bytes: ...
    def load_transaction(self, tid: bytes) -> pb.CommittedTransaction | None: ...
    def load_before(self, oids: Iterable[bytes], tid: bytes) -> dict[bytes, ObjectRevision]: ...
    def blob_info(self, oid: bytes, serial: bytes) -> tuple[int, int] | None: ...


class ConflictResolver(Protocol):
    """A storage that resolves conflicts."""

    def tryToResolveConflict(  # noqa: N802
        self, oid: bytes, committed: bytes, old: bytes, record: bytes, theirs: bytes, /
    ) -> bytes: ...
    def _crs_untransform_record_data(self, data: bytes) -> bytes: ...


class Undo:
    """Computes the records that undo transaction `tid`.

    `pending` holds the records that the undoing transaction has already stored, and `storage` resolves conflicts.
    Objects for whose record `leave` returns true are left unchanged.
    """

    def __init__(
        self,
        reader: UndoReader,
        tid: bytes,
        pending: Mapping[bytes, Record],
        storage: ConflictResolver,
        leave: Callable[[bytes], bool] = lambda data: False,
    ) -> None:
        self._reader = reader
        self._tid = tid
        self._pending = pending
        self._storage = storage
        self._leave = leave

    def build_records(self) -> list[Record]:
        """Return the records to store. Raises UndoError if the transaction cannot be undone."""
        undone = self._load_undone_records()
        oids = [record.oid for record in undone]
        earlier = self._reader.load_before(oids, self._tid)
        undone = [each for each in undone if not self._leave(each.data or earlier[each.oid].data or b"")]
        current = self._reader.load_before([oid for oid in oids if oid not in self._pending], self._reader.end)
        made: list[Record] = []
        failures: list[tuple[bytes, Exception]] = []
        for record in undone:
            pending = self._pending.get(record.oid)
            if pending is None:
                found = current[record.oid]
                state = _CurrentState(found.serial, found.data, found.serial)
            else:
                data = None if pending.no_data else pending.data
                blob = pending.blob.same_as if pending.blob is not None else None
                state = _CurrentState(pending.base_serial, data, None, pending.data_tid, blob)
            try:
                made.append(self._build_record(record, earlier[record.oid], state))
            except POSException.UndoError as error:
                failures.append((record.oid, error))
        self._raise_if_packed("non-undoable transaction")  # check last: packed data looks as if it never existed
        if failures:
            raise POSException.MultipleUndoErrors(failures)
        return made

    def _load_undone_records(self) -> list[pb.StoredRecord]:
        transaction = self._reader.load_transaction(self._tid)
        if transaction is None:
            self._raise_if_packed("Invalid transaction id")
            raise POSException.UndoError("Invalid transaction id")
        if transaction.status not in (b"", b" "):
            self._raise_if_packed("non-undoable transaction")
            raise POSException.UndoError("non-undoable transaction")
        return list(transaction.records)

    def _raise_if_packed(self, what: str) -> None:
        """Raise UndoError if a pack has removed the history needed for the undo.

        `what` is FileStorage's error message.
        """
        if self._tid <= (packed := self._reader.last_pack_tid()):
            raise POSException.UndoError(f"{what}: a pack has removed the history up to {packed.hex()}")

    def _build_record(self, undone: pb.StoredRecord, earlier: ObjectRevision, state: _CurrentState) -> Record:
        oid = undone.oid
        was = None if undone.no_data else undone.data
        same = state.tid == self._tid or (
            was is not None and state.data == was and self._has_same_blob(oid, was, state)
        )
        if not same and (was is None or state.data is None):
            if state.data is not None or not self._is_repeated_deletion(oid, state):
                raise POSException.UndoError("_loadBack() failed", oid)
            same = True
        if not earlier.serial:
            if not same:
                raise POSException.UndoError(
                    "Can't undo an add transaction followed by conflicting transactions.", oid
                )
            return Record(oid, state.base, no_data=True)
        if same:
            if earlier.data is None:
                return Record(oid, state.base, no_data=True, data_tid=earlier.serial)
            blob = self._blob_reference(oid, earlier.serial, earlier.data)
            return Record(oid, state.base, earlier.data, data_tid=earlier.serial, blob=blob)
        if earlier.data is None or state.data is None:
            raise POSException.UndoError("_loadBack() failed", oid)
        try:
            with merging_for_undo():
                data = self._storage.tryToResolveConflict(oid, state.base, self._tid, earlier.data, state.data)
        except POSException.ConflictError:
            raise POSException.UndoError("Some data were modified by a later transaction", oid) from None
        return Record(oid, state.base, data)

    def _is_repeated_deletion(self, oid: bytes, state: _CurrentState) -> bool:
        """Return whether the object's current deletion repeats the deletion that is being undone.

        This happens when that deletion was undone twice.
        """
        repeats = state.repeats
        if state.tid:
            transaction = self._reader.load_transaction(state.tid)
            records = () if transaction is None else transaction.records
            repeats = next((record.data_tid for record in records if record.oid == oid), b"")
        return repeats == self._tid

    def _blob_reference(self, oid: bytes, serial: bytes, data: bytes) -> pb.Blob | None:
        """Return a reference to a revision's blob, or None if the revision has no blob.

        A blob can be missing if the database was copied without its blobs.
        """
        # Decode the record. It stays encoded if the storage wrapper that encoded it is not in use.
        readable = self._storage._crs_untransform_record_data(data)
        if may_have_blob(readable) and self._reader.blob_info(oid, serial) is not None:
            return pb.Blob(same_as=serial)
        return None

    def _has_same_blob(self, oid: bytes, data: bytes, state: _CurrentState) -> bool:
        """Return whether the object still has the blob that the undone transaction wrote.

        The records of all blobs are identical, so the contents have to be compared. FileStorage does not compare
        them, and so loses newer changes when it undoes an older one.
        """
        if not may_have_blob(self._storage._crs_untransform_record_data(data)):
            return True
        whose = state.tid or state.blob
        return self._reader.blob_info(oid, self._tid) == (self._reader.blob_info(oid, whose) if whose else None)


def iter_undoable(cluster: Cluster, last: bytes, wanted: int) -> Iterator[Description]:
    """Yield the undoable transactions up to tid `last`, newest first, reading `wanted` per request."""
    before = next_tid(last)
    while before:
        count = max(1, min(wanted, PAGE_SIZE))
        call = Call("transaction_log", pb.TransactionLog(before=before, count=count, at_least=last))
        with zodb_errors():
            page = cluster.read(call, last).heads
        for head in page.transactions:
            if head.tid <= page.packed or head.status == b"p":
                return
            if head.status in (b"", b" "):
                yield describe(head)
        before = page.before


def describe(head: pb.CommittedTransaction) -> Description:
    extension: Description = {}
    if head.extension:
        with contextlib.suppress(Exception):  # the extension may use classes that cannot be imported here
            extension = dict(loads(head.extension))
    return {
        "id": encodebytes(head.tid).rstrip(),
        "time": TimeStamp(head.tid).timeTime(),
        "user_name": head.user,
        "description": head.description,
        "size": None,  # unknown without reading every record, but Substance D's Undo tab needs the key
        **extension,
    }


def parse_undo_id(transaction_id: bytes) -> bytes:
    """Return the tid for an `id` from `undoLog`, or for a plain tid. Raises UndoError for any other value."""
    if len(transaction_id) == 8:
        return transaction_id
    try:
        tid = decodebytes(transaction_id)
    except (binascii.Error, TypeError):
        tid = b""
    if len(tid) != 8:
        raise POSException.UndoError("Invalid transaction id")
    return tid
