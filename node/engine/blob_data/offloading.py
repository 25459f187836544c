"""The replicated state of blob offloading: which blobs are offloaded, and which offloader may offload more.

An offloaded blob keeps its number and its reference count, but has two rows instead of its chunks. The rows are
written by a log entry, so they are the same on every node. They are removed with the blob's last reference, which
each node does at its own pace.

    family      key                           value
    offloaded   "b" + number               -> epoch, oid and serial, which form the object's key
                "o" + epoch + oid + serial -> size and CRC32C
                "t"                        -> the number of offloaded blobs, and their total size
    meta        "cursor"                   -> the tid up to which the offloader has read, and its minimum size
                "tier"                     -> OffloadState; only in the default database

Only marks of the cluster's current epoch are applied. An object of an earlier epoch that has no row can therefore
never get one, which is what allows a sweep to delete the object.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterable, Iterator
from itertools import islice

from raftstorage.node.engine.blob_data.chunk_store import ChunkStore
from raftstorage.node.engine.reads.reader import Reader
from raftstorage.node.engine.schema import OFFLOADED_FORMAT, StoredBlob, blob_key, seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.bounded_scan import BoundedScan
from raftstorage.node.engine.store.kv import Change, prefix_end
from raftstorage.node.engine.types import Z64, ApplyResult
from raftstorage.proto import FIRST_PASS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import (
    EPOCH_LIMIT,
    MAX_MARKED_BLOBS,
    MAX_TEXT_CHARS,
    TOKEN_BYTES,
    BlobKey,
)

FAMILY = "offloaded"
FENCED = "another offloader has begun a later epoch"

_STATE_KEY, _CURSOR_KEY, _TOTALS_KEY = b"tier", b"cursor", b"t"
_BY_NUMBER, _BY_OBJECT = b"b", b"o"
_OBJECT = struct.Struct(">Q8s8s")
_CONTENT = struct.Struct(">QI")
_CURSOR = struct.Struct(">8sQ")
_TOTALS = struct.Struct(">QQ")


def find_defect(request: pb.Tier) -> str:
    """Return why a request that changes the state is malformed, or an empty string if it is well-formed."""
    action, mark = request.WhichOneof("action"), request.mark
    if action not in ("begin", "mark", "report", "confirm"):
        return "the request has no action that changes the state"
    needs_epoch = action != "confirm" and not request.report.halted
    if needs_epoch and not (0 < request.epoch < EPOCH_LIMIT and len(request.token) == TOKEN_BYTES):
        return f"the epoch must be between 1 and {EPOCH_LIMIT - 1}, and its token must have {TOKEN_BYTES} bytes"
    if max(len(request.begin), len(request.report.problem)) > MAX_TEXT_CHARS:
        return f"a location or problem may have at most {MAX_TEXT_CHARS} characters"
    if len(mark.blobs) > MAX_MARKED_BLOBS:
        return f"a request may mark at most {MAX_MARKED_BLOBS} blobs"
    if action == "mark" and (
        len(mark.cursor) != 8 or any(len(blob.oid) != 8 or len(blob.serial) != 8 for blob in mark.blobs)
    ):
        return "oids, serials and the cursor must have 8 bytes"
    return ""


class Offloading:
    """Applies the offloader's commands, and knows the object of each offloaded blob of one database.

    Attributes:
        folder: The part of an object key that identifies this database.
        cursor: The offloader has processed all transactions up to this tid.
        min_size: The size below which the offloader left blobs on the nodes.
        blobs: The number of offloaded blobs, including those of packed revisions that are not removed yet.
        total_bytes: The total size of those blobs.
    """

    def __init__(self, state: EngineState, reader: Reader, chunk_store: ChunkStore, folder: str) -> None:
        self._state = state
        self._reader = reader
        self._chunk_store = chunk_store
        self.folder = folder
        self.cursor, self.min_size = Z64, 0
        self.blobs = self.total_bytes = 0

    def reload(self) -> None:
        """Read the state from a newly opened store."""
        if not self._state.number:
            self._state.shared.offload_state = pb.OffloadState.FromString(self._read("meta", _STATE_KEY) or b"")
        self.cursor, self.min_size = _CURSOR.unpack(self._read("meta", _CURSOR_KEY) or bytes(_CURSOR.size))
        self.blobs, self.total_bytes = _TOTALS.unpack(self._read(FAMILY, _TOTALS_KEY) or bytes(_TOTALS.size))

    def _read(self, family: str, key: bytes) -> bytes | None:
        sealed = self._state.store.get(family, key)
        return None if sealed is None else unseal(family, key, sealed)

    @property
    def cluster_state(self) -> pb.OffloadState:
        """The cluster's epoch and the offloader's latest report. The caller must not modify the message."""
        return self._state.shared.offload_state

    # ---- applying ------------------------------------------------------------------------------------

    def apply(self, index: int, command: pb.OffloadCommand, changes: list[Change]) -> ApplyResult:
        request = command.request
        action = request.WhichOneof("action")
        if defect := find_defect(request):
            return ApplyResult(index, rejection=defect)
        if action == "confirm":
            return ApplyResult(index)
        if action != "mark" and self._state.number:
            return ApplyResult(index, rejection="only the default database accepts this request")
        if action == "begin" and request.epoch > self.cluster_state.epoch:
            self._begin_epoch(request, command.stamp, changes)
        elif not self._is_current(request) and not request.report.halted:
            return ApplyResult(index, rejection=FENCED)
        elif action == "report":
            self._record_report(request.report, command.stamp, changes)
        elif action == "mark":
            if request.mark.folder != self.folder:
                return ApplyResult(index, rejection="the blobs were copied for another database")
            self._mark(request.epoch, request.mark, changes)
        return ApplyResult(index)

    def _is_current(self, request: pb.Tier) -> bool:
        return (request.epoch, request.token) == (self.cluster_state.epoch, self.cluster_state.token)

    def _begin_epoch(self, request: pb.Tier, stamp: int, changes: list[Change]) -> None:
        before = self.cluster_state
        first_pass = 0 if self._state.supports_level(FIRST_PASS_LEVEL) else stamp
        after = pb.OffloadState(
            epoch=request.epoch,
            token=request.token,
            location=request.begin,
            reported_at=stamp,
            last_pass_at=before.last_pass_at or first_pass,
            last_sweep_at=before.last_sweep_at,
        )
        self._store_cluster_state(after, changes)

    def _record_report(self, report: pb.OffloaderReport, stamp: int, changes: list[Change]) -> None:
        after = pb.OffloadState()
        after.CopyFrom(self.cluster_state)
        after.reported_at, after.problem = stamp, report.problem
        after.halted = after.halted or report.halted
        if report.has_finished_pass:
            after.last_pass_at = stamp
        if report.has_finished_sweep:
            after.last_sweep_at = stamp
        self._store_cluster_state(after, changes)

    def _store_cluster_state(self, state: pb.OffloadState, changes: list[Change]) -> None:
        self._state.shared.offload_state = state
        changes.append(("meta", _STATE_KEY, seal(state.SerializeToString(deterministic=True))))

    def _mark(self, epoch: int, mark: pb.MarkOffloaded, changes: list[Change]) -> None:
        marked: set[int] = set()  # Two revisions can share a blob, and `changes` is not in the store yet.
        for each in mark.blobs:
            # Only visibility is the same on all nodes. Whether a packed revision is still on disk is not.
            blob = self._local_blob(each.oid, each.serial)
            if blob is None or blob.number in marked or (blob.size, blob.crc32c) != (each.size, each.crc32c):
                continue
            marked.add(blob.number)
            name = _OBJECT.pack(epoch, each.oid, each.serial)
            changes += [
                (FAMILY, _BY_NUMBER + blob_key(blob.number), seal(name)),
                (FAMILY, _BY_OBJECT + name, seal(_CONTENT.pack(blob.size, blob.crc32c))),
                *self._chunk_store.plan_deletion(blob.number, blob.size),
            ]
            self.blobs += 1
            self.total_bytes += blob.size
            self._state.data_bytes -= blob.size
            self._state.shared.wasted_bytes += blob.size
        if marked:
            self._state.shared.format = max(self._state.shared.format, OFFLOADED_FORMAT)
            changes.append(self._totals_change())
        self.cursor, self.min_size = min(mark.cursor, self._state.last_tid), mark.min_size
        changes.append(("meta", _CURSOR_KEY, seal(_CURSOR.pack(self.cursor, self.min_size))))

    def prefetch_marks(self, blobs: Iterable[pb.OffloadedBlob]) -> None:
        """Read what `_mark` will read for these blobs."""
        for each in blobs:
            if (blob := self._local_blob(each.oid, each.serial)) is not None:
                self._chunk_store.plan_deletion(blob.number, blob.size)

    def _totals_change(self) -> Change:
        return FAMILY, _TOTALS_KEY, seal(_TOTALS.pack(self.blobs, self.total_bytes))

    def remove(self, number: int, changes: list[Change]) -> None:
        """Remove the rows of a blob that has lost its last reference, if the blob is offloaded."""
        name = self.object_row(number)
        if name is None:
            return
        key = _BY_OBJECT + name
        size, _crc32c = _CONTENT.unpack(unseal(FAMILY, key, self._state.require(FAMILY, key)))
        self.blobs -= 1
        self.total_bytes -= size
        changes += [(FAMILY, _BY_NUMBER + blob_key(number), None), (FAMILY, key, None), self._totals_change()]

    # ---- reading -------------------------------------------------------------------------------------

    def object_row(self, number: int) -> bytes | None:
        """Return the encoded epoch, oid and serial of blob `number`, or None if the blob is not offloaded."""
        return self._read(FAMILY, _BY_NUMBER + blob_key(number)) if self.blobs else None

    def object_key(self, number: int) -> BlobKey | None:
        """Return the key of the object that holds blob `number`, or None if the blob is not offloaded."""
        name = self.object_row(number)
        return None if name is None else BlobKey(self.folder, *_OBJECT.unpack(name))

    def _local_blob(self, oid: bytes, serial: bytes) -> StoredBlob | None:
        header = self._reader.visible_header(oid + serial)
        blob = None if header is None else header.blob
        return blob if blob is not None and blob.number and self.object_row(blob.number) is None else None

    def has_local_blob(self, oid: bytes, serial: bytes) -> bool:
        """Return whether a revision is visible, and has a blob that is neither empty nor offloaded."""
        return self._local_blob(oid, serial) is not None

    def uses_object(self, key: BlobKey) -> bool:
        """Return whether the object holds a blob of this database."""
        return self._read(FAMILY, _object_row_key(key)) is not None

    def list_blobs(self, after: BlobKey | None, count: int) -> Generator[None, None, list[pb.OffloadedBlob]]:
        """Return up to `count` offloaded blobs whose object keys follow `after`, in the order of those keys.

        Yields at the end of a time slice, and between the steps that cross the rows of removed blobs.
        """
        start = _BY_OBJECT if after is None else _object_row_key(after) + b"\0"
        found: list[pb.OffloadedBlob] = []
        while start:
            scan = BoundedScan(self._state.store, FAMILY)
            for key, sealed in islice(scan.forward(start, prefix_end(_BY_OBJECT)), count - len(found)):
                epoch, oid, serial = _OBJECT.unpack(key[len(_BY_OBJECT) :])
                size, crc32c = _CONTENT.unpack(unseal(FAMILY, key, sealed))
                found.append(pb.OffloadedBlob(oid=oid, serial=serial, size=size, crc32c=crc32c, epoch=epoch))
                if self._state.time_budget.is_spent():
                    scan.paused_at = key + b"\0"
                    break
            if start := scan.paused_at:
                yield
        return found

    def replicated_items(self) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the family, key and value of the state other than the rows, for the digest."""
        for key in (_STATE_KEY, _CURSOR_KEY):
            if (value := self._read("meta", key)) is not None:
                yield "meta", key, value


def _object_row_key(key: BlobKey) -> bytes:
    return _BY_OBJECT + _OBJECT.pack(key.epoch, key.oid, key.serial)
