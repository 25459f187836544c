"""`CommitPlan`: everything that a commit sends to the storage, fixed and checked before any of it is sent."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import Any, NamedTuple

from raftstorage.client.zodb import POSException
from raftstorage.proto.records import record_class, references_among


class PendingRecord(NamedTuple):
    """An uncommitted record, the serial of the revision that it replaces, and the path of its blob, if any."""

    data: bytes
    serial: bytes
    blob: str | None


class CommitPlan(NamedTuple):
    """The records and read checks of a commit."""

    #: The records by oid. After a savepoint, this mapping reads them from the savepoint file.
    records: Mapping[bytes, PendingRecord]
    #: The serials that must still be current, by oid. For an object in `records`, this forbids merging a conflict.
    checks: Mapping[bytes, bytes]
    #: The members from whose records all index changes can be recomputed after a conflict. The set is empty if an
    #: index or a collection was changed in any other way.
    replayable: Set[bytes] = frozenset()

    def require_no_references(self, unstored: Set[bytes], ignored: Set[bytes] = frozenset()) -> None:
        """Raise InvalidObjectReference if a record has a strong reference to a new object that is not stored.

        Args:
            unstored: The oids that the transaction has allocated, but will not store.
            ignored: The oids of records that will not be committed.
        """
        for oid, record in self.records.items() if unstored else ():
            if oid not in ignored and (missing := references_among(record.data, unstored)):
                named = record_class(record.data)
                raise POSException.InvalidObjectReference(
                    f"cannot commit: {named.dotted_name if named else 'object'} 0x{oid.hex()} refers to the new "
                    f"object 0x{missing[0].hex()}, which has no record. Nothing was stored. If the transaction "
                    "imported or copied objects, their source lacks that object: remove the reference to it"
                )

    def send(
        self,
        storage: Any,
        metadata: Any,
        on_conflict: Callable[[POSException.ConflictError, bytes], None] | None = None,
        on_blob: Callable[[bytes], None] = lambda oid: None,
    ) -> None:
        """Add the plan to the storage transaction `metadata`.

        Some storages report conflicts here, and others at the vote. Sending continues if `on_conflict` returns.
        `on_blob` is called just before the storage takes a blob's file.
        """
        records, checks = self.records, self.checks
        for oid in [*records, *(oid for oid in checks if oid not in records)]:
            try:
                if oid in checks:
                    storage.checkCurrentSerialInTransaction(oid, checks[oid], metadata)
                if (record := records.get(oid)) is None:
                    continue
                if record.blob is None:
                    storage.store(oid, record.serial, record.data, "", metadata)
                else:
                    on_blob(oid)
                    storage.storeBlob(oid, record.serial, record.data, record.blob, "", metadata)
            except POSException.ConflictError as error:
                if on_conflict is None:
                    raise
                on_conflict(error, oid)
