"""File locks between processes that share a directory. The kernel releases a lock when its process dies.

Other machines may not see these locks: NFS mounted with `nolock` or `local_lock` keeps locks local to one machine.
"""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path

from raftstorage.client.accounts import inherit_owner
from raftstorage.proto.util.files import open_or_create


class FileLock:
    """An exclusive lock that is held until `release` is called. The lock file is deleted on release."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path = path
        self._descriptor = descriptor

    @classmethod
    def try_acquire(cls, path: Path) -> FileLock | None:
        """Acquire the lock without blocking.

        Returns None if another process or thread holds the lock. Raises OSError if `path` cannot be created or
        locked.
        """
        while True:
            descriptor = _open_lock_file(path)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if _is_same_file(path, descriptor):
                    return cls(path, descriptor)
            except BlockingIOError:
                os.close(descriptor)
                return None
            except OSError as error:
                os.close(descriptor)
                if error.errno == errno.EBADF:  # NFS locks only a file that is open for writing
                    raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path)) from error
                message = f"{error.strerror}. The path must be on a file system that supports locks"
                raise OSError(error.errno, message, str(path)) from error
            except BaseException:
                os.close(descriptor)
                raise
            os.close(descriptor)  # the previous holder deleted this file on release: retry with a new file

    def write(self, text: str) -> None:
        """Write `text` to the lock file. Raises OSError if the write fails."""
        os.write(self._descriptor, text.encode())

    def release(self) -> None:
        try:
            # If a cleaner deleted the lock file, the path may now be another process's lock file.
            if _is_same_file(self._path, self._descriptor):
                with suppress(PermissionError):  # another account's lock file, which the next holder can reuse
                    self._path.unlink(missing_ok=True)
        finally:
            os.close(self._descriptor)


def _open_lock_file(path: Path) -> int:
    """Open or create a lock file. If its holder is killed, the file must not keep other accounts from locking."""
    try:
        descriptor, is_new = open_or_create(path, os.O_RDWR, 0o666)
    except PermissionError:
        with suppress(OSError):  # another account's file: except on NFS, read access is enough to lock it
            return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        raise
    if is_new and os.geteuid() == 0:
        with suppress(OSError):  # the site may not own the directory, and root's umask may be 077
            os.fchmod(descriptor, os.fstat(descriptor).st_mode | 0o444)
        inherit_owner(path, descriptor)
    return descriptor


def _is_same_file(path: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False
