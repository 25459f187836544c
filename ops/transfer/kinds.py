"""Identifies a storage once, when it is opened."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.proto.tids import Z64
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage

from .filestorage import SourceFileStorage


class Family(Enum):
    DATA_FILE = auto()  # a source that is named by its plain path
    FILESTORAGE = auto()
    BACKUP = auto()
    CLUSTER = auto()
    ZEO = auto()
    RELSTORAGE = auto()
    DEMO = auto()
    OTHER = auto()


@dataclass(frozen=True)
class StorageKind:
    """A storage, and what a copy must know about it."""

    storage: Any
    family: Family
    #: The storage inside any wrappers, such as zc.zlibstorage. `family` describes this storage.
    inner: Any = None
    #: The storage keeps old revisions and transaction metadata.
    keeps_history: bool = True
    #: The base and the changes of a DemoStorage.
    layers: tuple[StorageKind, ...] = ()
    #: The storage's local Data.fs, and the FilesystemHelper of its blob directory.
    file_name: str | None = None
    blob_helper: Any = None

    def is_plain(self, family: Family) -> bool:
        """Return whether the storage belongs to the family, and has no wrapper."""
        return self.family is family and self.inner is self.storage

    @property
    def accepts_blob_dir(self) -> bool:
        """Whether --blob-dir applies. A client's directory is a cache, whose eviction would delete the files."""
        return self.is_plain(Family.FILESTORAGE) and not self.storage.blob_dir

    def list_layers(self) -> list[StorageKind]:
        """Return the storages that have the transactions."""
        return [each for layer in self.layers for each in layer.list_layers()] or [self]

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[Any]:
        # RelStorage has an internal row with tid 0.
        return (each for each in self.storage.iterator(start, stop) if each.tid != Z64)


def identify_storage(storage: Any) -> StorageKind:
    if isinstance(storage, ClientStorage):
        return StorageKind(storage, Family.CLUSTER, storage)
    if isinstance(storage, DemoStorage):
        layers = identify_storage(storage.base), identify_storage(storage.changes)
        return StorageKind(storage, Family.DEMO, storage, layers=layers)
    # A wrapper hands out the bound methods that it does not override.
    inner = getattr(getattr(storage, "server_status", None) or storage.sortKey, "__self__", storage)
    return StorageKind(
        storage,
        _find_family(inner),
        inner,
        keeps_history=getattr(storage, "keep_history", True) is not False,  # RelStorage's attribute
        file_name=getattr(storage, "_file_name", None),
        blob_helper=getattr(getattr(storage, "blobhelper", storage), "fshelper", None),
    )


def _find_family(storage: Any) -> Family:
    if type(storage) in (FileStorage, SourceFileStorage):
        return Family.FILESTORAGE
    packages = {each.__module__.partition(".")[0] for each in type(storage).__mro__}
    return Family.ZEO if "ZEO" in packages else Family.RELSTORAGE if "relstorage" in packages else Family.OTHER
