"""Client threads that use the real ClientStorage and record a history for the simulation's checks.

They run the simulation's workload: registers, bank transfers, append-only lists and new objects. Clients
disconnect and reconnect with their persistent caches. All times are `time.monotonic()` values of this process.
"""

from __future__ import annotations

import hashlib
import random
import secrets
import shutil
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from raftstorage.client import (
    ClientDisconnected,
    ClientStorage,
    ClusterError,
    CommitOutcomeUnknown,
    LeaseExpired,
)
from ZODB import POSException
from ZODB.Connection import TransactionMetaData

from tests.simulation.checks import CheckCounts, check_all
from tests.simulation.history import Commit, Committed, Event, History, Invalidation, Opened, Outcome, Read, Value
from tests.simulation.operations import Change, Objects, OperationGenerator, ReadOperation, Values, WriteOperation

Z64 = b"\0" * 8
MAX_RECORDED_BYTES = 256 << 10  # much larger than any list grows in a run
#: Time within which the cluster must acknowledge commits again after a failover.
TIMEOUT_SECONDS = 60.0
#: Mean time that a client stays disconnected, and the probability that it disconnects after a transaction.
OFFLINE_SECONDS, LEAVES = 0.3, 0.02
#: Mean interval between the reads of a client's read-only thread.
READ_INTERVAL_SECONDS = 0.03


def abbreviate(data: bytes) -> bytes:
    """Return `data` as stored in the history. Large records, which only fill disks, are replaced by a digest."""
    return data if len(data) <= MAX_RECORDED_BYTES else hashlib.sha256(data).digest()


class Storage(ClientStorage):
    """A storage without conflict resolution, because the workload's records are not pickles."""

    def tryToResolveConflict(self, oid: bytes, committed: bytes, old: bytes, data: bytes, *_: object) -> bytes:
        raise POSException.ConflictError(oid=oid, serials=(committed, old), data=data)


class Workload:
    """All clients of a run. Use it as a context manager, which starts and stops the client threads.

    Args:
        pause: Mean seconds between a client's transactions.
        patient: If true, clients stay connected, wait for each commit, and expect only conflicts. Otherwise
            they reconnect periodically, and tolerate the errors that an application sees during faults.
        objects: Objects that another workload has already created.
        first: The number of the first client.

    Attributes:
        errors: Unexpected exceptions.
        acknowledged: The times of the acknowledged commits.
        newest: The highest acknowledged tid.
    """

    def __init__(
        self,
        addresses: str,
        clients: int,
        rng: random.Random,
        *,
        pause: float = 0.01,
        patient: bool = False,
        objects: Objects | None = None,
        first: int = 1,
    ) -> None:
        self.history = History()
        self.objects = objects or Objects()
        self.acknowledged: list[float] = []
        self.newest = Z64
        self.errors: list[str] = []
        self.ballast = 0  # if not 0, clients only create objects of this size in bytes
        self.patient = patient
        self.begun = Z64  # the last tid before the workload started
        self._addresses = addresses
        self._numbers = count(first)
        self._stop = threading.Event()
        self._progress = threading.Condition()
        self._cache_dir = tempfile.TemporaryDirectory(prefix="raftstorage-caches-")
        caches = [Path(self._cache_dir.name, str(number)) for number in range(clients)]
        self._clients = [self._client(random.Random(rng.getrandbits(64)), pause, cache) for cache in caches]

    def _client(self, rng: random.Random, pause: float, cache: Path) -> Client:
        """Create a client. Subclasses override this to extend the workload."""
        return Client(self, self._addresses, rng, pause, cache)

    # ---- for the test ----------------------------------------------------------------------------------

    def __enter__(self) -> Workload:
        try:
            if not self.objects.registers:
                self.begun = self._clients[0].prepare()
        except BaseException:
            self._end()
            raise
        for client in self._clients:
            client.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for client in self._clients:
            client.join(time.monotonic() + 180)
        self._end()

    def _end(self) -> None:
        for client in self._clients:
            client.close()
        self._cache_dir.cleanup()

    def wait_commits(self, number: int, seconds: float) -> bool:
        """Wait for `number` new commits to be acknowledged. Return False after `seconds`."""
        with self._progress:
            # Do not count commits in flight, which may have been committed before this call.
            goal = len(self.acknowledged) + number + len(self._clients)
            self._progress.wait_for(lambda: self.errors or len(self.acknowledged) >= goal, seconds)
            return len(self.acknowledged) >= goal

    def more(self, number: int) -> None:
        """Wait for `number` new commits to be acknowledged, and fail on timeout."""
        assert self.wait_commits(number, TIMEOUT_SECONDS), "\n".join(
            [f"no {number} commits in time", *self.errors]
        )

    def stop(self, seconds: float = 180.0) -> None:
        """Stop each client after its current transaction. Fail if a client hangs or had an unexpected error."""
        self._stop.set()
        deadline = time.monotonic() + seconds
        hanging = [name for client in self._clients for name in client.join(deadline)]
        assert not hanging, f"clients still waiting for a response after {seconds:g} s: {hanging}"
        for client in self._clients:
            client.close()
        assert not self.errors, "\n".join(self.errors)

    def truth(self, addresses: str = "") -> list[Committed]:
        """Read the transactions committed since the workload started, with a new client. Call `stop` first."""
        storage = ClientStorage(
            addresses or self._addresses, read_only=True, wait_timeout=TIMEOUT_SECONDS, consistency="linearizable"
        )
        try:
            storage.sync()
            return [
                Committed(each.tid, each.description, {record.oid: abbreviate(record.data) for record in each})
                for each in storage.iterator(self.begun)
                if each.tid > self.begun
            ]
        finally:
            storage.close()

    def check(self, addresses: str = "", *, alone: bool = True) -> CheckCounts:
        """Check the recorded history against the database. `alone` means that no other client has committed."""
        objects, truth, others = self.objects, self.truth(addresses), {self.begun}
        if not alone:
            ours = {commit.transaction_id for commit in self.history.commits()}
            others |= {each.tid for each in truth if each.transaction_id not in ours}
        return check_all(
            self.history,
            truth,
            accounts=objects.accounts,
            total=objects.total,
            lists=objects.lists,
            others=frozenset(others),
        )

    # ---- for the clients -------------------------------------------------------------------------------

    @property
    def stopping(self) -> bool:
        return self._stop.is_set()

    def rest(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the workload is stopped."""
        self._stop.wait(seconds)

    def new_number(self) -> int:
        return next(self._numbers)

    def record(self, event: Event) -> None:
        self.history.events.append(event)
        if isinstance(event, Commit) and event.outcome == "acknowledged" and event.ended is not None:
            with self._progress:
                self.acknowledged.append(event.ended)
                self.newest = max(self.newest, event.tid or Z64)
                self._progress.notify_all()

    def failed(self, error: str) -> None:
        with self._progress:
            self.errors.append(error)
            self._progress.notify_all()


class Session(NamedTuple):
    """An open storage, and its client number in the history."""

    storage: Storage
    number: int


class Client:
    """A client with a read-write thread and a read-only thread. Each reopened storage gets a new client number."""

    def __init__(self, workload: Workload, addresses: str, rng: random.Random, pause: float, cache: Path) -> None:
        self._workload = workload
        self._addresses = addresses
        self._rng = rng
        self._cache = cache
        self._choices = OperationGenerator(
            rng, workload.objects, 0.0 if workload.patient else rng.choice((0.2, 0.4, 0.8))
        )
        self._session: Session | None = None
        self._reading = threading.Lock()  # keeps the storage open while the read-only thread uses it
        self._threads = [
            threading.Thread(target=self._repeat, args=(work, rest), name=f"client {cache.name}, {work.__name__}")
            for work, rest in ((self._work, pause), (self._read_view, READ_INTERVAL_SECONDS))
        ]

    # ---- life ------------------------------------------------------------------------------------------

    def prepare(self) -> bytes:
        """Create all objects in one transaction, and return the preceding tid."""
        begun = self._open().storage.lastTransaction()
        oids = [self._new_oid() for _ in range(Objects.SIZE)]
        start = self._workload.objects.initialize(oids)
        self._commit(lambda _: start, oids)
        return begun

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def join(self, deadline: float) -> list[str]:
        """Join the threads, and return the names of those still running at `deadline`."""
        started = [thread for thread in self._threads if thread.ident]
        for thread in started:
            thread.join(max(0.0, deadline - time.monotonic()))
        return [thread.name for thread in started if thread.is_alive()]

    def close(self) -> None:
        with self._reading:
            session, self._session = self._session, None
            if session is not None:
                session.storage.close()

    def _open(self) -> Session:
        if self._session is not None:
            return self._session
        patient = self._workload.patient
        storage = Storage(
            self._addresses,
            wait_timeout=2 * TIMEOUT_SECONDS if patient else 10.0,
            commit_timeout=2 * TIMEOUT_SECONDS if patient else self._rng.choice((0.3, 2.0, 30.0)),
            consistency="linearizable",
            cache_path=self._cache,
            **self._more_options(),
        )
        session = Session(storage, self._workload.new_number())
        # These clients also run under earlier releases, in which the invalidation queue is named `feed`.
        invalidations = getattr(storage.cluster, "feed" if hasattr(storage.cluster, "feed") else "invalidations")
        with invalidations.lock:
            storage.registerDB(Listener(self._workload, session.number))
            self._workload.record(Opened(session.number, time.monotonic(), invalidations.last))
        self._session = session
        return session

    def _more_options(self) -> dict[str, Any]:
        """Return additional storage options. Subclasses override this."""
        return {}

    def _leave(self) -> None:
        """Disconnect for a while. Sometimes restore the previous cache file, as if the client had been killed."""
        self.close()
        earlier = self._cache.with_suffix(".earlier")
        if earlier.exists() and self._rng.random() < 0.5:
            shutil.copy(earlier, self._cache)
        elif self._cache.exists():
            shutil.copy(self._cache, earlier)
        self._workload.rest(self._rng.expovariate(1 / OFFLINE_SECONDS))

    def _repeat(self, work: Callable[[], None], rest: float) -> None:
        expected = POSException.ConflictError if self._workload.patient else (POSException.POSError, ClusterError)
        try:
            while not self._workload.stopping:
                self._workload.rest(self._rng.expovariate(1 / rest))
                try:
                    work()
                except expected:
                    continue
        except BaseException:
            self._workload.failed(f"{threading.current_thread().name}: {traceback.format_exc()}")

    def _work(self) -> None:
        self._open()
        self._transaction()
        if not self._workload.patient and self._rng.random() < LEAVES:
            self._leave()

    def _read_view(self) -> None:
        with self._reading:
            if self._session is not None:
                view = self._choices.read()
                self._read(view.oids, linearizable=view.linearizable)

    # ---- the workload ----------------------------------------------------------------------------------

    def _transaction(self) -> None:
        """Run a random transaction. While `ballast` is set, only create objects."""
        choice = None if self._workload.ballast else self._choices.next()
        if isinstance(choice, ReadOperation):
            self._read(choice.oids, linearizable=choice.linearizable)
        elif isinstance(choice, WriteOperation):
            self._commit(choice.change, choice.oids, choice.checks)
        else:
            self._create()

    def _create(self) -> None:
        oid, size = self._new_oid(), self._workload.ballast
        data = self._workload.objects.token() + (b"|" + secrets.token_bytes(size) if size else b"")
        self._commit(lambda _: {oid: data}, (oid,))

    def _new_oid(self) -> bytes:
        oid = self._open().storage.new_oid()
        if not self._workload.objects.record_allocation(oid):
            self._workload.failed(f"oid {oid.hex()} is given out twice")
        return oid

    # ---- transactions ----------------------------------------------------------------------------------

    def _read(self, oids: Sequence[bytes], *, linearizable: bool) -> tuple[bytes, Values]:
        """Run a read-only transaction, record it if it succeeds, and return its snapshot and values."""
        (storage, number), begun = self._open(), time.monotonic()
        if linearizable:
            storage.sync()
        snapshot = storage.lastTransaction()
        values = {oid: self._load(storage, oid, snapshot) for oid in oids}
        ended = time.monotonic()
        self._workload.record(Read(number, begun, ended, snapshot, linearizable, values))
        return snapshot, values

    def _load(self, storage: Storage, oid: bytes, snapshot: bytes) -> Value:
        try:
            found = storage.loadBefore(oid, (int.from_bytes(snapshot) + 1).to_bytes(8))
        except POSException.POSKeyError:
            return None
        return None if found is None else (abbreviate(found[0]), found[1])

    def _commit(self, change: Change, oids: Sequence[bytes], checks: Sequence[bytes] = ()) -> None:
        """Read `oids` and `checks` at one snapshot, and commit the writes that `change` computes from them."""
        snapshot, values = self._read([*oids, *checks], linearizable=False)
        serial = {oid: found[1] if found is not None else Z64 for oid, found in values.items()}
        writes = change(values)
        bases = {oid: serial[oid] for oid in writes}
        self._attempt(snapshot, writes, bases, {oid: serial[oid] for oid in checks})

    def _attempt(
        self,
        snapshot: bytes,
        writes: Mapping[bytes, bytes | None],
        bases: Mapping[bytes, bytes],
        checks: Mapping[bytes, bytes],
    ) -> None:
        """Attempt one commit with a unique id, and record its outcome."""
        (storage, number), begun = self._open(), time.monotonic()
        identity = secrets.token_bytes(16)
        transaction = TransactionMetaData(user=f"client {number}", description=identity)
        callback_tids: list[bytes] = []

        def record(outcome: Outcome, tid: bytes | None = None) -> None:
            short = {oid: None if data is None else abbreviate(data) for oid, data in writes.items()}
            ended = None if outcome == "unknown" else time.monotonic()
            self._workload.record(
                Commit(number, identity, begun, ended, snapshot, short, bases, checks, outcome, tid)
            )  # fmt: skip

        def finished(tid: bytes) -> None:
            callback_tids.append(tid)
            self._workload.record(Invalidation(number, time.monotonic(), tid, tuple(writes), own=True))

        try:
            self._vote(storage, transaction, writes, bases, checks)
        except BaseException:
            record("refused")
            raise
        try:
            tid = storage.tpc_finish(transaction, finished)
        except BaseException as error:
            if callback_tids:  # committed, but this client cannot see it, so reopen as an application would
                record("acknowledged", callback_tids[0])
                self.close()
            else:
                record(outcome_of(error))
            raise
        assert callback_tids == [tid], f"tpc_finish returned {tid.hex()}, its callback was given {callback_tids}"
        record("acknowledged", tid)

    def _vote(
        self,
        storage: Storage,
        transaction: Any,
        writes: Mapping[bytes, bytes | None],
        bases: Mapping[bytes, bytes],
        checks: Mapping[bytes, bytes],
    ) -> None:
        storage.tpc_begin(transaction)
        try:
            self._store(storage, transaction, writes, bases)
            for oid, serial in checks.items():
                storage.checkCurrentSerialInTransaction(oid, serial, transaction)
            storage.tpc_vote(transaction)
        except BaseException:
            storage.tpc_abort(transaction)
            raise

    def _store(
        self,
        storage: Storage,
        transaction: Any,
        writes: Mapping[bytes, bytes | None],
        bases: Mapping[bytes, bytes],
    ) -> None:
        for oid, data in writes.items():
            if data is None:
                storage.deleteObject(oid, bases[oid], transaction)
            else:
                storage.store(oid, bases[oid], data, "", transaction)


class Listener:
    """Replaces ZODB.DB, and records the invalidations from the storage."""

    def __init__(self, workload: Workload, number: int) -> None:
        self._workload = workload
        self._number = number

    def invalidate(self, tid: bytes, oids: Collection[bytes], version: str = "") -> None:
        self._workload.record(Invalidation(self._number, time.monotonic(), tid, tuple(oids)))

    def invalidateCache(self) -> None:
        self._workload.failed(f"client {self._number} had its whole cache invalidated")

    def references(self, record: bytes, oids: Any = None) -> list[bytes]:
        return []

    def transform_record_data(self, data: bytes) -> bytes:
        return data

    untransform_record_data = transform_record_data


def outcome_of(error: BaseException) -> Outcome:
    """Return the commit outcome that an error from `tpc_finish` implies. "unknown" is always a safe answer."""
    definite = (
        POSException.ConflictError,
        POSException.StorageTransactionError,
        ClientDisconnected,
        LeaseExpired,
    )  # fmt: skip
    known = isinstance(error, definite) and not isinstance(error, CommitOutcomeUnknown)
    return "refused" if known else "unknown"
