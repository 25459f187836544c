"""Disk access for snapshot transfers: file operations, worker threads and file checksums.

`SnapshotFiles` extends the log's file interface, and tests replace it with a disk that fails. Blocking calls run
in a `Worker`, so that the event loop never waits for the disk. Checksums are computed in small steps and cached.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

import google_crc32c
from raftstorage.node.snapshots.rate_limit import RateLimiter
from raftstorage.node.wal.files import Files, SystemFiles
from raftstorage.proto.util.futures import wait_shielded
from raftstorage.proto.util.presence import is_directory

T = TypeVar("T")

#: Bytes checksummed in one call that holds the GIL (about 100 µs), and bytes read by one worker job.
CHECKSUM_SLICE_BYTES = 1 << 20
CHECKSUM_JOB_BYTES = 8 << 20


@dataclass(frozen=True, slots=True)
class FileInfo:
    """The size of a file in bytes, and a version that changes when the file is replaced or modified."""

    size: int
    version: Hashable


class SnapshotFiles(Files, Protocol):
    """File and directory operations. Any method may raise OSError, or FileNotFoundError for a missing path."""

    def is_directory(self, path: Path) -> bool:
        """Return whether `path` is a directory. A symbolic link to a directory does not count."""

    def info(self, path: Path) -> FileInfo:
        """Return the size and version of a file. Raises OSError if `path` is not a regular file."""

    def free_bytes(self, directory: Path) -> int:
        """Return the free space, in bytes, on the file system that contains `directory`."""

    def create_empty(self, path: Path) -> int:
        """Create an empty file at `path`, replacing any existing file, and return its descriptor."""

    def open_to_read(self, path: Path) -> int: ...
    def truncate(self, descriptor: int, size: int) -> None: ...
    def drop_page_cache(self, descriptor: int) -> None:
        """Evict a synced file from the page cache if possible, so that later reads come from the disk."""

    def remove_directory(self, path: Path) -> None:
        """Remove an empty directory."""


class SystemSnapshotFiles(SystemFiles):
    """The `SnapshotFiles` implementation that uses the real file system."""

    def is_directory(self, path: Path) -> bool:
        return is_directory(path) and not path.is_symlink()

    def info(self, path: Path) -> FileInfo:
        found = path.lstat()
        if not stat.S_ISREG(found.st_mode):
            raise OSError(f"{path} is not a regular file")
        return FileInfo(found.st_size, (found.st_dev, found.st_ino, found.st_mtime_ns))

    def free_bytes(self, directory: Path) -> int:
        return shutil.disk_usage(directory).free

    def create_empty(self, path: Path) -> int:
        path.unlink(missing_ok=True)
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def open_to_read(self, path: Path) -> int:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)

    def truncate(self, descriptor: int, size: int) -> None:
        os.ftruncate(descriptor, size)

    def drop_page_cache(self, descriptor: int) -> None:
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def remove_directory(self, path: Path) -> None:
        path.rmdir()


SYSTEM_FILES: SnapshotFiles = SystemSnapshotFiles()


def remove_tree(files: SnapshotFiles, path: Path) -> None:
    """Remove a directory recursively, if it exists. Raises OSError on failure."""
    try:
        names = files.names(path)
    except FileNotFoundError:
        return
    for name in names:
        if files.is_directory(path / name):
            remove_tree(files, path / name)
        else:
            files.remove(path / name)
    files.remove_directory(path)


def write_durably(files: SnapshotFiles, path: Path, content: bytes) -> None:
    """Replace the content of `path` atomically and durably. Raises OSError on failure.

    A crash may leave a temporary file with the suffix `.tmp`.
    """
    temporary = path.with_name(path.name + ".tmp")
    descriptor = files.create_empty(temporary)
    try:
        files.write(descriptor, content, 0)
        files.sync(descriptor)
    finally:
        files.close(descriptor)
    files.rename(temporary, path)
    files.sync_directory(path.parent)


def move_durably(files: SnapshotFiles, directory: Path, target: Path) -> None:
    """Sync the files of a flat directory, and then durably rename it. Raises OSError on failure."""
    for name in files.names(directory):
        descriptor = files.open_to_read(directory / name)
        try:
            files.sync(descriptor)
        finally:
            files.close(descriptor)
    files.sync_directory(directory)
    files.rename(directory, target)
    files.sync_directory(target.parent)
    files.sync_directory(directory.parent)


class Worker(Protocol):
    """Runs short blocking functions off the event loop. The simulator's worker runs them inline."""

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work()`, and return its result or raise its exception.

        Cancellation takes effect only after `work` has finished, because `work` may be using a file that the
        cancelled caller is about to close.
        """

    async def close(self) -> None: ...


class ThreadWorker:
    """A `Worker` with its own small thread pool, so that a slow disk cannot exhaust the default executor."""

    def __init__(self, threads: int = 2) -> None:
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="raftstorage-snapshots")

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work()` in the thread pool. If the caller is cancelled, wait for `work` to finish first."""
        future = asyncio.get_running_loop().run_in_executor(self._threads, work)
        try:
            return await wait_shielded(future)
        except asyncio.CancelledError:
            while not future.done():
                try:
                    await asyncio.wait({future})
                except asyncio.CancelledError:
                    continue
            if not future.cancelled():
                future.exception()  # Mark the exception as retrieved, because the caller was cancelled.
            raise

    async def close(self) -> None:
        """Wait for all work to finish, and stop the threads."""
        await asyncio.to_thread(self._threads.shutdown)


@asynccontextmanager
async def open_descriptor(worker: Worker, files: SnapshotFiles, opener: Callable[[], int]) -> AsyncIterator[int]:
    """Open a file by running `opener` in the worker, and close it on exit, even after a cancellation."""
    descriptors: list[int] = []
    try:
        await worker.run(lambda: descriptors.append(opener()))
        yield descriptors[0]
    finally:
        if descriptors:
            await worker.run(lambda: files.close(descriptors[0]))


async def extend_checksum(
    worker: Worker, limiter: RateLimiter, files: SnapshotFiles, descriptor: int, offset: int, end: int, crc: int
) -> tuple[int, int]:
    """Extend `crc` over a file's bytes from `offset` to `end`, stopping early at the end of the file.

    Returns the offset reached and the new checksum. Raises OSError if the file cannot be read.
    """
    while offset < end:
        until = min(end, offset + CHECKSUM_JOB_BYTES)
        await limiter.wait(until - offset)
        offset, crc = await worker.run(partial(_read_checksum, files, descriptor, offset, until, crc))
        if offset < until:
            break
    return offset, crc


def _read_checksum(files: SnapshotFiles, descriptor: int, offset: int, end: int, crc: int) -> tuple[int, int]:
    while offset < end:
        data = files.read(descriptor, min(CHECKSUM_SLICE_BYTES, end - offset), offset)
        if not data:
            break
        crc = google_crc32c.extend(crc, data)
        offset += len(data)
    return offset, crc


class FileChecksums:
    """A cache of the sizes and checksums of RocksDB files, which are immutable and hard-linked into each snapshot.

    A checksum is reused while `FileInfo.version`, which hard links share, is unchanged. The name and size are not
    a sufficient key: after the database is replaced, a different file may have the same name and size.
    """

    def __init__(self, files: SnapshotFiles, worker: Worker, limiter: RateLimiter) -> None:
        self._files = files
        self._worker = worker
        self._limiter = limiter
        self._cache: dict[tuple[str, FileInfo], int] = {}

    async def compute_all(self, paths: Iterable[Path]) -> list[tuple[int, int]]:
        """Return (size, CRC32C) for each path, and evict all other files from the cache. May raise OSError."""
        known: dict[tuple[str, FileInfo], int] = {}
        found = []
        for path in paths:
            info = await self._worker.run(partial(self._files.info, path))
            key = (path.name, info)
            if (crc := self._cache.get(key)) is None:
                crc = await self._compute(path, info.size)
            known[key] = crc
            found.append((info.size, crc))
        self._cache = known
        return found

    def clear(self) -> None:
        self._cache = {}

    async def _compute(self, path: Path, size: int) -> int:
        files, worker = self._files, self._worker
        async with open_descriptor(worker, files, partial(files.open_to_read, path)) as descriptor:
            offset, crc = await extend_checksum(worker, self._limiter, files, descriptor, 0, size, 0)
            if offset < size:
                raise OSError(f"{path} shrank from {size} to {offset} bytes while it was being read")
            return crc
