"""Helpers that build the offloader's commands. A mark refers to revisions of object 1."""

from __future__ import annotations

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import DEFAULT_FOLDER

from tests.support.engine_commands import p64
from tests.unit.node.engine.blob_commands import DATA
from tests.unit.node.engine.blob_model import crc

TOKEN = b"T" * 16


def offload_command(epoch: int = 1, token: bytes = TOKEN, **action: object) -> bytes:
    request = pb.Tier(epoch=epoch, token=token, **action)  # type: ignore[arg-type]
    return pb.Command(offload=pb.OffloadCommand(request=request, stamp=7)).SerializeToString()


def mark(*tids: int, epoch: int = 1, token: bytes = TOKEN, data: bytes = DATA, folder: str = "") -> bytes:
    blobs = [pb.OffloadedBlob(oid=p64(1), serial=p64(tid), size=len(data), crc32c=crc(data)) for tid in tids]
    return offload_command(
        epoch, token, mark=pb.MarkOffloaded(folder=folder or DEFAULT_FOLDER, blobs=blobs, cursor=p64(10))
    )
