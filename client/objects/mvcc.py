"""Read snapshots (MVCC) for connections, and fairness between transactions that change the same objects.

The storage notifies `SnapshotManager` of each commit, and the manager passes the invalidations to the snapshot of
each connection. A snapshot advances to the latest state when its connection begins a transaction.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol
from weakref import ref

from persistent.TimeStamp import TimeStamp
from raftstorage.client.cluster.timing import TransactionTimer
from raftstorage.client.storage.commit.reservations import Reservation, reserve_for_retry
from raftstorage.client.storage.errors import OpenedBeforeFork
from raftstorage.client.storage.features import StorageFeatures
from raftstorage.client.storage.guards import historical_read, invalidated_read
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import references
from raftstorage.proto.tids import Z64, next_tid

#: After a contended commit, the winner waits for WAIT_FACTOR times the duration of its transaction, within the
#: minimum and maximum, so that other transactions get a turn.
WAIT_FACTOR, MIN_WAIT_SECONDS, MAX_WAIT_SECONDS = 5, 0.02, 0.1
#: The backoff is switched off after this number of consecutive waits in which no contender committed.
MAX_FRUITLESS_WAITS = 3

#: An idle connection tracks up to this number of invalidated oids. Beyond that, it invalidates its whole cache.
MAX_PENDING_INVALIDATIONS = 100_000
#: Read-ahead records are dropped when more than this number are unused, which happens when queries are abandoned.
MAX_READ_AHEAD_RECORDS = 1000


class FairnessBackoff:
    """Lets the threads and processes that change the same objects take turns. Shared by a database's connections.

    After a conflict, the loser must load the winner's changes while the winner continues immediately, so the
    winner would win every time. A winner therefore waits briefly for another transaction to change its objects,
    and stops doing so after a few fruitless waits. `count_contended` returns the number of commits for whose
    objects others have waited, which reveals contenders that have not won yet.

    There is no backoff while `uses_reservations()` is true, because the leader then orders the retries.
    """

    def __init__(
        self, count_contended: Callable[[], int] = lambda: 0, uses_reservations: Callable[[], bool] = lambda: False
    ) -> None:
        self._uses_reservations = uses_reservations
        self._count_contended = count_contended
        self._contended_commits = 0
        self.waits_left = 0  # 0 means that there is no known contention
        # Use `with self._lock`, not the condition: an asynchronous exception in `Condition.__enter__` would leave
        # the lock held.
        self._lock = threading.RLock()
        self._overwritten = threading.Condition(self._lock)
        self._latest: dict[Any, tuple[bytes, frozenset[bytes]]] = {}  # each snapshot's last commit: tid and oids

    def record_conflict(self) -> None:
        """Enable the backoff, because a transaction had a conflict."""
        self.waits_left = 0 if self._uses_reservations() else MAX_FRUITLESS_WAITS

    def record_commit(self, tid: bytes, oids: Iterable[bytes], committer: object | None) -> None:
        """Record a commit, and wake the winners whose objects it changed.

        `committer` is the snapshot that committed, or None for a commit by another process.
        """
        if committer is not None and (contended := self._count_contended()) != self._contended_commits:
            self._contended_commits = contended
            self.waits_left = 0 if self._uses_reservations() else max(self.waits_left, 1)
        if not self.waits_left:
            return
        changed = frozenset(oids)
        with self._lock:
            for each, (earlier, mine) in list(self._latest.items()):
                if tid > earlier and not mine.isdisjoint(changed):
                    del self._latest[each]
                    self._overwritten.notify_all()
            if committer is not None:
                self._latest[committer] = tid, changed

    def wait_for_contenders(self, snapshot: object, transaction_seconds: float) -> None:
        """After a commit, wait briefly until a contender has changed the same objects."""
        if not self.waits_left:
            return
        with self._lock:
            if snapshot not in self._latest:
                return
            seconds = min(max(MIN_WAIT_SECONDS, WAIT_FACTOR * transaction_seconds), MAX_WAIT_SECONDS)
            if self._overwritten.wait_for(lambda: snapshot not in self._latest, seconds):
                self.waits_left = MAX_FRUITLESS_WAITS
            else:
                del self._latest[snapshot]
                self.waits_left = max(0, self.waits_left - 1)


class CommitListener(Protocol):
    """Receives commit notifications. Its methods are called during a commit and must return quickly."""

    def on_commit(self, tid: bytes, oids: Iterable[bytes]) -> None: ...

    def on_unknown_changes(self) -> None:
        """Handle commits for which the storage cannot list the changed objects."""


class SnapshotManager:
    """Creates the snapshots of a database's connections, and forwards invalidations to them.

    It registers with the storage as the database (ZODB's IStorageWrapper). `resolve` has the signature of a
    storage's `tryToResolveConflict`, with the storage as an additional first argument.
    """

    def __init__(self, storage: Any, resolve: Callable[..., bytes]) -> None:
        self.resolve_conflict = resolve
        self._storage = storage
        self.features = StorageFeatures.detect(storage)
        self._lock = threading.Lock()
        self._listeners: list[ref[CommitListener]] = []
        self.fairness = (
            FairnessBackoff(lambda: storage.contended_commits, lambda: storage.uses_reservations)
            if self.features.has_cluster
            else FairnessBackoff()
        )
        if not self.features.has_native_mvcc and self.features.has_register_db:
            storage.registerDB(self)

    def detach_after_fork(self) -> None:
        """Replace the lock, which a thread of the parent may have held at the fork."""
        self._lock = threading.Lock()

    def new_snapshot(self) -> Snapshot:
        if self.features.has_native_mvcc:
            return _NativeMvccSnapshot(self._storage.new_instance(), self.features)
        snapshot = _InvalidationSnapshot(self._storage, self)
        self.add_listener(snapshot)
        return snapshot

    def new_historical_snapshot(self, before: bytes) -> Snapshot:
        """Return a fixed snapshot of the database just before transaction `before`."""
        storage = self._storage.new_instance() if self.features.has_native_mvcc else self._storage
        return HistoricalSnapshot(storage, self.features, before)

    def add_listener(self, listener: CommitListener) -> None:
        """Notify `listener` of every commit. Only a weak reference to the listener is kept."""
        with self._lock:
            self._listeners = [each for each in self._listeners if each() is not None]
            self._listeners.append(ref(listener))

    def notify_commit(self, tid: bytes, oids: Iterable[bytes], committer: CommitListener | None = None) -> None:
        self.fairness.record_commit(tid, oids, committer)
        with self._lock:
            for each in self._listeners:
                if (snapshot := each()) is not None and snapshot is not committer:
                    snapshot.on_commit(tid, oids)

    # ---- IStorageWrapper: called by the storage ----------------------------------------------------------

    invalidate = notify_commit

    def invalidateCache(self) -> None:  # noqa: N802
        with self._lock:
            for each in self._listeners:
                if (snapshot := each()) is not None:
                    snapshot.on_unknown_changes()

    references = staticmethod(references)

    @staticmethod
    def transform_record_data(data: bytes) -> bytes:
        return data

    untransform_record_data = transform_record_data


class Snapshot:
    """A connection's consistent view of the database.

    Attributes:
        storage: The storage that the connection commits to.
        features: What that storage can do.
        before: Transactions with this tid or a later tid are not visible.
    """

    before = b""

    def __init__(self, storage: Any, features: StorageFeatures) -> None:
        self.storage = storage
        self.features = features
        timer = getattr(storage, "_transaction_timer", None)
        self._timer = timer if isinstance(timer, TransactionTimer) else None

    def advance(self, sync: bool) -> Sequence[bytes] | None:
        """Advance to the latest transaction, and return the changed oids, or None if any object may have changed.

        If `sync` is true, the storage may ask its servers for the latest tid.
        """
        raise NotImplementedError

    @property
    def follows_cluster(self) -> bool:
        """Whether a read barrier of the storage advances this snapshot."""
        return False

    def sync_for_new_connection(self) -> None:
        """Let the next `advance` see the acknowledged commits, although no transaction begins."""

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        """Return an object's record and serial.

        Raises:
            POSKeyError: The object does not exist.
            ReadConflictError: The object is newer than the snapshot, or a pack has removed the visible revision.
        """
        raise NotImplementedError

    def loadBlob(self, oid: bytes, serial: bytes) -> str:  # noqa: N802
        return str(self.storage.loadBlob(oid, serial))

    def openCommittedBlobFile(self, oid: bytes, serial: bytes, blob: Any = None) -> Any:  # noqa: N802
        return self.storage.openCommittedBlobFile(oid, serial, blob)

    def prefetch(self, oids: Iterable[bytes]) -> None:
        if self.features.has_prefetch:
            self.storage.prefetch(oids, self.before)

    def read_ahead(self, oids: Sequence[bytes]) -> None:
        """Prepare for loading these objects next. Unlike `prefetch`, this may read them synchronously."""
        self.prefetch(oids)

    def commit_one_phase(self, transaction: Any, oids: Collection[bytes]) -> tuple[bytes, Sequence[bytes]] | None:
        """Vote and finish in one request. This is valid only if no other resource takes part in the transaction.

        Returns the tid and the oids whose conflicts were resolved. Returns None, without doing anything, if the
        storage does not support one-phase commit.
        """
        return None

    def finish(self, transaction: Any, oids: Collection[bytes]) -> bytes:
        """Finish a voted transaction that changes `oids`, and return its tid."""
        tid: bytes = self.storage.tpc_finish(transaction)
        return tid

    def end_transaction(self) -> None:
        """Report the transaction's time, and release its reservation. Called after a commit, abort or close."""
        if self._timer is not None:
            self._timer.end_transaction()

    def check_valid(self) -> None:
        """Prepare for a commit by this thread. Raises ReadConflictError if the snapshot no longer exists."""

    def release(self) -> None:
        """Release the snapshot's resources. It cannot be used afterwards."""
        if self.features.has_native_mvcc:
            self.storage.release()


class _InvalidationSnapshot(Snapshot):
    """A snapshot of a shared storage that sends invalidations."""

    def __init__(self, storage: Any, manager: SnapshotManager) -> None:
        super().__init__(storage, manager.features)
        self._manager = manager
        self._reservation: Reservation | None = None
        self._lock = threading.Lock()
        self._changes: set[bytes] | None = set()
        self._last = b""  # tid of the latest invalidation
        self._load = storage.loadBefore
        # Records as of `before`, kept until they are loaded.
        self._read_ahead_records: dict[bytes, tuple[bytes, bytes]] = {}

    def on_commit(self, tid: bytes, oids: Iterable[bytes]) -> None:
        with self._lock:
            if self._changes is not None:
                self._changes.update(oids)
                if len(self._changes) > MAX_PENDING_INVALIDATIONS:
                    self._changes = None
            self._last = tid  # Set this last: after an interrupt, `advance` must not see the tid without its oids.

    def on_unknown_changes(self) -> None:
        with self._lock:
            self._changes = None

    @property
    def follows_cluster(self) -> bool:
        return self.features.has_cluster

    def sync_for_new_connection(self) -> None:
        if self.features.has_cluster:
            self.storage.sync_for_new_connection()

    def advance(self, sync: bool) -> Sequence[bytes] | None:
        if sync and self.features.has_sync:
            self.storage.sync()
        if sync and self.features.has_cluster and self._reservation is None:
            with suppress(OpenedBeforeFork):  # an inherited connection must not fail the child's own transactions
                self._reservation = reserve_for_retry(self.storage.cluster)
        last = self.storage.lastTransaction()
        self._read_ahead_records.clear()
        with self._lock:  # an invalidation may have arrived since `lastTransaction`
            self.before = next_tid(max(last, self._last))
            changes = self._changes
            if changes is not None and not changes:
                return ()
            self._changes = set()
        return None if changes is None else list(changes)

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        load = self._load if self._changes is not None else self._load_after_invalidation
        found = self._read_ahead_records.pop(oid, None) or load(oid, self.before)
        if found is None:
            raise POSException.ReadConflictError(
                "the object is newer than this transaction's snapshot, or a pack has removed the revision it "
                "needs: retry the transaction, as `db.run` does",
                oid=oid,
            )
        return found[0], found[1]

    def _load_after_invalidation(self, oid: bytes, before: bytes) -> Any:
        token = invalidated_read.set(True)
        try:
            return self._load(oid, before)
        finally:
            invalidated_read.reset(token)

    def read_ahead(self, oids: Sequence[bytes]) -> None:
        if len(self._read_ahead_records) > MAX_READ_AHEAD_RECORDS:
            self._read_ahead_records.clear()
        if self.features.has_batch_load and self._changes is not None:
            self._read_ahead_records |= self.storage.load_many_local(oids, self.before)
        self.prefetch(oids)

    def end_transaction(self) -> None:
        reservation, self._reservation = self._reservation, None
        if reservation is not None:
            reservation.release()
        super().end_transaction()

    def check_valid(self) -> None:
        if self._reservation is not None:
            self._reservation.bind_to_contender()
        # The cluster may have been rolled back, in which case the storage rejects loads from this snapshot.
        if self._changes is None:
            with suppress(POSException.POSKeyError):
                self._load_after_invalidation(Z64, self.before)

    def commit_one_phase(self, transaction: Any, oids: Collection[bytes]) -> tuple[bytes, Sequence[bytes]] | None:
        if not self.features.has_cluster:
            return None
        committed: tuple[bytes, Sequence[bytes]] = self.storage.commit_one_phase(
            transaction, self._make_commit_callback(oids)
        )
        return committed

    def finish(self, transaction: Any, oids: Collection[bytes]) -> bytes:
        tid: bytes = self.storage.tpc_finish(transaction, self._make_commit_callback(oids))
        return tid

    def _make_commit_callback(self, oids: Collection[bytes]) -> Callable[[bytes], None]:
        """Return the callback that the storage calls before the commit becomes visible to other connections."""

        def notify(tid: bytes) -> None:
            self._manager.notify_commit(tid, oids, committer=self)
            self._last = tid

        return notify


class _NativeMvccSnapshot(Snapshot):
    """A snapshot of a storage with its own MVCC and one instance per connection, such as RelStorage."""

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        data, serial = self.storage.load(oid)
        return data, serial

    def advance(self, sync: bool) -> Sequence[bytes] | None:
        self.storage.sync(sync)
        changes = self.storage.poll_invalidations()
        return None if changes is None else list(changes)

    def prefetch(self, oids: Iterable[bytes]) -> None:
        if self.features.has_prefetch:
            self.storage.prefetch(oids)


class HistoricalSnapshot(Snapshot):
    """A snapshot that is fixed at an earlier transaction and never advances."""

    def __init__(self, storage: Any, features: StorageFeatures, before: bytes) -> None:
        super().__init__(storage, features)
        self.before = before

    def advance(self, sync: bool) -> Sequence[bytes] | None:
        return ()

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        token = historical_read.set(self.before)
        try:
            found = self.storage.loadBefore(oid, self.before)
            if found is None:
                raise POSException.POSKeyError(oid)
        except POSException.POSKeyError as error:
            what = "the database" if oid == Z64 else "the object"
            error.add_note(
                f"{what} has no revision at {TimeStamp(self.before)} UTC: it was created later, or a "
                "pack has removed that revision"
            )
            raise
        finally:
            historical_read.reset(token)
        return found[0], found[1]


def current_serial(source: Any, oid: bytes) -> bytes:
    """Return an object's serial as seen by a connection or snapshot.

    For a deleted object this is the tid of the deletion. Returns Z64 if the object has no history.
    """
    try:
        found: bytes = source.load(oid)[1]
    except KeyError:
        storage = getattr(source, "snapshot", source).storage
        if StorageFeatures.detect(storage).has_cluster:  # `history` would unpickle the transaction's extension
            reader = SnapshotReader(storage.cluster, storage.lastTransaction())
            return reader.load_before([oid], reader.end)[oid].serial or Z64
        try:
            found = storage.history(oid, 1)[0]["tid"]
        except KeyError:
            return Z64
    return found
