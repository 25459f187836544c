"""Converts a ZODB transaction's metadata to the header of a Transaction message."""

from __future__ import annotations

from typing import Any

from raftstorage.client.storage.errors import InvalidRequest
from raftstorage.client.zodb.records.pickles import dumps
from raftstorage.proto import MAX_METADATA_BYTES
from raftstorage.proto import storage_pb2 as pb


def as_bytes(text: str | bytes) -> bytes:
    return text.encode("utf-8") if isinstance(text, str) else bytes(text)


def extension_bytes(transaction: Any) -> bytes:
    """Return a transaction's pickled extension. Other storages' transactions may provide only the dictionary."""
    try:
        return bytes(transaction.extension_bytes)
    except AttributeError:
        extension = transaction.extension
        return dumps(extension) if extension else b""


def build_header(transaction: Any, tid: bytes | None, status: str | bytes) -> pb.Transaction:
    """Return a Transaction message with metadata but no records.

    Raises InvalidRequest if a metadata field is too long.
    """
    head = pb.Transaction()
    head.status = status.encode("latin-1") if isinstance(status, str) else bytes(status)  # as readers decode it
    extension = extension_bytes(transaction)
    if transaction.user or transaction.description or extension or tid:
        user, description = as_bytes(transaction.user), as_bytes(transaction.description)
        for name, text in (("user", user), ("description", description), ("extension", extension)):
            if len(text) > MAX_METADATA_BYTES:
                of = f"transaction {tid.hex()}: " if tid else ""
                raise InvalidRequest(f"{of}{name} is longer than {MAX_METADATA_BYTES} bytes")
        head.user, head.description, head.extension, head.tid = user, description, extension, tid or b""
    return head
