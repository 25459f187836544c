"""The history of a storage, in a form in which two copies can be compared."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

from tests.campaigns.upgrades.clients import BLOB

#: A tid, an oid, and the checksum of the record and its blob.
Revision = tuple[bytes, bytes, bytes]


def list_revisions(storage) -> list[Revision]:
    revisions = []
    for transaction in storage.iterator():
        for record in transaction:
            data = record.data or b""
            if data.startswith(BLOB):
                data += Path(storage.loadBlob(record.oid, record.tid)).read_bytes()
            revisions.append((record.tid, record.oid, sha256(data).digest()))
    return sorted(revisions)
