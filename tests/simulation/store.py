"""The production engine on an in-memory store that reverts to its last flush in a crash."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TypeAlias

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION, Engine
from raftstorage.node.engine.existence import ExistenceCache
from raftstorage.node.engine.packing.pack import Packs
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.blob_files import SUFFIX
from raftstorage.node.engine.store.kv import Change, KeyValueStore
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry
from raftstorage.node.versions import FEATURE_LEVEL

from tests.simulation.blob_files import SimBlobFiles
from tests.simulation.model_disk import ModelDisk
from tests.support.memory_store import MemoryStore

#: A MemoryStore's values and keys, by family.
Contents: TypeAlias = tuple[dict[str, dict[bytes, bytes]], dict[str, list[bytes]]]
CHECKPOINT_FILES = 3
MIN_LINKED_CHUNK_BYTES = 8
#: So few slots that a new database soon gets the slot of a dropped one.
SLOTS = 3


def copy_contents(contents: Contents) -> Contents:
    values, keys = contents
    return {family: dict(each) for family, each in values.items()}, {f: list(each) for f, each in keys.items()}


class SimStore(MemoryStore):
    """A store that, like RocksDB without its write-ahead log, reverts to its last flush in a crash."""

    def __init__(
        self,
        flush_chance: Callable[[], bool],
        point: Callable[[str], None],
        congested: Callable[[], bool],
        disk: ModelDisk,
        kept: SimBlobFiles,
    ) -> None:
        """Create an empty store that writes its checkpoints to `disk`."""
        super().__init__()
        self.blob_files: SimBlobFiles = kept
        self._disk = disk
        self._congested = congested
        self._point = point
        self.durable: Contents = ({f: {} for f in self._values}, {f: [] for f in self._keys})
        self._pending: list[Sequence[Change]] = []
        self._flush_chance = flush_chance

    @property
    def is_write_stalled(self) -> bool:  # type: ignore[override]
        """Whether writes are stalled. The answer is drawn at random on each call."""
        return self._congested()

    def write(self, changes: Sequence[Change]) -> None:
        super().write(changes)
        self._pending.append(changes)
        if self._flush_chance():
            self.flush()

    def flush(self) -> None:
        if self._pending:
            self._point("before flush")
            saved = MemoryStore()
            saved._values, saved._keys = self.durable
            for changes in self._pending:
                saved.write(changes)
            self._pending.clear()
            self._point("after flush")

    def crash(self) -> None:
        self._values, self._keys = copy_contents(self.durable)
        self._pending.clear()

    def checkpoint(self, directory: Path) -> None:
        """Write the data to several files, one of them empty. `load_checkpoint` reads them."""
        dump, disk = self.dump(), self._disk
        size = len(dump) // CHECKPOINT_FILES + 1
        disk.make_directory(directory)
        for number in range(CHECKPOINT_FILES + 1):
            self._write_file(directory / f"file-{number}", dump[number * size : (number + 1) * size])
        disk.sync_directory(directory)
        disk.sync_directory(directory.parent)

    def _write_file(self, path: Path, content: bytes) -> None:
        descriptor = self._disk.create_empty(path)
        self._disk.write(descriptor, content, 0)
        self._disk.sync(descriptor)
        self._disk.close(descriptor)

    def load_checkpoint(self, files: Mapping[str, bytes]) -> None:
        """Load a checkpoint with its blob files. Raises ValueError or IndexError if it is malformed."""
        self.load(b"".join(files[name] for name in sorted(files) if not name.endswith(SUFFIX)))
        self.blob_files.restore(
            {name.removesuffix(SUFFIX): files[name] for name in files if name.endswith(SUFFIX)}
        )

    def load(self, dump: bytes) -> None:
        """Load a dump, and treat it as durable."""
        super().load(dump)
        self.durable = copy_contents((self._values, self._keys))
        self._pending.clear()


class SimDatabases(Databases):
    """The production state machine, with crash points and small blob chunks.

    It ends a write batch after each entry for whose index `is_observed` is true, and then calls `observe`.
    `initial_level` is the feature level until the first membership entry. It loses the existence cache before each
    entry for which `loses_cache` is true.
    """

    def __init__(
        self,
        store: KeyValueStore,
        point: Callable[[str], None] = lambda name: None,
        is_observed: Callable[[int], bool] = lambda index: False,
        observe: Callable[[], None] = lambda: None,
        retention: int = TRANSACTION_ID_RETENTION,
        initial_level: int = FEATURE_LEVEL,
        loses_cache: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loses_cache = loses_cache
        self._initial_level = initial_level
        self._point = point
        self._is_observed = is_observed
        self._observe = observe
        super().__init__(store, retention)
        self.catalog.slot_count = SLOTS
        self.linked_files.cleanup_threshold = 2
        self.shared.supports_level = self._supports_level  # type: ignore[method-assign]

    def _create_engine(self, state: EngineState) -> Engine:
        engine = super()._create_engine(state)
        engine.chunk_store.blob_chunk_bytes = 16
        engine.chunk_store.min_linked_chunk_bytes = MIN_LINKED_CHUNK_BYTES
        engine.packs.pack_step = partial(self._pack_step, engine.packs)  # type: ignore[method-assign]
        return engine

    def _supports_level(self, level: int) -> bool:
        shared = self.shared
        return type(shared).supports_level(shared, level) if shared.membership else level <= self._initial_level

    def _pack_step(self, packs: Packs, budget: int) -> bool:
        """Remove only a few records per step, with a crash point on either side."""
        if not packs.has_pending_removal:
            return False
        self._point("before pack step")
        more = Packs.pack_step(packs, min(budget, 4))
        self._point("after pack step")
        return more

    def stage(self, entry: Entry, is_new: bool = False) -> ApplyResult:
        self._point("before apply")
        if self.shared.existence.block_count and self._loses_cache():
            self.shared.existence = ExistenceCache()
        outcome = super().stage(entry, is_new)
        is_observed = self._is_observed(entry.index)
        if is_observed or self.batch.is_closed:
            self.batch.write()
        self._point("after apply")
        if any(engine.fragments.open_sequence is not None for engine in self.engines.values()):
            self._point("between fragments")
        if is_observed:
            self._observe()
        return outcome
