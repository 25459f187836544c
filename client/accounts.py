"""Lets a site keep using its blob and cache directories after another account, usually root, has used them too.

Cleanup is optional, so it skips the files that it cannot remove. Every process needs the directories, markers,
locks and committed blobs, so root gives those that it creates to the owner of their parent directory.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from raftstorage.proto.util.presence import is_directory

log = logging.getLogger(__name__)

_reported_directories: set[Path] = set()


@contextmanager
def skip_failed_cleanup(directory: Path) -> Iterator[None]:
    """Ignore an OSError from inspecting or removing an entry of `directory`. Warn once per directory."""
    try:
        yield
    except FileNotFoundError:
        pass  # another process removed the entry first
    except OSError as error:
        if directory not in _reported_directories:
            _reported_directories.add(directory)
            log.warning(
                "skipping files that cannot be cleaned up in %s: %s. If another account has left them, delete "
                "them once its process has exited",
                directory,
                error,
            )


def make_directory(path: Path) -> None:
    """Create a directory and its parents unless they exist. See `inherit_owner`."""
    if is_directory(path):
        return
    make_directory(path.parent)
    try:
        path.mkdir()
    except OSError:
        if is_directory(path):  # another process was faster
            return
        raise
    if _needs_new_owner(path):
        with suppress(OSError), _open(path, os.O_DIRECTORY | os.O_NOFOLLOW) as created:
            # The parent's owner may have moved another directory here, whose contents must stay protected.
            if not os.listdir(created):  # noqa: PTH208 - `created` is a descriptor
                inherit_owner(path, created)


def move_file(source: Path, target: Path) -> None:
    """Rename a file that this process has just written, replacing `target`. See `inherit_owner`."""
    with ExitStack() as descriptors:
        written = None
        if _needs_new_owner(target):
            with suppress(OSError):
                written = descriptors.enter_context(_open(source, os.O_NOFOLLOW | os.O_NONBLOCK))
        source.replace(target)
        if written is not None and os.fstat(written).st_nlink == 1:  # another link means that it is not new
            inherit_owner(target, written)


def inherit_owner(path: Path, descriptor: int) -> None:
    """As root, give the entry that this process has just created at `path` to the owner of its directory.

    `descriptor` is the open entry. That owner can redirect `path` with symbolic links, so nothing changes
    unless the entry is in that directory. Errors are ignored: the file system may lack owners, or distrust root.
    """
    if not _needs_new_owner(path):
        return
    with suppress(OSError), _open(path.parent, os.O_DIRECTORY) as parent:
        created, owner = os.fstat(descriptor), os.fstat(parent)
        if created.st_uid == 0 != owner.st_uid and os.path.samestat(created, os.lstat(path.name, dir_fd=parent)):
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
            if not os.access(path.name, os.R_OK | os.W_OK, dir_fd=parent):  # root lacks CAP_DAC_OVERRIDE
                os.fchown(descriptor, created.st_uid, created.st_gid)


def _needs_new_owner(path: Path) -> bool:
    """Return whether this process is root, and `path` is in a directory of another account."""
    try:
        return os.geteuid() == 0 and path.parent.stat().st_uid != 0
    except OSError:
        return False


@contextmanager
def _open(path: Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
