"""Whatever a thread does when its database is closed, its `commit()` returns only if its changes are stored."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown, MemoryStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.commit import committer
from transaction.interfaces import NoTransaction, TransientError
from zc.zlibstorage import ZlibStorage
from ZODB.Connection import TransactionMetaData
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.POSException import ConnectionStateError, POSError

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=1)]

SECONDS = 60
APIS = pytest.mark.parametrize("api", [ZODB.DB, open_database])
_names = map("db{}".format, itertools.count())


@pytest.fixture
def location(shared_nodes):
    Catalog([shared_nodes.addresses]).create([name := next(_names)])
    return f"{shared_nodes.addresses}/{name}"


@pytest.fixture
def in_worker():
    """A function that calls its argument in one other thread, and returns the result."""
    with ThreadPoolExecutor(1) as worker:
        yield lambda function: worker.submit(function).result(SECONDS)


def connect(db, manager):
    return db.open(manager) if isinstance(db, ZODB.DB) else db.connect(manager)


def read(location):
    with closing(ZODB.DB(ClientStorage(location))) as db, db.transaction() as connection:
        return {key: dict(value) if hasattr(value, "keys") else value for key, value in connection.root().items()}


@APIS
@pytest.mark.parametrize("has_changes", [False, True])
@pytest.mark.parametrize("begins", [False, True])
@pytest.mark.parametrize("kind", ["the thread's manager", "its own manager", "a handed connection"])
def test_another_thread_keeps_its_transaction(location, in_worker, api, kind, begins, has_changes):
    db = api(ClientStorage(location))
    manager = transaction.manager if kind == "the thread's manager" else transaction.TransactionManager()
    connection = connect(db, manager) if kind == "a handed connection" else in_worker(lambda: connect(db, manager))
    if begins:
        in_worker(manager.begin)
    if has_changes:
        in_worker(lambda: connection.root().update(order="paid"))
    db.close()
    if has_changes:
        with pytest.raises(ConnectionStateError, match="closed during the transaction"):
            in_worker(manager.commit)
        in_worker(manager.abort)
    for step in (manager.commit, manager.abort, manager.begin, manager.commit, connection.close):
        in_worker(step)
    assert read(location) == {}


def open_in_demo_storage(storage):
    return ZODB.DB(DemoStorage(changes=storage))


def open_on_a_shared_storage(storage):
    return ZODB.DB(DemoStorage(changes=storage, close_changes_on_close=False))


def open_compressed(storage):
    return ZODB.DB(ZlibStorage(storage))


@pytest.mark.parametrize(
    "api", [ZODB.DB, open_database, open_in_demo_storage, open_on_a_shared_storage, open_compressed]
)
@pytest.mark.parametrize("boundary", ["begin", "abort", "commit"])
def test_another_thread_cannot_read_in_its_next_transaction(location, open_storage, in_worker, api, boundary):
    db, manager = api(open_storage(location)), transaction.TransactionManager()
    connection = in_worker(lambda: connect(db, manager))
    root = in_worker(connection.root)  # this reference keeps the object in the connection's cache
    assert in_worker(lambda: dict(root)) == {}
    db.close()
    for _ in range(2):
        in_worker(getattr(manager, boundary))
        with pytest.raises(ConnectionStateError, match="closed"):
            in_worker(lambda: dict(connection.root()))
    in_worker(connection.close)


@APIS
@pytest.mark.parametrize("boundary", ["begin", "abort"])
def test_another_thread_cannot_read_after_it_has_given_up_its_changes(location, in_worker, api, boundary):
    db, manager = api(ClientStorage(location)), transaction.TransactionManager()
    with db.transaction() as setup:
        setup.root().update(price=1, cart=PersistentMapping())
    connection = in_worker(lambda: connect(db, manager))
    root = in_worker(connection.root)  # this reference keeps the object in the connection's cache
    in_worker(lambda: root["cart"].update(item="tea"))
    db.close()
    for _ in range(2):
        in_worker(getattr(manager, boundary))
        with pytest.raises(ConnectionStateError, match="closed"):
            in_worker(lambda: connection.root()["price"])
    in_worker(connection.close)


@APIS
@pytest.mark.parametrize("is_default", [False, True])
def test_the_closing_thread_has_its_transaction_aborted(location, api, is_default):
    db, resource = api(ClientStorage(location)), mock.Mock()
    manager = transaction.manager if is_default else transaction.TransactionManager()
    connect(db, manager).root()["order"] = "paid"
    manager.get().join(resource)
    db.close()
    assert resource.abort.called
    manager.commit()
    assert read(location) == {}


@APIS
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_transaction_that_the_closing_thread_has_handed_over_fails(location, in_worker, api, is_explicit):
    db, manager = api(ClientStorage(location)), transaction.TransactionManager(is_explicit)
    other = ZODB.DB(ClientStorage(location))
    connections = [connect(db, manager)]
    if not is_explicit:  # ZODB aborts once for each connection, which an explicit manager refuses
        connections += [connect(db, manager), other.open(manager)]
    manager.begin()
    in_worker(lambda: connections[0].root().update(order="paid"))
    db.close()
    other.close()
    with pytest.raises(NoTransaction if is_explicit else ConnectionStateError):
        in_worker(manager.commit)
    in_worker(manager.begin)
    in_worker(manager.commit)
    assert read(location) == {}


@pytest.mark.parametrize("closed", [["file", "ours"], ["ours", "file"], ["file"]], ids=" then ".join)
@pytest.mark.parametrize("opened", ["file mounts ours", "ours mounts file", "separately"])
def test_closing_another_storage_keeps_the_changes_to_ours(location, in_worker, tmp_path, opened, closed):
    linked = None if opened == "separately" else {}
    storages = {"file": FileStorage(str(tmp_path / "Data.fs")), "ours": ClientStorage(location)}
    databases = {name: ZODB.DB(each, databases=linked, database_name=name) for name, each in storages.items()}
    if opened == "separately":
        connections = {name: in_worker(db.open) for name, db in databases.items()}
    else:
        primary = in_worker(databases[opened.split()[0]].open)
        connections = {name: in_worker(partial(primary.get_connection, name)) for name in databases}
    in_worker(lambda: connections["ours"].root().update(order="paid"))
    for name in closed:
        databases[name].close()
    with pytest.raises(ConnectionStateError) if "ours" in closed else nullcontext():
        in_worker(transaction.commit)
    in_worker(transaction.abort)
    for each in connections.values() if opened == "separately" else [primary]:
        in_worker(each.close)
    databases["ours"].close()
    assert read(location) == ({} if "ours" in closed else {"order": "paid"})


def test_a_program_without_our_storage_has_its_threads_aborted_as_in_zodb(location, in_worker):
    with closing(ClientStorage(location)):
        db = ZODB.DB(None)
        connection = in_worker(db.open)
        in_worker(lambda: connection.root().update(order="paid"))
        db.close()
        assert connection.opened is None
        in_worker(transaction.commit)


@APIS
def test_a_closed_database_does_not_reuse_a_returned_connection(location, in_worker, api):
    db, manager = api(ClientStorage(location)), transaction.TransactionManager()
    connection = in_worker(lambda: connect(db, manager))
    db.close()
    in_worker(connection.close)
    with pytest.raises(ConnectionStateError, match="closed"):
        connect(db, manager)


def test_a_reopened_database_is_not_read_through_its_closed_predecessor(location, in_worker):
    databases, manager = {}, transaction.TransactionManager()
    with open_database(MemoryStorage(), databases=databases, database_name="main") as main:
        with open_database(ClientStorage(location), databases=databases, database_name="mounted"):
            connection = in_worker(lambda: main.connect(manager))
            assert in_worker(lambda: dict(connection.get_connection("mounted").root())) == {}
            in_worker(lambda: connection.root().update(order="paid"))
        in_worker(manager.commit)
        in_worker(connection.close)
        with open_database(ClientStorage(location), databases=databases, database_name="mounted") as mounted:
            with mounted.transaction() as connection:
                connection.root()["stock"] = 1
            with main.transaction() as connection:
                assert dict(connection.get_connection("mounted").root()) == {"stock": 1}


@APIS
def test_a_second_close_can_overtake_one_that_waits(location, monkeypatch, in_worker, api):
    """A signal handler or another thread closes the database while the first call waits for a commit."""
    storage, metadata = ClientStorage(location), TransactionMetaData()
    db = api(storage)
    in_worker(lambda: storage.tpc_begin(metadata))

    def close_again(_):
        in_worker(lambda: storage.tpc_abort(metadata))
        db.close()

    monkeypatch.setattr(committer, "CLOSE_TIMEOUT_SECONDS", SECONDS)
    monkeypatch.setattr(committer, "time", mock.Mock(wraps=committer.time, sleep=close_again))
    db.close()
    assert not storage.is_connected()


def test_a_demo_storage_that_commits_to_ours_is_covered(location, in_worker):
    db = ZODB.DB(DemoStorage(changes=ClientStorage(location)))
    in_worker(lambda: db.open().root().update(order="paid"))
    db.close()
    with pytest.raises(ConnectionStateError):
        in_worker(transaction.commit)
    in_worker(transaction.abort)
    assert read(location) == {}


def test_more_connections_than_the_pool_keeps_can_be_closed_later(location, in_worker):
    db = ZODB.DB(ClientStorage(location), pool_size=1)
    connections = [in_worker(db.open) for _ in range(3)]
    connections.append(in_worker(lambda: db.open(at=db.lastTransaction())))
    db.close()
    for each in connections:
        in_worker(each.close)
    assert not any(each.opened for each in connections)


@APIS
@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("step", ["tpc_begin", "commit", "tpc_vote", "tpc_finish"])
@pytest.mark.parametrize("resource_class", ["Products.CMFCore.indexing.QueueTM", "application.Resource"])
def test_a_commit_in_progress_ends_with_its_true_outcome(
    location, monkeypatch, api, resource_class, step, is_slow
):
    """Beside Plone's queue, the commit takes one request. A slow commit continues only after the close."""
    db, manager = api(ClientStorage(location)), transaction.TransactionManager()
    has_arrived, may_continue = threading.Event(), threading.Event()

    def pause(*_):
        has_arrived.set()
        assert may_continue.wait(SECONDS)

    module, _, name = resource_class.rpartition(".")
    steps = dict.fromkeys(("abort", "tpc_begin", "commit", "tpc_vote", "tpc_finish", "tpc_abort"), lambda *_: None)
    resource = type(name, (), steps | {"__module__": module, "sortKey": lambda _: "zz", step: pause})()
    connect(db, manager).root()["order"] = "paid"
    manager.get().join(resource)
    monkeypatch.setattr(committer, "CLOSE_TIMEOUT_SECONDS", 0 if is_slow else SECONDS)
    monkeypatch.setattr(committer, "time", mock.Mock(wraps=committer.time, sleep=lambda _: may_continue.set()))
    with ThreadPoolExecutor(1) as worker:
        saving = worker.submit(manager.commit)
        assert has_arrived.wait(SECONDS)
        db.close()
        may_continue.set()
        error = saving.exception(SECONDS)
    manager.abort()
    assert error is None or (is_slow and isinstance(error, POSError | TransientError))
    if not isinstance(error, CommitOutcomeUnknown):
        assert read(location) == ({"order": "paid"} if error is None else {})


@APIS
def test_busy_threads_learn_which_of_their_commits_are_stored(location, api):
    db, threads = api(ClientStorage(location)), range(6)
    with db.transaction() as connection:
        connection.root().update({number: PersistentMapping(n=0) for number in threads})
    are_busy = threading.Barrier(len(threads) + 1)

    def count(number):
        manager = transaction.TransactionManager()
        own = connect(db, manager).root()[number]
        for acknowledged in itertools.count():
            if acknowledged == 3:
                are_busy.wait(SECONDS)
            try:
                own["n"] = acknowledged + 1
                manager.commit()
            except (ConnectionStateError, TransientError):
                manager.abort()
                return {"n": acknowledged}

    with mock.patch.object(committer, "CLOSE_TIMEOUT_SECONDS", SECONDS), ThreadPoolExecutor(len(threads)) as pool:
        counts = pool.map(count, threads)
        are_busy.wait(SECONDS)
        db.close()
        assert read(location) == dict(enumerate(counts))
