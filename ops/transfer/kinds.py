"""Identifies a storage once, when it is opened."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.ops.transfer.filestorage import SourceFileStorage
from raftstorage.ops.transfer.pgjsonb import iterate_pgjsonb
from raftstorage.ops.transfer.zeo import fail_on_undecodable_replies, iterate_zeo
from raftstorage.proto.tids import Z64
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IStorageCurrentRecordIteration
from ZODB.POSException import POSKeyError
from ZODB.utils import load_current


class Family(Enum):
    DATA_FILE = auto()  # a source that is named by its plain path
    FILESTORAGE = auto()
    BACKUP = auto()
    CLUSTER = auto()
    ZEO = auto()
    RELSTORAGE = auto()
    PGJSONB = auto()
    DEMO = auto()
    MEMORY = auto()  # the default layer of a DemoStorage
    OTHER = auto()


_FAMILIES_BY_MODULE = {
    "ZEO": Family.ZEO,
    "relstorage": Family.RELSTORAGE,
    "zodb_pgjsonb": Family.PGJSONB,
    "ZODB.MappingStorage": Family.MEMORY,
}
_ITERATORS = {Family.ZEO: iterate_zeo, Family.PGJSONB: iterate_pgjsonb}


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
    #: `record_iternext` lists the storage's objects.
    has_index: bool = False
    #: The storage or a layer is a ZEO client whose server may have a FileStorage.
    may_omit_records: bool = False
    #: The ZEO server has a storage wrapper.
    has_server_wrapper: bool = False
    #: The ZEO server has a RelStorage.
    serves_relstorage: bool = False

    def is_plain(self, family: Family) -> bool:
        """Return whether the storage belongs to the family, and has no wrapper."""
        return self.family is family and self.inner is self.storage

    @property
    def accepts_blob_dir(self) -> bool:
        """Whether --blob-dir applies. A client's directory is a cache, whose eviction would delete the files."""
        return self.is_plain(Family.FILESTORAGE) and not self.storage.blob_dir

    @property
    def has_own_reader(self) -> bool:
        """Whether this project's code reads all transactions, and reports any damage."""
        own = Family.DATA_FILE, Family.FILESTORAGE, Family.BACKUP, Family.CLUSTER, Family.MEMORY
        return all(each.family in own and each.is_tested for each in self.list_layers())

    @property
    def has_undo_log(self) -> bool:
        """Whether the storage is a ZEO client whose server has FileStorage's index and undo log."""
        return self.family is Family.ZEO and self.has_index and self.inner.supportsUndo()

    @property
    def is_tested(self) -> bool:
        is_known_wrapper = type(self.storage).__module__.startswith(("ZODB.", "zc.zlibstorage"))
        return self.family is not Family.OTHER and (
            is_known_wrapper or self.inner is None or self.inner is self.storage
        )

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        """Return an object's current data and tid. zodb-pgjsonb's `loadBefore` has the fault of its iterator."""
        if self.layers:
            with suppress(POSKeyError):
                return self.layers[1].load(oid)
            return self.layers[0].load(oid)
        # The server cannot pickle the error of RelStorage's `load`, and that breaks the connection.
        if self.serves_relstorage and not any(each["size"] for each in self.inner.history(oid, 1)):
            raise POSKeyError(oid)
        data, tid = self.storage.load(oid) if hasattr(self.storage, "load") else load_current(self.storage, oid)
        if self.family is Family.PGJSONB and hasattr(self.inner, "clear_caches"):
            self.inner.clear_caches()  # without history, that storage keeps every loaded record in memory
        return data, tid

    def list_layers(self) -> list[StorageKind]:
        """Return the storages that have the transactions."""
        return [each for layer in self.layers for each in layer.list_layers()] or [self]

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[Any]:
        iterate = _ITERATORS.get(self.family)
        transactions = iterate(self.storage, start, stop) if iterate else self.storage.iterator(start, stop)
        return (each for each in transactions if each.tid != Z64)  # RelStorage has an internal row with tid 0


def identify_storage(storage: Any) -> StorageKind:
    if isinstance(storage, ClientStorage):
        return StorageKind(storage, Family.CLUSTER, storage)
    if isinstance(storage, DemoStorage):
        layers = identify_storage(storage.base), identify_storage(storage.changes)
        return StorageKind(
            storage,
            Family.DEMO,
            storage,
            layers=layers,
            may_omit_records=any(each.may_omit_records for each in layers),
        )
    inner, family = storage, _find_family(storage)
    if family is Family.OTHER:  # a wrapper hands out the bound methods that it does not override
        inner = getattr(getattr(storage, "server_status", None) or storage.lastTransaction, "__self__", storage)
        family = _find_family(inner)
    kind = StorageKind(
        storage,
        family,
        inner,
        keeps_history=getattr(storage, "keep_history", True) is not False,  # RelStorage's attribute
        file_name=getattr(storage, "_file_name", None),
        blob_helper=getattr(getattr(storage, "blobhelper", storage), "fshelper", None),
        has_index=IStorageCurrentRecordIteration.providedBy(storage) and hasattr(storage, "record_iternext"),
    )
    if family is Family.PGJSONB:
        return replace(kind, keeps_history=storage.supportsUndo())
    if family is Family.RELSTORAGE and kind.has_index:
        _list_deletions_as_empty(inner)
    return _identify_server(kind) if family is Family.ZEO else kind


def _list_deletions_as_empty(relstorage: Any) -> None:
    """Make this storage's index give b"" for a deleted object. A wrapper such as zc.zlibstorage fails on None."""
    read_next = relstorage.record_iternext

    def record_iternext(cursor: Any = None) -> tuple[bytes, bytes, bytes, Any]:
        oid, tid, data, cursor = read_next(cursor)
        return oid, tid, data or b"", cursor

    relstorage.record_iternext = record_iternext


def _identify_server(kind: StorageKind) -> StorageKind:
    fail_on_undecodable_replies(kind.inner)
    interfaces = kind.inner._info.get("interfaces", ())
    names = {name for _, name in interfaces}
    # RelStorage's `record_iternext` returns a cursor, and a server that fails to pickle it breaks the connection.
    if any(module.startswith("relstorage.") for module, _ in interfaces):
        return replace(kind, has_index=False, serves_relstorage=True)
    has_index = "IStorageCurrentRecordIteration" in names and hasattr(kind.storage, "record_iternext")
    return replace(kind, has_index=has_index, may_omit_records=True, has_server_wrapper="IStorageWrapper" in names)


def _find_family(storage: Any) -> Family:
    if type(storage) in (FileStorage, SourceFileStorage):
        return Family.FILESTORAGE
    if isinstance(storage, ClientStorage):
        return Family.CLUSTER
    modules = (
        name for each in type(storage).__mro__ for name in (each.__module__, each.__module__.partition(".")[0])
    )
    return next((_FAMILIES_BY_MODULE[name] for name in modules if name in _FAMILIES_BY_MODULE), Family.OTHER)
