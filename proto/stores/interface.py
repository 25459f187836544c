"""The `Store` interface and its errors. Files are written atomically: a file is either complete or absent."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from raftstorage.proto.util.temporary_directory import UnnamedFile

#: The environment variable with the path of the key file for encrypted backups.
BACKUP_KEY_VARIABLE = "RAFTSTORAGE_BACKUP_KEY_FILE"


class StoreError(Exception):
    """A store cannot be used. The message names the file and the reason."""


class Unavailable(StoreError):
    """The store is unreachable or full. A retry may succeed."""

    #: Whether the store has throttled the request, which says nothing about the file.
    is_busy = False


class Missing(StoreError):
    """A file does not exist."""


class Exists(StoreError):
    """Another writer has already created a file with this name."""


class Refused(StoreError):
    """The store denies the operation: a permission is missing, or the file is locked or immutable."""


class Archived(StoreError):
    """The file exists, but is in an archive storage class and cannot be read until it is retrieved."""


class Purpose(NamedTuple):
    """What a store is used for. This determines its messages and the classes of its errors.

    A backup's errors must also be ZODB's storage errors, which this package cannot import.
    """

    noun: str
    #: Whether files may be created without conditional PUT, if the operator ensures a single writer.
    allows_single_writer: bool
    #: Whether a file system that cannot sync directories is refused. A blob store has the only copy of its files.
    requires_directory_sync: bool = True
    error: type[StoreError] = StoreError
    unavailable: type[Unavailable] = Unavailable
    missing: type[Missing] = Missing
    exists: type[Exists] = Exists
    refused: type[Refused] = Refused
    archived: type[Archived] = Archived


BLOB_STORE = Purpose("blob store", allows_single_writer=False)


class File(NamedTuple):
    name: str
    size: int
    time: float  # modification time, in seconds since 1970


#: A directory renames its temporary file into place. A bucket uploads its file, which therefore needs no name.
TemporaryFile = Path | UnnamedFile


class Writer(Protocol):
    def write(self, data: bytes, /) -> object: ...


class Store(Protocol):
    """Storage for immutable files. File names are paths separated by "/". All methods can raise StoreError."""

    @property
    def name(self) -> str: ...

    #: Whether the store can disappear while its name stays valid, as when a disk is unmounted from a directory.
    can_be_unmounted: bool

    def open_writer(self, name: str, size_hint: int = 0) -> Any:
        """Return a context manager that yields a Writer. The file appears when the block exits without an error.

        `size_hint` is the approximate size in bytes. Without it, an object store accepts at most 78 GiB.
        """

    def create(self, name: str, data: bytes) -> None:
        """Create a file atomically. Raises Exists if the name is taken, even by a concurrent writer."""

    def create_temporary_file(self) -> TemporaryFile:
        """Create an empty local file to fill with `open_temporary_file` and pass to `move_in`."""

    def open_temporary_file(self, temporary: TemporaryFile) -> AbstractContextManager[Writer]:
        """Open a temporary file to replace its contents. Raises OSError."""

    def move_in(self, temporary: TemporaryFile, name: str) -> None:
        """Move a temporary file into the store. An existing file with that name must have the same content."""

    def flush(self) -> None:
        """Wait until the files passed to `move_in`, and those that a failed writer has left, are durable.

        The first call also covers what a killed process has created at the top level. It covers that process's
        other files only if a temporary file was left behind.
        """

    def read(self, name: str, start: int, size: int) -> bytes:
        """Read `size` bytes at offset `start`, or fewer at the end. Raises Missing if the file does not exist."""

    def stream(self, name: str) -> Iterator[bytes]:
        """Yield the whole file in chunks. Raises Missing if the file does not exist."""

    def stat(self, name: str) -> File | None:
        """Return the file's size and time, or None if it does not exist. Works for archived files too."""

    def files(self, prefix: str) -> Iterator[File]:
        """List the files whose names start with `prefix`, sorted by name whatever order the store uses.

        `prefix` is a directory with its "/", or the start of names in one directory. The result can include
        foreign files and zero-byte directory markers. A listing can be stale: use `stat` to confirm a loss.
        """

    def names(self) -> Iterable[str]:
        """Return the names of all files and directories at the top level."""

    def remove(self, name: str) -> bool:
        """Delete the file if it exists. Raises Refused if the store does not allow that.

        Unlike other requests, a deletion does not wait for an outage to end, because the file may be needed again
        by then. After Unavailable, check that before trying again.

        Returns True if an earlier attempt had an unknown outcome, and so may still arrive at the store.
        """

    def remove_partial_files(self) -> None:
        """Delete partial files of killed runs, and empty directories of epochs, once they are a day old."""
