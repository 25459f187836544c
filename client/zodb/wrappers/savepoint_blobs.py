"""The files in which savepoints keep the versions of blobs.

The rule: each version has its own file, which exists while it is current, or while a savepoint can return to it.
A store and each of its savepoints have a table of records. Those tables own the files.
"""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrapping import Method

_numbers = itertools.count(1)


class BlobVersion:
    """Owns the file at `path`, and deletes it once nothing refers to this object."""

    def __init__(self, path: str) -> None:
        self.path = path
        weakref.finalize(self, _delete_file, path, os.getpid()).atexit = False


def _delete_file(path: str, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a forked child must leave its parent's files
        with suppress(OSError):  # a commit has moved the file, or the store has removed its directory
            Path(path).unlink()


class _BlobPosition(int):
    """The position of a blob's record in the index of a `TmpStore`. Each savepoint has a copy of that index."""

    version: BlobVersion


def wrap_file_name(original: Method) -> Method:
    """ZODB gives all savepoints of a blob one file, so a rollback would keep the later content."""

    def name_blob_file(store: Any, oid: bytes, tid: bytes) -> Any:
        if find_own_storage(store._storage) is None:
            return original(store, oid, tid)
        return find_blob_file(original, store, oid, tid)

    return name_blob_file


def find_blob_file(original: Callable[..., str], store: Any, oid: bytes, tid: bytes) -> str:
    """Replace `TmpStore._getCleanFilename`, which is `original`."""
    position = store.index.get(oid)
    if position is None:
        return original(store, oid, tid)
    if not isinstance(position, _BlobPosition):  # the record was just stored
        position = _BlobPosition(position)
        position.version = BlobVersion(original(store, oid, next(_numbers).to_bytes(8)))
        store.index[oid] = position
    return position.version.path
