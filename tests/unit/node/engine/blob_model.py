"""A reference model of uploads and blobs that uses plain bytes, and strategies for blob commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import google_crc32c
from hypothesis import strategies as st
from raftstorage.node.engine.blob_data.blobs import MAX_EXPIRED_PER_COMMAND
from raftstorage.node.engine.types import ApplyResult
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import StoreEngine

UPLOADS = [b"upload %09d" % number for number in range(4)]
#: The blob chunk size in the test databases.
CHUNK = 4


def crc(data: bytes) -> int:
    return int(google_crc32c.value(data))


@dataclass
class ModelUpload:
    """An upload: its bytes, the arrival time of its latest chunk, and the log index of its first chunk."""

    data: bytes
    stamp: int
    number: int


class UploadsModel:
    """The part of `model.Model` that handles uploads and blobs."""

    index: int
    revisions: dict[bytes, list[Any]]

    def seen(self, oid: bytes) -> list[Any]:
        """Return the revisions that no pack has removed."""
        raise NotImplementedError

    def __init__(self) -> None:
        self.uploads: dict[bytes, ModelUpload] = {}
        #: The uploads claimed by fragments that may still be committed.
        self.claimed: frozenset[bytes] = frozenset()

    def blob_at(self, oid: bytes, serial: bytes) -> bytes | None:
        found = [each.blob for each in self.seen(oid) if each.serial == serial]
        return found[0] if found else None

    def blob_of(self, record: pb.NewRecord) -> bytes | None:
        """Return the blob that the record would get, or None if the blob is missing."""
        blob = record.blob
        if blob.same_as:
            return self.blob_at(record.oid, blob.same_as)
        if blob.size == blob.crc32c == 0:
            return b""
        up = self.uploads.get(blob.upload_id)
        return up.data if up is not None and (len(up.data), crc(up.data)) == (blob.size, blob.crc32c) else None

    def missing(self, transaction: pb.Transaction) -> bytes | None:
        taken: set[bytes] = set()
        for record in transaction.records:
            if not record.HasField("blob"):
                continue
            upload_id = record.blob.upload_id if self.blob_of(record) else b""
            if self.blob_of(record) is None or upload_id in taken:
                return record.oid
            taken |= {upload_id} - {b""}
        return None

    def take(self, record: pb.NewRecord) -> bytes | None:
        """Assign the blob to a record that is being committed."""
        if not record.HasField("blob"):
            return None
        found = self.blob_of(record)
        if found and not record.blob.same_as:
            del self.uploads[record.blob.upload_id]
        return found

    def chunk(self, command: pb.BlobCommand) -> tuple[str, ApplyResult]:
        data = command.data
        if len(command.upload_id) != 16 or not 0 < len(data) <= BLOB_CHUNK_BYTES:
            return "bad chunk", ApplyResult(self.index, rejection="?")
        up = self.uploads.get(command.upload_id, ModelUpload(b"", 0, self.index))
        if command.offset > len(up.data):
            return "gap", ApplyResult(self.index, rejection="?", uploaded_bytes=len(up.data))
        up.data += data[len(up.data) - command.offset :]
        up.stamp = command.stamp
        self.uploads[command.upload_id] = up
        return "chunk", ApplyResult(self.index, uploaded_bytes=len(up.data))

    def expire(self, command: pb.ExpireUploadsCommand) -> tuple[str, ApplyResult]:
        idle = sorted((up.stamp, up.number, name) for name, up in self.uploads.items() if up.stamp < command.stamp)
        for _stamp, _number, name in idle[:MAX_EXPIRED_PER_COMMAND]:
            del self.uploads[name]
        return f"expired {min(1, len(idle))}", ApplyResult(self.index)


def fits(record: pb.NewRecord) -> bool:
    if not record.HasField("blob"):
        return True
    lengths = (len(record.blob.upload_id), len(record.blob.same_as))
    return lengths in ((16, 0), (0, 8)) and not record.no_data and not record.more


@st.composite
def blob_commands(draw: st.DrawFn, model: UploadsModel) -> bytes:
    """Draw a blob command: usually a chunk that continues an upload, sometimes the expiry of uploads."""
    if draw(st.integers(0, 5)) == 5:
        expire = pb.ExpireUploadsCommand(stamp=draw(st.integers(0, 12)))
        return pb.Command(expire_uploads=expire).SerializeToString()
    name = draw(st.sampled_from(UPLOADS))
    size = len(model.uploads[name].data) if name in model.uploads else 0
    data = draw(st.binary(max_size=11))
    offset = max(0, size + draw(st.sampled_from([0] * 8 + [-1, -3, 1, 9, -len(data), -99])))
    bad = draw(st.integers(0, 20))
    chunk = pb.BlobCommand(upload_id=name if bad else b"bad", offset=offset, stamp=draw(st.integers(0, 12)))
    chunk.data = data if bad != 1 else bytes(BLOB_CHUNK_BYTES + 1)
    return pb.Command(blob=chunk).SerializeToString()


@st.composite
def blobs(draw: st.DrawFn, model: UploadsModel, record: pb.NewRecord) -> pb.Blob:
    """Draw a blob for `record`, usually one that exists."""
    earlier = [each.serial for each in model.revisions.get(record.oid, ()) if each.blob is not None]
    if earlier and draw(st.booleans()):
        return pb.Blob(same_as=draw(st.sampled_from(earlier)))
    flaw = draw(st.sampled_from([""] * 9 + ["size", "crc", "none", "both", "serial", "short"]))
    if flaw in ("none", "serial"):
        return pb.Blob(same_as=b"12345678" if flaw == "serial" else b"")
    name = draw(st.sampled_from(sorted(model.uploads) or UPLOADS))
    data = model.uploads[name].data if name in model.uploads else b""
    blob = pb.Blob(upload_id=name, size=len(data) + (flaw == "size"), crc32c=crc(data) ^ (flaw == "crc"))
    if flaw == "both":
        blob.same_as = b"12345678"
    elif flaw == "short":
        blob.upload_id = b"short"
    return blob


def check_blobs(engine: StoreEngine, model: UploadsModel) -> None:
    for name in UPLOADS:
        up = model.uploads.get(name) if name not in model.claimed else None
        assert engine.blobs.upload_size(name) == (None if up is None else len(up.data))
    stamps = [up.stamp for up in model.uploads.values()]
    if stamps:
        assert engine.blobs.has_stale_uploads(min(stamps) + 1)
    for oid, revisions in model.revisions.items():
        seen = [each.serial for each in model.seen(oid)]
        for each in revisions:
            if each.blob is None or each.serial not in seen:
                try:
                    engine.blobs.load_blob(oid, each.serial, 0, 9)
                except KeyError:
                    continue
                raise AssertionError(f"object {oid.hex()} has a blob that the model does not have")
            whole = (each.blob, len(each.blob), crc(each.blob))
            assert engine.blobs.load_blob(oid, each.serial, 0, 1 << 20) == whole
            has_one_chunk = 0 < len(each.blob) <= engine.chunk_store.blob_chunk_bytes
            assert engine.blobs.find_blob(oid, each.serial) == (whole if has_one_chunk else None)
            for start, count in ((1, 3), (CHUNK, CHUNK), (CHUNK - 1, 99), (len(each.blob), 5), (1 << 40, 1)):
                found = engine.blobs.load_blob(oid, each.serial, start, count)[0]
                assert found == each.blob[start : start + count]
