"""Simulated applications that use a `ClientStorage` and check what it returns.

The root refers to shelf objects, which refer to items. Each step creates garbage, or makes garbage reachable
again.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.storage.errors import CommitOutcomeUnknown, UploadExpired
from raftstorage.proto.tids import Z64, next_tid, tid_to_seconds
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError, POSKeyError, ReadConflictError, ReadOnlyError, UndoError

from tests.simulation.records import encode_reference, referenced_oids, unwrap, wrap
from tests.simulation.sites.oracle import DatabaseState, Oracle
from tests.simulation.sites.threads import sleep
from tests.simulation.world import Violation, World

SHELVES = 3
MAX_ITEMS = 4
#: Number of objects in a large transaction.
LARGE_TRANSACTION_OBJECTS = 8
#: Errors after which the transaction was definitely not committed.
REFUSALS = (ClientDisconnected, ConflictError, POSKeyError, ReadOnlyError, UndoError, UploadExpired)


@dataclass
class ClientResults:
    """The commit outcomes that all applications received, by transaction description."""

    acknowledged: dict[bytes, bytes] = field(default_factory=dict)  # the tid of each
    refused: set[bytes] = field(default_factory=set)
    oids: set[bytes] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)
    numbers: itertools.count[int] = field(default_factory=itertools.count)

    def check(self, past: Oracle, last: DatabaseState) -> None:
        """Check the outcomes against `last`, the final state of the primary site."""
        kept = {db_state.transaction_id for db_state in last.ancestors()}
        if resurrected := sorted(self.refused & kept):
            raise Violation(f"commit {resurrected[0]!r} was rejected, but exists")
        for transaction_id, tid in self.acknowledged.items():
            common = next(db_state for db_state in past.states[tid].ancestors() if last.descends_from(db_state))
            if transaction_id not in kept and common not in past.forced_at:
                raise Violation(f"commit {transaction_id!r} was acknowledged, but is lost")


class Application:
    """An application whose storage is configured with one or both of the `sites`. `folder` is for blobs."""

    def __init__(
        self, world: World, name: str, oracle: Oracle, results: ClientResults, directory: Path, sites: list[str]
    ) -> None:
        self._world = world
        self._name = name
        self._rng: random.Random = world.random(name)
        self._oracle = oracle
        self._results = results
        self._temp_dir = directory
        self.sites = sites
        self._pause = self._rng.choice((0.1, 0.3))
        self._storage: ClientStorage | None = None
        self.seen = oracle.states[Z64]  # the latest snapshot
        self._rollback_count = 0  # the rollback count of that snapshot
        self._visited: list[str] = []  # the sites used so far, in order

    def run(self, should_continue: Callable[[], bool]) -> None:
        while should_continue():
            sleep(self._rng.expovariate(1 / self._pause))
            with suppress(ClientDisconnected, ReadConflictError):
                self._storage = self._storage or self._open()
                self._step(self._storage)

    def _step(self, storage: ClientStorage) -> None:
        raise NotImplementedError

    def _open(self) -> ClientStorage:
        timeout, (first, *other) = self._rng.choice((0.5, 2.0, 8.0)), self.sites
        return ClientStorage(
            first,
            other_site=other[0] if other else None,
            wait_timeout=timeout,
            commit_timeout=timeout,
            cache_size=self._rng.choice((0, 1 << 20)),
            blob_dir=self._temp_dir / self._name,
        )

    def _begin(self, storage: ClientStorage) -> DatabaseState:
        """Return a new transaction's snapshot, and check that it only goes back if a rollback was reported."""
        self._check_site(storage.cluster.database_id[0])
        storage.lastTransaction()
        storage.sync()
        tid, rollback_count = storage.lastTransaction(), storage.cluster.invalidations.rollback_count
        db_state = self._oracle.states.get(tid)
        if db_state is None:
            raise Violation(f"{self._name} is at {tid.hex()}, which nobody has committed")
        if rollback_count == self._rollback_count and not db_state.descends_from(self.seen):
            raise Violation(
                f"{self._name} went from {self.seen.tid.hex()} to {tid.hex()} without reporting a rollback"
            )
        self._results.counts["rollbacks"] += rollback_count - self._rollback_count
        self._rollback_count, self.seen = rollback_count, db_state
        return db_state

    def _check_site(self, site: str) -> None:
        """Check that the client switches to a site at most once per promotion, plus once for the initial
        primary.
        """
        if self._visited[-1:] != [site]:
            self._visited.append(site)
            self._results.counts["client failovers"] += len(self._visited) > 1
            if self._visited[1:].count(site) > len(self._oracle.sites[site].promotions) + (
                site == self._oracle.first
            ):
                raise Violation(f"{self._name} switches to site {site} without a promotion")

    def _load(self, storage: ClientStorage, oid: bytes, db_state: DatabaseState) -> bytes:
        """Load and check an object that is reachable in `db_state`. Raises ReadConflictError after a pack or a
        rollback.
        """
        expected = db_state.state[oid]
        try:
            found = storage.loadBefore(oid, next_tid(db_state.tid))
        except POSKeyError:
            found = b"", b"", None
        if found is None or not found[1]:
            if storage.cluster.invalidations.accepted_rollback_count != self._rollback_count:
                raise ReadConflictError("rolled back")
            if any(db_state.tid < each.packed for each in self._oracle.sites.values()):
                raise ReadConflictError("packed")
            raise Violation(f"{self._name} does not find {oid.hex()} at {db_state.tid.hex()}")
        if (found[1], found[0]) != expected[:2]:
            shown = f"{oid.hex()} of {found[1].hex()} at {db_state.tid.hex()}"
            raise Violation(f"{self._name} reads {shown}, but should read serial {expected.serial.hex()}")
        return unwrap(found[0])


class Reader(Application):
    """Traverses objects from the root, in the current or an earlier snapshot."""

    def _step(self, storage: ClientStorage) -> None:
        db_state = self._begin(storage)
        if self._rng.random() < 0.3:
            db_state = self._rng.choice(list(db_state.ancestors()))
        walk = [Z64] if db_state.state else []
        for oid in walk:
            further = [
                each for each in referenced_oids(self._load(storage, oid, db_state)) if db_state.state[each].data
            ]
            walk += self._rng.sample(further, min(len(further), 2 if len(walk) < 4 else 1))
            serial, _, blob = db_state.state[oid]
            if blob is not None:
                self._check_blob(storage, oid, serial, blob)
            self._results.counts["loads"] += 1

    def _check_blob(self, storage: ClientStorage, oid: bytes, serial: bytes, expected: bytes) -> None:
        try:
            found = Path(storage.loadBlob(oid, serial)).read_bytes()
        except POSKeyError:
            if any(serial <= each.packed for each in self._oracle.sites.values()) or self._oracle.forced_at:
                return
            raise
        if found != expected:
            raise Violation(f"{self._name} reads the wrong blob for {oid.hex()} at {serial.hex()}")


class Writer(Application):
    """Changes shelves, undoes transactions, and packs."""

    idle_until = 0.0  # until this time, the writer only packs

    def _step(self, storage: ClientStorage) -> None:
        db_state, rng = self._begin(storage), self._rng
        with suppress(*REFUSALS):
            if not db_state.state:
                self.commit(storage, lambda work: self._create_root(storage, work))
            elif rng.random() < 0.08:
                tid = rng.choice(list(itertools.islice(db_state.ancestors(), rng.choice((1, 10))))).tid
                storage.pack(tid_to_seconds(tid) + 1e-4, gc=rng.random() < 0.8, wait=False)
            elif self._world.now < self.idle_until:
                return
            elif rng.random() < 0.2 and db_state.previous is not None and db_state.previous.state:
                undone = rng.choice(
                    [each for each in itertools.islice(db_state.ancestors(), 3) if Z64 not in each.records]
                )
                self.commit(storage, lambda work: self._undo(storage, undone, work), undone.tid.hex())
            elif rng.random() < 0.15 and (garbage := _garbage(db_state)):
                self.commit(
                    storage, lambda work: self._touch_garbage(storage, db_state, rng.choice(garbage), work)
                )
            else:
                self.commit(storage, lambda work: self._change_shelf(storage, db_state, work))

    def commit(self, storage: ClientStorage, change: Callable[[Any], object], user: str = "") -> None:
        """Commit the result of `change`. For an undo, `user` passes the undone tid to the oracle."""
        transaction_id = b"%b %d" % (self._name.encode(), next(self._results.numbers))
        work = TransactionMetaData(user, transaction_id)
        storage.tpc_begin(work)
        try:
            change(work)
            tid = self._finish(storage, work)
        except REFUSALS as error:
            self._results.refused.add(transaction_id)
            self._world.log(f"{transaction_id.decode()} is refused: {type(error).__name__}")
            raise
        finally:
            storage.tpc_abort(work)
        self._world.log(f"{transaction_id.decode()} is {f'acknowledged as {tid.hex()}' if tid else 'unknown'}")
        if tid:
            if tid not in self._oracle.states or self._oracle.states[tid].transaction_id != transaction_id:
                raise Violation(f"commit {transaction_id!r} was acknowledged, but does not exist")
            self._results.acknowledged[transaction_id] = tid

    def _finish(self, storage: ClientStorage, work: Any) -> bytes:
        """Finish the commit, and return its tid, or b"" if the outcome is unknown."""
        try:
            if self._rng.random() < 0.5:
                return storage.commit_one_phase(work)[0]
            storage.tpc_vote(work)
            return storage.tpc_finish(work)
        except CommitOutcomeUnknown as unknown:
            self._results.counts["lost responses"] += 1
            for _ in range(3):
                sleep(self._rng.uniform(0.0, 2.0))
                with suppress(CommitOutcomeUnknown):
                    return storage.commit_outcome(unknown)
        return b""

    def _create_root(self, storage: ClientStorage, work: Any) -> None:
        shelves = [self._new(storage, work, []) for _ in range(SHELVES)]
        storage.store(Z64, Z64, self._record(shelves), "", work)

    def _undo(self, storage: ClientStorage, undone: DatabaseState, work: Any) -> None:
        storage.undo(undone.tid, work)
        self._results.counts["undos"] += 1

    def _change_shelf(self, storage: ClientStorage, db_state: DatabaseState, work: Any) -> None:
        rng = self._rng
        shelf = rng.choice(referenced_oids(self._load(storage, Z64, db_state)))
        items = referenced_oids(self._load(storage, shelf, db_state))
        if not items or (len(items) < MAX_ITEMS and rng.random() < 0.5):
            parts = [
                self._new(storage, work, []) for _ in range(LARGE_TRANSACTION_OBJECTS if rng.random() < 0.1 else 0)
            ]
            items.append(self._new(storage, work, parts))
        else:
            item = rng.choice(items)
            serial, data, _ = db_state.state[item]
            if data is not None and rng.random() < 0.4:
                self._store(storage, work, item, serial, [])
            else:
                items.remove(item)
                if data is not None and rng.random() < 0.3:
                    storage.deleteObject(item, serial, work)
        storage.store(shelf, db_state.state[shelf].serial, self._record(items), "", work)

    def _touch_garbage(self, storage: ClientStorage, db_state: DatabaseState, garbage: bytes, work: Any) -> None:
        """Delete a garbage object, so that a pack removes it entirely, or put it on a shelf if it was not
        collected yet.
        """
        if self._rng.random() < 0.5 or garbage in self._oracle.collected:
            storage.deleteObject(garbage, db_state.state[garbage].serial, work)
            return
        shelf = self._rng.choice(referenced_oids(self._load(storage, Z64, db_state)))
        items = referenced_oids(self._load(storage, shelf, db_state))
        storage.checkCurrentSerialInTransaction(garbage, db_state.state[garbage].serial, work)
        storage.store(shelf, db_state.state[shelf].serial, self._record([*items, garbage]), "", work)

    def _new(self, storage: ClientStorage, work: Any, refers_to: list[bytes]) -> bytes:
        oid = storage.new_oid()
        site_state = self._oracle.sites[storage.cluster.database_id[0]]
        is_given = oid in self._results.oids and not self._oracle.forced_at
        if is_given or (site_state.name in self._oracle.writing and oid in site_state.last.state):
            raise Violation(f"{self._name} is allocated oid {oid.hex()}, which was already used")
        self._results.oids.add(oid)
        self._store(storage, work, oid, Z64, refers_to)
        return oid

    def _store(self, storage: ClientStorage, work: Any, oid: bytes, serial: bytes, refers_to: list[bytes]) -> None:
        if self._rng.random() < 0.85:
            storage.store(oid, serial, self._record(refers_to), "", work)
            return
        path = self._temp_dir / f"{self._name}.blob"
        path.write_bytes(self._rng.randbytes(self._rng.randrange(90)))
        storage.storeBlob(oid, serial, self._record(refers_to), str(path), "", work)

    def _record(self, refers_to: list[bytes]) -> bytes:
        return wrap(b"%d " % next(self._results.numbers) + b"".join(map(encode_reference, refers_to)))


def _garbage(db_state: DatabaseState) -> list[bytes]:
    """Return the newest objects that have no incoming or outgoing references."""
    referred = {oid for each in db_state.state.values() for oid in referenced_oids(each.data or b"")} | {Z64}
    return [
        oid
        for oid, each in db_state.state.items()
        if oid not in referred and each.data and not referenced_oids(each.data)
    ][-5:]
