"""Persists the record cache across restarts in an SQLite file, which is discarded if it fails any check.

The file holds the cluster id, the tid at which its records were current, and checksums of this metadata and of
each record. Older revisions are not saved, because no snapshot in a later process reads them. A save writes only
the differences, in one transaction, so a crash leaves the previous contents intact. Problems with the file are
logged and the cache starts empty; the application never sees an error.

The cache may change during a save. This is safe because the revision that was current at the saved tid is fixed:
the cache has received all invalidations up to that tid, and later changes have higher tids. A record that is added
or evicted during a save may or may not be written, and the next save checks that record again.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import google_crc32c
from raftstorage.client.accounts import inherit_owner, make_directory
from raftstorage.client.cache.memory import RecordCache, Revision
from raftstorage.client.locks import FileLock
from raftstorage.proto.util.files import open_or_create
from raftstorage.proto.util.presence import exists

log = logging.getLogger(__name__)

FORMAT = "3"
_LOCK_TIMEOUT_SECONDS = 5.0
_SQLITE_HEADER = b"SQLite format 3\0"
#: SQLite's application id, and its offset in the header. It identifies a cache file whose tables are unreadable.
_APPLICATION_ID, _APPLICATION_ID_OFFSET = b"RSrc", 68
#: With the reserved bytes that follow it, the application id also identifies a file whose first bytes are corrupt.
_SIGNATURE = _APPLICATION_ID + bytes(20)
_SCHEMA = """
    DROP TABLE IF EXISTS meta;
    DROP TABLE IF EXISTS record;
    CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
    CREATE TABLE record (
        oid INTEGER PRIMARY KEY, serial BLOB NOT NULL, crc32c INTEGER NOT NULL, data BLOB NOT NULL
    )
"""


class CacheOrigin(NamedTuple):
    """The source of a cache file's records.

    Holds the cluster id, the tid at which the records were current, and the database's timeline id, if any.
    """

    database_id: str
    tid: bytes
    timeline: str = ""


class CacheFileError(Exception):
    """The cache file is corrupt or was written by another process."""


#: What a corrupt file can raise. Its schema may give any column any type, its lengths may exceed all memory, and
#: SQLite's error messages quote its bytes, which may not be UTF-8.
_CONTENT_ERRORS = (
    CacheFileError,
    sqlite3.Error,
    ValueError,
    TypeError,
    AttributeError,
    OverflowError,
    MemoryError,
)
_FILE_ERRORS = (*_CONTENT_ERRORS, OSError)


class _Metadata(NamedTuple):
    """The cache file's metadata. The field names are keys in the `meta` table.

    Attributes:
        cluster_id: The database id, followed by "/" and the timeline id if there is one.
        known: The tid at which the records were current.
        records: The sum of the records' checksums, which detects records left from an earlier save.
        order: The concatenated oids, least used first. May be empty.
        epoch: See `CacheFile`. Older releases ignore it, so the checksum omits it. A wrong id empties the cache.
    """

    cluster_id: str
    known: bytes
    records: int
    order: bytes
    epoch: bytes = b""

    def checksum(self) -> int:
        """Return the checksum of the metadata.

        It matters most for `known`: if that tid were too high, replaced records would be treated as current.
        """
        parts = (self.known, self.records, self.cluster_id.encode(), self.order)
        return int(google_crc32c.value(b"%b%d %b %b" % parts))


class CacheFile:
    """The file that persists one record cache. It is locked by one process, and is not thread-safe."""

    def __init__(self, path: Path, lock: FileLock) -> None:
        self._path = path
        self._lock = lock
        #: The loaded records' epoch, which tells equal tids apart. See `ClientHistory.describe_epoch`.
        self.epoch = b""
        #: The checksum of the metadata in the file, or None if the next save must write everything.
        self._saved_checksum: int | None = None

    @classmethod
    def open(cls, path: Path) -> CacheFile | None:
        """Lock the cache file.

        Logs a warning and returns None if another process holds the lock, the lock file cannot be created, or
        `path` names a file of another kind.
        """
        try:
            path = path.absolute()  # the process may change its working directory
            make_directory(path.parent)
            lock = FileLock.try_acquire(Path(f"{path}.lock"))
        except OSError as error:
            log.warning("persistent cache disabled: %s", error)
            return None
        if lock is None:
            log.warning("persistent cache disabled: another process is using the cache file %s", path)
            return None
        if _is_foreign(path):
            lock.release()
            log.warning("persistent cache disabled: %s is not a cache file. Use another path, or delete it", path)
            return None
        return cls(path, lock)

    def close(self) -> None:
        """Release the lock on the file."""
        self._lock.release()

    def load(self, cache: RecordCache) -> CacheOrigin | None:
        """Load the file into an empty `cache`, and return the origin of the records.

        Returns None, leaving `cache` unchanged, if the file is missing or unusable.
        """
        if not exists(self._path):
            return None
        try:
            with closing(self._connect()) as database:
                metadata = _read_metadata(database)
                contents = _read_records(database, metadata)
        except _FILE_ERRORS as error:
            log.warning("discarding the unusable cache file %s: %s", self._path, error)
            with suppress(OSError):  # the next save will fail too, and log the error
                self._remove()
            return None
        cache.restore(metadata.known, contents)
        self._saved_checksum = metadata.checksum()
        database_id, _, timeline = metadata.cluster_id.partition("/")
        self.epoch = metadata.epoch
        return CacheOrigin(database_id, metadata.known, timeline)

    def save(
        self,
        cache: RecordCache,
        database_id: str,
        timeline: str = "",
        describe_epoch: Callable[[bytes], bytes] = lambda tid: b"",
        *,
        final: bool = False,
    ) -> bool:
        """Write the changes in `cache` since the last load or save. On an error, log it and return False.

        Pass `final=True` for the last save. The usage order of the records is then saved too.
        """
        known, dirty = cache.take_dirty()
        origin = f"{database_id}/{timeline}" if timeline else database_id
        metadata = _Metadata(
            origin, known, 0, b"".join(cache.oids_by_usage()) if final else b"", describe_epoch(known)
        )
        try:
            try:
                self._write(metadata, cache, dirty)
            except _CONTENT_ERRORS:
                self._remove()  # the file is corrupt, or another process wrote to it
                self._write(metadata, cache, None)
        except _FILE_ERRORS as error:
            log.warning("failed to save the cache file %s: %s", self._path, error)
            return False
        return True

    def _connect(self) -> sqlite3.Connection:
        make_directory(self._path.parent)  # a cleaner may have removed the directory
        descriptor, is_new = open_or_create(self._path, os.O_RDONLY, 0o640)
        if is_new:
            inherit_owner(self._path, descriptor)
        os.close(descriptor)
        uri = f"{self._path.as_uri()}?mode=rw"  # SQLite itself would create a file through a dangling link
        database = sqlite3.connect(uri, uri=True, timeout=_LOCK_TIMEOUT_SECONDS, isolation_level=None)
        # Without exclusive locking, SQLite needs file-backed shared memory, which NFS and many other mounts do not
        # support.
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        return database

    def _write(self, metadata: _Metadata, cache: RecordCache, dirty: Iterable[bytes] | None) -> None:
        """Write the records of the oids in `dirty`, or all records if `dirty` is None.

        Raises CacheFileError if another process has changed the file.
        """
        written = self._saved_checksum
        self._saved_checksum = None  # if this save fails, the next one writes everything
        with closing(self._connect()) as database:
            if database.execute("PRAGMA application_id").fetchone() == (0,):
                database.execute(f"PRAGMA application_id = {int.from_bytes(_APPLICATION_ID)}")
            database.execute("PRAGMA journal_mode = WAL")
            # With synchronous = OFF, a power failure could leave a mix of old and new pages. On macOS the same can
            # happen without fullfsync.
            database.execute("PRAGMA synchronous = NORMAL")
            database.execute("PRAGMA fullfsync = ON")
            database.execute("BEGIN IMMEDIATE")
            if dirty is None or written is None:
                for statement in _SCHEMA.split(";"):
                    database.execute(statement)
                dirty, records = cache, 0
            else:
                old = _read_metadata(database)
                if old.checksum() != written:
                    raise CacheFileError("another process has written to the file")
                records = old.records
            metadata = metadata._replace(records=records + _write_records(database, cache, metadata.known, dirty))
            meta = {"format": FORMAT, "crc32c": metadata.checksum(), **metadata._asdict()}
            database.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", meta.items())
            database.execute("COMMIT")
        self._saved_checksum = metadata.checksum()

    def _remove(self) -> None:
        for suffix in ("", "-wal", "-shm"):
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)


def _is_foreign(path: Path) -> bool:
    """Return whether `path` holds anything but a cache, which would be lost when the cache is rewritten."""
    try:
        with path.open("rb") as file:
            data = file.read(_APPLICATION_ID_OFFSET + len(_SIGNATURE))
            if data[_APPLICATION_ID_OFFSET:] == _SIGNATURE:
                return False
            if not data.startswith(_SQLITE_HEADER):
                while data and not data.strip(b"\0"):  # a power failure can leave only zeros
                    data = file.read(1 << 20)
                return bool(data)
            if data.startswith(_APPLICATION_ID, _APPLICATION_ID_OFFSET):
                return False
        # An immutable database is read without locks, and its journal stays untouched. The tables of a new
        # database may be only in that journal.
        tables = _list_tables(f"{path.as_uri()}?immutable=1") or _list_tables(f"{path.as_uri()}?mode=rw")
    except FileNotFoundError:
        return False
    except _FILE_ERRORS:  # the file is unreadable or corrupt, or another program has locked it
        return True
    # Older releases set no application id.
    return bool(tables) and not (tables.keys() == {"meta", "record"} and "serial BLOB" in str(tables["record"]))


def _list_tables(uri: str) -> dict[str, str]:
    """Return the definition of each table, by name."""
    with closing(sqlite3.connect(uri, uri=True, timeout=0)) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")  # see `CacheFile._connect`
        return dict(database.execute("SELECT name, sql FROM sqlite_master WHERE type = 'table'"))


def _read_metadata(database: sqlite3.Connection) -> _Metadata:
    """Read and verify the metadata. Raises CacheFileError if it is invalid."""
    meta = dict(database.execute("SELECT name, value FROM meta"))
    if meta.get("format") != FORMAT:
        raise CacheFileError(f"the file has format {meta.get('format')}, expected {FORMAT}")
    match meta:
        case {"cluster_id": str(cluster), "known": bytes(known), "records": int(records), "order": bytes(order)}:
            metadata = _Metadata(cluster, known, records, order)
        case _:
            raise CacheFileError("the metadata is missing or malformed")
    if meta.get("crc32c") != metadata.checksum():
        raise CacheFileError("metadata checksum mismatch")
    return metadata._replace(epoch=epoch) if isinstance(epoch := meta.get("epoch"), bytes) else metadata


def _read_records(database: sqlite3.Connection, metadata: _Metadata) -> list[tuple[bytes, Revision]]:
    """Read and verify all records, and return them least used first. Raises CacheFileError on a mismatch."""
    records, contents = 0, []
    for number, serial, crc32c, data in database.execute("SELECT oid, serial, crc32c, data FROM record"):
        oid = number.to_bytes(8, signed=True)
        try:
            is_intact = _checksum(oid, serial, data) == crc32c and len(serial) == 8
        except TypeError:  # SQLite accepts any type in a column
            is_intact = False
        if not is_intact:
            raise CacheFileError("record checksum mismatch")
        records += crc32c
        contents.append((oid, Revision(data, serial, None)))
    if records != metadata.records:
        raise CacheFileError("the records do not match the last save")
    positions = {metadata.order[at : at + 8]: at for at in range(0, len(metadata.order), 8)}
    return sorted(contents, key=lambda each: positions.get(each[0], 0))


def _write_records(database: sqlite3.Connection, cache: RecordCache, known: bytes, oids: Iterable[bytes]) -> int:
    """Write the records of `oids` that were current at tid `known`. Return the change in the sum of checksums."""
    added = 0
    for oid in sorted(oids):
        number = int.from_bytes(oid, signed=True)
        revision = cache.current_at(oid, known)
        saved = database.execute("SELECT serial, crc32c FROM record WHERE oid = ?", (number,)).fetchone()
        if saved is not None:
            if revision is not None and revision.serial == saved[0]:
                continue
            database.execute("DELETE FROM record WHERE oid = ?", (number,))
            added -= saved[1]
        if revision is not None:
            crc32c = _checksum(oid, revision.serial, revision.data)
            row = (number, revision.serial, crc32c, revision.data)
            database.execute("INSERT INTO record VALUES (?, ?, ?, ?)", row)
            added += crc32c
    return added


def _checksum(oid: bytes, serial: bytes, data: bytes) -> int:
    return int(google_crc32c.value(b"".join((oid, serial, data))))
