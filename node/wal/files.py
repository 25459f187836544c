"""The file system interface that the WAL uses, and its real implementation. The simulator provides its own."""

from __future__ import annotations

import errno
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from raftstorage.proto.util import files

#: Errors from posix_fallocate when the file system does not support it and the C library does not emulate it.
_NO_FALLOCATE = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
_ZEROS = bytes(1 << 20)


class Files(Protocol):
    """The file operations that the WAL needs. Every method may raise OSError.

    File contents are durable only after `sync`. File names are durable only after `sync_directory`.
    """

    def make_directory(self, path: Path) -> None:
        """Create the directory `path` and its parents, if they do not exist."""

    def names(self, directory: Path) -> list[str]:
        """Return the sorted names of the files in `directory`."""

    def remove(self, path: Path) -> None: ...
    def rename(self, path: Path, to: Path) -> None: ...
    def sync_directory(self, directory: Path) -> None:
        """Make file creations, renames and removals in `directory` durable."""

    def create(self, path: Path, size: int) -> int:
        """Create a file with `size` preallocated zero bytes, and return its descriptor."""

    def open(self, path: Path) -> int: ...
    def read_all(self, path: Path) -> bytes: ...
    def read(self, descriptor: int, length: int, offset: int) -> bytes: ...
    def write(self, descriptor: int, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, or raise OSError."""

    def zero(self, descriptor: int, offset: int, length: int) -> None:
        """Write up to 1 MiB of zeros over a range that is already zero, so that later writes to it sync faster."""

    def begin_sync(self, descriptor: int) -> None:
        """Start writeback without waiting, so that the next `sync` finishes sooner."""

    def sync(self, descriptor: int) -> None:
        """Make the file's contents and length durable."""

    def close(self, descriptor: int) -> None: ...
    def salt(self, length: int) -> bytes:
        """Return random bytes for use as a new segment's unique salt."""


class SystemFiles:
    """The implementation of `Files` on the real file system."""

    def make_directory(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))  # noqa: PTH208 - names, not paths

    def remove(self, path: Path) -> None:
        path.unlink()

    def rename(self, path: Path, to: Path) -> None:
        path.rename(to)

    def sync_directory(self, directory: Path) -> None:
        files.sync_directory(directory)

    def create(self, path: Path, size: int) -> int:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            self._allocate(descriptor, size)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _allocate(self, descriptor: int, size: int) -> None:
        if hasattr(os, "posix_fallocate"):  # not available on macOS
            try:
                return os.posix_fallocate(descriptor, 0, size)
            except OSError as error:
                if error.errno not in _NO_FALLOCATE:
                    raise
        for at in range(0, size, len(_ZEROS)):
            self.write(descriptor, _ZEROS[: size - at], at)

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def read_all(self, path: Path) -> bytes:
        try:
            return path.read_bytes()
        except OSError as error:
            error.filename = str(path)  # unlike `open`, a failed read does not name the file
            raise

    def read(self, descriptor: int, length: int, offset: int) -> bytes:
        return os.pread(descriptor, length, offset)

    def write(self, descriptor: int, data: bytes, offset: int) -> None:
        written = os.pwrite(descriptor, data, offset)
        while written < len(data):
            written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)

    def zero(self, descriptor: int, offset: int, length: int) -> None:
        # Ignore errors. A copy-on-write file system may run out of space here, and it gains nothing from the zeros
        # anyway.
        with suppress(OSError):
            os.pwrite(descriptor, _ZEROS[:length], offset)

    def begin_sync(self, descriptor: int) -> None:
        files.start_writeback(descriptor)

    def sync(self, descriptor: int) -> None:
        files.sync(descriptor)

    def close(self, descriptor: int) -> None:
        os.close(descriptor)

    def salt(self, length: int) -> bytes:
        return secrets.token_bytes(length)


SYSTEM = SystemFiles()
