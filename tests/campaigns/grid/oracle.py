"""Compares what a storage holds with a FileStorage, and with the content that an operation has written."""

from __future__ import annotations

import hashlib
from contextlib import closing
from pathlib import Path

from ZODB.blob import is_blob_record
from ZODB.utils import u64

from tests.campaigns.grid.content import FIRST_PAGE_OID
from tests.campaigns.grid.sites import open_file_storage

#: A tid, an oid, and a digest of the record, its blob and its transaction's metadata.
Revision = tuple[bytes, bytes, bytes]


class WrongData(Exception):
    """The database holds something that no allowed outcome leaves."""


def require(condition: bool, fault: str) -> None:
    if not condition:
        raise WrongData(fault)


def describe_metadata(transaction) -> tuple[bytes, bytes, dict]:
    return transaction.user, transaction.description, transaction.extension


def list_revisions(storage, last_tid: bytes | None = None) -> list[Revision]:
    """Return the revisions up to `last_tid`, without those of the objects that the bystanders change."""
    revisions = []
    for transaction in storage.iterator(None, last_tid):
        metadata = repr(describe_metadata(transaction)).encode()
        for record in transaction:
            if u64(record.oid) < FIRST_PAGE_OID:
                continue
            digest = hashlib.blake2b(metadata + (record.data or b""), digest_size=16)
            if record.data and is_blob_record(record.data):
                digest.update(Path(storage.loadBlob(record.oid, transaction.tid)).read_bytes())
            revisions.append((transaction.tid, record.oid, digest.digest()))
    return sorted(revisions)


class Reference:
    """The revisions of the FileStorage in `directory`."""

    def __init__(self, directory: Path) -> None:
        with closing(open_file_storage(directory)) as storage:
            self.last_tid = storage.lastTransaction()
            self.revisions = list_revisions(storage)

    def require_equal(self, storage) -> None:
        found = list_revisions(storage, self.last_tid)
        require(found == self.revisions, f"{len(set(found) ^ set(self.revisions))} revisions differ")

    def require_prefix(self, storage) -> bool:
        """Require whole transactions from the start of the reference, and return whether those are all."""
        found = list_revisions(storage, self.last_tid)
        last_tid = found[-1][0] if found else b""
        require(found == [each for each in self.revisions if each[0] <= last_tid], "the copy is not a prefix")
        return found == self.revisions
