"""The stores that hold backups. They are those of `proto/stores`, with errors that are also ZODB's."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftstorage.client.zodb import POSException
from raftstorage.proto.stores import bucket, directory, interface
from raftstorage.proto.stores.interface import File as File
from raftstorage.proto.stores.interface import Store as Store
from raftstorage.proto.stores.settings import BACKUP_VARIABLE_PREFIX
from transaction.interfaces import TransientError


class BackupError(interface.StoreError, POSException.StorageError):
    """A backup cannot be created, read or restored. The message names the file and the reason.

    `file` is the name in the store of the segment or blob that caused the error, or "".
    """

    #: Whether the store has failed the upload of a new segment or of its blobs.
    is_failed_upload = False

    def __init__(self, *args: object, file: str = "") -> None:
        super().__init__(*args)
        self.file = file


class Unavailable(BackupError, interface.Unavailable, TransientError):  # type: ignore[misc]
    """The store is unreachable or full. A retry may succeed."""


class Missing(BackupError, interface.Missing):
    """A file of the backup does not exist."""


class Exists(BackupError, interface.Exists):
    """Another run has already created a file with this name."""


class Refused(BackupError, interface.Refused):
    """The store denies the operation: a permission is missing, or the file is locked or immutable."""


class Archived(BackupError, interface.Archived):
    """The file exists, but is in an archive storage class and cannot be read until it is retrieved."""


class Corrupt(BackupError):
    """A file fails its checksum or its authentication, or cannot be decoded."""


class KeyMismatch(BackupError):
    """The key is wrong or missing, or a key was given for a plain backup. The files are not corrupt."""


#: The errors that prove that a file is lost. Other errors leave its state unknown.
DAMAGE_ERRORS = (Missing, Corrupt)


@contextmanager
def naming_file(name: str) -> Iterator[None]:
    """Set `BackupError.file` in the errors of requests for the file `name`."""
    try:
        yield
    except BackupError as error:
        error.file = name
        raise


_BACKUP = interface.Purpose(
    "backup",
    allows_single_writer=True,
    requires_directory_sync=False,
    error=BackupError,
    unavailable=Unavailable,
    missing=Missing,
    exists=Exists,
    refused=Refused,
    archived=Archived,
)


class DirectoryStore(directory.DirectoryStore):
    purpose = _BACKUP


class BucketStore(bucket.BucketStore):
    purpose = _BACKUP
    variable_prefix = BACKUP_VARIABLE_PREFIX
    # Each database has its own store, and a pass waits for all of them. The limit is for an unreliable link, on
    # which a large blob may need all retries.
    brief_retries_seconds = 3600.0
