"""Random transaction boundaries, beside a second client that commits, against a model of counters.

The model knows each counter's committed value, and the least value that the current snapshot may show. A commit
must succeed exactly if nobody else has changed what it writes. A barrier is due at `begin()`, and at the `abort()`
of a transaction that `begin()` did not create.
"""

from __future__ import annotations

import itertools
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from unittest import mock

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from ZODB.POSException import ConflictError, ConnectionStateError

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=1)]

DATABASES = ("main", "mounted")
#: A write to the BTree also leaves its root in `readCurrent`.
KEYS = list(itertools.product(DATABASES, ("mapping", "tree")))
STEPS = 150
_names = map("db{}".format, itertools.count())


def find_counter(connection, key):
    database, name = key
    return connection.get_connection(database).root()[name]


class Synchronizer:
    """Calls `action` once, after the next transaction has ended."""

    action = None

    def newTransaction(self, transaction): ...

    def beforeCompletion(self, transaction): ...

    def afterCompletion(self, transaction):
        action, self.action = self.action, None
        if action is not None:
            action()


class Program(ExitStack):
    def __init__(self, addresses, api, is_explicit, rng):
        super().__init__()
        self.rng = rng
        self.is_explicit = is_explicit
        locations = {database: next(_names) for database in DATABASES}
        Catalog([addresses]).create(list(locations.values()))
        locations = {database: f"{addresses}/{name}" for database, name in locations.items()}
        self.other = self.mount(ZODB.DB, locations)["main"]
        with self.other.transaction() as connection:
            for database in DATABASES:
                connection.get_connection(database).root().update(
                    mapping=PersistentMapping(n=0), tree=OOBTree({"n": 0})
                )
        self.databases = self.mount(api, locations)
        self.manager = transaction.TransactionManager(explicit=is_explicit)
        self.early, self.late = Synchronizer(), Synchronizer()
        self.manager.registerSynch(self.early)
        connect = getattr(self.databases["main"], "open" if api is ZODB.DB else "connect")
        self.connection = connect(self.manager)
        self.connection.get_connection("mounted")
        self.idle = [connect(self.manager) for _ in range(2)]
        self.manager.registerSynch(self.late)
        self.barriers = Counter()
        for name, db in self.databases.items():
            self.count_barriers(name, db.storage.cluster.barrier)

        self.committed = dict.fromkeys(KEYS, 0)
        self.least = dict(self.committed)
        self.seen, self.written = {}, {}  # by the current transaction
        self.is_begun = False

    def mount(self, api, locations):
        databases = {}
        for name, location in locations.items():
            self.enter_context(closing(api(ClientStorage(location), databases=databases, database_name=name)))
        return dict(databases)

    def count_barriers(self, name, barrier):
        deliver = barrier.deliver_latest
        barrier.deliver_latest = lambda *arguments: (self.barriers.update([name]), deliver(*arguments))[1]

    def end_transaction(self):
        self.seen, self.written, self.is_begun = {}, {}, False

    def check_stored(self):
        with self.other.transaction() as connection:
            assert {key: find_counter(connection, key)["n"] for key in KEYS} == self.committed

    # ---- steps --------------------------------------------------------------------------------------------------

    def commit_elsewhere(self, key=None):
        key = key or self.rng.choice(KEYS)
        with self.other.transaction() as connection:
            find_counter(connection, key)["n"] += 1
        self.committed[key] += 1

    def read(self, key=None):
        key = key or self.rng.choice(KEYS)
        value = find_counter(self.connection, key)["n"]
        if key not in self.seen:
            assert self.least[key] <= value <= self.committed[key], "the snapshot is stale"
            self.seen[key] = self.least[key] = value
        assert value == self.written.get(key, self.seen[key]), "a read is not repeatable"
        return value

    def increment(self, key=None):
        key = key or self.rng.choice(KEYS)
        find_counter(self.connection, key)["n"] = self.written[key] = self.read(key) + 1

    def use_savepoint(self):
        savepoint, written = self.manager.savepoint(), dict(self.written)
        self.increment()
        if self.rng.random() < 0.5:
            savepoint.rollback()
            self.written = written

    def begin(self):
        if self.is_explicit and self.is_begun:
            self.abort()
        self.barriers.clear()
        self.manager.begin()
        assert self.barriers["mounted"] == 1, "the abort inside `begin` sends no barrier"
        self.end_transaction()
        self.least, self.is_begun = dict(self.committed), True

    def abort(self):
        is_due, committed = not self.is_begun, dict(self.committed)
        has_next_changes = self.early.action is not None
        self.barriers.clear()
        self.end_transaction()
        if is_due and not has_next_changes:
            self.least = committed
        self.manager.abort()
        assert self.barriers == Counter(DATABASES if is_due and not has_next_changes else ())

    def commit(self, error=None):
        if error is None and any(self.seen[key] != self.committed[key] for key in self.written):
            error = ConflictError
        outcomes = []
        self.manager.get().addAfterCommitHook(outcomes.append)
        self.barriers.clear()
        with pytest.raises(error) if error else nullcontext():
            self.manager.commit()
        assert not self.barriers and (True in outcomes) == (error is None)
        if error is None:
            self.committed |= self.written
            self.least |= self.written
            self.end_transaction()
        else:
            self.abort()
        self.check_stored()

    def fail_commit(self):
        self.manager.get().join(mock.Mock(sortKey=lambda: "~", tpc_vote=mock.Mock(side_effect=OSError)))
        self.commit((OSError, ConflictError))

    def abort_with_synchronizer(self):
        """The synchronizer starts the next transaction, and another client then changes its object."""
        if self.is_explicit:
            return
        key, other_key = self.rng.sample(KEYS, 2)
        synchronizer = self.rng.choice([self.early, self.late])
        # ZODB takes its snapshot after an earlier synchronizer, so such a synchronizer's reads are not protected.
        only_reads = synchronizer is self.late and self.rng.random() < 0.5
        is_overtaken = self.rng.random() < 0.7

        def use_next_transaction():
            self.read(key) if only_reads else self.increment(key)
            if is_overtaken:
                self.commit_elsewhere(key)
                for db in self.databases.values():
                    db.storage.catch_up()

        synchronizer.action = use_next_transaction
        self.abort()
        if only_reads:
            find_counter(self.connection, key)["n"] = self.written[key] = self.seen[key] + 1
        self.increment(other_key)
        self.commit()

    def close_from_another_thread(self):
        self.increment()
        with ThreadPoolExecutor(1) as closer:
            for db in self.databases.values():
                closer.submit(db.close).result()
        with pytest.raises(ConnectionStateError):
            self.manager.commit()
        self.manager.abort()
        self.check_stored()

    def run(self):
        steps = [self.commit_elsewhere, self.read, self.increment, self.abort] * 3 + [self.commit] * 2
        steps += [self.begin, self.use_savepoint, self.fail_commit, self.abort_with_synchronizer]
        for step in [*self.rng.choices(steps, k=STEPS), self.close_from_another_thread]:
            if self.is_explicit and not self.is_begun:
                self.begin()
            step()


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("api", [ZODB.DB, open_database])
def test_outcomes_freshness_and_barriers_match_the_model(shared_nodes, rng, api, is_explicit):
    with Program(shared_nodes.addresses, api, is_explicit, rng) as program:
        program.run()
