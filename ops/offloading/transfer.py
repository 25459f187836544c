"""Uploads of blobs to the blob store, and checks of their objects."""

from __future__ import annotations

from typing import IO

import google_crc32c
from raftstorage.ops.offloading.cluster import OffloadedBlob
from raftstorage.ops.supervision import report_progress
from raftstorage.proto.stores.interface import Missing, Store, Unavailable

COPY_BYTES = 1 << 20


def find_defect(store: Store, blob: OffloadedBlob) -> str:
    """Read a blob's whole object, and return how it differs from the blob, or "" if the object is intact."""
    size = checksum = 0
    try:
        for data in store.stream(str(blob.key)):
            size += len(data)
            checksum = google_crc32c.extend(checksum, data)
            report_progress()
    except Missing:
        return "is missing"
    if size != blob.size:
        return f"has {size} bytes instead of {blob.size}"
    return "" if checksum == blob.crc32c else "does not match its checksum"


def upload(store: Store, blob: OffloadedBlob, file: IO[bytes]) -> None:
    """Write a verified copy of a blob to its object, and read the object back.

    Raises Unavailable if the store does not return what was written, and other StoreErrors.
    """
    file.seek(0)
    with store.open_writer(str(blob.key), blob.size) as writer:
        while data := file.read(COPY_BYTES):
            writer.write(data)
            report_progress()
    if defect := find_defect(store, blob):
        raise Unavailable(f"{store.name}/{blob.key} {defect} right after it was written")
