"""Temporary storage for the records that a transaction writes at savepoints."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from raftstorage.client.objects.changes.commit_plan import PendingRecord
from raftstorage.client.objects.mvcc import Snapshot
from raftstorage.client.zodb import POSException, blob
from raftstorage.client.zodb.wrappers.savepoint_blobs import BlobVersion

#: Savepoint records beyond this total size are moved from memory to a temporary file.
MAX_MEMORY_BYTES = 1 << 20


class _RecordLocation(NamedTuple):
    """The position of a record in the savepoint file. `blob` owns the blob's file, if any."""

    offset: int
    size: int
    serial: bytes
    blob: BlobVersion | None


class SavepointState(NamedTuple):
    """The contents of a `SavepointStore` at one savepoint. `new` and `implicit` are as in `TransactionChanges`."""

    end: int
    locations: dict[bytes, _RecordLocation]
    new: set[bytes]
    implicit: set[bytes]


class SavepointStore(Mapping[bytes, PendingRecord]):
    """The records written at savepoints, by oid. `load` falls back to the snapshot for other records."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._file = tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES, prefix="raftstorage-savepoint-")  # noqa: SIM115
        self._blobs: tempfile.TemporaryDirectory[str] | None = None
        self._blob_count = 0
        self._end = 0
        self._write_error: BaseException | None = None
        self._locations: dict[bytes, _RecordLocation] = {}
        self.new: set[bytes] = set()
        self.implicit: set[bytes] = set()

    def store(self, oid: bytes, serial: bytes, record: bytes, file: str | None) -> None:
        """Store a record. If `file` is given, that blob file is moved into the store."""
        self.require_intact()
        try:
            self._file.seek(self._end)
            self._file.write(record)
        except BaseException as error:  # A failed move from memory to disk loses the earlier records, too.
            self._write_error = error
            raise
        version = None if file is None else self._move_blob_file(file)
        self._end += len(record)
        self._locations[oid] = _RecordLocation(self._end - len(record), len(record), serial, version)

    def require_intact(self) -> None:
        """Raise StorageError if a write has failed, so that the store cannot be trusted."""
        if self._write_error is not None:
            raise POSException.StorageError(
                f"the transaction's temporary file could not be written: {self._write_error!r}. Abort the "
                "transaction, and check the free space in the temporary directory"
            ) from self._write_error

    def _move_blob_file(self, file: str) -> BlobVersion:
        if self._blobs is None:
            where = self._snapshot.storage.temporaryDirectory()
            self._blobs = tempfile.TemporaryDirectory(prefix="savepoints", dir=where)
        self._blob_count += 1
        path = str(Path(self._blobs.name, f"{self._blob_count}{blob.SAVEPOINT_SUFFIX}"))
        blob.rename_or_copy_blob(file, path, chmod=False)
        return BlobVersion(path)

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        location = self._locations.get(oid)
        if location is None:
            return self._snapshot.load(oid)
        self.require_intact()
        self._file.seek(location.offset)
        return self._file.read(location.size), location.serial

    def __getitem__(self, oid: bytes) -> PendingRecord:
        version = self._locations[oid].blob
        return PendingRecord(*self.load(oid), None if version is None else version.path)

    def __contains__(self, oid: object) -> bool:
        return oid in self._locations

    def __len__(self) -> int:
        return len(self._locations)

    @property
    def end(self) -> int:
        """The offset of the next record."""
        return self._end

    def list_oids_since(self, offset: int) -> list[bytes]:
        """Return the oids of the records that were stored since `end` had this value."""
        if self._end <= offset:
            return []
        return [oid for oid, location in self._locations.items() if location.offset >= offset]

    def blob_oids(self) -> list[bytes]:
        return [oid for oid, location in self._locations.items() if location.blob is not None]

    def loadBlob(self, oid: bytes, serial: bytes) -> str:  # noqa: N802
        location = self._locations.get(oid)
        if location is None or location.blob is None:
            return self._snapshot.loadBlob(oid, serial)
        return location.blob.path

    def openCommittedBlobFile(self, oid: bytes, serial: bytes, of: Any = None) -> Any:  # noqa: N802
        location = self._locations.get(oid)
        if location is None or location.blob is None:
            return self._snapshot.openCommittedBlobFile(oid, serial, of)
        path = location.blob.path
        return Path(path).open("rb") if of is None else blob.BlobFile(path, "r", of)

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the stored oids in sorted order."""
        return iter(sorted(self._locations))

    def state(self) -> SavepointState:
        return SavepointState(self._end, self._locations.copy(), self.new.copy(), self.implicit.copy())

    def rollback(self, state: SavepointState) -> None:
        self._end = state.end
        self._locations, self.new, self.implicit = state.locations.copy(), state.new.copy(), state.implicit.copy()

    def close(self) -> None:
        with suppress(OSError):  # closing writes buffered records, which are no longer needed
            self._file.close()
        if self._blobs is not None:
            self._blobs.cleanup()
