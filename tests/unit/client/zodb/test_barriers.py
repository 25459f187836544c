"""When a connection pays a read barrier, and which databases share one."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import transaction
import ZODB
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.errors import OpenedBeforeFork
from raftstorage.node.service.reads.barriers import ReadBarriers
from ZODB.mvccadapter import MVCCAdapterInstance

from tests.support.in_process import start_nodes

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=1)]

_names = map("db{}".format, itertools.count())


class Site(ExitStack):
    """`barriers` has the requests for a barrier that the nodes have received."""

    def __init__(self, nodes):
        super().__init__()
        self._nodes = nodes
        self.barriers = []

    def create(self):
        Catalog([self._nodes.addresses]).create([name := next(_names)])
        return f"{self._nodes.addresses}/{name}"

    def open(self, location, api=ZODB.DB, **options):
        return self.enter_context(closing(api(ClientStorage(location, **options))))

    def mount(self, locations, **options):
        """Return a database whose pooled connection has visited all the others."""
        databases = {}
        for number, location in enumerate(locations):
            db = ZODB.DB(ClientStorage(location, **options), databases=databases, database_name=str(number))
            self.callback(db.close)
        with databases["0"].transaction() as connection:
            read_all(connection)
        return databases["0"]

    def count(self, action):
        self.barriers.clear()
        action()
        return len(self.barriers)


def read_all(connection):
    return [connection.get_connection(name).root().get("n") for name in connection.db().databases]


def write(db, value):
    with db.transaction() as connection:
        connection.root()["n"] = value


@pytest.fixture
def site(shared_nodes, tmp_path, monkeypatch):
    """It ends before `tmp_path`, in which a test may start further nodes."""
    respond = ReadBarriers._report_last_tid
    with Site(shared_nodes) as site:
        monkeypatch.setattr(ReadBarriers, "_report_last_tid", lambda *a: site.barriers.append(1) or respond(*a))
        yield site


@pytest.mark.parametrize("consistency", ["latest", "linearizable"])
def test_one_barrier_makes_all_databases_of_a_cluster_fresh(site, consistency, rng):
    locations = [site.create() for _ in range(4)]
    writers = [site.open(each) for each in locations]
    db, expected = site.mount(locations, consistency=consistency), [None] * 4

    def check():
        with db.transaction() as connection:
            assert read_all(connection) == expected

    for _ in range(10):
        for _ in range(
            rng.choice([1, 3, 40])
        ):  # many commits make the node hold back an idle client's invalidations
            number = rng.randrange(4)
            expected[number] = rng.random()
            write(writers[number], expected[number])
        check()
    assert min(site.count(check) for _ in range(5)) == 1


def test_a_database_of_another_cluster_sends_its_own_barrier(site, tmp_path):
    nodes = site.enter_context(start_nodes(tmp_path, count=1))
    locations = [site.create(), site.create(), nodes.addresses]
    db, writer = site.mount(locations), site.open(nodes.addresses)
    write(writer, 1)

    def check():
        with db.transaction() as connection:
            assert read_all(connection) == [None, None, 1]

    assert min(site.count(check) for _ in range(5)) == 2


def test_a_program_that_refreshes_with_abort_sees_every_commit(site):
    location = site.create()
    writer, manager = site.open(location), transaction.TransactionManager()
    with closing(site.open(location).open(manager)) as connection:
        for number in range(30):
            write(writer, number)
            assert site.count(manager.abort) >= 1
            assert connection.root()["n"] == number


def test_a_connection_of_open_refreshes_with_abort(site):
    location = site.create()
    writer = site.open(location)
    with closing(site.open(location, open_database).connect(transaction.TransactionManager())) as connection:
        write(writer, 1)
        assert site.count(connection.abort) >= 1
        assert connection.root()["n"] == 1


async def abort_on_a_loop(manager):
    manager.abort()


def test_abort_pays_nothing_on_an_event_loop_or_for_a_begun_transaction(site):
    manager = transaction.TransactionManager()
    with closing(site.open(site.create()).open(manager)):
        assert site.count(lambda: asyncio.run(abort_on_a_loop(manager))) == 0
        manager.get()  # the first `begin` aborts this transaction
        assert site.count(manager.begin) == 1
        assert site.count(manager.abort) == 0
        assert site.count(manager.abort) >= 1


def test_abort_pays_one_barrier_for_all_connections_and_databases(site):
    db, manager = site.mount([site.create() for _ in range(3)]), transaction.TransactionManager()
    for _ in range(4):
        read_all(site.enter_context(closing(db.open(manager))))
    assert min(site.count(manager.abort) for _ in range(5)) == 1


@pytest.mark.parametrize("api", [ZODB.DB, open_database])
def test_an_interrupted_barrier_still_ends_the_transaction_for_every_synchronizer(site, api):
    location, manager = site.create(), transaction.TransactionManager()
    db, later = site.open(location, api), mock.Mock(["newTransaction", "beforeCompletion", "afterCompletion"])
    connect = db.open if api is ZODB.DB else db.connect
    roots = [site.enter_context(closing(connect(manager))).root() for _ in range(2)]
    assert [root.get("n") for root in roots] == [None, None]
    manager.registerSynch(later)
    write(site.open(location), 1)
    db.storage.catch_up()
    interrupt = mock.patch.object(db.storage, "sync_for_new_connection", side_effect=KeyboardInterrupt)
    with interrupt, pytest.raises(KeyboardInterrupt):
        manager.abort()
    assert [root["n"] for root in roots] == [1, 1]
    assert later.afterCompletion.call_count == 1


def test_an_abort_after_a_failed_begin_does_not_wait_again(site):
    manager, db = transaction.TransactionManager(), site.open(site.create())
    with closing(db.open(manager)):
        outage = mock.patch.object(db.storage.cluster.barrier, "deliver_latest", side_effect=ClientDisconnected)
        with outage as barrier:
            with pytest.raises(ClientDisconnected):
                manager.begin()
            manager.abort()
        assert barrier.call_count == 1


def test_abort_pays_nothing_for_a_snapshot_or_a_past_state(site):
    location, manager = site.create(), transaction.TransactionManager()
    db = site.open(location)
    lagging = site.open(location, consistency="snapshot")
    with closing(lagging.open(manager)), closing(db.open(manager, at=db.lastTransaction())):
        assert site.count(manager.abort) == 0


@pytest.mark.parametrize("consistency", ["latest", "linearizable"])
def test_abort_does_not_raise_without_a_leader(nodes, consistency):
    manager = transaction.TransactionManager()
    db = ZODB.DB(ClientStorage(nodes.addresses, consistency=consistency, wait_timeout=0.3))
    with closing(db), closing(db.open(manager)) as connection:
        connection.root()["n"] = 1
        nodes.stop(1)
        manager.abort()
        assert not connection.root()._p_changed


def test_abort_pays_nothing_if_it_has_interrupted_a_commit_or_a_delivery(site, monkeypatch):
    """A signal handler or a finalizer would wait for its own thread."""
    location, manager, counts = site.create(), transaction.TransactionManager(), []
    writer, db = site.open(location), site.open(location)

    def interrupt(original):
        def call(adapter, *arguments):
            if adapter._base is db._mvcc_storage and not counts:
                counts.append(None)
                with mock.patch.object(db.storage, "sync_for_new_connection") as sync:
                    manager.abort()
                counts[0] = sync.call_count
            return original(adapter, *arguments)

        return call

    with closing(db.open(manager)):
        for method, committer in (("tpc_finish", db), ("_invalidate", writer)):
            counts.clear()
            with monkeypatch.context() as patch:
                patch.setattr(MVCCAdapterInstance, method, interrupt(getattr(MVCCAdapterInstance, method)))
                write(committer, method)
                db.storage.cluster.invalidations.wait_for(committer.lastTransaction(), 60)
            assert counts == [0]


def test_a_connection_that_cannot_refresh_does_not_keep_the_others_stale(site):
    def fail():
        raise OpenedBeforeFork("a mock of an inherited storage")

    location, manager = site.create(), transaction.TransactionManager()
    databases = [site.open(site.create()), site.open(location), site.open(site.create())]
    connections = [site.enter_context(closing(each.open(manager))) for each in databases]
    databases[0].storage.sync_for_new_connection = databases[2].storage.sync_for_new_connection = fail
    write(site.open(location), 1)
    assert site.count(manager.abort) >= 1
    assert connections[1].root()["n"] == 1
