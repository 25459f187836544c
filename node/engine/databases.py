"""The state machine of a node: all its databases, in one key-value store and behind one log."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from google.protobuf.message import DecodeError
from raftstorage.node.engine.addressing import (
    ROUTED_FIRST_BYTES,
    database_number,
    is_catalog_entry,
    is_joint_commit,
)
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.engine.catalog import Catalog, CatalogError, DatabaseRow
from raftstorage.node.engine.commits.batch import WriteBatch
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION, Engine
from raftstorage.node.engine.joint import stage_joint_commit
from raftstorage.node.engine.reclaim import SpaceReclaimer
from raftstorage.node.engine.schema import DATABASES_FORMAT, EPOCHS_FORMAT, FILLING_FORMAT, STATE_KEY, StoredState
from raftstorage.node.engine.state import EngineState, SharedState
from raftstorage.node.engine.store.kv import Change, DeleteRange, KeyValueStore
from raftstorage.node.engine.store.slots import SlotStore, slot_ranges
from raftstorage.node.engine.types import ApplyResult, Checkpoint, EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import DATABASES_LEVEL, OID_SKIP_LEVEL, UPKEEP_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import skip_oids
from raftstorage.proto.util.threads import shared_lock


class Databases:
    """The state machine that committed log entries are applied to, in log order and once each.

    Each entry goes to the engine of the database that it is for. The resulting changes and the applied index are
    written atomically, so a crash can lose the latest entries but never part of an entry. The driver replays the
    log from `applied_index + 1`.

    The object belongs to one thread. Other threads may call `flush` and `approximate_size`. The constructor takes
    ownership of `store`, and raises EngineError if the store is corrupt.

    Attributes:
        shared: The store, and the values that all databases share.
        catalog: Lists the databases.
        engines: The engine of each database, by number. An engine stays the same object until its database is
            dropped, even if the store is replaced.
        default: The engine of the default database.
        batch: Holds the changes of the entries that are staged but not written yet.
        linked_files: Manages the files that hold the blobs of all databases.
        reclaimer: Frees the disk space of deleted data.
    """

    #: The highest applied index that is known to be on disk, and therefore survives a crash.
    durable_index: int

    def __init__(self, store: KeyValueStore, retention: int = TRANSACTION_ID_RETENTION) -> None:
        self.shared = SharedState(store)
        self.catalog = Catalog(self.shared)
        self.linked_files = LinkedFiles(self.shared, self.catalog)
        self._retention = retention
        default_state = EngineState(self.shared)
        self.batch = WriteBatch(self.shared, default_state)
        self.default = self._create_engine(default_state)
        self.engines = {0: self.default}
        self._ids = {0: b""}  # The id of the database that each engine was opened for.
        self.reclaimer = SpaceReclaimer(self.shared, self.engines, self.linked_files)
        self._durable_lock = shared_lock()  # `flush` may run in another thread.
        try:
            self._reload()
        except BaseException:
            store.close()
            raise

    def _create_engine(self, state: EngineState) -> Engine:
        return Engine(state, self.batch, self.linked_files, self.catalog, self._retention)

    def _reload(self) -> None:
        """Read all in-memory state from a newly opened store."""
        for part in (self.shared, self.catalog, self.reclaimer):
            part.reload()
        for number, engine in self.engines.items():
            if self._is_current(number):
                engine.reload()
        self.linked_files.reload()  # This needs the state of offloading, which the default engine loads.
        self._follow_catalog()
        self.durable_index = self.shared.applied_index  # A newly opened store has all its data on disk.

    def _is_current(self, number: int) -> bool:
        """Return whether there is an engine with this number, and its database is still in the catalog.

        The ids are compared because a node that was restored from a copy can install a snapshot of another
        timeline, in which the number belongs to another database.
        """
        row = self.catalog.rows.get(number)
        return row is not None and row.id == self._ids.get(number)

    def _follow_catalog(self) -> None:
        """Open an engine for each new database, and close the engine of each dropped database."""
        rows = self.catalog.rows
        opened = {
            number: self._create_engine(EngineState(self.shared, number, row.slot))
            for number, row in rows.items()
            if not self._is_current(number)
        }
        for engine in opened.values():
            engine.reload()
        for number in [number for number in self.engines if not self._is_current(number)]:
            self.engines.pop(number).state.mark_dropped()
        self.engines.update(opened)
        self._ids = {number: row.id for number, row in rows.items()}

    @property
    def applied_index(self) -> int:
        """Index of the latest applied log entry."""
        return self.shared.applied_index

    @property
    def applied_term(self) -> int:
        """Term of the latest applied log entry, or 0 if it is unknown."""
        return self.shared.applied_term

    @property
    def membership(self) -> bytes:
        """Data of the latest applied MEMBERSHIP entry, or b"" if there was none."""
        return self.shared.membership

    # ---- applying ------------------------------------------------------------------------------------

    def apply(self, entries: Iterable[Entry]) -> list[tuple[Entry, ApplyResult]]:
        """Apply committed log entries, and return each with its result. All are written when this returns.

        Consecutive commits share one write batch; see `batch.py`. An invalid command never raises: its result has
        a `rejection`. Raises ValueError if an entry does not directly follow the previous entry.
        """
        applied = [(entry, self.stage(entry)) for entry in entries]
        self.batch.write()
        return applied

    def stage(self, entry: Entry, is_new: bool = False) -> ApplyResult:
        """Run the first half of `apply`: compute the entry's result, and add its changes to `batch`.

        Nothing may read the databases, or learn of the result, until the batch is written. Set `is_new` if the
        entry is a commit whose transaction id appears in no earlier entry; this skips the duplicate lookup.
        """
        shared = self.shared
        if entry.index != shared.staged_index + 1:
            raise ValueError(f"cannot apply entry {entry.index}: the last applied entry is {shared.staged_index}")
        if self.batch.is_closed:
            self.batch.write()
        if entry.kind is not EntryKind.COMMAND:
            outcome = self._stage_raft_entry(entry)
        elif entry.data[:1] not in ROUTED_FIRST_BYTES:
            outcome = self.default.stage(entry, is_new)
        elif is_catalog_entry(entry) and shared.supports_level(DATABASES_LEVEL):
            outcome = self._stage_catalog_entry(entry)
        elif is_joint_commit(entry.data) and shared.supports_level(DATABASES_LEVEL):
            outcome = stage_joint_commit(entry, self.engines)
        elif (engine := self.engines.get(database_number(entry.data))) is not None:
            outcome = engine.stage(entry, is_new)
        else:
            shared.format = max(shared.format, DATABASES_FORMAT)  # Older formats cannot count a skipped entry.
            outcome = ApplyResult(entry.index, rejection="the database was dropped")
        shared.staged_index, shared.staged_term = entry.index, entry.term
        return outcome

    def _stage_raft_entry(self, entry: Entry) -> ApplyResult:
        """Stage a MEMBERSHIP or NOOP entry. A NOOP marks a new leader, and aborts all open fragment sequences."""
        previous = self.shared.membership
        outcome = self.default.stage(entry)
        if entry.kind is EntryKind.MEMBERSHIP:
            self._skip_oids_on_new_timeline(previous, entry.data)
        if entry.kind is EntryKind.NOOP:
            for number, engine in self.engines.items():
                if number and engine.fragments.open_sequence is not None:
                    engine.stage(entry)
        return outcome

    def _skip_oids_on_new_timeline(self, previous: bytes, current: bytes) -> None:
        """If a membership leaves a timeline, skip the oids that the lost end of that timeline may have issued."""
        before, after = Membership.decode(previous) if previous else Membership(), Membership.decode(current)
        if after.level >= OID_SKIP_LEVEL and after.past_timeline_ids and after.timeline_id != before.timeline_id:
            for engine in self.engines.values():
                engine.state.next_oid = skip_oids(engine.state.next_oid, after.timeline_id.encode())
                self.batch.add(engine.state, [])

    def _stage_catalog_entry(self, entry: Entry) -> ApplyResult:
        # The catalog is stored in the default database, for which the entry counts as an empty command.
        outcome = self.default.stage(entry._replace(data=b""))
        try:
            command = pb.Command.FromString(entry.data).catalog
        except DecodeError:
            return outcome._replace(rejection="malformed command")
        if command.HasField("upkeep") and self.shared.supports_level(UPKEEP_LEVEL):
            self.shared.format = max(self.shared.format, EPOCHS_FORMAT)
            self.batch.add(self.default.state, self.catalog.replace_upkeep(command.upkeep))
            return outcome
        if self.catalog.is_repeated(command.request_id):
            return outcome._replace(is_duplicate=True)
        before, default_bytes = self.catalog.rows, self.default.approximate_size()[0]
        changes: list[Change] = []
        try:
            self.catalog.apply(entry.index, command, changes)
        except CatalogError as error:
            return outcome._replace(rejection=str(error))
        needed = FILLING_FORMAT if self.catalog.initial_restore else DATABASES_FORMAT
        self.shared.format = max(self.shared.format, needed)
        # Once other databases share the store, the size of the default database has to be counted.
        if len(before) == 1:
            committed_bytes = max(0, default_bytes - self.default.blobs.upload_bytes)
            self.default.state.data_bytes = committed_bytes if self.default.state.object_count else 0
        after = self.catalog.rows
        if any(row.quota for row in after.values()):
            self.shared.format = max(self.shared.format, EPOCHS_FORMAT)
        for number in sorted(before.keys() ^ after.keys()):
            if number in after:
                self._initialize_database(after[number], changes)
            else:
                self._delete_database(before[number], changes)
        self.batch.add(self.default.state, changes)
        self.batch.after_write.append(self._follow_catalog)
        return outcome

    def _initialize_database(self, row: DatabaseRow, changes: list[Change]) -> None:
        empty = StoredState().sealed(self.shared.format)
        changes += SlotStore(self.shared.store, row.slot or 0).encode_changes([("meta", STATE_KEY, empty)])

    def _delete_database(self, row: DatabaseRow, changes: list[Change]) -> None:
        changes += [(family, start, DeleteRange(end)) for family, start, end in slot_ranges(row.slot or 0)]
        self.reclaimer.record_drop(row.number, row.slot or 0, changes)

    # ---- durability and snapshots --------------------------------------------------------------------

    def flush(self) -> None:
        """Make all entries applied so far durable, and advance `durable_index`.

        This may run in another thread while entries are applied. A flush is required only before the log is
        compacted.
        """
        with self._durable_lock:
            store, index = self.shared.store, self.shared.applied_index
        try:
            store.flush()
        except EngineError:
            if store is self.shared.store:
                raise
            return  # `replace_store` handed the store to a new owner, who may have closed it.
        self._mark_durable(store, index)

    def _mark_durable(self, store: KeyValueStore, index: int) -> None:
        with self._durable_lock:
            if store is self.shared.store:  # Ignore a flush of a store that has been replaced in the meantime.
                self.durable_index = max(self.durable_index, index)

    def checkpoint(self, directory: Path) -> Checkpoint:
        """Copy all databases into a new directory that a store of the same type can open.

        The copy is valid only for the lifetime of this process, because a crash may leave it incomplete. The
        original state is durable when this returns. Identical files are shared through hard links, so a checkpoint
        is fast right after a `flush`.
        """
        store, log_segments = self.shared.store, self.linked_files.log_segments
        store.checkpoint(directory)
        # The log still appends to its active segment, so that file must be copied instead of linked.
        active_segment, size = ("", 0) if log_segments is None else log_segments.active_segment
        finish = None
        if store.blob_files.link_into(directory, active_segment):
            finish = partial(store.blob_files.copy_into, directory, active_segment, size)
        self._mark_durable(store, self.applied_index)
        return Checkpoint(self.applied_index, self.applied_term, self.membership, finish)

    def replace_store(self, store: KeyValueStore) -> KeyValueStore:
        """Switch to the state in `store`, and return the previous store for the caller to close.

        Raises EngineError if `store` cannot be used. All databases are unchanged in that case.
        """
        parts: list[object] = [self.shared, self.catalog, self.linked_files, self.reclaimer]
        parts += [part for engine in self.engines.values() for part in engine.stateful_parts]
        with self._durable_lock:
            saved = [(part, dict(vars(part))) for part in parts]
            previous, self.shared.store = self.shared.store, store
            try:
                self._reload()
            except BaseException:
                for part, attributes in saved:
                    vars(part).update(attributes)
                raise
        return previous

    # ---- inspection ----------------------------------------------------------------------------------

    def digest(self) -> bytes:
        """Return a SHA-256 of all visible data, to compare replicas at the same applied index. This is slow."""
        digests = [self.engines[number].digest() for number in self.catalog.rows]
        return digests[0] if len(digests) == 1 else hashlib.sha256(b"".join(digests)).digest()

    def approximate_size(self) -> tuple[int, int]:
        """Return the approximate number of bytes on disk and of objects, for all databases together."""
        objects = sum(engine.approximate_objects() for engine in list(self.engines.values()))
        return self.shared.store.bytes_used() + self.linked_files.linked_bytes(), objects

    def unflushed_bytes(self) -> int:
        """Return the number of bytes that are only in memory and have yet to be written to disk."""
        return self.shared.store.unflushed_bytes()

    def close(self) -> None:
        """Close the key-value store."""
        self.shared.store.close()
