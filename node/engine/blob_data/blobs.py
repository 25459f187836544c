"""Blob uploads, which arrive in chunks before their transaction, and the blobs of committed records.

A commit copies no blob data: the record refers to the chunks that the upload stored. Only one transaction can use
an upload, and afterwards the upload id is free for reuse.

The fragments of a large transaction are applied before it is known whether the transaction will commit, so a
fragment only *claims* an upload. If the fragments are orphaned, the claim is void and is removed with their
records.

These decisions depend only on the log, so they are the same on every node. Each node chooses independently when to
remove the chunks of records that are no longer visible.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from pathlib import Path

import google_crc32c
from raftstorage.node.engine.blob_data.chunk_store import ChunkStore
from raftstorage.node.engine.blob_data.offloading import Offloading
from raftstorage.node.engine.reads.reader import Reader
from raftstorage.node.engine.schema import (
    UPLOAD_OVERHEAD_BYTES,
    RecordHeader,
    StoredBlob,
    Upload,
    blob_key,
    idle_key,
    read_idle_key,
    read_upload,
    seal,
    unseal,
    upload_key,
)
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change, scan_prefix
from raftstorage.node.engine.types import ApplyResult, CommandRejected, EngineError
from raftstorage.proto import BLOB_CHUNK_BYTES, DISCARD_UPLOADS_LEVEL, LARGE_CHUNK_BYTES, LARGE_CHUNKS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import BlobKey

#: Maximum number of uploads that one ExpireUploadsCommand removes. The longest idle uploads are removed first.
MAX_EXPIRED_PER_COMMAND = 100


class MissingUpload(CommandRejected):
    """The blob upload for a record is missing or incomplete. Do not reword the message: see `CommandRejected`."""

    def __init__(self, oid: bytes) -> None:
        super().__init__(f"the blob of object {oid.hex()} was not uploaded, or not whole")
        self.oid = oid


class Blobs:
    """Applies upload commands, assigns uploads to committed records, and reads blobs."""

    def __init__(
        self, state: EngineState, reader: Reader, chunk_store: ChunkStore, offloading: Offloading
    ) -> None:
        self._state = state
        self._offloading = offloading
        self._reader = reader
        self._chunk_store = chunk_store
        #: Reference counts by blob number, including changes that are not written yet. See `_adjust_refcount`.
        self.pending_refcounts: dict[int, int] = {}
        #: The size of the uploads that no record has claimed.
        self.upload_bytes = 0
        # An entry's number, and the uploads that the entry has changed. The store does not have these changes yet.
        self._staged_uploads: tuple[int, dict[bytes, Upload | None]] = (-1, {})
        # The `idle_key` of each upload, in order. A scan of the store would cross all finished uploads.
        self._idle_keys: list[bytes] = []

    def reload(self) -> None:
        """Discard the reference counts of the previous store, and measure the uploads of the new store."""
        self.pending_refcounts, self._staged_uploads = {}, (-1, {})
        self._idle_keys = [key for key, _sealed in scan_prefix(self._state.store, "uploads", b"t")]
        rows = scan_prefix(self._state.store, "uploads", upload_key(b"")) if self._idle_keys else ()
        self.upload_bytes = sum(_unclaimed_bytes(read_upload(*row)) for row in rows)

    # ---- uploads -------------------------------------------------------------------------------------

    @property
    def max_chunk_bytes(self) -> int:
        """The size of the largest chunk that every member accepts in a log entry."""
        return LARGE_CHUNK_BYTES if self._state.supports_level(LARGE_CHUNKS_LEVEL) else BLOB_CHUNK_BYTES

    def find_upload(self, upload_id: bytes) -> Upload | None:
        """Return the upload, or None if it does not exist or a transaction has claimed it."""
        key = upload_key(upload_id)
        sealed = self._state.store.get("uploads", key)
        if sealed is None:
            return None
        upload = read_upload(key, sealed)
        if upload.claimed_by and upload.claimed_by not in self._state.orphaned:
            return None
        return upload._replace(claimed_by=0)

    def upload_size(self, upload_id: bytes) -> int | None:
        """Return the number of bytes uploaded so far, or None if the upload is unknown or already claimed."""
        upload = self.find_upload(upload_id)
        return None if upload is None else upload.size

    def has_stale_uploads(self, stamp: int) -> bool:
        """Return whether any upload, claimed or not, has received no chunk since `stamp` (in milliseconds)."""
        return bool(self._idle_keys) and read_idle_key(self._idle_keys[0])[0] < stamp

    def apply_chunk(self, index: int, command: pb.BlobCommand, entry: bytes, changes: list[Change]) -> ApplyResult:
        """Append a chunk to an upload.

        Bytes that were already received are skipped, but a repeated chunk still marks the upload as active.
        `entry` is the serialized command as it is stored in the log.
        """
        upload_id, data = command.upload_id, command.data
        if len(upload_id) != 16 or not 0 < len(data) <= self.max_chunk_bytes:
            return ApplyResult(index, rejection="malformed blob chunk")
        upload = self.find_upload(upload_id) or Upload(index, 0, 0, 0)
        if command.offset > upload.size:
            return ApplyResult(
                index, rejection="the chunk starts beyond the end of the upload", uploaded_bytes=upload.size
            )
        if upload.size and self._chunk_store.dedicated_file(upload.number) is not None:
            return ApplyResult(index, rejection="the upload is already complete", uploaded_bytes=upload.size)
        data = data[upload.size - command.offset :]  # Usually nothing is skipped, and nothing is copied.
        after = Upload(
            upload.number,
            upload.size + len(data),
            int(google_crc32c.extend(upload.crc32c, data)),
            command.stamp,
        )
        changes += self._chunk_store.put_chunks(upload.number, upload.size, data, index, entry)
        self._replace_upload(upload_id, after, changes)
        return ApplyResult(index, uploaded_bytes=after.size)

    def apply_file(self, index: int, command: pb.BlobFileCommand, changes: list[Change]) -> ApplyResult:
        """Create a complete upload from a dedicated file that exists only on this node."""
        if len(command.upload_id) != 16 or len(command.file) != 16 or not command.size:
            return ApplyResult(index, rejection="malformed blob file command")
        if self.find_upload(command.upload_id) is not None:
            return ApplyResult(index, rejection="an upload with this id already exists")
        upload = Upload(index, command.size, command.crc32c, command.stamp)
        changes.append(self._chunk_store.put_file(index, command.file, command.size, command.crc32c))
        self._replace_upload(command.upload_id, upload, changes)
        return ApplyResult(index, uploaded_bytes=upload.size)

    def _replace_upload(self, upload_id: bytes, upload: Upload, changes: list[Change]) -> None:
        """Write the index entries of an upload id, replacing any that the id has."""
        self._remove_upload_id(upload_id, changes)
        self._store_upload(upload_id, upload, changes)
        key = idle_key(upload)
        changes.append(("uploads", key, seal(upload_id)))
        insort(self._idle_keys, key)

    def _remove_upload_id(self, upload_id: bytes, changes: list[Change]) -> None:
        """Remove the index entries of an upload id, but keep the uploaded chunks."""
        key = upload_key(upload_id)
        sealed = self._state.store.get("uploads", key)
        if sealed is not None:
            idle = idle_key(read_upload(key, sealed))
            changes.append(("uploads", idle, None))
            at = bisect_left(self._idle_keys, idle)
            if self._idle_keys[at : at + 1] == [idle]:  # One entry can both expire and discard an upload.
                del self._idle_keys[at]
            self._store_upload(upload_id, None, changes)

    def _store_upload(self, upload_id: bytes, upload: Upload | None, changes: list[Change]) -> None:
        """Write or delete the row of an upload, and update `upload_bytes`."""
        if self._staged_uploads[0] != self._state.entry_count:
            self._staged_uploads = self._state.entry_count, {}
        key, staged = upload_key(upload_id), self._staged_uploads[1]
        if key not in staged and (sealed := self._state.store.get("uploads", key)) is not None:
            staged[key] = read_upload(key, sealed)
        self.upload_bytes += _unclaimed_bytes(upload) - _unclaimed_bytes(staged.get(key))
        staged[key] = upload
        changes.append(("uploads", key, None if upload is None else upload.sealed()))

    def apply_expire(self, index: int, command: pb.ExpireUploadsCommand, changes: list[Change]) -> ApplyResult:
        for key in self._idle_keys[:MAX_EXPIRED_PER_COMMAND]:
            if read_idle_key(key)[0] >= command.stamp:
                break
            self._remove_upload(unseal("uploads", key, self._state.require("uploads", key)), changes)
        if self._state.supports_level(DISCARD_UPLOADS_LEVEL):
            for upload_id in dict.fromkeys(command.upload_ids):
                if self.find_upload(upload_id) is not None:
                    self._remove_upload(upload_id, changes)
        return ApplyResult(index)

    def _remove_upload(self, upload_id: bytes, changes: list[Change]) -> None:
        upload = self.find_upload(upload_id)
        if upload is not None:
            changes += self._chunk_store.plan_deletion(upload.number, upload.size)
            self._state.shared.wasted_bytes += upload.size
        self._remove_upload_id(upload_id, changes)

    # ---- assigning blobs to records ------------------------------------------------------------------

    def find_missing_upload(self, records: Iterable[pb.NewRecord]) -> bytes | None:
        """Return the oid of the first record whose upload is missing or incomplete, or None. Changes no state."""
        try:
            self.resolve_blobs(records)
        except MissingUpload as missing:
            return missing.oid
        return None

    def resolve_blobs(self, records: Iterable[pb.NewRecord]) -> dict[bytes, StoredBlob]:
        """Return the blob of each record that has one, by oid, without changing any state.

        Raises MissingUpload if a blob is missing or incomplete.
        """
        found: dict[bytes, StoredBlob] = {}
        claimed: set[bytes] = set()
        for record in records:
            if not record.HasField("blob"):
                continue
            blob = record.blob
            if blob.same_as:
                found[record.oid] = self._share_blob(record.oid, blob.same_as)
                continue
            if blob.size == 0 and blob.crc32c == 0:
                found[record.oid] = StoredBlob(blob.upload_id, 0, 0, 0)
                continue
            upload = self.find_upload(blob.upload_id)
            if upload is None or (upload.size, upload.crc32c) != (blob.size, blob.crc32c):
                raise MissingUpload(record.oid)
            if blob.upload_id in claimed:
                raise MissingUpload(record.oid)
            claimed.add(blob.upload_id)
            found[record.oid] = StoredBlob(blob.upload_id, upload.number, upload.size, upload.crc32c)
        return found

    def prefetch_claims(self, records: Iterable[pb.NewRecord]) -> None:
        """Read what resolving and claiming the records' blobs will read. Raises MissingUpload."""
        for blob in self.resolve_blobs(records).values():
            if blob.is_shared:
                self._state.store.get("blobs", blob_key(blob.number))

    def _share_blob(self, oid: bytes, serial: bytes) -> StoredBlob:
        blob = self._blob_at(oid, serial)
        if blob is None:
            raise MissingUpload(oid)
        return blob._replace(is_shared=True)

    def _blob_at(self, oid: bytes, serial: bytes) -> StoredBlob | None:
        header = self._reader.visible_header(oid + serial) if len(oid) == len(serial) == 8 else None
        return None if header is None else header.blob

    def claim(self, blob: StoredBlob, fragment: int, changes: list[Change]) -> None:
        """Assign a blob to a record.

        If `fragment` is 0, the assignment is permanent. Otherwise the claim is provisional, and `fragment` is the
        log index of the transaction's first fragment.
        """
        if not blob.number:
            return
        if blob.is_shared:
            self._adjust_refcount(blob, +1, changes)
            return
        if not fragment:
            self._remove_upload_id(blob.upload_id, changes)
            return
        upload = self.find_upload(blob.upload_id)
        if upload is None:
            raise AssertionError("an upload disappeared while it was being claimed")
        self._store_upload(blob.upload_id, upload._replace(claimed_by=fragment), changes)

    # ---- removal -------------------------------------------------------------------------------------

    def _adjust_refcount(self, blob: StoredBlob, difference: int, changes: list[Change]) -> bool:
        """Adjust the reference count of a blob. If it drops to zero, delete the blob and return False.

        The store holds a count only if it is greater than 1. `pending_refcounts` holds the count until `changes`
        is written, because one batch may adjust the same blob several times.
        """
        number, key = blob.number, blob_key(blob.number)
        count = self.pending_refcounts.get(number)
        if count is None:
            sealed = self._state.store.get("blobs", key)
            count = 1 if sealed is None else int.from_bytes(unseal("blobs", key, sealed), "big")
        count += difference
        self.pending_refcounts[number] = count
        if count <= 0:
            if self._offloading.object_row(number) is None:
                changes += self._chunk_store.plan_deletion(number, blob.size)
            self._offloading.remove(number, changes)
        else:
            changes.append(("blobs", key, seal(count.to_bytes(4, "big")) if count > 1 else None))
        return count > 0

    def release(self, header: RecordHeader, changes: list[Change]) -> int:
        """Release the blob of a record that a pack removes, and return the number of bytes freed on this node.

        The blob is deleted if no other record refers to it.
        """
        blob = header.blob
        if blob is None or not blob.number:
            return 0
        local_bytes = blob.size if self._offloading.object_row(blob.number) is None else 0
        return 0 if self._adjust_refcount(blob, -1, changes) else local_bytes

    def release_claim(self, header: RecordHeader, changes: list[Change]) -> None:
        """Release the blob of an orphaned record. An upload that the record claimed becomes available again."""
        blob = header.blob
        if blob is None or not blob.number:
            return
        if blob.is_shared:
            self._state.data_bytes -= self.release(header, changes)
            return
        self._state.data_bytes -= blob.size
        key = upload_key(blob.upload_id)
        sealed = self._state.store.get("uploads", key)
        if sealed is not None:
            upload = read_upload(key, sealed)
            if upload.number == blob.number and upload.claimed_by == header.first_fragment:
                self._store_upload(blob.upload_id, upload._replace(claimed_by=0), changes)

    # ---- reading -------------------------------------------------------------------------------------

    def load_blob(
        self, oid: bytes, serial: bytes, offset: int, max_bytes: int
    ) -> tuple[bytes | BlobKey, int, int]:
        """Return up to `max_bytes` of a revision's blob starting at `offset`, and the blob's size and CRC32C.

        If the bytes are in the blob store, the key of their object is returned in their place. Raises KeyError if
        the revision has no blob.
        """
        blob = self._blob_at(oid, serial)
        if blob is None:
            raise KeyError((oid, serial))
        stop = min(offset + max_bytes, blob.size)
        if offset < stop and (key := self._offloading.object_key(blob.number)) is not None:
            return key, blob.size, blob.crc32c
        return b"".join(self._read_range(blob.number, offset, stop)), blob.size, blob.crc32c

    def find_blob(self, oid: bytes, serial: bytes) -> tuple[Path | bytes, int, int] | None:
        """Return the dedicated file or the only chunk of a revision's blob, with its size and unverified CRC32C.

        Returns None for any other blob.
        """
        blob = self._blob_at(oid, serial)
        if blob is None or not blob.size:
            return None
        if (file := self._chunk_store.dedicated_file(blob.number)) is not None:
            return self._state.store.blob_files.path(file.file.hex()), blob.size, blob.crc32c
        if blob.size > self._chunk_store.blob_chunk_bytes or self._offloading.object_key(blob.number) is not None:
            return None
        return self._chunk_store.read_chunk(blob.number, 0), blob.size, blob.crc32c

    def _read_range(self, number: int, start: int, stop: int) -> Iterator[bytes]:
        """Yield the bytes of blob `number` from `start` up to `stop`, in pieces."""
        if start < stop and (file := self._chunk_store.dedicated_file(number)) is not None:
            yield self._chunk_store.read_range(file, start, stop - start)
            return
        size = self._chunk_store.blob_chunk_bytes
        while start < stop:
            chunk, at = divmod(start, size)
            piece = self._chunk_store.read_chunk(number, chunk)[at : at + stop - start]
            if not piece:
                raise EngineError(
                    f"blob chunk {blob_key(number, chunk).hex()} is corrupt: it is shorter than expected"
                )
            yield piece
            start += len(piece)


def _unclaimed_bytes(upload: Upload | None) -> int:
    return 0 if upload is None or upload.claimed_by else upload.size + UPLOAD_OVERHEAD_BYTES
