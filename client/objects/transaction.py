"""The data manager that commits, aborts or rolls back one connection's changes, and its savepoint store."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Protocol

from raftstorage.proto.tids import Z64
from transaction.interfaces import IDataManagerSavepoint, ISavepointDataManager
from zope.interface import implementer

from ..zodb import POSException, TransactionMetaData, blob, interfaces
from .error_context import explain_conflicts, foreign_object_error, format_object, record_own_commit
from .index_replay import INDEX_RETRY_TIMEOUT_SECONDS, StoredMember, store_indexes
from .index_update import IndexingConnection
from .record_kinds import is_collection_record, is_index_record
from .savepoint_store import SavepointState, SavepointStore

if TYPE_CHECKING:
    from collections.abc import Iterable

    from persistent import Persistent

    from .mvcc import Snapshot
    from .strict import StrictChecker


class CommittingConnection(IndexingConnection, Protocol):
    """The parts of `Connection` that `TransactionChanges` uses."""

    strict_checker: StrictChecker | None

    def set_load_source(self, source: Snapshot | SavepointStore) -> None: ...

    def detach_changes(self, changes: TransactionChanges) -> None: ...


@implementer(ISavepointDataManager)
class TransactionChanges:
    """The data manager for one connection's changes. It joins the transaction at the first change."""

    def __init__(self, connection: CommittingConnection) -> None:
        self.registered: list[Persistent] = []  # changed or added objects, possibly with duplicates
        self.new: dict[bytes, Persistent] = {}  # new objects that have no record yet, by oid
        self.implicit: set[bytes] = set()  # oids in `new` that were added by reference, not with `add`
        self._connection = connection
        self._saved: SavepointStore | None = None  # the records written at savepoints
        self._stored: list[bytes] = []  # oids that have been passed to the storage for this commit
        self._indexes: set[bytes] = set()  # oids of the index nodes that this commit stores or checks
        # A conflict on an index node, to be handled before the vote.
        self._index_conflict: POSException.ConflictError | None = None
        # True if all index changes follow from member records, and so can be recomputed after a conflict.
        self._can_recompute_indexes = True
        # The oid, serial and record of each member whose index entries changed. The record is b"" if it is in the
        # savepoint store.
        self._members: list[tuple[bytes, bytes, bytes]] = []
        self._metadata: TransactionMetaData | None = None  # set from `tpc_begin` until the commit ends
        self._serial = b""  # the tid, once a one-phase commit has succeeded
        self._aborted = False

    def sortKey(self) -> str:  # noqa: N802
        return f"{self._connection.snapshot.storage.sortKey()}:{id(self._connection)}"

    @property
    def is_committing(self) -> bool:
        return self._metadata is not None

    def is_implicitly_added(self, oid: bytes) -> bool:
        """Return whether a new object was added only by reference, so that it might belong to another database."""
        return oid in self.implicit or (self._saved is not None and oid in self._saved.implicit)

    # ---- two-phase commit --------------------------------------------------------------------------------------

    def tpc_begin(self, transaction: Any) -> None:
        database = self._connection.db()
        for each in transaction._resources:
            if (
                isinstance(each, TransactionChanges)
                and each._metadata is not None
                and each._connection.db() is database
            ):
                # The second connection's `tpc_begin` would deadlock on the storage's commit lock.
                raise POSException.ConnectionStateError(
                    f"two connections to {database} have changes in one transaction"
                )
        # Set the metadata before calling the storage, so that `abort` releases the commit lock after any
        # interruption.
        self._metadata = TransactionMetaData(transaction.user, transaction.description, transaction.extension)
        self._metadata.reads_before = self._connection.snapshot.before  # see `check_commit_snapshot`
        self._connection.snapshot.check_valid()
        self._connection.snapshot.storage.tpc_begin(self._metadata)

    @explain_conflicts
    def commit(self, transaction: Any) -> None:
        connection, storage = self._connection, self._connection.snapshot.storage
        touched = connection.indexing.touched
        for oid, serial, record, file in self.all_records():
            if is_index_record(record):
                self._indexes.add(oid)
            elif is_collection_record(record, connection.db().classes):
                self._can_recompute_indexes = False
            if file is None:
                try:
                    if oid in connection.read_set.exclusive:
                        storage.checkCurrentSerialInTransaction(oid, serial, self._metadata)
                    storage.store(oid, serial, record, "", self._metadata)
                except POSException.ConflictError as error:
                    self._defer_index_conflict(error, oid)
                if oid in touched:
                    self._members.append((oid, serial, b"" if self._saved else record))
            else:
                storage.storeBlob(oid, serial, record, file, "", self._metadata)
                connection.invalidate([oid])  # the blob may still point to its savepoint file
            self._stored.append(oid)
            connection.read_set.serials.pop(oid, None)
        for oid, serial in connection.read_set.serials.items():
            try:
                storage.checkCurrentSerialInTransaction(oid, serial, self._metadata)
            except POSException.ConflictError as error:
                connection.invalidate([oid])
                self._defer_index_conflict(error, oid)

    def _defer_index_conflict(self, error: POSException.ConflictError, oid: bytes) -> None:
        """Remember an index conflict that can be recomputed before the vote. Raises any other conflict."""
        connection = self._connection
        can_recompute = (
            self._can_recompute_indexes
            and connection.indexing.touched
            and hasattr(connection.snapshot.storage, "discard_pending")
        )
        if not can_recompute or not self._is_index_node(oid):
            raise error
        self._index_conflict = error

    @explain_conflicts
    def tpc_vote(self, transaction: Any) -> None:
        """Vote, recomputing indexes after index conflicts. Commits in one phase if this is the only resource."""
        began = time.monotonic()
        while True:
            try:
                if self._index_conflict is not None:
                    if not self._can_recompute_indexes:  # became false after the conflict was deferred
                        raise self._index_conflict
                    self._recompute_indexes()
                return self._vote(transaction)
            except POSException.ConflictError as error:
                if time.monotonic() - began > INDEX_RETRY_TIMEOUT_SECONDS or not error.oid:
                    raise
                self._defer_index_conflict(error, error.oid)

    def _is_index_node(self, oid: bytes) -> bool:
        """Return whether `oid` is an index node that the transaction changed or read, even if no longer cached."""
        try:
            return oid in self._indexes or is_index_record(self._connection.snapshot.load(oid)[0])
        except POSException.POSKeyError:
            return False

    def _recompute_indexes(self) -> None:
        """Recompute the index changes on the latest state, after a conflict on an index node."""
        connection, storage = self._connection, self._connection.snapshot.storage
        members = []
        for oid, serial, record in self._members:
            earlier = None if serial == Z64 else connection.snapshot.load(oid)[0]
            members.append(StoredMember(oid, record if self._saved is None else self._saved.load(oid)[0], earlier))
        replaced = self._indexes.union(filter(self._is_index_node, connection.read_set.serials))
        storage.discard_pending(replaced, self._metadata)
        self._indexes = store_indexes(connection.db(), storage, self._metadata, members)
        self._stored = [oid for oid in self._stored if oid not in replaced] + list(self._indexes)
        connection.invalidate(replaced | self._indexes)
        self._index_conflict = None

    def _vote(self, transaction: Any) -> None:
        if self._aborted:  # the records that `commit` stored may be incomplete
            raise POSException.ConnectionStateError("the database was closed by another thread")
        connection, snapshot = self._connection, self._connection.snapshot
        explicit = connection.read_set.explicit and connection.read_set.explicit.intersection(self._stored)
        is_one_phase = len(transaction._resources) == 1 and not explicit
        try:
            committed = snapshot.commit_one_phase(self._metadata, self._stored) if is_one_phase else None
            if committed is None:
                resolved = snapshot.storage.tpc_vote(self._metadata)
            else:
                self._serial, resolved = committed
        except POSException.ReadConflictError as error:
            if error.oid:
                connection.invalidate([error.oid])
            raise
        if resolved:
            connection.invalidate(resolved)
            if explicit and (changed := explicit.intersection(resolved)):
                raise POSException.ReadConflictError(
                    "another transaction changed an object that this transaction both changed and "
                    "passed to `readCurrent`",
                    oid=min(changed),
                )

    def tpc_finish(self, transaction: Any) -> None:
        connection = self._connection
        serial = self._serial or connection.snapshot.finish(self._metadata, self._stored)
        record_own_commit(serial)
        get = connection.cache.get
        for oid in self._stored:
            obj = get(oid)
            if obj is not None and obj._p_changed is not None:
                obj._p_changed = False
                obj._p_serial = serial
        self._reset()

    def abort(self, transaction: Any) -> None:
        """Discard the changes. Also called after a commit with hooks, and possibly twice after a failure."""
        self._aborted = True
        try:
            if self._metadata is not None:
                self._connection.snapshot.storage.tpc_abort(self._metadata)
            if self.registered or self._saved is not None:  # A repeated abort has nothing to roll back.
                self._connection.indexing.materialize_cursors()
        except BaseException:  # after an interrupt, the storage may still hold its commit lock
            if self._metadata is not None:
                self._connection.snapshot.storage.tpc_abort(self._metadata)
            raise
        finally:
            # Switch to the snapshot first, because some objects reload immediately when they are invalidated.
            if self._saved is not None:
                self._connection.set_load_source(self._connection.snapshot)
            self._drop_unsaved()
            if self._saved is not None:
                self._disown(map(self._connection.cache.get, self._saved.new))
                self._connection.invalidate(self._saved)
            self._reset()

    tpc_abort = abort

    def _reset(self) -> None:
        self._metadata = None
        self.registered, self.new, self.implicit = [], {}, set()
        self._connection.indexing.reset()
        if self._saved is not None:
            self._saved.close()
            self._saved = None
        self._connection.detach_changes(self)

    # ---- savepoints --------------------------------------------------------------------------------------------

    def savepoint(self) -> Savepoint:
        return Savepoint(self, self.flush().state())

    def flush(self) -> SavepointStore:
        """Write changed objects to the savepoint store, so that the cache can evict them. Returns the store."""
        connection = self._connection
        connection.indexing.materialize_cursors()
        if connection.strict_checker is not None:
            connection.strict_checker.check()
        saved = self._saved
        if saved is None:
            saved = self._saved = SavepointStore(connection.snapshot)
            connection.set_load_source(saved)
        if not self.registered and not self.new:
            return saved
        for obj, record, file in self._serialize_changes():
            saved.store(obj._p_oid, obj._p_serial, record, file)
            obj._p_changed = False
        saved.new |= self.new.keys()
        saved.implicit |= self.implicit
        self.registered, self.new, self.implicit = [], {}, set()
        connection.cache.incrgc()
        return saved

    def put(self, oid: bytes, record: bytes, file: str | None, serial: bytes = Z64) -> None:
        """Store a raw record and optional blob file, as a new object or as a change to revision `serial`.

        A savepoint must have been created first.
        """
        assert self._saved is not None  # noqa: S101
        self._can_recompute_indexes = self._can_recompute_indexes and not is_index_record(record)
        self._saved.store(oid, serial, record, file)
        if serial == Z64:
            self._saved.new.add(oid)

    def rollback(self, state: SavepointState) -> None:
        """Discard all changes made since a savepoint."""
        self._connection.indexing.materialize_cursors()
        self._drop_unsaved()
        saved = self._saved
        if saved is not None:
            self._disown(map(self._connection.cache.get, saved.new - state.new))
            changed = list(saved)
            saved.rollback(state)
            self._connection.invalidate(changed)

    def _drop_unsaved(self) -> None:
        """Discard the changes since the last savepoint: invalidate changed objects and detach new objects."""
        self._connection.indexing.discard_pending()
        new = self.new.keys() | (self._saved.new if self._saved is not None else set())
        self._connection.invalidate(obj._p_oid for obj in self.registered if obj._p_oid not in new)
        self._disown(self.new.values())
        self.registered, self.new, self.implicit = [], {}, set()

    def _disown(self, objects: Iterable[Persistent | None]) -> None:
        """Detach new objects from the connection. None entries, for objects evicted from memory, are skipped."""
        cache = self._connection.cache
        for obj in objects:
            if obj is None:
                continue
            if cache.get(obj._p_oid) is not None:
                del cache[obj._p_oid]
            if obj._p_changed:
                obj._p_changed = False
            del obj._p_jar
            del obj._p_oid

    # ---- records -----------------------------------------------------------------------------------------------

    def all_records(self) -> Iterator[tuple[bytes, bytes, bytes, str | None]]:
        """Iterate over the oid, serial, record and blob file of every object that the transaction has changed."""
        self._connection.indexing.materialize_cursors()
        if self._saved is None:
            return ((obj._p_oid, obj._p_serial, record, file) for obj, record, file in self._serialize_changes())
        self.flush()
        return self._saved.records()

    def _serialize_changes(self) -> Iterator[tuple[Persistent, bytes, str | None]]:
        """Yield each object changed or added since the last savepoint, with its record and blob file.

        Serializing an object may discover new objects, which are added and yielded too.
        """
        connection = self._connection
        cache, writer = connection.cache, connection.writer
        done = set()
        writer.new_objects.clear()
        for registered in self._iter_registered():
            if registered._p_jar is not connection:
                raise foreign_object_error(registered, connection)
            if not registered._p_changed and registered._p_oid not in self.new:
                continue
            writer.new_objects.append(registered)
            while writer.new_objects:
                obj = writer.new_objects.pop()
                oid = obj._p_oid
                # Serialize an object again if another object's `__getstate__` has changed it since.
                if oid in done and not (obj._p_changed and self._saved):
                    continue
                done.add(oid)
                if obj is not registered:
                    for modified in connection.indexing.index_new_object(obj):
                        if modified._p_oid in done:  # its record is missing the new index state
                            done.remove(modified._p_oid)
                            modified._p_changed = True
                            writer.new_objects.append(modified)
                record = connection.index_state.serialize(obj)
                if connection.strict_checker is not None:
                    connection.strict_checker.record_store(obj)
                file = None
                if isinstance(obj, blob.Blob):
                    file = self._uncommitted_blob_file(obj)
                    if file is None:  # a blob has no state except its data, which is unchanged
                        obj._p_changed = False  # otherwise the blob's next change would not register it
                        continue
                yield obj, record, file
                cache[oid] = obj
                cache.update_object_size_estimation(oid, len(record))
                obj._p_estimated_size = len(record)
                if file is not None:
                    obj._p_invalidate()  # on its next use, the blob looks up the new location of its file

    def _iter_registered(self) -> Iterator[Persistent]:
        """Yield the changed objects, including index nodes. The list may grow while they are being stored."""
        position = count = 0
        while (count := self._connection.indexing.update_from(self.registered, count)) > position:
            yield self.registered[position]
            position += 1

    def _uncommitted_blob_file(self, obj: blob.Blob) -> str | None:
        if not interfaces.IBlobStorage.providedBy(self._connection.snapshot.storage):
            storage = self._connection.snapshot.storage.getName()
            raise POSException.Unsupported(
                f"cannot store a blob: {storage} was opened without a blob directory. Open it with a blob_dir"
            )
        if obj.opened():
            raise ValueError(
                f"{format_object(blob.Blob, obj._p_oid)} cannot be stored while it has an open file: close the "
                "file first"
            )
        file: str | None = obj._uncommitted()
        if file is None and obj._p_oid in self.new:  # its data was in a savepoint that has been discarded
            raise POSException.StateLoadError(
                f"{format_object(blob.Blob, None)} lost its data when its transaction was aborted or rolled "
                "back: create a new blob"
            )
        return file


def changes_same_cluster(transaction: Any, connection: CommittingConnection) -> bool:
    """Return whether an active transaction changes the connection's cluster, but not the connection's database."""
    own = getattr(connection.snapshot.storage, "cluster", None)
    if own is None or not own.limits.host_id or transaction.status != "Active":
        return False
    storages = (
        each._connection.snapshot.storage
        for each in transaction._resources
        if isinstance(each, TransactionChanges)
    )
    clusters = [storage.cluster for storage in storages if hasattr(storage, "cluster")]
    changed = {each.cluster_id for each in clusters if each.limits.host_id == own.limits.host_id}
    return bool(changed) and own.cluster_id not in changed


@implementer(IDataManagerSavepoint)
class Savepoint:
    def __init__(self, changes: TransactionChanges, state: SavepointState) -> None:
        self._changes = changes
        self._state = state

    def rollback(self) -> None:
        self._changes.rollback(self._state)
