"""A node's default database together with the node-wide operations, for tests that use only one database."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION, Engine
from raftstorage.node.engine.store.kv import KeyValueStore
from raftstorage.node.engine.store.rocksdb import CACHE_BYTES, open_store
from raftstorage.node.engine.types import ApplyResult, Checkpoint
from raftstorage.node.raft.types import Entry

from tests.support.memory_store import MemoryStore


class StoreEngine(Engine):
    """The default engine of `databases`, a new `Databases` on `store`. It applies one entry at a time."""

    def __init__(self, store: KeyValueStore, retention: int = TRANSACTION_ID_RETENTION) -> None:
        databases = Databases(store, retention)
        self.__dict__ = databases.default.__dict__  # Share the attributes, so that a patch affects both.
        self.databases = databases

    def apply(self, entry: Entry) -> ApplyResult:
        return self.databases.apply([entry])[0][1]

    @property
    def applied_term(self) -> int:
        return self.databases.applied_term

    @property
    def membership(self) -> bytes:
        return self.databases.membership

    @property
    def durable_index(self) -> int:
        return self.databases.durable_index

    @property
    def is_write_stalled(self) -> bool:
        return self.databases.shared.store.is_write_stalled

    def flush(self) -> None:
        self.databases.flush()

    def checkpoint(self, directory: Path) -> Checkpoint:
        return self.databases.checkpoint(directory)

    def replace_store(self, store: KeyValueStore) -> KeyValueStore:
        return self.databases.replace_store(store)

    def reclaim_space(self) -> Iterator[int]:
        return self.databases.reclaimer.reclaim_space(self.databases.reclaimer.pending_deletions())

    def unflushed_bytes(self) -> int:
        return self.databases.unflushed_bytes()

    def close(self) -> None:
        self.databases.close()


class MemoryEngine(StoreEngine):
    """An engine that keeps its state in memory."""

    def __init__(self, retention: int = TRANSACTION_ID_RETENTION) -> None:
        super().__init__(MemoryStore(), retention)


class RocksEngine(StoreEngine):
    """An engine that stores its state in `directory`."""

    def __init__(
        self, directory: Path, retention: int = TRANSACTION_ID_RETENTION, *, cache_bytes: int = CACHE_BYTES
    ) -> None:
        super().__init__(open_store(directory, cache_bytes), retention)
