"""Helpers that upload and commit blobs in an engine."""

from __future__ import annotations

import os

from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, in_fragments, p64
from tests.support.engines import StoreEngine
from tests.unit.node.engine.blob_model import crc

UP, OTHER = b"U" * 16, b"V" * 16
DATA = os.urandom(2 * BLOB_CHUNK_BYTES + 1000)


def chunk(offset: int, data: bytes, upload_id: bytes = UP, stamp: int = 5) -> bytes:
    made = pb.BlobCommand(upload_id=upload_id, offset=offset, data=data, stamp=stamp)
    return pb.Command(blob=made).SerializeToString()


def upload(data: bytes, upload_id: bytes = UP, stamp: int = 5, size: int = BLOB_CHUNK_BYTES) -> list[bytes]:
    return [chunk(at, data[at : at + size], upload_id, stamp) for at in range(0, len(data), size)]


def expire(stamp: int) -> bytes:
    return pb.Command(expire_uploads=pb.ExpireUploadsCommand(stamp=stamp)).SerializeToString()


def with_blob(
    oid: int, data: bytes = DATA, base: int = 0, upload_id: bytes = UP, same_as: int = 0
) -> pb.Transaction:
    made = change(oid, base=base)
    if same_as:
        made.records[0].blob.same_as = p64(same_as)
    else:
        made.records[0].blob.CopyFrom(pb.Blob(upload_id=upload_id, size=len(data), crc32c=crc(data)))
    return made


def commit(tid: int, *parts: pb.Transaction) -> list[bytes]:
    return in_fragments(b"%016d" % tid, tid, *parts)


def blob_keys(engine: StoreEngine) -> set[int]:
    """Return the numbers of the blobs that have data in the store."""
    return {int.from_bytes(key[:8], "big") for key, _ in engine.state.store.scan("blobs", b"")}
