"""Opens the `Store` for a backup location, which is a directory or a bucket URL."""

from __future__ import annotations

import os
from pathlib import Path

from raftstorage.client.backup.keys import get_key, read_key_file
from raftstorage.client.backup.stores import BackupError, BucketStore, DirectoryStore, Store
from raftstorage.proto.settings.backup_key import BackupKey
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE
from raftstorage.proto.stores.locations import parse_location
from raftstorage.proto.util.extras import missing_extra_message


def open_store(location: str, key_file: str | os.PathLike[str] | None = None) -> Store:
    """Open the store at a path or URL, such as `s3://bucket/prefix`, `gs://...` or `az://...`.

    The store is encrypted if `key_file` or RAFTSTORAGE_BACKUP_KEY_FILE names a key file. Raises BackupError if the
    location or the key file is invalid.
    """
    if not location:
        raise BackupError("no backup location given: specify a directory or a bucket URL")
    key_file = key_file or os.environ.get(BACKUP_KEY_VARIABLE)
    return open_with_key(location, read_key_file(key_file) if key_file else None)


def open_subdirectory(store: Store, path: str) -> Store:
    """Open a directory of `store` with the same key, even if the key file has changed since."""
    return open_with_key(f"{store.name}/{path}", get_key(store), outer=store)


def open_with_key(location: str, key: BackupKey | None, outer: Store | None = None) -> Store:
    """Like `open_store`, with a key that is already loaded. For `outer`, see `DirectoryStore`."""
    parsed = parse_location(location)
    store: Store
    if isinstance(parsed, Path):
        store = DirectoryStore(parsed, None if outer is None else Path(outer.name))
    else:
        store = BucketStore(parsed)
    if key is None:
        return store
    try:
        from raftstorage.client.backup.encryption import EncryptedStore
    except ModuleNotFoundError:
        raise BackupError(missing_extra_message(f"{store.name}: an encrypted backup", "backup")) from None
    return EncryptedStore(store, key)
