"""The client's local directory of committed blobs. Missing blobs are downloaded on demand.

A file that exists may be corrupt: a cache is not synced, and a directory may come from an interrupted copy. A file
is therefore served only if this storage has written it, or has verified it against the size and checksum that the
cluster reports, and if its size and modification time have not changed since.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import CancelledError, Future
from pathlib import Path
from typing import Any

from raftstorage.client.accounts import inherit_owner, make_directory, move_file
from raftstorage.client.blobs.eviction import CacheEvictor
from raftstorage.client.blobs.layout import BUSHY, CACHE_LAYOUT, detect_layout
from raftstorage.client.blobs.staging import StagingDirectory, remove_abandoned
from raftstorage.client.cluster.calls.blobs import is_intact
from raftstorage.client.errors import BlobDirectoryFull, ClientDisconnected, WrongCluster
from raftstorage.client.zodb import blob as files
from raftstorage.proto.util.files import sync
from raftstorage.proto.util.presence import exists
from raftstorage.proto.util.privacy import hide_if_empty

log = logging.getLogger(__name__)

#: Called with (oid, serial, file descriptor). Downloads the blob into the file, verifies it and returns its size.
FetchBlob = Callable[[bytes, bytes, int], int]
#: Called with (oid, serial). Returns the size and CRC32C of that revision's blob.
FetchChecksum = Callable[[bytes, bytes], tuple[int, int]]

STAGING_DIRECTORY = ".work"
GROWTH_FILE = f"{STAGING_DIRECTORY}/growth"
CLUSTER_MARKER = ".cluster"
TIMELINE_MARKER = ".history"
CORRUPT_SUFFIX = ".corrupt"
POLL_SECONDS = 0.02  # interval between attempts to acquire another process's lock
#: How long to wait for another process to write the content of a marker file that it has just created.
MARKER_WRITE_TIMEOUT_SECONDS = 5.0
#: Maximum attempts to download a file or create a directory if something deletes it before it can be used.
MAX_ATTEMPTS = 5
#: Number of files that a storage remembers as intact. A forgotten file is verified again on its next use.
MAX_VERIFIED_FILES = 50_000


class BlobDirectory:
    """A directory of committed blob files. Thread-safe, and several processes may use the same directory.

    A file is complete when it appears, and never changes. The file system must support locks and renames. Hard
    links, locks visible to other machines, permissions and timestamps are not required. Anything in the directory
    may be deleted while the directory is in use.

    Args:
        path: The directory, which is created if necessary.
        database_id: The database that the blobs belong to.
        fetch: Downloads a blob.
        timelines: Timeline ids of the database. Another cluster's directory is accepted if it has one of them.
        fetch_checksum: Used to verify the files of other writers.
        shared: If true, use FileStorage's layout, and sync and keep all files. If false, the directory is a cache
            in ZEO's layout whose files are not synced.
        size: The approximate size limit of the cache in bytes, or None for no limit.
        check_percent: Scan for files to evict whenever this percentage of `size` has been added.
        lock_timeout: Seconds to wait for another process that is downloading the same blob. After that, this
            process downloads the blob too.
        is_temporary: No later process will use the directory, so its markers are not synced.

    Raises:
        WrongCluster: The directory holds another cluster's blobs.
        ValueError: The directory has an incompatible layout.
        OSError: The directory cannot be used.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        database_id: str,
        fetch: FetchBlob,
        *,
        timelines: Collection[str] = (),
        fetch_checksum: FetchChecksum | None = None,
        shared: bool = False,
        size: int | None = None,
        check_percent: int = 10,
        lock_timeout: float = 30.0,
        is_temporary: bool = False,
    ) -> None:
        base = Path(path).absolute()
        make_directory(base)
        hide_if_empty(base)
        self._fetch = fetch
        self._fetch_checksum = fetch_checksum
        self._shared = shared
        self._syncs_markers = not is_temporary
        self._verified: OrderedDict[str, tuple[int, int]] = OrderedDict()  # the `_signature` of each intact file
        self._lock_timeout = lock_timeout
        self._mutex = threading.Lock()
        self._downloads: dict[Path, Future[None]] = {}
        self._closed = False
        layout = _choose_layout(base, shared)
        self._staging = StagingDirectory(base / STAGING_DIRECTORY)
        self._evictor: CacheEvictor | None = None
        try:
            _check_rename_support(self._staging, base)
            _check_cluster_marker(base, database_id, timelines, self._staging, self._syncs_markers)
            stated = _read_or_create_marker(base / files.LAYOUT_MARKER, layout, self._staging, self._syncs_markers)
            self._fshelper = files.FilesystemHelper(str(base), stated if shared else CACHE_LAYOUT)
            self.fshelper.create()
            remove_abandoned(Path(self.temp_dir))
            if size is not None and not shared:
                self._evictor = CacheEvictor(base, size, check_percent, self._staging.try_lock, base / GROWTH_FILE)
        except BaseException:
            self._staging.close()
            raise

    def check_timeline(self, timeline: str, earlier_timelines: Collection[str]) -> None:
        """Check that the blobs belong to `timeline` or one of its `earlier_timelines`, and record `timeline`.

        Does nothing if `timeline` is empty. Raises WrongCluster on a mismatch, which can mean that the database
        was bootstrapped again with the same cluster id.
        """
        marker = Path(self._fshelper.base_dir) / TIMELINE_MARKER
        recorded = timeline and _read_or_create_marker(marker, timeline, self._staging, self._syncs_markers)
        if recorded == timeline:
            return
        if recorded not in earlier_timelines:
            raise WrongCluster(
                f"the blob directory {marker.parent} holds blobs of timeline {recorded}, but the "
                f"database is on timeline {timeline}: use an empty directory. Keep this directory "
                "if a FileStorage or another client shares it"
            )
        _replace_marker(marker, timeline, self._staging)

    @property
    def fshelper(self) -> Any:
        """ZODB's FilesystemHelper for this directory.

        Reading this property recreates the helper's temporary directory if that directory is missing.
        """
        make_directory(Path(self._fshelper.temp_dir))
        return self._fshelper

    @property
    def temp_dir(self) -> str:
        """The directory for uncommitted files, which is on the same file system as the committed blobs."""
        return str(self.fshelper.temp_dir)

    @property
    def is_durable(self) -> bool:
        """Whether files must be synced to disk before they are published in this directory."""
        return self._shared

    def close(self) -> None:
        """Stop eviction and remove the staging directory. Committed files stay usable. Safe to call twice."""
        with self._mutex:
            closed, self._closed = self._closed, True
        if not closed:
            try:
                if self._evictor is not None:
                    self._evictor.close()
            finally:
                self._staging.close()

    # ---- reading -------------------------------------------------------------------------------------

    def load(self, oid: bytes, serial: bytes) -> Path:
        """Return the path of a revision's blob file, downloading the blob if necessary.

        A size-limited cache may evict the file a few seconds later. Raises BlobDirectoryFull if the disk is full,
        OSError if the file in a shared directory cannot be read, and any error that `fetch` raises.
        """
        path = self._path(oid, serial)
        while not self._touch_if_valid(path):
            with self._mutex:
                download = self._downloads.get(path)
                first = download is None
                if download is None:
                    download = self._downloads[path] = Future()
            if not first:
                with contextlib.suppress(CancelledError):  # the downloading thread was interrupted: retry
                    download.result()
                continue
            try:
                with self._lock_file(path):
                    if not self._verify(oid, serial, path):
                        self._download(oid, serial, path)
            except Exception as error:
                download.set_exception(error)
                raise
            except BaseException:
                download.cancel()
                raise
            else:
                download.set_result(None)
            finally:
                with self._mutex:
                    del self._downloads[path]
            break
        return path

    def open(self, oid: bytes, serial: bytes, blob: Any = None) -> Any:
        """Open a revision's blob for reading, downloading it if necessary.

        Returns a BlobFile if `blob` is given, and a plain file otherwise. Raises the same errors as `load`.
        """
        path = self.load(oid, serial)
        with contextlib.suppress(FileNotFoundError):  # the file was evicted before it could be opened
            return _open_file(path, blob)
        for attempts_left in reversed(range(MAX_ATTEMPTS)):
            # Eviction on this machine skips locked files, but another machine may evict the file despite the lock.
            with self._lock_file(path):
                if not self._verify(oid, serial, path):
                    self._download(oid, serial, path)
                try:
                    return _open_file(path, blob)
                except FileNotFoundError:
                    if not attempts_left:
                        raise
        raise AssertionError("unreachable: the last attempt returns or raises")

    def _path(self, oid: bytes, serial: bytes) -> Path:
        return Path(self._fshelper.getBlobFilename(oid, serial))

    def _touch_if_valid(self, path: Path) -> bool:
        """Return whether the file exists and is known to be intact. In cache mode, also update its access time."""
        if str(path) not in self._verified:
            return False
        try:
            status = path.stat()
        except FileNotFoundError:
            return False
        with self._mutex:
            if self._verified.get(str(path)) != _signature(status):
                return False
            self._verified.move_to_end(str(path))
        if not self._shared:
            with contextlib.suppress(OSError):  # another user's file, or no timestamp support
                os.utime(path, ns=(time.time_ns(), status.st_mtime_ns))
        return True

    def _record_intact(self, path: Path, status: os.stat_result) -> None:
        with self._mutex:
            self._verified[str(path)] = _signature(status)
            if len(self._verified) > MAX_VERIFIED_FILES:
                self._verified.popitem(last=False)

    def _verify(self, oid: bytes, serial: bytes, path: Path) -> bool:
        """Return whether the file exists and matches the cluster's checksum.

        A mismatching file in a shared directory is renamed, because another program may have its only copy there.
        For the same reason, a file there that cannot be read is neither renamed nor replaced.
        """
        if self._touch_if_valid(path):
            return True
        try:
            status = path.stat()
        except FileNotFoundError:
            return False
        expected = None if self._fetch_checksum is None else self._fetch_checksum(oid, serial)
        try:
            matches = expected is None or is_intact(path, *expected)
        except OSError as error:
            if self._shared:
                raise
            log.warning("cannot read the cached blob file %s (%s); downloading it again", path, error.strerror)
            return False
        if matches:
            self._record_intact(path, status)
            return self._touch_if_valid(path)
        log.warning("blob file %s does not match the database's checksum; downloading it again", path)
        if self._shared:
            with contextlib.suppress(FileNotFoundError):
                path.replace(path.with_suffix(CORRUPT_SUFFIX))
        return False

    def _download(self, oid: bytes, serial: bytes, path: Path) -> None:
        if self._closed:
            raise ClientDisconnected("the storage is closed")
        temporary = self._staging.new_path()
        with self._translate_disk_full(oid):
            descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
            try:
                try:
                    size = self._fetch(oid, serial, descriptor)
                    if self._shared:
                        sync(descriptor)  # a file under its final name must be complete after a power failure
                finally:
                    os.close(descriptor)
                self._move_into_place(temporary, path)
            except BaseException:
                temporary.unlink(missing_ok=True)
                raise
        if self._evictor is not None:
            self._evictor.record_added(size)

    def _move_into_place(self, temporary: Path, path: Path) -> None:
        with contextlib.suppress(OSError):  # best effort: some file systems refuse to change permissions
            files.set_not_writable(temporary)
        status = temporary.stat()
        for attempts_left in reversed(range(MAX_ATTEMPTS)):
            make_directory(path.parent)
            try:
                move_file(temporary, path)
                break
            except FileNotFoundError:  # a cleaner removed the parent directory because it was old and empty
                if not attempts_left or not exists(temporary):
                    raise
        self._record_intact(path, status)

    @contextlib.contextmanager
    def _lock_file(self, path: Path) -> Iterator[None]:
        """Hold the lock for a blob file.

        After `lock_timeout` seconds, continue without the lock. At worst the blob is then downloaded twice.
        """
        name = str(path).removeprefix(self._fshelper.base_dir)
        deadline = time.monotonic() + self._lock_timeout
        lock = None
        with contextlib.suppress(OSError):  # no space for the lock file, or the file server stopped granting locks
            while (lock := self._staging.try_lock(name)) is None and time.monotonic() < deadline:
                threading.Event().wait(POLL_SECONDS)
        try:
            yield
        finally:
            if lock is not None:
                lock.release()

    @contextlib.contextmanager
    def _translate_disk_full(self, oid: bytes) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            where = self._fshelper.base_dir
            raise BlobDirectoryFull(
                f"no space left in the blob directory {where} for the blob of object {oid.hex()}: {error.strerror}"
            ) from error

    # ---- writing -------------------------------------------------------------------------------------

    def stage(self, oid: bytes, filename: str) -> Path:
        """Move an uncommitted file into the staging directory, and return its new path.

        Pass the path to `publish` or `discard` later. Raises BlobDirectoryFull if the disk is full, and OSError
        for other failures.
        """
        path = self._staging.new_path()
        with self._translate_disk_full(oid):
            try:
                files.rename_or_copy_blob(filename, path, chmod=False)
            except BaseException:
                self.discard(path)
                raise
        return path

    def publish(self, path: Path, oid: bytes, serial: bytes) -> None:
        """Make a staged file the committed blob of a revision.

        If `is_durable` is true, the caller must have synced the file. Raises OSError if the file cannot be moved.
        """
        size = path.stat().st_size
        if not self._shared:
            with contextlib.suppress(OSError):
                os.utime(path)  # a file that was moved here may still have an old timestamp
        self._move_into_place(path, self._path(oid, serial))
        if self._evictor is not None:
            self._evictor.record_added(size)

    def discard(self, path: Path) -> None:
        """Delete a staged file if it still exists."""
        path.unlink(missing_ok=True)


def _signature(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns


def _open_file(path: Path, blob: Any) -> Any:
    return path.open("rb") if blob is None else files.BlobFile(str(path), "r", blob)


def _choose_layout(base: Path, shared: bool) -> str:
    """Return the layout to use. Raises ValueError if a cache is requested but the directory has another layout."""
    found = detect_layout(base)
    if shared:
        return found or BUSHY
    if found not in (None, CACHE_LAYOUT):
        raise ValueError(
            f"cannot use {base} as a blob cache: it holds a FileStorage's blobs (layout `{found}`). Use "
            "an empty directory, or keep using these files with shared_blob_dir=True (`shared-blob-dir "
            "on`)"
        )
    return CACHE_LAYOUT


def _check_rename_support(staging: StagingDirectory, base: Path) -> None:
    """Raise OSError if files cannot be created and renamed here. Some object store mounts cannot rename."""
    one, other = staging.new_path(), staging.new_path()
    try:
        one.touch()
        one.replace(other)
        other.unlink()
    except OSError as error:
        message = f"{error.strerror}. The blob directory must allow files to be created and renamed"
        raise OSError(error.errno, message, str(base)) from error


def _check_cluster_marker(
    base: Path, database_id: str, timelines: Collection[str], staging: StagingDirectory, syncs: bool
) -> None:
    """Record the database id in a new directory, or raise WrongCluster if the directory is another database's.

    Another cluster's directory is accepted if its timeline is in `timelines`, because that cluster is then another
    site of the same database.
    """
    recorded = _read_or_create_marker(base / CLUSTER_MARKER, database_id, staging, syncs)
    marker = base / TIMELINE_MARKER
    if recorded != database_id and not (exists(marker) and marker.read_text().strip() in timelines):
        raise WrongCluster(
            f"the blob directory {base} holds blobs of another database (id {recorded}, not {database_id}). A "
            "restored or re-created database has a new id: configure a new directory, and keep the old directory"
        )


def _read_or_create_marker(path: Path, text: str, staging: StagingDirectory, syncs: bool = True) -> str:
    """Return the content of a marker file, first creating it with `text` if it does not exist.

    If several processes race, only one of them creates the file. Raises OSError for a dangling link.
    """
    pause = threading.Event()
    deadline = time.monotonic() + MARKER_WRITE_TIMEOUT_SECONDS
    while True:
        with contextlib.suppress(FileNotFoundError):
            if found := path.read_text().strip():
                return found
            if time.monotonic() < deadline:
                pause.wait(POLL_SECONDS)
                continue
            # The file stayed empty: its creator died before writing it, or the power failed.
            _replace_marker(path, text, staging)
            return text
        with contextlib.suppress(FileExistsError):
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
            try:
                inherit_owner(path, descriptor)
                os.write(descriptor, text.encode())
                if syncs:
                    _sync_marker(descriptor)
            except BaseException:
                path.unlink()
                raise
            finally:
                os.close(descriptor)
            return text
        if path.is_symlink() and not exists(path):
            message = "the blob directory's marker is a dangling symbolic link. Restore its target, or delete it"
            raise FileExistsError(errno.EEXIST, message, str(path))


def _replace_marker(path: Path, text: str, staging: StagingDirectory) -> None:
    temporary = staging.new_path()
    with temporary.open("x") as file:
        file.write(text)
        file.flush()
        _sync_marker(file.fileno())
    move_file(temporary, path)


def _sync_marker(descriptor: int) -> None:
    """Keep a power cut from leaving a marker empty, which would delay the next start."""
    with contextlib.suppress(OSError):  # a cache must also work on a file system that cannot sync
        sync(descriptor)
