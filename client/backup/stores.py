"""The stores that hold backups. They are those of `proto/stores`, with errors that are also ZODB's."""

from __future__ import annotations

from raftstorage.proto.stores import bucket, directory, interface
from raftstorage.proto.stores.interface import File as File
from raftstorage.proto.stores.interface import Store as Store
from transaction.interfaces import TransientError

from ..zodb import POSException


class BackupError(interface.StoreError, POSException.StorageError):
    """A backup cannot be created, read or restored. The message names the file and the reason."""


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
    """An encrypted file fails authentication."""


class KeyMismatch(BackupError):
    """The key is wrong or missing, or a key was given for a plain backup. The files are not corrupt."""


_BACKUP = interface.Purpose(
    "backup",
    allows_single_writer=True,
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
    variable_prefix = "RAFTSTORAGE_BACKUP_"
