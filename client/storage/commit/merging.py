"""Merges a transaction's records with the committed revisions with which they conflict.

Conflicts are merged in the client, because only the client has the application's classes. `changes.py` stores
the merged records.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Mapping
from inspect import getattr_static
from operator import attrgetter
from typing import NamedTuple, Protocol

from raftstorage.client.cache import RecordCache
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.routing.payload import Record
from raftstorage.client.storage.errors import conflict_error, zodb_errors
from raftstorage.client.storage.history.undo import ConflictResolver
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.merging.bucket_merge import merging_for_undo
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.records import RecordClass, record_class
from raftstorage.proto.tids import Z64, next_tid

#: The record of the empty root that `ZODB.DB` and `open` create in a new database.
NEW_ROOT = (
    b"\x80\x03cpersistent.mapping\nPersistentMapping\nq\x00.\x80\x03}q\x01X\x04\x00\x00\x00dataq\x02}q\x03s."
)


class MergingStorage(ConflictResolver, Protocol):
    """The parts of `ClientStorage` that a merge uses."""

    cluster: Cluster
    cache: RecordCache


class Resolution(NamedTuple):
    """The record that replaces a conflicting record.

    Attributes:
        is_merged: False if only the record's base revision has changed, and not its data.
        original: The record from which a further merge of the object can start, if there is such a record.
    """

    record: Record
    is_merged: bool
    original: Record | None = None


def find_class(storage: MergingStorage, record: Record) -> RecordClass | None:
    """Return the class that a record names, or None for a deletion or an unreadable record."""
    return record_class(storage._crs_untransform_record_data(record.data)) if record.data else None


def has_resolver(storage: MergingStorage, record: Record) -> bool:
    """Return whether the class of a record can merge. This imports no module."""
    if (found := find_class(storage, record)) is None:
        return False
    try:
        cls = attrgetter(found.name)(sys.modules[found.module])  # the name of a nested class has dots
    except Exception:  # a module's `__getattr__` may raise anything, which must not replace the ConflictError
        return False
    return getattr_static(cls, "_p_resolveConflict", None) is not None  # bypasses a metaclass's `__getattr__`


class ConflictMerger:
    """Resolves the conflicts of one transaction. Its methods take the transaction's current `records`, by oid.

    Args:
        storage: Merges records, and loads committed revisions.
        checked: The oids that the transaction requires to be unchanged.
        restored: The oids of restored records, which replace any revision.
        undone: The oids whose records an undo has made.
    """

    def __init__(
        self,
        storage: MergingStorage,
        checked: Container[bytes],
        restored: Container[bytes],
        undone: Container[bytes],
    ) -> None:
        #: The conflicts of the latest vote, by oid, until they are resolved.
        self.open_conflicts: dict[bytes, pb.Failure] = {}
        #: The records that merges have replaced. A further merge starts from such a record, because its base is
        #: usually cached, whereas loading the base of the merged record would keep other commits waiting.
        self.originals: dict[bytes, Record] = {}
        self._storage = storage
        self._checked = checked
        self._restored = restored
        self._undone = undone
        self._creates_root: bool | None = None  # whether the root's record had no base at its first conflict

    def forget(self, oid: bytes) -> None:
        """Forget an object that the transaction no longer changes."""
        self.originals.pop(oid, None)
        self.open_conflicts.pop(oid, None)

    def resolve(self, failure: pb.Failure, records: Mapping[bytes, Record]) -> Resolution:
        """Return a record that is based on the committed revision. Raises ConflictError or ReadConflictError.

        As in FileStorage, an object that the cluster does not have is stored as a new object: it was removed by a
        pack, or is in the base of a DemoStorage.
        """
        record = self.originals.get(failure.oid) or records.get(failure.oid)
        if failure.reason == pb.READ_CONFLICT or record is None:
            self._storage.cluster.metrics.count_conflict("read")
            raise conflict_error(failure)
        if failure.oid in self._checked:  # the transaction also required that the object had not changed
            raise self.give_up(failure, records)
        committed = failure.serial or Z64
        if failure.oid in self._restored:
            return Resolution(record._replace(base_serial=committed), is_merged=False)
        base = record.base_serial or Z64
        if record.oid == Z64 and self._creates_root is None:
            self._creates_root = base == Z64
        if committed == Z64 != base:
            if record.no_data:
                raise POSException.POSKeyError(record.oid)  # there is nothing to delete
            return Resolution(record._replace(base_serial=Z64), is_merged=False)
        return self._merge_with_committed(record, failure, records)

    def _merge_with_committed(
        self, record: Record, failure: pb.Failure, records: Mapping[bytes, Record]
    ) -> Resolution:
        metrics = self._storage.cluster.metrics
        committed = failure.serial or Z64
        is_new_root = self._is_new_root(record)
        has_ancestor = (record.base_serial or Z64) != Z64 or is_new_root
        if not has_ancestor or record.no_data or record.blob is not None:  # deletions and blobs cannot be merged
            raise self.give_up(failure, records)
        theirs = failure.data or self._load_committed(failure)
        if not theirs:
            raise self.give_up(failure, records)
        if is_new_root:
            return Resolution(Record(record.oid, committed, theirs), is_merged=True)
        try:
            data = self._merge(record, committed, theirs)
        except POSException.ConflictError:
            metrics.count_conflict("write")
            raise
        metrics.count_conflict("resolved")
        return Resolution(Record(record.oid, committed, data), is_merged=True, original=record)

    def _is_new_root(self, record: Record) -> bool:
        """Return whether `record` is the empty root that the transaction creates, which yields to any other root.

        Two new objects with the same oid have no common ancestor to merge from. The empty root is an exception,
        because every process that finds no root creates one. A transaction that empties an existing root stores
        the same record, but must not be dropped in favor of the other change.
        """
        if record.oid != Z64 or not self._creates_root:
            return False
        return self._storage._crs_untransform_record_data(record.data) == NEW_ROOT

    def give_up(self, failure: pb.Failure, records: Mapping[bytes, Record]) -> Exception:
        """Count a write conflict that ends the transaction, and return the error to raise."""
        self._storage.cluster.metrics.count_conflict("write")
        data = records[failure.oid].data
        return conflict_error(failure, self._storage._crs_untransform_record_data(data) if data else None)

    def can_merge(self, oid: bytes, records: Mapping[bytes, Record]) -> bool:
        """Return whether an open conflict on `oid` might be merged. Returns True if the object has none.

        A vote stops at the first conflict that it cannot merge, so this tries the merge of any later conflict.
        It does so only if the base revision needs no request, so that an abort never waits for the cluster.
        """
        if (failure := self.open_conflicts.get(oid)) is None:
            return True
        if not failure.data:  # the object was deleted, or is too large for the leader's response
            return False
        storage = self._storage
        record = self.originals.get(oid) or records[oid]
        if storage.cluster.local_node is None and not storage.cache.has(oid, next_tid(record.base_serial or Z64)):
            return True
        try:
            self._merge(record, failure.serial, failure.data)
        except Exception:  # no error may replace the transaction's ConflictError
            return False
        return True

    def _merge(self, record: Record, committed: bytes, theirs: bytes) -> bytes:
        """Return the merge of `record` with the revision `committed`, or raise ConflictError."""
        with merging_for_undo(record.oid in self._undone):
            return self._storage.tryToResolveConflict(
                record.oid, committed, record.base_serial or Z64, record.data, theirs
            )

    def _load_committed(self, failure: pb.Failure) -> bytes:
        """Load a conflicting record that was too large for the leader's response.

        Returns b"" if the object was deleted.
        """
        request = pb.LoadSerial(oid=failure.oid, serial=failure.serial, at_least=failure.serial)
        try:
            with zodb_errors():
                return self._storage.cluster.read(Call("load_serial", request), failure.serial).record.data
        except POSException.POSKeyError:
            return b""
