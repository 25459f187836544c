"""Helpers that compare a backup with the database it was made from."""

from __future__ import annotations

import hashlib
from typing import Any

from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.proto.records import references
from raftstorage.proto.tids import Z64, next_tid


def digest(storage: Any, tid: bytes) -> str:
    """Return a digest of all objects reachable from the root, as of a transaction."""
    total, seen, left = hashlib.sha256(), {Z64}, [Z64]
    while left:
        oid = left.pop()
        data, serial, _ = storage.loadBefore(oid, next_tid(tid))
        total.update(oid + serial + data)
        if b"blob" in data[:40]:
            with storage.openCommittedBlobFile(oid, serial) as file:
                total.update(file.read())
        for each in references(data):
            if each not in seen:
                seen.add(each)
                left.append(each)
    return total.hexdigest()


def check(location: str, known: dict[bytes, str]) -> set[bytes]:
    """Check and return the restorable points in time."""
    found = set()
    for tid, expected in known.items():
        try:
            storage = BackupStorage(location, at=tid)
        except NoSuchMoment:
            continue
        assert storage.lastTransaction() <= tid
        assert digest(storage, tid) == expected, tid.hex()
        storage.close()
        found.add(tid)
    return found
