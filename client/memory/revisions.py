"""The committed data of an in-memory storage, and its packing."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from raftstorage.client.storage.history.snapshot_reader import NO_REVISION, ObjectRevision
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid


class Revision(NamedTuple):
    """One revision of an object.

    `data` is None if the object was deleted. After an undo, `data_tid` is the transaction whose data the revision
    restores. `file` is the revision's blob file, if any.
    """

    tid: bytes
    data: bytes | None
    data_tid: bytes = b""
    file: Path | None = None


class Transaction(NamedTuple):
    """A committed transaction: its metadata, and the revisions that it wrote, by oid."""

    header: pb.CommittedTransaction
    revisions: dict[bytes, Revision]

    def to_message(self) -> pb.CommittedTransaction:
        """Return the transaction as a protobuf message that includes its records."""
        message = pb.CommittedTransaction()
        message.CopyFrom(self.header)
        for oid, (_, data, repeats, file) in self.revisions.copy().items():  # a concurrent pack may remove entries
            blob = None if file is None else pb.Blob()
            message.records.add(oid=oid, data=data or b"", no_data=data is None, data_tid=repeats, blob=blob)
        return message


class RevisionStore:
    """All committed revisions, indexed by oid and by tid, oldest first. Also implements `UndoReader`."""

    def __init__(self) -> None:
        self.objects: dict[bytes, list[Revision]] = {}
        self.transactions: dict[bytes, Transaction] = {}
        self.last_tid = self.last_pack = Z64

    @property
    def end(self) -> bytes:
        return next_tid(self.last_tid)

    def add(self, transaction: Transaction) -> None:
        """Add the latest transaction. Calling this again completes a call that an exception interrupted."""
        tid = transaction.header.tid
        for oid, revision in transaction.revisions.items():
            if self.current(oid) is not revision:
                self.objects.setdefault(oid, []).append(revision)
        self.transactions[tid] = transaction
        self.last_tid = tid

    def find_before(self, oid: bytes, before: bytes) -> tuple[Revision | None, bytes | None]:
        """Return the latest revision before the tid `before`, and the next revision's tid. Either may be None."""
        later = None
        for revision in reversed(self.objects.get(oid, ())):
            if revision.tid < before:
                return revision, later
            later = revision.tid
        return None, later

    def current(self, oid: bytes) -> Revision | None:
        found = self.objects.get(oid)
        return found[-1] if found else None

    def find_exact(self, oid: bytes, tid: bytes) -> Revision | None:
        transaction = self.transactions.get(tid)
        return None if transaction is None else transaction.revisions.get(oid)

    def transactions_between(self, start: bytes, stop: bytes) -> list[Transaction]:
        """Return the transactions from tid `start` to tid `stop`, inclusive, oldest first."""
        found = []
        for tid, transaction in reversed(self.transactions.items()):
            if tid < start:
                break
            if tid <= stop:
                found.append(transaction)
        return found[::-1]

    # ---- UndoReader methods ------------------------------------------------------------------------------------

    def last_pack_tid(self) -> bytes:
        return self.last_pack

    def iter_transaction(self, tid: bytes, *, only_oids: bool = False) -> Iterator[pb.CommittedTransaction]:
        if (found := self.transactions.get(tid)) is not None:
            yield found.to_message()

    def iter_before(self, oids: Iterable[bytes], tid: bytes) -> Iterator[tuple[bytes, ObjectRevision]]:
        for oid in oids:
            found = self.find_before(oid, tid)[0]
            yield oid, NO_REVISION if found is None else ObjectRevision(found.data, found.tid)

    def blob_info(self, oid: bytes, serial: bytes) -> tuple[int, int] | None:
        found = self.find_exact(oid, serial)
        if found is None or found.file is None:
            return None
        data = found.file.read_bytes()
        return len(data), zlib.crc32(data)

    # ---- packing -----------------------------------------------------------------------------------------------

    def pack(self, until: bytes, references: Callable[[bytes], Iterable[bytes]], *, collect: bool) -> None:
        """Remove the revisions that were replaced at or before tid `until`.

        If `collect` is true, also remove the objects that have been unreachable since then.
        """
        until = min(until, self.last_tid)
        kept = {}
        for oid, revisions in self.objects.items():
            current = [revision for revision in revisions if revision.tid <= until][-1:]
            later = revisions[len(revisions) - sum(revision.tid > until for revision in revisions) :]
            kept[oid] = [revision for revision in current if revision.data is not None] + later
        if collect:
            reached = _find_reachable(kept, until, references)
            kept = {oid: revisions for oid, revisions in kept.items() if oid in reached}
        self.objects = {oid: revisions for oid, revisions in kept.items() if revisions}
        self.last_pack = max(self.last_pack, until)
        self._prune_transactions(until)

    def _prune_transactions(self, until: bytes) -> None:
        """Remove packed revisions from their transactions, then delete empty transactions and unused blobs."""
        old = {each.file for transaction in self.transactions.values() for each in transaction.revisions.values()}
        for tid, transaction in list(self.transactions.items()):
            if tid > until:
                break
            transaction.header.status = b"p"
            for oid, revision in list(transaction.revisions.items()):
                if revision not in self.objects.get(oid, ()):
                    del transaction.revisions[oid]
            if not transaction.revisions:
                del self.transactions[tid]
        kept = {each.file for revisions in self.objects.values() for each in revisions}
        for file in old - kept:
            if file is not None:
                file.unlink()


def _find_reachable(
    objects: dict[bytes, list[Revision]], until: bytes, references: Callable[[bytes], Iterable[bytes]]
) -> set[bytes]:
    """Return the oids reachable from the root or from any object that was changed after `until`."""
    pending = [Z64, *(oid for oid, revisions in objects.items() if revisions and revisions[-1].tid > until)]
    reached = set(pending)
    while pending:
        for revision in objects.get(pending.pop(), ()):
            new = set(references(revision.data) if revision.data is not None else ()) - reached
            reached |= new
            pending.extend(new)
    return reached
