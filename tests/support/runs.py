"""Restored transactions for tests of runs: as requests, and as the source of a copy."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import Any

from raftstorage.proto import storage_pb2 as pb
from ZODB.BaseStorage import DataRecord, TransactionRecord
from ZODB.utils import p64

from tests.support.wire import carrying, commit

BLOB_RECORD = b"\x80\x03cZODB.blob\nBlob\nq\x00.\x80\x03N."


def tid_of(number: int) -> bytes:
    return p64(1000 + number)


def restored(number: int, *blobs: bytes, **fields: Any) -> dict[str, Any]:
    """Return the fields of the Commit for a copy's transaction `number`, which counts from 1."""
    header = {"tid": tid_of(number), "predecessor": tid_of(number - 1) if number > 1 else b""}
    if blobs:
        return carrying(*blobs, **(header | fields))
    return commit(**(header | {"records": [pb.NewRecord(oid=p64(number), data=b"record")]} | fields))


def join(commits: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the fields of the Commit that has `commits` as one run."""
    return commits[-1] | {"run": pb.Run(commits=commits[:-1]).SerializeToString()}


class MockTransaction(TransactionRecord):
    """Writes the object `number`. Every tenth object is a blob."""

    def __init__(self, number: int) -> None:
        super().__init__(tid_of(number), " ", b"", b"", {})
        self.oid = p64(number)
        self.blob = b"" if number % 10 else b"blob %d" % number
        self.data = BLOB_RECORD if self.blob else b"record %d" % number

    def __iter__(self) -> Iterator[DataRecord]:
        yield DataRecord(self.oid, self.tid, self.data, None)


class MockSource:
    """A mock of the storage that is copied."""

    def __init__(self, count: int) -> None:
        self.history = [MockTransaction(number) for number in range(1, count + 1)]

    def iterator(self) -> list[MockTransaction]:
        return self.history

    def blob_of(self, record: DataRecord) -> io.BytesIO | None:
        blob = self.history[int.from_bytes(record.oid) - 1].blob
        return io.BytesIO(blob) if blob else None

    def describe(self) -> list[tuple[bytes, bytes, bytes, bytes]]:
        """Return what `describe_copy` returns for a complete copy."""
        return [(each.tid, each.oid, each.data, each.blob) for each in self.history]


def describe_copy(storage: Any) -> list[tuple[bytes, bytes, bytes, bytes]]:
    """Return the tid, the oid, the data and the blob of each record in a storage."""

    def read_blob(record: Any) -> bytes:
        if record.blob is None:
            return b""
        with storage.openCommittedBlobFile(record.oid, record.tid) as file:
            return bytes(file.read())

    storage.sync()
    records = (record for transaction in storage.iterator() for record in transaction)
    return [(each.tid, each.oid, each.data, read_blob(each)) for each in records]
