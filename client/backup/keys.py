"""Creates and reads the key files of encrypted backups."""

from __future__ import annotations

import os
import secrets
from contextlib import ExitStack
from pathlib import Path

from raftstorage.client.backup.stores import BackupError, Store
from raftstorage.proto.settings.backup_key import IDENTITY_BYTES, BackupKey, format_key, load_key
from raftstorage.proto.util.files import open_durably


class InvalidKeyFile(BackupError, ValueError):
    """A key file cannot be read or created. The message never quotes the file's contents."""


def get_key(store: Store) -> BackupKey | None:
    """Return the key of an `EncryptedStore`, or None for any other store."""
    return getattr(store, "key", None)


def create_key_file(path: Path) -> BackupKey:
    """Durably write a new key to a new file that only its owner can read. Raises InvalidKeyFile or OSError."""
    key = BackupKey(secrets.token_bytes(IDENTITY_BYTES))
    writing = ExitStack()
    try:
        file = writing.enter_context(open_durably(path, "xb", permissions=0o600))
    except FileExistsError:
        raise InvalidKeyFile(
            f"cannot create the key file {path}: it exists, and backups may need it. Choose another name"
        ) from None
    except OSError as error:
        raise InvalidKeyFile(f"cannot create the key file {path}: {error.strerror}") from None
    try:
        with writing:
            file.write(format_key(key).encode())
    except OSError:
        path.unlink()
        raise
    return key


def read_key_file(location: str | os.PathLike[str]) -> BackupKey:
    """Read a file from `create_key_file` or `age-keygen`. Raises InvalidKeyFile."""
    try:
        return load_key(location)
    except ValueError as error:
        raise InvalidKeyFile(str(error)) from None
