"""Each storage's private temporary directory for partly downloaded and uncommitted blob files.

The directory does not need to persist. Temporary-file cleaners may delete it from /tmp while the storage is idle,
so it is recreated on demand.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import re
import secrets
import shutil
import socket
import time
from pathlib import Path
from typing import NamedTuple

from raftstorage.client.accounts import make_directory, skip_failed_cleanup
from raftstorage.client.locks import FileLock
from raftstorage.proto.util.presence import is_directory

LOCK_SUFFIX = ".lock"
#: A file that has not changed for this long is considered abandoned. Age is used where locks cannot show whether
#: the owner is alive: ZODB's own temporary files have no lock, and locks held on other machines may not be
#: visible.
ABANDONED_AFTER_SECONDS = 7 * 86_400.0
#: The names that ZODB and this package give to uncommitted files. Other files belong to other programs.
_UNCOMMITTED_NAME = re.compile(r"(BUC|savepoints|import-|revert-|raftstorage-copy-)[a-z0-9_]{8}(\.aside)?")
#: The names of staging directories and of locks.
_STAGING_NAME = re.compile(r"[0-9a-f]{16}(\.lock)?|(bound|.+\.blob)\.lock")


class StagingDirectory:
    """One storage's temporary directory, created under `root`.

    All storages that use a blob directory share the same `root`. The constructor removes the directories that dead
    processes left there, as far as it can.
    """

    def __init__(self, root: Path) -> None:
        make_directory(root)
        self._file_numbers = itertools.count(1)
        self._root = root
        while True:
            name = secrets.token_hex(8)
            try:
                lock = FileLock.try_acquire(root / (name + LOCK_SUFFIX))
            except PermissionError as error:
                message = f"{error.strerror}. Give this account write access to the whole blob directory"
                raise PermissionError(error.errno, message, str(root)) from error
            if lock is not None:
                break
        self._lock = lock
        self._directory = root / name
        self._directory.mkdir()
        with contextlib.suppress(OSError):  # if the disk is full, others detect a dead owner by age alone
            lock.write("\n".join(_LockOwner.current_process()))
        _remove_stale_directories(root)

    def new_path(self) -> Path:
        """Return an unused path for a new file, recreating the directory if it was deleted."""
        try:
            os.utime(self._directory)  # shows cleaners and other machines that the directory is in use
        except FileNotFoundError:
            make_directory(self._root)
            self._directory.mkdir(exist_ok=True)
        except OSError:
            pass  # the file system does not support setting timestamps
        return self._directory / str(next(self._file_numbers))

    def try_lock(self, name: str) -> FileLock | None:
        """Try to acquire a named lock that is shared by all storages of the blob directory.

        Returns None if another thread or process holds the lock.
        """
        path = self._root / (name.replace(os.sep, "-") + LOCK_SUFFIX)
        with contextlib.suppress(FileNotFoundError):
            return FileLock.try_acquire(path)
        make_directory(self._root)
        return FileLock.try_acquire(path)

    def close(self) -> None:
        try:
            _remove_tree(self._directory)
        finally:
            self._lock.release()


class _LockOwner(NamedTuple):
    """Identifies the process that holds a lock.

    `boot_id` identifies the running kernel. `pid_namespace` is the namespace in which `pid` is valid, because each
    container numbers its processes separately.
    """

    boot_id: str
    pid_namespace: str
    pid: str

    @classmethod
    def current_process(cls) -> _LockOwner:
        boot_id, pid_namespace = socket.gethostname(), ""
        with contextlib.suppress(OSError):  # macOS has no /proc
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            pid_namespace = str(Path("/proc/self/ns/pid").readlink())
        return cls(boot_id, pid_namespace, str(os.getpid()))


def _remove_stale_directories(root: Path) -> None:
    """Remove the staging directories of dead processes.

    A directory is removed if its lock is free, and either its owner ran on this machine and has exited or the
    directory has not changed for ABANDONED_AFTER_SECONDS.
    """
    cutoff = time.time() - ABANDONED_AFTER_SECONDS
    for entry in _list_entries(root, _STAGING_NAME):
        directory = root / entry.name.removesuffix(LOCK_SUFFIX)
        path = root / (directory.name + LOCK_SUFFIX)
        with skip_failed_cleanup(root):
            if is_directory(directory) and not _is_owner_dead(path) and not _is_unchanged_since(directory, cutoff):
                continue
            lock = FileLock.try_acquire(path)
            if lock is None:
                continue
            try:
                if is_directory(directory):
                    _remove_tree(directory)
            finally:
                lock.release()


def _list_entries(directory: Path, names: re.Pattern[str]) -> list[Path]:
    with skip_failed_cleanup(directory):
        return sorted(each for each in directory.iterdir() if names.fullmatch(each.name))
    return []


def _is_owner_dead(path: Path) -> bool:
    """Return whether the process named in the lock file has exited, assuming that the lock is free.

    Returns False for a process on another machine, whose lock may not be visible here.
    """
    me = _LockOwner.current_process()
    try:
        owner = _LockOwner(*path.read_text().split("\n"))
        if owner.boot_id != me.boot_id:
            return False
        if owner.pid_namespace == me.pid_namespace and owner.pid != me.pid:
            os.kill(int(owner.pid), 0)
            return False
    except ProcessLookupError:
        return True
    except (OSError, TypeError, ValueError):  # another user's process, or the file does not name a process
        return False
    return True


def remove_abandoned(directory: Path, now: float | None = None) -> None:
    """Remove the uncommitted blob files and savepoints in `directory` that have not changed for a week."""
    cutoff = (time.time() if now is None else now) - ABANDONED_AFTER_SECONDS
    for entry in _list_entries(directory, _UNCOMMITTED_NAME):
        with skip_failed_cleanup(directory):
            if not _is_unchanged_since(entry, cutoff):
                continue
            if entry.is_dir() and not entry.is_symlink():
                _remove_tree(entry)
            else:
                entry.unlink()


def _is_unchanged_since(path: Path, cutoff: float) -> bool:
    """Return whether `path` and its direct children are all unchanged since the time `cutoff`.

    The ctime is checked too, so that a file that was recently moved here counts as changed even if its mtime is
    old.
    """
    inside: list[Path] = []
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        inside += () if path.is_symlink() else path.iterdir()
    for entry in (path, *inside):
        with contextlib.suppress(FileNotFoundError):
            status = entry.lstat()
            if max(status.st_mtime, status.st_ctime) >= cutoff:
                return False
    return True


def _remove_tree(directory: Path) -> None:
    def failed(function: object, path: str, error: tuple[type[BaseException], BaseException, object]) -> None:
        # Another thread may have removed its own file in the meantime. NFS keeps a deleted file that is still open
        # under another name, so the directory may not be empty.
        if getattr(error[1], "errno", None) not in (errno.ENOENT, errno.ENOTEMPTY):
            raise error[1]

    shutil.rmtree(directory, onerror=failed)
