"""Creates and reads the key files of encrypted backups."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from raftstorage.proto.settings.backup_key import IDENTITY_BYTES, BackupKey, format_key, load_key
from raftstorage.proto.util.files import sync, sync_directory

from .stores import BackupError, Store


class InvalidKeyFile(BackupError, ValueError):
    """A key file cannot be read or created. The message never quotes the file's contents."""


def get_key(store: Store) -> BackupKey | None:
    """Return the key of an `EncryptedStore`, or None for any other store."""
    return getattr(store, "key", None)


def create_key_file(path: Path) -> BackupKey:
    """Durably write a new key to a new file that only its owner can read. Raises InvalidKeyFile or OSError."""
    key = BackupKey(secrets.token_bytes(IDENTITY_BYTES))
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise InvalidKeyFile(
            f"cannot create the key file {path}: it exists, and backups may need it. Choose another name"
        ) from None
    except OSError as error:
        raise InvalidKeyFile(f"cannot create the key file {path}: {error.strerror}") from None
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(format_key(key))
            file.flush()
            sync(descriptor)
    except OSError:
        path.unlink()
        raise
    sync_directory(path.absolute().parent)
    return key


def read_key_file(location: str | os.PathLike[str]) -> BackupKey:
    """Read a file from `create_key_file` or `age-keygen`. Raises InvalidKeyFile."""
    try:
        return load_key(location)
    except ValueError as error:
        raise InvalidKeyFile(str(error)) from None
