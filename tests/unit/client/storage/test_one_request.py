"""A transaction commits in one request if and only if nothing can fail it after its vote."""

from __future__ import annotations

import functools
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import transaction
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.cluster.tracing import CommitTracer
from raftstorage.node.transactions.coordinator import Coordinator
from zc.zlibstorage import ZlibStorage
from ZODB.blob import Blob
from ZODB.Connection import Connection
from ZODB.DemoStorage import DemoStorage
from ZODB.POSException import ConflictError, ReadConflictError

pytestmark = pytest.mark.integration

SECONDS = 60
_names = map("db{}".format, itertools.count())


class Resource:
    """A mock data manager, which calls the given functions in the phases of their names."""

    def __init__(self, key="~", **phases):
        self.sortKey = lambda: key
        for name in ("abort", "tpc_begin", "commit", "tpc_vote", "tpc_finish", "tpc_abort"):
            setattr(self, name, phases.get(name, lambda transaction: None))


def mock_class(module, name):
    return type(name, (Resource,), {"__module__": module})


IndexingQueue = mock_class("Products.CMFCore.indexing", "QueueTM")
Mail = mock_class("zope.sendmail.delivery", "MailDataManager")


class OwnQueue(IndexingQueue):
    pass


class OwnStorage(ClientStorage):
    pass


class OwnConnection(Connection):
    pass


class OwnDatabase(ZODB.DB):
    klass = OwnConnection


class OwnLength(Length):
    pass


def fail(transaction):
    raise OSError("the resource has failed")


class Site(ExitStack):
    """A database. `requests` has "vote" or "commit" for each transaction that the leader has received."""

    def __init__(self, nodes, directory):
        super().__init__()
        self._nodes, self._directory = nodes, directory
        self.location = self.create_database()
        self.requests = []
        self.other = self.open()
        with self.other.transaction() as connection:
            connection.root().update(item=PersistentMapping(n=0), size=Length(), own=OwnLength())

    def create_database(self):
        Catalog([self._nodes.addresses]).create([name := next(_names)])
        return f"{self._nodes.addresses}/{name}"

    def open(self, api=ZODB.DB, storage=ClientStorage, **options):
        return self.enter_context(closing(api(storage(self.location, blob_dir=self._directory, **options))))

    def begin(self, db):
        """Return the manager and the root object of a new transaction, and forget the earlier requests."""
        manager = transaction.TransactionManager()
        connection = db.open(manager)
        self.callback(manager.abort)
        manager.begin()
        self.requests.clear()
        return manager, connection.root()

    def read(self):
        with self.other.transaction() as connection:
            root = connection.root()
            return root["item"]["n"], root["size"](), root["own"]()

    def count_elsewhere(self, key="size"):
        with self.other.transaction() as connection:
            connection.root()[key].change(100)
        self.requests.clear()


@pytest.fixture
def site(shared_nodes, tmp_path, monkeypatch):
    shared_nodes.wait_for_features()
    begin = Coordinator.begin
    with Site(shared_nodes, tmp_path) as site:

        def record(coordinator, txn, now):
            site.requests.append("vote" if txn.is_vote else "commit")
            begin(coordinator, txn, now)

        monkeypatch.setattr(Coordinator, "begin", record)
        yield site


@pytest.mark.parametrize(
    ("opening", "resource", "expected"),
    [
        ({}, None, "commit"),
        ({"api": lambda storage: ZODB.DB(ZlibStorage(storage))}, None, "commit"),
        ({}, IndexingQueue("~"), "commit"),
        ({}, IndexingQueue(""), "vote"),
        ({"commit_first": False}, IndexingQueue("a"), "vote"),
        ({}, OwnQueue(), "vote"),
        ({}, Mail(), "vote"),
        ({}, Resource(), "vote"),
        ({"storage": OwnStorage}, None, "vote"),
        ({"api": OwnDatabase}, None, "vote"),
    ],
)
def test_only_known_participants_commit_without_a_vote(site, opening, resource, expected):
    manager, root = site.begin(site.open(**opening))
    root["number"] = 1
    if resource is not None:
        manager.get().join(resource)
    manager.commit()
    assert site.requests == [expected]
    assert root._p_serial == root._p_jar.db().lastTransaction()


def test_a_wrapper_that_hides_the_database_votes(site):
    manager, root = site.begin(site.open(lambda storage: ZODB.DB(DemoStorage(changes=storage))))
    root["item"]["n"] = 1
    manager.commit()
    assert site.requests == ["vote"]


def test_a_transaction_with_a_blob_votes(site):
    manager, root = site.begin(site.open())
    root["file"] = Blob(b"data")
    manager.commit()
    assert site.requests == ["vote"]


@pytest.mark.parametrize(("size", "expected"), [(250_000, ["commit", "vote"]), (270_000, ["vote"])])
def test_a_conflicting_transaction_in_parts_is_sent_once(site, size, expected):
    manager, root = site.begin(site.open())
    root["item"]["n"] = bytes(size)
    with site.other.transaction() as connection:
        connection.root()["item"]["n"] = 1
    site.requests.clear()
    with pytest.raises(ConflictError):
        manager.commit()
    assert site.requests == expected


def fail_after(original):
    @functools.wraps(original)
    def step(*arguments):
        original(*arguments)
        raise ConflictError

    return step


def fail_before(original):
    @functools.wraps(original)
    def step(*arguments):
        raise ConflictError

    return step


@pytest.mark.parametrize("is_on_class", [False, True])
@pytest.mark.parametrize(("step", "replace"), [("tpc_vote", fail_after), ("tpc_finish", fail_before)])
@pytest.mark.parametrize(
    ("api", "layer"), [(ZODB.DB, "connection"), (ZODB.DB, "storage"), (open_database, "storage")]
)
def test_a_commit_that_a_replaced_step_fails_is_not_stored(
    site, monkeypatch, api, layer, step, replace, is_on_class
):
    db = site.open(api)
    with monkeypatch.context() as patch, pytest.raises(ConflictError), db.transaction() as connection:
        connection.root()["item"]["n"] = 1
        owner = connection if layer == "connection" else db.storage
        owner = type(owner) if is_on_class else owner
        patch.setattr(owner, step, replace(getattr(owner, step)))
    assert site.read() == (0, 0, 0)


@pytest.mark.parametrize("is_on_class", [False, True])
@pytest.mark.parametrize("api", [ZODB.DB, open_database])
def test_a_dry_run_stores_nothing(site, monkeypatch, api, is_on_class):
    def vote_and_abort(current):
        for step in ("tpc_begin", "commit", "tpc_vote", "tpc_abort"):
            for each in current._resources:
                getattr(each, step)(current)

    with monkeypatch.context() as patch, site.open(api).transaction() as connection:
        connection.root()["item"]["n"] = 1
        current = connection.transaction_manager.get()
        if is_on_class:
            patch.setattr(type(current), "_commitResources", vote_and_abort)
        else:
            current._commitResources = functools.partial(vote_and_abort, current)
    assert site.read() == (0, 0, 0)


def test_a_trace_shows_why_a_commit_votes(site, monkeypatch):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    processor, provider = mock.Mock(), sdk.TracerProvider()
    provider.add_span_processor(processor)
    manager, root = site.begin(db := site.open())
    cluster = db.storage.cluster
    monkeypatch.setattr(cluster, "tracing", CommitTracer(cluster.commits, provider.get_tracer("test")))
    root["file"] = Blob(b"data")
    manager.commit()
    vote = processor.on_end.call_args_list[0].args[0]
    assert "blobs" in vote.attributes["raftstorage.vote_reason"]


def test_a_transaction_in_two_databases_votes_in_both(site):
    db = site.open()
    second = ZODB.DB(ClientStorage(site.create_database()), databases=db.databases, database_name="second")
    with closing(second):
        manager, root = site.begin(db)
        root["item"]["n"] = 1
        root._p_jar.get_connection("second").root()["n"] = 1
        manager.commit()
    assert site.requests[:2] == ["vote", "vote"]


@pytest.mark.parametrize("kind", [Mail, Resource, OwnQueue])
def test_nothing_is_committed_if_a_later_resource_fails_its_vote(site, kind):
    manager, root = site.begin(site.open())
    root["item"]["n"] = 1
    manager.get().join(kind(tpc_vote=fail))
    with pytest.raises(OSError, match="the resource"):
        manager.commit()
    assert site.read() == (0, 0, 0)


def test_a_program_that_calls_the_phases_itself_can_abort_after_the_vote(site):
    manager, root = site.begin(site.open())
    root["item"]["n"] = 1
    connection, current = root._p_jar, manager.get()
    for phase in (connection.tpc_begin, connection.commit, connection.tpc_vote, connection.tpc_abort):
        phase(current)
    assert site.read() == (0, 0, 0)


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_after_an_error_that_follows_the_commit_the_objects_agree_with_the_database(site, error):
    def interrupt(transaction):
        raise error

    manager, root = site.begin(site.open())
    root["item"]["n"] = 1
    manager.get().join(IndexingQueue(tpc_vote=interrupt))
    with pytest.raises(error):
        manager.commit()
    manager.abort()
    assert root["item"]["n"] == site.read()[0] == 1
    root["item"]["n"] = 2
    manager.commit()
    assert site.read()[0] == 2


@pytest.mark.parametrize("key", ["item", "size"])
def test_a_wait_for_a_lock_ends_in_a_conflict_and_never_commits(site, key):
    def change(root):
        root[key]._p_activate()
        root[key]._p_changed = True

    has_voted, may_end = threading.Event(), threading.Event()

    def hold():
        with site.other.transaction() as connection:
            change(connection.root())
            stop = Resource(tpc_vote=lambda transaction: (has_voted.set(), may_end.wait(SECONDS), fail(None)))
            connection.transaction_manager.get().join(stop)

    manager, root = site.begin(site.open(wait_timeout=0.5))
    before = site.other.lastTransaction()
    with ThreadPoolExecutor(1) as threads:
        holder = threads.submit(hold)
        assert has_voted.wait(SECONDS)
        change(root)
        with pytest.raises(ConflictError):
            manager.commit()
        may_end.set()
        assert isinstance(holder.exception(SECONDS), OSError)
    assert site.read() == (0, 0, 0) and site.other.lastTransaction() == before


def test_a_conflict_counts_once_and_not_as_a_refusal(site, shared_nodes):
    manager, root = site.begin(site.open())
    root["item"]["n"] = 1
    with site.other.transaction() as connection:
        connection.root()["item"]["n"] = 2
    metrics = shared_nodes.nodes[shared_nodes.wait_for_leader()].metrics
    conflicts, refused = metrics.conflicts["write"], dict(metrics.refused)
    with pytest.raises(ConflictError):
        manager.commit()
    assert site.requests[-2:] == ["commit", "vote"]
    assert (metrics.conflicts["write"], dict(metrics.refused)) == (conflicts + 1, refused)


# ---- counters ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("api", [ZODB.DB, open_database])
@pytest.mark.parametrize("change", [1, -101, 1 << 70])
def test_the_leader_merges_a_counter_and_the_client_sees_the_result(site, api, change):
    db = site.open(api)
    with db.transaction() as connection:
        connection.root()["size"].change(change)
        site.count_elsewhere()
    assert site.requests == ["commit"]
    with db.transaction() as connection:
        assert connection.root()["size"]() == site.read()[1] == 100 + change


def test_the_client_merges_a_subclass(site):
    manager, root = site.begin(site.open())
    root["own"].change(1)
    site.count_elsewhere("own")
    manager.commit()
    assert "vote" in site.requests and site.read()[2] == 101


def test_a_replaced_resolver_decides(site, monkeypatch):
    monkeypatch.setattr(Length, "_p_resolveConflict", lambda self, old, committed, new: max(committed, new))
    manager, root = site.begin(site.open())
    root["size"].change(1)
    site.count_elsewhere()
    manager.commit()
    assert site.read()[1] == 100


def test_a_counter_that_was_only_checked_conflicts(site):
    manager, root = site.begin(site.open())
    root["item"]["n"] = root["size"]() + 1
    root._p_jar.readCurrent(root["size"])
    site.count_elsewhere()
    with pytest.raises(ReadConflictError):
        manager.commit()
    assert site.read() == (0, 100, 0)


def test_a_counter_is_not_merged_if_another_object_conflicts(site):
    manager, root = site.begin(site.open())
    root["size"].change(1)
    root["item"]["n"] = 1
    with site.other.transaction() as connection:
        connection.root()["size"].change(100)
        connection.root()["item"]["n"] = 2
    with pytest.raises(ConflictError):
        manager.commit()
    assert site.read() == (2, 100, 0)
