"""The directory in which one run of a job keeps its temporary files. A killed job cannot delete them itself."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

_PREFIX = "raftstorage-job-"


class JobDirectory:
    """A new directory in the node's temporary directory. Raises OSError if it cannot be created.

    The directory is locked while this process owns it. That protects it from other nodes on the machine, and from
    systemd's cleanup of old files.
    """

    def __init__(self) -> None:
        # The dot hides the directory from `remove_abandoned_directories` until it is locked.
        unlocked = Path(tempfile.mkdtemp(prefix=f".{_PREFIX}", dir=_find_parent()))
        self.path = unlocked.with_name(unlocked.name.removeprefix("."))
        try:
            self._lock = _lock_directory(unlocked)
        except OSError:
            unlocked.rmdir()
            raise
        try:
            unlocked.rename(self.path)
        except OSError:
            os.close(self._lock)
            raise

    def remove(self) -> None:
        """Delete the directory with its files. Blocks."""
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)


def remove_abandoned_directories() -> None:
    """Delete the directories of this account's nodes that were killed together with their jobs. Blocks."""
    with suppress(OSError):  # there may be no usable temporary directory
        for path in list(_find_parent().glob(f"{_PREFIX}*")):
            with suppress(OSError):  # the directory is in use or gone, or it belongs to another account
                lock = _lock_directory(path)
                try:
                    if os.fstat(lock).st_uid == os.geteuid():
                        shutil.rmtree(path)
                finally:
                    os.close(lock)


def _find_parent() -> Path:
    # If TMPDIR is full at its first call, `gettempdir` chooses another directory for the life of the node.
    return Path(os.environ.get("TMPDIR") or tempfile.gettempdir()).absolute()


def _lock_directory(path: Path) -> int:
    """Lock a directory, and return the descriptor that holds the lock. Raises OSError if it is locked already."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
