"""Protocols that describe what the helper modules of this package need from `Connection` and `Database`.

`Connection` and `Database` import the helpers. The helpers depend on these protocols instead of on the two
classes, so that the imports have no cycle.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from persistent import Persistent, PickleCache
from raftstorage.client.objects.changes.commit_plan import CommitPlan
from raftstorage.client.objects.changes.read_set import ReadSet
from raftstorage.client.objects.changes.savepoint_store import SavepointStore
from raftstorage.client.objects.mvcc import Snapshot
from raftstorage.client.objects.records.classes import ClassResolver


class DatabaseContext(Protocol):
    """The parts of `Database` that a connection and its helpers use.

    Connections are typed as `Any` here, because each caller needs a different protocol for them.
    """

    storage: Any
    classes: ClassResolver
    database_name: str
    _closed: bool

    @property
    def databases(self) -> Mapping[str, DatabaseContext]: ...

    def at(self, when: bytes) -> Any: ...

    def connect(self, transaction_manager: Any) -> Any: ...

    def connect_secondary(self, other: Any) -> Any: ...

    def mark_referenced(self) -> None: ...

    def return_connection(self, connection: Any) -> None: ...


class RecordDecoder(Protocol):
    """Creates objects and states from records. Implemented by `serialize.RecordReader`."""

    def make_ghost(self, data: bytes) -> Any: ...

    def load_state(self, data: bytes) -> Any: ...

    def add_to_cache(self, oid: bytes, ghost: Any) -> Any: ...

    def persistent_load(self, reference: Any) -> Any: ...


class RecordEncoder(Protocol):
    """Creates records from objects. Implemented by `serialize.RecordWriter`."""

    new_objects: list[Any]

    def serialize(self, obj: Any) -> bytes: ...


class PendingChanges(Protocol):
    """A transaction's uncommitted records. Implemented by `transaction.TransactionChanges`."""

    past_memberships: dict[bytes, set[int]]

    def savepoint(self, *, is_implicit: bool = ...) -> Any: ...

    def put(self, oid: bytes, record: bytes, file: str | None, serial: bytes = ...) -> None: ...

    def flush(self, *, is_implicit: bool = ...) -> SavepointStore: ...

    def allocate_oid(self) -> bytes: ...

    def build_plan(self) -> CommitPlan: ...


class ObjectReader(Protocol):
    """The parts of `Connection` that read objects and records."""

    cache: PickleCache
    snapshot: Snapshot

    @property
    def reader(self) -> RecordDecoder: ...

    @property
    def root(self) -> Any: ...

    def db(self) -> DatabaseContext: ...

    def get(self, oid: bytes) -> Any: ...

    def get_loaded(self, oid: bytes) -> Any: ...

    def get_connection(self, name: str) -> ObjectReader: ...

    def load(self, oid: bytes) -> tuple[bytes, bytes]: ...

    def prefetch(self, *wanted: Any) -> None: ...

    def blob_path(self, oid: bytes, serial: bytes) -> str: ...


class ObjectWriter(ObjectReader, Protocol):
    """The parts of `Connection` that read and change objects in a transaction."""

    transaction_manager: Any
    read_set: ReadSet

    @property
    def writer(self) -> RecordEncoder: ...

    @property
    def has_changes(self) -> bool: ...

    @property
    def registered(self) -> Sequence[Persistent]: ...

    @property
    def new_objects(self) -> Collection[bytes]: ...

    def changes(self) -> PendingChanges: ...

    def register(self, obj: Any) -> None: ...

    def adopt(self, obj: Any) -> bytes: ...

    def referenced_database_name(self, obj: Any) -> str: ...

    def flush(self) -> Collection[bytes]: ...

    def invalidate(self, oids: Iterable[bytes]) -> None: ...

    def close(self) -> None: ...
