"""Keeps a blob cache near its maximum size by removing the least recently used files."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from raftstorage.client.accounts import skip_failed_cleanup
from raftstorage.client.blobs.growth import GrowthCounter
from raftstorage.client.blobs.layout import CACHE_FILE_NAME
from raftstorage.client.locks import FileLock

log = logging.getLogger(__name__)

#: A file is not evicted for this long after it was used, because the caller of `loadBlob` has yet to open it.
MIN_IDLE_SECONDS = 3.0
#: The same for the last scan, which `close` waits for.
CLOSING_IDLE_SECONDS = 0.1


class CacheEvictor:
    """Evicts files from a blob cache in a background thread, to keep the cache near `size` bytes.

    The directory is scanned whenever all processes together have added `check_percent` percent of `size`, which
    they count in `growth_file`, and again later if the scan had to keep files that were in use. `try_lock(name)`
    tries to acquire a named lock, and returns None if another thread or process holds it.
    """

    def __init__(
        self,
        directory: Path,
        size: int,
        check_percent: int,
        try_lock: Callable[[str], FileLock | None],
        growth_file: Path,
    ) -> None:
        if size < 0 or not 0 <= check_percent < 100:
            raise ValueError(
                f"invalid blob cache size {size} or check percentage {check_percent}: the size must be 0 or "
                "more, and the percentage from 0 to 99"
            )
        self._directory = directory
        scan_interval_bytes = size * check_percent // 100
        self._target_bytes = size - scan_interval_bytes
        self._try_lock = try_lock
        self._mutex = threading.Lock()
        self._growth = GrowthCounter(growth_file, scan_interval_bytes)
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()
        self._needs_scan = False  # the latest scan was skipped, or had to keep files that were in use
        self._start_scan()

    def record_added(self, size: int) -> None:
        """Record that a file of `size` bytes was added, and start a scan if one is due."""
        with self._mutex:
            self._growth.add(size)
            due = self._growth.is_scan_due()
        if due:
            self._start_scan()

    def close(self) -> None:
        """Prevent further scans, and wait until the cache is within its size."""
        with self._mutex:
            self._closed.set()
            thread = self._thread
        if thread is not None:
            thread.join()
        if self._needs_scan or self._growth.is_scan_due():
            time.sleep(CLOSING_IDLE_SECONDS)
            self._scan(CLOSING_IDLE_SECONDS)
            self._needs_scan = False

    def _start_scan(self) -> None:
        with self._mutex:
            if self._thread is None and not self._closed.is_set():
                self._thread = threading.Thread(target=self._run, name="raftstorage-blob-cache", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            has_scanned = self._scan(MIN_IDLE_SECONDS)
            if has_scanned and self._needs_scan and not self._closed.wait(MIN_IDLE_SECONDS):
                continue
            with self._mutex:
                # If another process is scanning, or locking failed, retry when the next file is added.
                if not has_scanned or not self._growth.is_scan_due() or self._closed.is_set():
                    self._thread = None
                    return

    def _scan(self, min_idle: float) -> bool:
        """Evict files that have been unused for `min_idle` seconds. Return whether the scan could start."""
        lock, can_scan, self._needs_scan = None, False, False
        try:
            try:
                lock = self._try_lock("bound")
                can_scan = lock is not None
            except PermissionError:  # another account has left the lock file, which only avoids duplicate scans
                can_scan = True
            if can_scan:
                with self._mutex:
                    self._growth.reset()
            self._needs_scan = (
                not can_scan
                or evict_files(self._directory, self._target_bytes, self._try_lock, min_idle) > self._target_bytes
            )
        except OSError:
            log.exception("failed to evict files from the blob cache %s", self._directory)
        finally:
            if lock is not None:
                lock.release()
        return can_scan


def evict_files(directory: Path, target: int, lock: Callable[[str], FileLock | None], min_idle: float) -> int:
    """Remove the least recently used files until at most `target` bytes remain, and return the remaining size.

    Files that are locked or were just used are skipped, because they are about to be opened. A removed file that
    is already open stays readable until it is closed. Files that cannot be removed do not count towards the size,
    because they would otherwise displace all other files.
    """
    files = sorted(_list_cached_files(directory))
    total = sum(size for _, size, _ in files)
    for _, size, name in files:
        if total <= target:
            break
        with skip_failed_cleanup(directory):
            held = lock(name)
            if held is None:
                continue
            try:
                # The file may have been used since it was listed. A time far in the future protects no file.
                if abs(time.time_ns() - _last_use_ns((directory / name).stat())) < min_idle * 1e9:
                    continue
                (directory / name).unlink()
            finally:
                held.release()
        total -= size
    return total


def _last_use_ns(status: os.stat_result) -> int:
    return max(status.st_atime_ns, status.st_mtime_ns)


def _list_cached_files(directory: Path) -> Iterator[tuple[int, int, str]]:
    """Yield (time of last use, size, path relative to `directory`) for each blob file in the cache."""
    with os.scandir(directory) as subdirectories:
        names = [folder.name for folder in subdirectories if folder.name.isdigit()]
    for name in names:
        with skip_failed_cleanup(directory), os.scandir(directory / name) as entries:
            for entry in entries:
                if not CACHE_FILE_NAME.fullmatch(entry.name):
                    continue
                with skip_failed_cleanup(directory):
                    status = entry.stat(follow_symlinks=False)
                    yield _last_use_ns(status), status.st_size, f"{name}{os.sep}{entry.name}"
