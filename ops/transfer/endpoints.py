"""The sources and targets of import and export: `Endpoint` reads any ZODB storage, and `Target` also writes.

An endpoint is specified as the path of a Data.fs, the path of a ZConfig file with a `<zodb>` or storage section, a
zodburi URI, or "backup:LOCATION?at=TIME". A cluster or embedded database is specified by its addresses.

This module also truncates transaction users and descriptions that are too long for a cluster or a Data.fs.
RelStorage allows any length.
"""

from __future__ import annotations

import errno
import filecmp
import heapq
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any, Self

from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.backup.storage import SCHEME, get_archive, open_backup
from raftstorage.client.blobs.layout import BUSHY, LAWN
from raftstorage.client.cluster import Call
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.calls.blobs import crc32c
from raftstorage.client.cluster.calls.filling import require_complete
from raftstorage.client.cluster.calls.times import copy_periods, read_storage_periods
from raftstorage.client.errors import RequestRefused
from raftstorage.client.storage.blob_staging import OpenBlob, blob_opener, is_blob_record, may_have_blob
from raftstorage.client.storage.commit.gaps import end_copy
from raftstorage.client.storage.commit.tpc import as_bytes, extension_bytes
from raftstorage.client.storage.errors import zodb_errors
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.ops.backups.gc_mark import has_backup_mark
from raftstorage.ops.connect.ancestry import may_have_collected, read_position
from raftstorage.ops.connect.clusters import open_or_connect
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.ops.output.terminal import echo
from raftstorage.proto import BLOB_CHUNK_BYTES, MAX_METADATA_BYTES
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import NO_POSITION, Position
from raftstorage.proto.tids import Z64
from raftstorage.proto.util.files import SyncBatch, sync, sync_file, sync_name
from ZODB.blob import LAYOUT_MARKER, BlobStorage
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IBlobStorageRestoreable, IStorageIteration, IStorageRestoreable
from ZODB.POSException import POSKeyError, UndoError

from .blob_directory import (
    COPY_PREFIX,
    SourceBlobDirectory,
    prepare_blob_directory,
    release_claim,
    require_datafs_layout,
    require_unused,
    write_claim,
)
from .datafs_reader import Corruption, DataFile, NotADataFile, PackBound, Progress, ignore_progress
from .filestorage import SourceFileStorage
from .locations import Usage, is_uri, open_storage
from .receipt import ReceiptFile

#: Use a minimal object cache, because every record is read only once.
CACHE_BYTES = 1 << 20
BLOB_CACHE_BYTES = 256 << 20

METADATA_FIELDS = ("user", "description", "extension")
#: A text is truncated before a whole UTF-8 character, so it may end up this much shorter than the limit.
_MAX_CONTINUATION_BYTES = 3


class Endpoint:
    """A storage from which transactions are read. Use it as a context manager, which closes the storage.

    `open_blob` is None if the storage has no blob support. `keeps_history` is true if it stores old revisions and
    transaction metadata. `blob_advice` says how the operator gives this kind of storage its blob directory.
    """

    def __init__(self, name: str, storage: Any) -> None:
        self.name = name
        self.blob_advice = "pass the blob directory of the Data.fs in --blob-dir"
        self._blob_directory: SourceBlobDirectory | None = None
        self.storage = storage
        # Only RelStorage has this attribute. All other iterable storages keep history.
        self.keeps_history = getattr(storage, "keep_history", True) is not False
        self.receipt_file: ReceiptFile | None = None
        with ExitStack() as stack:
            stack.callback(storage.close)
            self.open_blob: OpenBlob | None = blob_opener(storage)
            self._closing = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.close()

    def last_tid(self) -> bytes:
        """Return the tid of the latest transaction, or eight zero bytes if the storage is empty."""
        return _last_tid(self.storage)

    def complete_tid(self) -> bytes:
        """Like `last_tid`, for a source. Raises ClusterError if an unfinished copy has left it incomplete."""
        if not isinstance(self.storage, ClientStorage):
            return self.last_tid()
        with zodb_errors():
            tid = require_complete(self.storage.cluster)
            self.storage.cluster.invalidations.wait_for(tid, self.storage.delivery_timeout)
        return tid

    def consistent_tid(self, tid: bytes) -> bytes:
        """Return the tid up to which a copy must continue, after it has read the transactions up to `tid`.

        The result is later than `tid` if a concurrent pack may have removed revisions that were current at `tid`.
        """
        return tid

    def list_corruptions(self) -> list[Corruption]:
        """Return the unreadable ranges that all reads so far have skipped, in file order."""
        return []

    def position(self) -> Position:
        """Return the current position, if the storage records its epochs."""
        return NO_POSITION

    def end_offset(self) -> int:
        """Return the offset after the last transaction of a Data.fs, or 0 for another storage."""
        return 0

    def keeps_garbage(self) -> bool:
        """Return whether the storage has the keep-garbage mark outside its records."""
        with zodb_errors():
            return isinstance(self.storage, ClientStorage) and gc_marker.has_mark(self.storage.cluster)

    def own_pack_tid(self) -> bytes:
        """Like `packed_tid`, but may omit packs from before the data was copied here, if that is faster."""
        return self.packed_tid()

    def size(self) -> int:
        """Return the approximate size in bytes, for a progress bar."""
        return int(self.storage.getSize())

    def packed_tid(self, progress: Progress = ignore_progress) -> bytes:
        """Return the tid up to which a pack may have removed records, or eight zero bytes if there was no pack.

        This may read every transaction header, so it is only called when records are missing.
        """
        bound = PackBound()
        for each in self.transactions():
            bound.add(each.tid, each.status)
            progress(0)  # only the headers are read
        return bound.tid

    def transactions(self, start: bytes = Z64, stop: bytes | None = None) -> Iterator[Any]:
        """Iterate over the transactions from `start` to `stop`, inclusive, in tid order."""
        # RelStorage has an internal row with tid 0.
        return (each for each in _iterate(self.storage, start, stop) if each.tid != Z64)

    def transactions_with_blobs(self, start: bytes, stop: bytes) -> Iterator[Any]:
        """Like `transactions`, for a caller that passes the records to `blob_of` or `read_blob_of`."""
        return self.transactions(start, stop)

    def scan(self, progress: Progress, start: bytes = Z64, stop: bytes | None = None) -> Iterator[Any]:
        """Like `transactions`, and report the size of each transaction's records."""
        for transaction in self.transactions(start, stop):
            yield transaction
            progress(sum(len(record.data or b"") for record in transaction))

    def has_revision(self, oid: bytes, tid: bytes) -> bool:
        return any(record.oid == oid for transaction in self.transactions(tid, tid) for record in transaction)

    def has_blob(self, record: Any) -> bool:
        """Return whether a record has a blob, even if it is compressed or encrypted, or its file is missing.

        Without blob support, only readable blob records are recognized.
        """
        if record.data is None or is_blob_record(record.data):
            return record.data is not None
        if hasattr(record, "blob"):  # only records from a cluster have this attribute
            return record.blob is not None
        return self.open_blob is not None and self._has_file(record)

    def blob_of(self, record: Any) -> Any:
        """Open the record's blob, or return None if the record has no blob or the blob's file is missing.

        `copy` reports missing files.
        """
        if self.open_blob is None or not self.has_blob(record):
            return None
        try:
            return self.open_blob(record.oid, record.tid)
        except POSKeyError:
            return None

    def read_blob_of(self, record: Any) -> Any:
        """Like `blob_of`, for a caller that reads the blob only once, so that it need not be cached."""
        return self.blob_of(record)

    def stores_blob_of(self, record: Any) -> bool:
        """Return whether the storage has a blob's data for one of its records."""
        return record.blob is not None if hasattr(record, "blob") else self.can_open_blob(record.oid, record.tid)

    def can_open_blob(self, oid: bytes, tid: bytes) -> bool:
        """Return whether the storage has a blob's data for a revision."""
        if self.open_blob is None:
            return False
        try:
            self.open_blob(oid, tid).close()
        except POSKeyError:
            return False
        return True

    def read_blobs_from(self, blob_dir: Path) -> None:
        """Read blobs from the blob directory of a Data.fs, without changing that directory."""
        if not blob_dir.is_dir():
            raise CommandError(f"no such directory: {blob_dir}", 2)
        self._blob_directory = SourceBlobDirectory(blob_dir, require_datafs_layout(blob_dir))
        self.open_blob = self._blob_directory.open_file

    def _has_file(self, record: Any) -> bool:
        if self._blob_directory is not None:
            return self._blob_directory.has_file(record.oid, record.tid)
        # Look at the record first, because opening the blob may cost a request to a server.
        return may_have_blob(record.data) and self.can_open_blob(record.oid, record.tid)


def _last_tid(storage: Any) -> bytes:
    parts = list_demo_layers(storage)
    if parts:
        return max(_last_tid(part) for part in parts)
    last: bytes = storage.lastTransaction()
    return last or Z64


def _iterate(storage: Any, start: bytes, stop: bytes | None) -> Iterator[Any]:
    parts = list_demo_layers(storage)
    if parts:  # DemoStorage iterates over its base and then its changes, so merge the two by tid.
        return heapq.merge(*(_iterate(part, start, stop) for part in parts), key=lambda each: each.tid)
    transactions: Iterator[Any] = iter(storage.iterator(start, stop))
    return transactions


def list_demo_layers(storage: Any) -> list[Any]:
    return [storage.base, storage.changes] if isinstance(storage, DemoStorage) else []


class FileEndpoint(Endpoint):
    """A Data.fs and its blob directory as a source. The file may be corrupt or in use."""

    def __init__(self, path: Path, blob_dir: Path | None) -> None:
        self.file = DataFile(path)
        super().__init__(str(path), self.file)
        self.receipt_file = ReceiptFile(path, settings=str(blob_dir.resolve()) if blob_dir else "")
        self.file.load_checkpoint()
        with track_bytes("checking the file", self.file.size) as advance:
            self._last, self._packed = self.file.scan_headers(advance)
        self.file.save_checkpoint()
        if blob_dir is not None:
            self.read_blobs_from(blob_dir)

    def last_tid(self) -> bytes:
        return self._last

    def packed_tid(self, progress: Progress = ignore_progress) -> bytes:
        return self._packed

    def end_offset(self) -> int:
        return self.file.end

    def size(self) -> int:
        return self.file.size

    def transactions(self, start: bytes = Z64, stop: bytes | None = None) -> Iterator[Any]:
        return self.file.iterator(start, stop)

    def list_corruptions(self) -> list[Corruption]:
        return [each for _, each in sorted(self.file.known_corruptions.items())]


class BackupEndpoint(Endpoint):
    """A backup at one point in time as a source."""

    def __init__(self, uri: str) -> None:
        super().__init__(uri, open_backup(uri))
        self.archive = get_archive(self.storage)

    def keeps_garbage(self) -> bool:
        return has_backup_mark(self.archive)


class Target(Endpoint):
    """An endpoint to which transactions are written."""

    def __init__(self, name: str, storage: Any) -> None:
        super().__init__(name, storage)
        with self._closing as stack:
            if not IStorageRestoreable.providedBy(storage):
                raise CommandError(
                    f"cannot copy transactions to {name}: the storage does not support restore()", 2
                )
            if self._has_blob_directory() and IBlobStorageRestoreable.providedBy(storage) and self._is_empty():
                *data_files, blob_dir = self.list_local_paths()
                owner = str(data_files[0]) if data_files else name
                require_unused(blob_dir, owner)
                write_claim(blob_dir, owner)
            self._closing = stack.pop_all()

    def _is_empty(self) -> bool:
        return self.last_tid() == Z64

    def store_mark(self) -> bool:
        """Set the keep-garbage mark without a transaction. Returns False if the storage cannot do that."""
        with zodb_errors():
            return isinstance(self.storage, ClientStorage) and gc_marker.store_mark(self.storage.cluster)

    def store_periods(self, source: Endpoint, last: bytes) -> None:
        """Copy the source's periods of wrong tids up to the tid `last`, if this storage can record them."""
        if isinstance(self.storage, ClientStorage):
            with zodb_errors():
                copy_periods(read_storage_periods(source.storage), self.storage.cluster, last)

    def lacks_root_mark(self) -> bool:
        """Return whether the storage has the keep-garbage mark, but not where older clients look for it."""
        with zodb_errors():
            return self.keeps_garbage() and not gc_marker.is_marked(self.storage.cluster)

    def list_local_paths(self) -> list[Path]:
        """Return the Data.fs and the blob directory that the storage writes to, as far as it has them."""
        if isinstance(self.storage, ClientStorage):
            return []
        names = getattr(self.storage, "_file_name", None), getattr(self._get_blob_helper(), "base_dir", None)
        return [Path(name) for name in names if name]

    def _get_blob_helper(self) -> Any:
        """Return the storage's FilesystemHelper, or None. RelStorage keeps it in another helper."""
        return getattr(getattr(self.storage, "blobhelper", self.storage), "fshelper", None)

    def store_transactions(
        self, transactions: Iterable[Any], source: Endpoint, progress: Callable[[], object]
    ) -> None:
        """Store the transactions unchanged and in order, calling `progress` after each.

        If an error occurs, the transactions stored before it remain.
        """
        if isinstance(self.storage, ClientStorage):  # sends transactions ahead, and records gaps in the history
            self.storage.copyTransactionsFrom(_CopySource(transactions, source), progress=lambda *_: progress())
            return
        has_blobs = False
        with self._sync_afterwards() as record_blob:
            for transaction in transactions:
                with self._explain_full_disk():
                    blob_oids = self._store_transaction(transaction, source)
                if blob_oids and not has_blobs:  # a killed export must leave no claim on committed blobs
                    has_blobs = True
                    self._release_claim()
                for oid in blob_oids:
                    record_blob(oid)
                progress()

    def _release_claim(self) -> None:
        if self._has_blob_directory():
            release_claim(self.list_local_paths()[-1])

    def sync_existing_files(self, *, may_be_interrupted: bool) -> None:
        """Sync the storage's local files and their names before a copy relies on them.

        ZODB's storages sync no names, and a killed copy has not synced its blobs' directories.
        """
        for path in self.list_local_paths():
            if path.is_file():
                sync_file(path)
            sync_name(path)
        if may_be_interrupted and self._has_blob_directory():
            os.sync()

    def _has_blob_directory(self) -> bool:
        """Return whether the storage keeps its blobs in a local directory that is not only a cache."""
        is_local = not isinstance(self.storage, ClientStorage)
        return is_local and getattr(self._get_blob_helper(), "layout_name", None) in (BUSHY, LAWN)

    @contextmanager
    def _sync_afterwards(self) -> Iterator[Callable[[bytes], object]]:
        """Sync what ZODB's storages do not: the names of new blobs, and the marker of the blob layout.

        Yields a function to call with the oid of each committed blob.
        """
        if not self._has_blob_directory():
            yield lambda oid: None
            return
        helper = self._get_blob_helper()
        batch, marker = SyncBatch(Path(helper.base_dir)), Path(helper.base_dir, LAYOUT_MARKER)
        if marker.exists():
            batch.add(marker)
        yield lambda oid: batch.add(Path(helper.getPathForOID(oid)))
        batch.flush()

    def end_copy(self) -> None:
        """Record that the copy is complete."""
        self._release_claim()
        if isinstance(self.storage, ClientStorage):
            with zodb_errors():
                end_copy(self.storage.cluster, self.last_tid())

    def _store_transaction(self, transaction: Any, source: Endpoint) -> list[bytes]:
        """Commit one transaction, and return the oids of its blobs."""
        blob_oids = []
        self.storage.tpc_begin(transaction, transaction.tid, transaction.status)
        try:
            for record in last_records(transaction).values():
                blob = source.read_blob_of(record)
                if blob is None:
                    self._restore(self.storage.restore, record, "", transaction)
                else:
                    with blob:
                        self._restore_blob(record, blob, transaction)
                    blob_oids.append(record.oid)
            self.storage.tpc_vote(transaction)
        except BaseException:
            self.storage.tpc_abort(transaction)
            raise
        self.storage.tpc_finish(transaction)
        return blob_oids

    @staticmethod
    def _restore(method: Callable[..., object], record: Any, blob_path: str, transaction: Any) -> None:
        """Call `restore` or `restoreBlob`, and retry without the `data_txn` back pointer if that is rejected.

        FileStorage rejects a back pointer to a missing transaction, which can occur when the source file is
        corrupt.
        """
        try:
            method(record.oid, record.tid, record.data, blob_path, record.data_txn, transaction)
        except UndoError:
            method(record.oid, record.tid, record.data, blob_path, None, transaction)

    def _restore_blob(self, record: Any, blob: Any, transaction: Any) -> None:
        if not IBlobStorageRestoreable.providedBy(self.storage):
            raise CommandError(
                f"{self.name} does not support blobs, but object {record.oid.hex()} of transaction "
                f"{record.tid.hex()} is a blob. Earlier transactions were copied. "
                f"To store blobs, {self.blob_advice}"
            )
        file = self._stage_blob(blob)
        try:
            if existing := self._find_equal_blob(record, file):
                # The file may be another storage's. After `restoreBlob`, an abort would delete it.
                sync_file(existing)
                self._restore(self.storage.restore, record, "", transaction)
            else:
                self._restore(self.storage.restoreBlob, record, str(file), transaction)
        finally:
            file.unlink(missing_ok=True)  # most storages have already moved the file

    def _find_equal_blob(self, record: Any, staged: Path) -> Path | None:
        """Return the record's file in the blob directory of a Data.fs, if it already has the staged content."""
        if not self._has_blob_directory() or hasattr(self.storage, "blobhelper"):  # RelStorage has that helper
            return None
        path = Path(self._get_blob_helper().getBlobFilename(record.oid, record.tid))
        return path if path.exists() and filecmp.cmp(path, staged, shallow=False) else None

    def _stage_blob(self, source: Any) -> Path:
        """Copy a blob to a temporary file that the storage is allowed to move."""
        with tempfile.NamedTemporaryFile(
            dir=self.storage.temporaryDirectory(), prefix=COPY_PREFIX, delete=False
        ) as file:
            try:
                shutil.copyfileobj(source, file, 1 << 20)
                file.flush()
                sync(file.fileno())
            except BaseException:
                Path(file.name).unlink()
                raise
        return Path(file.name)

    @contextmanager
    def _explain_full_disk(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise CommandError(
                f"no disk space for {self.name}: {error.strerror}. Earlier transactions were copied: "
                "free some space, and run the command again to resume"
            ) from error


def last_records(transaction: Any) -> dict[bytes, Any]:
    """Return a transaction's records by oid.

    A transaction that contains several undos can have several records for one object. The last record wins.
    """
    records: dict[bytes, Any] = {}
    for record in transaction:
        records.pop(record.oid, None)
        records[record.oid] = record
    return records


class TransactionProxy:
    """A proxy for a transaction that overrides some of its attributes. A subclass may also replace its records."""

    def __init__(self, transaction: Any, **other: Any) -> None:
        self._transaction = transaction
        self.__dict__.update(other)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __iter__(self) -> Iterator[Any]:
        records: Iterator[Any] = iter(self._transaction)
        return records


# ---- Opening endpoints from paths and URIs ---------------------------------------------------------------------


def open_source(text: str, blob_dir: Path | None = None, wait_timeout: float | None = None) -> Endpoint:
    """Open the source that `text` names. Raises CommandError if it is missing or cannot be iterated.

    `wait_timeout` applies to the URI of a cluster, unless that URI has its own.
    """
    path = Path(text)
    if text.startswith(SCHEME):
        if blob_dir is not None:
            echo("warning: --blob-dir is ignored, because a backup contains its blobs", err=True)
        return BackupEndpoint(text)
    if not is_uri(text):
        if not path.is_file():
            raise CommandError(f"no such file: {text}", 2)
        with suppress(NotADataFile):
            return FileEndpoint(path, blob_dir)
    with ExitStack() as stack:
        endpoint = stack.enter_context(Endpoint(text, open_storage(text, wait_timeout, Usage())))
        if not (IStorageIteration.providedBy(endpoint.storage) or list_demo_layers(endpoint.storage)):
            raise CommandError(f"cannot copy from {text}: the storage has no iterator", 2)
        blob_settings = ""
        if not _accepts_blob_dir(endpoint.storage):
            _decline_blob_dir(endpoint, blob_dir)
        elif blob_dir is not None:
            endpoint.read_blobs_from(blob_dir)
            blob_settings = str(blob_dir.resolve())
        if not is_uri(text):
            # The file may hold a password, so the receipt gets its time instead of its content or a hash.
            settings = f"{path.stat().st_mtime_ns}{blob_settings}"
            endpoint.receipt_file = ReceiptFile(path, settings=settings, is_data_file=False)
        stack.pop_all()
    return endpoint


def open_other_target(text: str, blob_dir: Path | None = None, wait_timeout: float | None = None) -> Target | None:
    """Open the target that a URI or ZConfig file names. Returns None if `text` is the path of a Data.fs.

    The other arguments are as for `open_source`.
    """
    path = Path(text)
    if not (is_uri(text) or (path.is_file() and not is_data_file(path))):
        return None
    storage = open_storage(text, wait_timeout, Usage(is_target=True, blob_dir=blob_dir))
    if not _accepts_blob_dir(storage):
        target = Target(text, storage)
        _decline_blob_dir(target, blob_dir)
        return target
    if blob_dir is not None:
        with ExitStack() as stack:
            stack.callback(storage.close)
            prepare_blob_directory(blob_dir)
            storage = BlobStorage(str(blob_dir), storage)
            stack.pop_all()
    return Target(text, storage)


def _accepts_blob_dir(storage: Any) -> bool:
    """Return whether --blob-dir has only one meaning for the storage: it is a FileStorage without blobs.

    The blob directory of a client is a cache, whose eviction would delete the files of a Data.fs.
    """
    return type(storage) in (FileStorage, SourceFileStorage) and not storage.blob_dir


def _decline_blob_dir(endpoint: Endpoint, blob_dir: Path | None) -> None:
    """Make the endpoint advise its own setting instead of --blob-dir, and warn if that option was given."""
    scheme = endpoint.name.partition(":")[0]
    is_zeo_target = isinstance(endpoint, Target) and type(endpoint.storage).__module__.startswith("ZEO.")
    if is_zeo_target:  # ZEO's protocol cannot restore a blob
        endpoint.blob_advice = "stop the ZEO server, and export to its Data.fs"
    elif not is_uri(endpoint.name) or scheme == "zconfig":
        endpoint.blob_advice = "set blob-dir in the storage's section (a new directory, if it is a client's cache)"
    elif scheme == "file":
        endpoint.blob_advice = "set blobstorage_dir=DIR in the URI"
    elif scheme == "demo":
        endpoint.blob_advice = "give each inner URI its own blob_dir=DIR (for file://, blobstorage_dir=DIR)"
    else:
        endpoint.blob_advice = "set blob_dir=DIR in the URI (a new directory, if it is a client's cache)"
    if blob_dir is not None:
        has_own = endpoint.open_blob is not None and not is_zeo_target
        advice = "This storage has its own" if has_own else f"To copy blobs, {endpoint.blob_advice}"
        reason = "it applies only to a FileStorage without a blob directory"
        echo(f"warning: --blob-dir is ignored, because {reason}. {advice}", err=True)


def is_data_file(path: Path) -> bool:
    """Return whether the file is a Data.fs. An empty file counts as a Data.fs."""
    try:
        DataFile(path).close()
    except NotADataFile:
        return path.stat().st_size == 0
    return True


class ClusterEndpoint(Target):
    """A cluster or embedded database as a source or target.

    `addresses` and `wait_timeout` are passed to ClientStorage, and a commit times out after twice `wait_timeout`.

    The endpoint sees everything committed before it was opened. With `without_majority`, it sees what the
    reachable nodes have applied, so recent commits may be missing. Raises CommandError if no leader is found.

    Blobs are read through a temporary cache directory of at most about BLOB_CACHE_BYTES.
    """

    def __init__(
        self, addresses: str, wait_timeout: float, *, read_only: bool = False, without_majority: bool = False
    ) -> None:
        self._without_majority = without_majority
        with ExitStack() as stack:
            blobs = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstorage-blobs-"))
            opened = partial(
                ClientStorage,
                consistency="snapshot" if without_majority else "linearizable",
                wait_timeout=wait_timeout,
                commit_timeout=2 * wait_timeout,
                read_only=read_only,
                cache_size=CACHE_BYTES,
                warm_start=False,
                blob_dir=blobs,
                blob_cache_size=min(BLOB_CACHE_BYTES, shutil.disk_usage(blobs).free // 4),
            )
            storage: ClientStorage = open_or_connect(addresses, opened)
            stack.callback(storage.close)
            try:
                storage.sync()
            except ClientDisconnected as error:
                if not read_only:
                    raise
                raise CommandError(
                    f"{error}. If the majority is lost, use --without-majority to export from the reachable nodes"
                ) from error
            super().__init__(f"the database at {addresses}", storage)
            self._closing = stack.pop_all()

    def transactions(self, start: bytes = Z64, stop: bytes | None = None) -> Iterator[Any]:
        return self._read_transactions(start, stop, with_blobs=False)

    def transactions_with_blobs(self, start: bytes, stop: bytes) -> Iterator[Any]:
        return self._read_transactions(start, stop, with_blobs=True)

    def _read_transactions(self, start: bytes, stop: bytes | None, *, with_blobs: bool) -> Iterator[Any]:
        last = self.last_tid() if stop is None else min(stop, self.last_tid())
        # A copy that a pack has overtaken reads on to `consistent_tid`.
        reader = TransactionReader(self.storage.cluster, last, on_pack="continue", with_small_blobs=with_blobs)
        return reader.transactions(start, last)

    def blob_of(self, record: Any) -> Any:
        return BytesIO(record.blob_data) if record.blob_data else super().blob_of(record)

    def read_blob_of(self, record: Any) -> Any:
        """Fetch a small blob into memory, because its file in the cache would cost more than the request."""
        if not record.blob_data and (blob := record.blob) is not None and blob.size <= BLOB_CHUNK_BYTES:
            request = pb.LoadBlob(oid=record.oid, serial=record.tid, max_bytes=blob.size, at_least=record.tid)
            with zodb_errors(), suppress(RequestRefused):
                data = self.storage.cluster.read(Call("load_blob", request), record.tid).blob_data.data
                if (len(data), crc32c(data)) == (blob.size, blob.crc32c):
                    return BytesIO(data)
        return self.blob_of(record)  # a download tries the other replicas, and explains a failure

    def position(self) -> Position:
        with zodb_errors():
            return NO_POSITION if self._without_majority else read_position(self.storage.cluster)

    def may_have_collected(self, since: Position) -> bool:
        """Return whether a pack may have removed objects after the position `since`."""
        with zodb_errors():
            return may_have_collected(self.storage.cluster, since)

    def own_pack_tid(self) -> bytes:
        return bytes(self.storage.lastPack())

    def consistent_tid(self, tid: bytes) -> bytes:
        if self.storage.lastPack() <= tid:
            return tid
        self.storage.sync()
        return self.complete_tid()

    def complete_tid(self) -> bytes:
        if not self._without_majority:
            return super().complete_tid()
        with zodb_errors():
            require_complete(self.storage.cluster, local=True)
        return self.last_tid()

    def packed_tid(self, progress: Progress = ignore_progress) -> bytes:
        """Return the tid up to which a pack may have removed records.

        This covers packs that run during the copy, and packs from before the data was imported.
        """
        return max(bytes(self.storage.lastPack()), super().packed_tid(progress))


class _CopySource:
    """Adapts an iterable of transactions to the source interface of `copyTransactionsFrom`."""

    _is_partial = True  # more transactions may follow, so `Target.end_copy` takes the last step

    def __init__(self, transactions: Iterable[Any], endpoint: Endpoint) -> None:
        self._transactions = transactions
        self.blob_of = endpoint.blob_of

    def iterator(self) -> Iterator[Any]:
        return iter(self._transactions)


def transaction_metadata(transaction: Any) -> tuple[bytes, bytes, bytes]:
    """Return a transaction's user and description, truncated if necessary, and its complete extension."""
    user, description = (_truncate(as_bytes(text)) for text in (transaction.user, transaction.description))
    return user, description, extension_bytes(transaction)


def may_be_truncated(transaction: Any) -> bool:
    """Return whether a copied transaction's user or description is as long as a truncated text."""
    longest = max(len(as_bytes(text)) for text in (transaction.user, transaction.description))
    return longest >= MAX_METADATA_BYTES - _MAX_CONTINUATION_BYTES


def truncate_metadata(transaction: Any, problems: list[str]) -> Any:
    """Return the transaction with its user and description truncated to the limit, noting each cut in `problems`.

    Raises CommandError if the extension is too long, because a truncated pickle would be useless.
    """
    tid = transaction.tid.hex()
    extension = extension_bytes(transaction)
    if len(extension) > MAX_METADATA_BYTES:
        raise CommandError(
            f"transaction {tid} has an extension of {len(extension)} bytes, the limit is {MAX_METADATA_BYTES}, "
            "and it cannot be truncated. Earlier transactions were copied"
        )
    shorter = {}
    for name in ("user", "description"):
        text = as_bytes(getattr(transaction, name))
        if len(text) > MAX_METADATA_BYTES:
            shorter[name] = _truncate(text)
            problems.append(
                f"{len(text) - len(shorter[name])} bytes at the end of the {name} of transaction {tid}: the limit "
                f"is {MAX_METADATA_BYTES}"
            )
    return TransactionProxy(transaction, **shorter) if shorter else transaction


def _truncate(text: bytes) -> bytes:
    """Truncate `text` to the size limit, without splitting a UTF-8 character."""
    end = min(len(text), MAX_METADATA_BYTES)
    while end < len(text) and end > MAX_METADATA_BYTES - _MAX_CONTINUATION_BYTES and text[end] & 0xC0 == 0x80:
        end -= 1
    return text[:end]
