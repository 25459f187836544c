"""Erases from the linked files everything but the chunks that blobs need.

Even a file whose blobs are all in use was a log segment, and so has old records and transaction metadata. It is
replaced with a copy that has only the chunks, at the same offsets, so that no row changes. Nothing is overwritten
in place, because Raft snapshots and clients share these files.

The rule: two separate reads must agree before a file is deleted or replaced. The scan of `kept` *lists* the chunks
to copy. The records and uploads *own* chunks, which are looked up by key, and must be intact in the durable copy.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Literal, NamedTuple

import google_crc32c
from raftstorage.node.engine.blob_data.chunk_store import ChunkStore
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles, scan_extents
from raftstorage.node.engine.schema import (
    FileExtent,
    StoredBlob,
    Upload,
    blob_key,
    read_file_extent,
    read_record_header,
    read_upload,
    upload_key,
)
from raftstorage.node.engine.store.blob_files import TEMPORARY_SUFFIX
from raftstorage.node.engine.store.kv import NAMED_FAMILIES, KeyValueStore
from raftstorage.node.engine.types import EngineError, EngineWriteError, ErasureStep
from raftstorage.node.engine.verify import scan_batches
from raftstorage.proto.util.files import BULK_SYNC_BYTES, sync, sync_directory
from raftstorage.proto.util.presence import exists

if TYPE_CHECKING:
    import sqlite3

SCAN_PHASE, COPY_PHASE = "finding blobs", "rewriting blob files"
#: Limits on the rows that a scan reads per step. A step holds the GIL for about a millisecond.
ROWS_PER_STEP, BYTES_PER_STEP = 200, 256 << 10
_READ_BYTES = 1 << 20
_SLOT_BYTES = 2

_Source = Literal["listed", "owned"]


class ChunkMismatch(Exception):
    """A copy would lack a chunk that a blob needs, so its file was left as it is."""


class _Families(NamedTuple):
    """The families of the default database, or of all named databases, whose keys begin with a slot."""

    records: str
    uploads: str
    kept: str
    slot_bytes: int


_ALL_DATABASES = (
    _Families("records", "uploads", "kept", 0),
    _Families(NAMED_FAMILIES["records"], NAMED_FAMILIES["uploads"], NAMED_FAMILIES["kept"], _SLOT_BYTES),
)


class _ExtentIndex:
    """The extents that each source has found, by file. They are on disk, so that memory does not grow."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        connection.executescript(
            """PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
            CREATE TABLE extents (
                source, file, start, length, crc32c, PRIMARY KEY (source, file, start, length, crc32c)
            ) WITHOUT ROWID"""
        )

    def add(self, source: _Source, extents: Iterable[FileExtent]) -> None:
        rows = [(source, *extent) for extent in extents]
        if rows:
            self._connection.executemany("INSERT OR IGNORE INTO extents VALUES (?, ?, ?, ?, ?)", rows)

    def list_extents(self, source: _Source, name: str) -> list[FileExtent]:
        query = "SELECT file, start, length, crc32c FROM extents WHERE source = ? AND file = ? ORDER BY start"
        return [FileExtent(*row) for row in self._connection.execute(query, (source, bytes.fromhex(name)))]


@contextmanager
def _open_index(path: Path) -> Iterator[_ExtentIndex]:
    try:
        import sqlite3  # Nothing else in a node needs it, and some builds of Python lack it.
    except ImportError as error:
        raise OSError(f"cannot list the blob chunks: this Python has no sqlite3 module ({error})") from error
    path.unlink(missing_ok=True)
    try:
        with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
            yield _ExtentIndex(connection)
    except sqlite3.Error as error:
        raise OSError(f"cannot use the temporary file {path}: {error}") from error
    finally:
        path.unlink(missing_ok=True)


class ChunkEraser:
    """Erases the linked files that have left the log. `spare_bytes` returns the free space above the reserve."""

    def __init__(self, store: KeyValueStore, linked_files: LinkedFiles, spare_bytes: Callable[[], int]) -> None:
        self._store = store
        self._files = store.blob_files
        self._linked_files = linked_files
        self._spare_bytes = spare_bytes

    def erase(self) -> Generator[ErasureStep, None, None]:
        """Yield after each step, which may run in another thread. Raises ChunkMismatch, EngineError or OSError."""
        # All entries in these files are applied, so from now on their chunks can only become fewer. Whatever is
        # owned during the second scan must therefore have been listed by the first.
        names = sorted(self._linked_files.list_files_outside_log(self._store))
        if not names:
            return
        with _open_index(self._files.path("extents").with_suffix(TEMPORARY_SUFFIX)) as index:
            for extents in scan_extents(self._store, ROWS_PER_STEP):
                index.add("listed", (extent for _key, extent in extents))
                yield ErasureStep(SCAN_PHASE)
            for families in _ALL_DATABASES:
                for owned in self._scan_owned_extents(families):
                    index.add("owned", owned)
                    yield ErasureStep(SCAN_PHASE)
            for name in names:
                if missed := set(index.list_extents("owned", name)) - set(index.list_extents("listed", name)):
                    raise ChunkMismatch(f"the scan of blob chunks has missed {self._describe(min(missed))}")
                yield ErasureStep(SCAN_PHASE)
            self._store.flush()  # The deletion of a chunk's row must be durable before its bytes are removed.
            for done, name in enumerate(names):
                listed, owned = index.list_extents("listed", name), index.list_extents("owned", name)
                yield from self._erase_file(name, listed, owned, ErasureStep(COPY_PHASE, done, len(names)))

    def _describe(self, extent: FileExtent) -> str:
        return f"the chunk at offset {extent.offset} of {self._files.path(extent.file.hex())}"

    # ---- the owners ----------------------------------------------------------------------------------

    def _scan_owned_extents(self, families: _Families) -> Iterator[list[FileExtent]]:
        """Yield the extents of all uploads and records, a few at a time.

        A blob passes only from an upload to a record, and from a record to a later revision. Both scans follow
        that order, so they cannot miss a blob that changes its owner meanwhile.
        """
        for family in (families.uploads, families.records):
            for batch in scan_batches(self._store, family, b"", ROWS_PER_STEP, BYTES_PER_STEP, _raise):
                for key, sealed in batch or ():
                    slot = key[: families.slot_bytes]
                    blob: StoredBlob | Upload | None = None
                    if family == families.records:
                        blob = read_record_header(key, sealed).blob
                    elif key.startswith(slot + upload_key(b"")):
                        blob = read_upload(key, sealed)
                    if blob is not None and blob.number:
                        yield from self._look_up_extents(families.kept, slot, blob.number, blob.size)
                yield []

    def _look_up_extents(self, family: str, slot: bytes, number: int, size: int) -> Iterator[list[FileExtent]]:
        """Yield a blob's dedicated file, or its linked chunks. Its other chunks are in the store, or offloaded."""
        chunks = [None, *range(-(-size // ChunkStore.blob_chunk_bytes))]
        for start in range(0, len(chunks), ROWS_PER_STEP):
            keys = [slot + blob_key(number, chunk) for chunk in chunks[start : start + ROWS_PER_STEP]]
            rows = zip(keys, self._store.get_many(family, keys), strict=True)
            yield [read_file_extent(key, sealed) for key, sealed in rows if sealed is not None]

    # ---- one file ------------------------------------------------------------------------------------

    def _erase_file(
        self, name: str, listed: list[FileExtent], owned: list[FileExtent], step: ErasureStep
    ) -> Iterator[ErasureStep]:
        if not (listed or owned):
            self._files.remove([name])
            yield step
            return
        try:
            original = self._files.path(name).open("rb", buffering=0)
        except FileNotFoundError:
            if name in self._files.sizes():
                raise
            return  # A reclamation has found the file unused.
        with original:
            size = os.fstat(original.fileno()).st_size
            for offset, length in _list_gaps(listed, size):
                if os.pread(original.fileno(), length, offset) != bytes(length):
                    yield from self._replace(name, original, listed, owned, step._replace(is_bulk=True))
                    break
                yield step
        yield step

    def _replace(
        self, name: str, original: IO[bytes], listed: list[FileExtent], owned: list[FileExtent], step: ErasureStep
    ) -> Iterator[ErasureStep]:
        path, found = self._files.path(name), os.fstat(original.fileno())
        # Some file systems have no holes, so the copy may take as much space as the original.
        while (missing_bytes := found.st_size - self._spare_bytes()) > 0:
            yield step._replace(missing_bytes=missing_bytes)
        temporary = path.with_suffix(TEMPORARY_SUFFIX)
        temporary.unlink(missing_ok=True)
        try:
            with temporary.open("xb+", buffering=0) as copy:
                os.fchmod(copy.fileno(), found.st_mode & 0o777)
                copy.truncate(found.st_size)
                for extents in _group_extents(listed):
                    copy_extents(original.fileno(), copy.fileno(), extents)
                    sync(copy.fileno())
                    yield step
                if hasattr(os, "posix_fadvise"):  # Check what the disk has, and not the page cache.
                    os.posix_fadvise(copy.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                # No blob may own a listed chunk any longer, but every check of the node reads it.
                for extents in _group_extents(sorted({*owned, *listed})):
                    self._check_extents(copy.fileno(), extents)
                    yield step
            if exists(path):  # A reclamation may have deleted the file between two steps.
                temporary.replace(path)
                sync_database_directory(path.parent)
        finally:
            temporary.unlink(missing_ok=True)

    def _check_extents(self, descriptor: int, extents: Iterable[FileExtent]) -> None:
        for extent in extents:
            data = os.pread(descriptor, extent.length, extent.offset)
            if len(data) != extent.length or google_crc32c.value(data) != extent.crc32c:
                raise ChunkMismatch(f"the copy of {self._describe(extent)} does not match its checksum")


def copy_extents(source: int, target: int, extents: Iterable[FileExtent]) -> None:
    """Copy the extents from one file descriptor to the same offsets of another. Raises OSError."""
    for extent in extents:
        data, offset = os.pread(source, extent.length, extent.offset), extent.offset
        while data:
            written = os.pwrite(target, data, offset)
            data = data[written:]
            offset += written


def sync_database_directory(directory: Path) -> None:
    """Sync the store's directory. Raises EngineWriteError, because a failure may have lost other changes too."""
    try:
        sync_directory(directory)
    except OSError as error:
        raise EngineWriteError(f"cannot sync {directory}: {error}") from error


def _list_gaps(extents: Iterable[FileExtent], size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each piece of a file that lies outside the sorted `extents`."""
    start = 0
    for end, length in [*((extent.offset, extent.length) for extent in extents), (size, 0)]:
        for offset in range(start, end, _READ_BYTES):
            yield offset, min(_READ_BYTES, end - offset)
        start = max(start, end + length)


def _group_extents(extents: Iterable[FileExtent]) -> Iterator[list[FileExtent]]:
    """Yield the extents in groups of about BULK_SYNC_BYTES."""
    group: list[FileExtent] = []
    size = 0
    for extent in extents:
        group.append(extent)
        size += extent.length
        if size >= BULK_SYNC_BYTES:
            yield group
            group, size = [], 0
    if group:
        yield group


def _raise(error: EngineError) -> None:
    raise error
