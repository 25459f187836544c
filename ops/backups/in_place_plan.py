"""Works out which records of a backup return a live database to a point in time.

The plan is the set of objects that existed at that point and differ now. Later commits can only add objects to
that set, so the plan is appended to a temporary file, in the form in which it will be sent.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import IO

from raftstorage.client.backup.external_sort import ExternalSorter
from raftstorage.client.backup.segment import BlobInfo, IndexEntry, Revision
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.calls.blobs import SmallUpload
from raftstorage.client.cluster.calls.joint import Participant
from raftstorage.client.errors import RequestRefused
from raftstorage.client.routing.payload import (
    BLOB_OVERHEAD_BYTES,
    RECORD_OVERHEAD_BYTES,
    LargeBody,
    Record,
    SpooledParts,
)
from raftstorage.client.storage.blob_staging import BlobCopier
from raftstorage.client.storage.errors import record_too_large
from raftstorage.client.storage.history.in_place import RESTORE_MARK
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.storage.history.transaction_reader import TransactionReader, fill_large_records
from raftstorage.client.zodb.pickles import dumps
from raftstorage.node.diagnostics.status import class_name
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.compaction import Slice, collected_objects, entries_by_object
from raftstorage.ops.backups.gc_mark import has_backup_mark
from raftstorage.ops.backups.restore import download_blob
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

#: The plan counts objects by class for at most this many classes.
MAX_COUNTED_CLASSES = 1000
#: Small blob uploads that may be unconfirmed.
MAX_PENDING_UPLOADS = 256
_DIGEST_BYTES = 16
#: A revision to read from the backup: its tid, the offset and size of its frame, its offset in the frame, its oid,
#: and the digest of the object's current record or zeros. Sorted candidates are in file order.
_CANDIDATE = Struct(f">8sQII8s{_DIGEST_BYTES}s")
_OID_PAGE_BITS = 10


class PlanOutdated(Exception):
    """A pack or a rollback has invalidated the plan. Nothing was changed."""


class _OidSet:
    """A set of oids that needs about one bit for each of many adjacent oids."""

    def __init__(self) -> None:
        self._pages: dict[int, int] = {}

    def add(self, oid: bytes) -> None:
        page, bit = divmod(int.from_bytes(oid), 1 << _OID_PAGE_BITS)
        self._pages[page] = self._pages.get(page, 0) | 1 << bit

    def __contains__(self, oid: bytes) -> bool:
        page, bit = divmod(int.from_bytes(oid), 1 << _OID_PAGE_BITS)
        return bool(self._pages.get(page, 0) >> bit & 1)


class RestorePlan:
    """The changes that return the database `target` to the state `source`, which must be its ancestor.

    Only `stage_blobs` writes to the cluster, and what it writes is invisible. The methods raise PlanOutdated, and
    BackupError or RecordTooLarge if the changes do not fit into one transaction.

    Attributes:
        saved_tid: The last transaction of the state to return to.
        last_tid: The transaction of `target` up to which the plan is complete.
        objects: The number of objects to write.
        classes: That number by class name.
        record_bytes: The size of their records.
        blobs: How many of the objects have a blob.
        blob_bytes: The size of those blobs.
        newer_objects: The number of objects that did not exist at the point in time. They are left as they are.
        is_referenced: Whether the database or its backup has the keep-garbage mark.
    """

    def __init__(self, source: RestorePoint, target: Cluster) -> None:
        self.source = source
        self.target = target
        self.saved_tid = source.archive.last_transaction(source.point)
        self._epoch = target.invalidations.accepted_epoch
        self.last_tid = target.read_point()
        self.objects = self.record_bytes = self.blobs = self.blob_bytes = self.newer_objects = 0
        self.classes: Counter[str] = Counter()
        self.is_referenced = gc_marker.is_or_was_marked(target) or has_backup_mark(source.archive)
        self._chain = source.archive.manifest.restore_chain(source.point)
        self._has_new_chain = False
        self._pack_version = b""
        self._settled = _OidSet()  # objects whose later changes do not affect the plan
        self._parts = SpooledParts()
        self._unstaged_blobs = ExternalSorter(_CANDIDATE.size)
        self.copier = BlobCopier(target, self)

    def compare(self, on_object: Callable[[], object] = lambda: None) -> None:
        """Compare all objects of the database with the backup. Call this once, before the other methods."""
        self._add_records(self._find_differences(on_object))

    def catch_up(self) -> int:
        """Extend the plan to the latest transaction, and return the number of objects that this has added."""
        before, latest = self.objects, self.target.read_point()
        self._add_records(self._find_changes(latest))
        self.last_tid = latest
        self._read_page(Z64, max_bytes=1)  # a pack may have hidden some of the changes
        return self.objects - before

    def stage_blobs(self) -> None:
        """Upload the plan's blobs, except those that the database still has in its history."""
        candidates, self._unstaged_blobs = self._unstaged_blobs, ExternalSorter(_CANDIDATE.size)
        reader = SnapshotReader(self.target, self.last_tid)
        pending: deque[SmallUpload] = deque()
        for candidate in candidates:
            tid, revision, _ = self._load(candidate)
            info = _blob_info(revision)
            blob, upload = pb.Blob(same_as=tid, size=info.size, crc32c=info.crc32c), None
            if reader.blob_info(revision.oid, tid) != (info.size, info.crc32c):
                blob, upload = self.copier.upload_blob(revision) or (blob, None)
            if upload is not None:
                pending.append(upload)
            if len(pending) > MAX_PENDING_UPLOADS:
                pending.popleft().wait()
            self._parts.add(Record(revision.oid, data=revision.data or b"", blob=blob))
        for each in pending:
            each.wait()

    def blob_of(self, revision: Revision) -> IO[bytes]:
        """Download a revision's blob for `BlobCopier`."""
        return download_blob(self.source.archive, _blob_info(revision))

    def build_commit(self, description: str) -> Participant:
        """Return the commit, which succeeds only if the database is still as the plan has seen it."""
        self.stage_blobs()
        self._parts.flush()
        planned_on = pb.InPlaceRestore(last_tid=self.last_tid, pack_version=self._pack_version)
        header = pb.Transaction(
            description=description.encode(), extension=dumps({RESTORE_MARK: True}), in_place=planned_on
        ).SerializeToString()
        body = LargeBody(header, self._parts, self.record_bytes) if self.objects else header
        return Participant(self.target, os.urandom(16), body, "", self._epoch)

    # ---- reading the database ------------------------------------------------------------------------

    def _read_page(self, start: bytes, max_bytes: int = 0) -> pb.CurrentPage:
        """Read current records. Each page can come from another replica, and all must have seen the same packs."""
        if self._epoch != self.target.invalidations.accepted_epoch:
            raise PlanOutdated
        tid = self.last_tid
        request = pb.CurrentRecords(
            start=start, before=next_tid(tid), max_bytes=max_bytes, at_least=tid, leaves_large=True
        )
        try:
            page = self.target.read(Call("current_records", request), tid).current
        except RequestRefused as refused:
            if refused.reason != pb.PACKED:
                raise
            raise PlanOutdated from None
        self._pack_version = self._pack_version or page.pack_version
        if page.pack_version != self._pack_version:
            raise PlanOutdated
        return page

    def _current_records(self, on_object: Callable[[], object]) -> Iterator[pb.FoundRecord]:
        start = Z64
        while start:
            page = self._read_page(start)
            for each in page.records:
                on_object()
                yield each
            start = page.next

    def _find_differences(self, on_object: Callable[[], object]) -> Iterator[bytes]:
        """Merge the backup's index with the current records, both in oid order, and yield the candidates."""
        records = self._current_records(on_object)
        current = next(records, None)
        for entry in self._saved_objects():
            while current is not None and current.oid < entry.oid:
                self._add_newer_object(current.oid)
                current = next(records, None)
            if current is None or current.oid != entry.oid:
                yield _candidate(entry)
                continue
            if current.record.serial != entry.tid:
                if not fill_large_records(self.target, [(current, current.record, current.record.serial)]):
                    raise PlanOutdated
                yield _candidate(entry, _digest(current.record.data))
            current = next(records, None)
        while current is not None:
            self._add_newer_object(current.oid)
            current = next(records, None)

    def _find_changes(self, latest: bytes) -> Iterator[bytes]:
        """Yield the candidates for the objects that were changed after `last_tid`, up to `latest`."""
        reader = TransactionReader(self.target, latest, on_pack="continue")
        for page in reader.pages(next_tid(self.last_tid), latest, only_oids=True):
            for oid in (record.oid for each in page.transactions for record in each.records):
                if oid in self._settled:
                    continue
                entry = self._find_in_backup(oid)
                if entry is None or entry.deleted:
                    self._add_newer_object(oid)
                else:
                    self._settled.add(oid)
                    yield _candidate(entry)

    def _add_newer_object(self, oid: bytes) -> None:
        self._settled.add(oid)
        self.newer_objects += 1

    # ---- reading the backup --------------------------------------------------------------------------

    def _use_new_chain(self, error: BackupError) -> None:
        """Switch to the segments with which a running backup has replaced the chain, or raise `error`."""
        _, archive, point = self.source
        if not archive.was_replaced(self._chain, point):
            raise error
        self._chain, self._has_new_chain = archive.manifest.restore_chain(point), True

    def _saved_objects(self) -> Iterator[IndexEntry]:
        """Yield the revision of each object that existed at the point in time, in oid order."""
        last = b""
        while True:
            try:
                for entry in self._read_saved_objects():
                    if entry.oid > last:
                        last = entry.oid
                        yield entry
                return
            except DAMAGE_ERRORS as error:
                self._use_new_chain(error)

    def _read_saved_objects(self) -> Iterator[IndexEntry]:
        _, archive, point = self.source
        slices = [Slice.of(part) for part in self._chain]
        collected = collected_objects(archive, slices, point, includes_final_packs=False)
        garbage = None if archive.manifest.packed == Z64 else next(collected, None)
        for oid, entries in entries_by_object(archive, slices, point):
            entry = max(entries)
            while garbage is not None and garbage[0] < oid:
                garbage = next(collected, None)
            if garbage is not None and garbage[0] == oid and entry.tid <= garbage[1]:
                self._settled.add(oid)
            elif not entry.deleted:
                yield entry

    def _find_in_backup(self, oid: bytes) -> IndexEntry | None:
        _, archive, point = self.source
        while True:
            try:
                found = (archive.segment(part).find(oid, next_tid(point)) for part in reversed(self._chain))
                return next(filter(None, found), None)
            except DAMAGE_ERRORS as error:
                self._use_new_chain(error)

    def _load(self, candidate: bytes) -> tuple[bytes, Revision, bytes]:
        """Return a candidate's tid, its revision, and the digest of the current record."""
        tid, frame, size, offset, oid, digest = _CANDIDATE.unpack(candidate)
        entry: IndexEntry | None = IndexEntry(oid, tid, frame, size, offset, deleted=False)
        while True:
            if self._has_new_chain:  # the candidate's offsets may be those of a replaced segment
                entry = self._find_in_backup(oid)
            if entry is None or entry.tid != tid:
                raise BackupError("the backup was pruned during the restore. Nothing was changed. Run it again")
            try:
                segment = self.source.archive.segment(next(part for part in self._chain if tid <= part.last))
                return tid, segment.load(entry), digest
            except DAMAGE_ERRORS as error:
                self._use_new_chain(error)

    def _add_records(self, candidates: Iterable[bytes]) -> None:
        in_file_order = ExternalSorter(_CANDIDATE.size)
        for candidate in candidates:
            in_file_order.add(candidate)
            in_file_order.spill_if_full()
        for candidate in in_file_order:
            _, (oid, saved, _, blob), current_digest = self._load(candidate)
            data = saved or b""
            if oid == Z64 and self.is_referenced and not gc_marker.is_marked_root(data):
                data = gc_marker.add_mark(data) or data  # older clients look for the mark only in the root
            if blob is not None:
                self._count(oid, data, blob)
                self._unstaged_blobs.add(candidate)
                self._unstaged_blobs.spill_if_full()
            elif _digest(data) != current_digest:
                self._count(oid, data, None)
                self._parts.add(Record(oid, data=data))

    def _count(self, oid: bytes, data: bytes, blob: BlobInfo | None) -> None:
        """Record that the plan writes an object, and check the cluster's limits."""
        self._settled.add(oid)
        self.objects += 1
        self.record_bytes += len(data)
        if blob is not None:
            self.blobs += 1
            self.blob_bytes += blob.size
        name = class_name(data) or "?"
        self.classes[name if name in self.classes or len(self.classes) < MAX_COUNTED_CLASSES else "?"] += 1
        limits = self.target.limits
        if len(data) > limits.max_record_bytes:
            raise record_too_large(oid, len(data), limits.max_record_bytes)
        size = self.record_bytes + self.objects * RECORD_OVERHEAD_BYTES + self.blobs * BLOB_OVERHEAD_BYTES
        if size > limits.max_transaction_bytes:
            raise BackupError(
                f"cannot restore {self.target.location} in place: the changes exceed the limit of "
                f"{limits.max_transaction_bytes:,} bytes for one transaction. Nothing was changed. Raise "
                "--max-transaction-bytes on the nodes, or restore into an empty database"
            )


def _candidate(entry: IndexEntry, current_digest: bytes = b"") -> bytes:
    return _CANDIDATE.pack(entry.tid, entry.frame, entry.size, entry.offset, entry.oid, current_digest)


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest()


def _blob_info(revision: Revision) -> BlobInfo:
    if revision.blob is None:
        raise AssertionError("the revision has no blob")
    return revision.blob
