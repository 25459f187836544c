"""At real nodes, a commit whose conflicts all merge is overtaken at most twice."""

import contextlib
import io
import itertools
import json
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import transaction
import ZODB
from persistent import Persistent
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.node.transactions import merge_locks
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError
from ZODB.tests.StorageTestBase import zodb_pickle
from ZODB.utils import z64

from tests.support.in_process import start_nodes

pytestmark = [pytest.mark.integration, pytest.mark.nodes(lease_ms=600_000)]

_names = (f"db{number}" for number in itertools.count())
_merging = threading.local()


class Counter(Persistent):
    """Before each merge, this calls the next of the thread's `steps`."""

    def __init__(self, value=0):
        self.value = value

    def _p_resolveConflict(self, old, committed, new):
        if steps := getattr(_merging, "steps", None):
            steps.pop(0)()
        return {"value": committed["value"] + new["value"] - old["value"]}


@pytest.fixture(autouse=True)
def lease_patch():
    """Keeps merge locks from expiring, so that a lock that is not released makes a test fail."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge_locks, "FIRST_LEASE_SECONDS", 600)
        yield patch


@pytest.fixture
def stack(tmp_path):
    """Closes its resources before `tmp_path` is removed."""
    with contextlib.ExitStack() as stack:
        yield stack
    _merging.steps = []


@pytest.fixture
def has_waiter(monkeypatch):
    """An event that is set when a transaction waits for a lock at a node."""
    event, enqueue = threading.Event(), Coordinator._enqueue_waiter
    monkeypatch.setattr(Coordinator, "_enqueue_waiter", lambda *arguments: (enqueue(*arguments), event.set())[0])
    return event


def create_database(nodes):
    Catalog([nodes.addresses]).create([name := next(_names)])
    return f"{nodes.addresses}/{name}"


class Rival:
    """Another client, which adds to a counter from a thread of its own."""

    def __init__(self, stack, location, oid):
        self._pool = stack.enter_context(ThreadPoolExecutor(1))
        storage = ClientStorage(location, consistency="linearizable", reservations=False)
        self._storage = stack.enter_context(contextlib.closing(storage))
        self._oid = oid

    def start(self):
        return self._pool.submit(self._add)

    def add(self):
        self.start().result()

    def read(self):
        self._storage.sync()
        return read_value(self._storage.load(self._oid)[0])

    def _add(self):
        self._storage.sync()
        data, serial = self._storage.load(self._oid)
        metadata = store(self._storage, self._oid, serial, read_value(data) + 100)
        self._storage.tpc_vote(metadata)
        self._storage.tpc_finish(metadata)


def read_value(data):
    unpickler = pickle.Unpickler(io.BytesIO(data))
    unpickler.load()  # the class
    return unpickler.load()["value"]


def store(storage, oid, serial, value):
    storage.tpc_begin(metadata := TransactionMetaData())
    storage.store(oid, serial, zodb_pickle(Counter(value)), "", metadata)
    return metadata


@pytest.mark.parametrize("api", ["zodb", "open"])
@pytest.mark.parametrize("layout", ["cluster", "embedded", "joint, first", "joint, second"])
def test_a_rival_waits_during_the_second_merge(shared_nodes, stack, tmp_path, has_waiter, api, layout):
    count = 2 if layout.startswith("joint") else 1
    locations = [
        f"embedded:{tmp_path}" if layout == "embedded" else create_database(shared_nodes) for _ in range(count)
    ]
    storages = sorted(((ClientStorage(each), each) for each in locations), key=lambda each: each[0].sortKey())
    manager, counters, waiting = transaction.TransactionManager(), [], []
    for storage, _ in storages:
        db = stack.enter_context(contextlib.closing((ZODB.DB if api == "zodb" else open_database)(storage)))
        counters.append(Counter())
        (db.open if api == "zodb" else db.connect)(manager).root()["counter"] = counters[-1]
    manager.commit()
    contended = layout == "joint, second"
    rival = Rival(stack, storages[contended][1], counters[contended]._p_oid)
    for each in counters:
        each.value += 1
    rival.add()
    _merging.steps = [rival.add, lambda: (waiting.append(rival.start()), has_waiter.wait(60))]
    manager.commit()
    waiting[0].result()
    assert has_waiter.is_set()
    assert rival.read() == 301


def begin_late_commit(stack, location):
    """Return a storage, its transaction that adds 1 to a counter, and a rival that has added 100 since."""
    storage = stack.enter_context(contextlib.closing(ClientStorage(location)))
    storage.tpc_vote(metadata := store(storage, oid := storage.new_oid(), z64, 0))
    serial = storage.tpc_finish(metadata)
    (rival := Rival(stack, location, oid)).add()
    return storage, store(storage, oid, serial, 1), rival


@pytest.mark.parametrize("error", [ConflictError, KeyboardInterrupt])
@pytest.mark.parametrize("votes_again", [False, True])
def test_a_failed_merge_holds_no_lock_until_the_abort(shared_nodes, stack, monkeypatch, error, votes_again):
    def fail(*arguments):
        monkeypatch.undo()
        raise error

    storage, metadata, rival = begin_late_commit(stack, create_database(shared_nodes))
    _merging.steps = [lambda: (rival.add(), monkeypatch.setattr(storage, "tryToResolveConflict", fail))]
    with pytest.raises(error):
        storage.tpc_vote(metadata)
    rival.add()
    if votes_again:
        storage.tpc_vote(metadata)
    (storage.tpc_finish if votes_again else storage.tpc_abort)(metadata)
    assert rival.read() == 300 + votes_again


def test_an_operator_sees_a_merge_lock_and_aborts_its_transaction(shared_nodes, stack, has_waiter):
    def run(*words):
        return json.loads(CliRunner().invoke(app, [*words, "--json"]).stdout)

    def end_holder():
        saved = rival.start()
        assert has_waiter.wait(60)
        for where in location, shared_nodes.addresses:
            (commit,) = [each for node in run("status", where)["nodes"] for each in node["blocking_commits"]]
            assert (commit["database"], commit["phase"]) == (location.rpartition("/")[2], "resend")
        (holder,) = [each for each in run("clients", location)["clients"] if each["blocking_commits"]]
        assert (holder["id"], holder["holds"]) == (commit["client"]["id"], [])
        ended.append(run("clients", "end", holder["id"], "--cluster", location))
        saved.result(60)

    location, ended = create_database(shared_nodes), []
    storage, metadata, rival = begin_late_commit(stack, location)
    _merging.steps = [rival.add, end_holder]
    with pytest.raises(ConflictError, match="an operator ended"):
        storage.tpc_vote(metadata)
    storage.tpc_abort(metadata)
    assert (ended[0]["aborted"], ended[0]["too_late"], rival.read()) == (1, 0, 300)


def test_a_slow_merge_commits_after_its_lease_has_doubled(shared_nodes, stack, lease_patch):
    """Each step outlasts a lease, because it waits for the rival's commit. The tenth vote succeeds."""
    leases, create = [], merge_locks._MergeLock.__init__

    def record_lease(lock, vote, terms, now):
        leases.append(terms.lease_seconds)
        create(lock, vote, terms, now)

    lease_patch.setattr(merge_locks, "FIRST_LEASE_SECONDS", 0.001)
    lease_patch.setattr(merge_locks._MergeLock, "__init__", record_lease)
    storage, metadata, rival = begin_late_commit(stack, create_database(shared_nodes))
    _merging.steps = [rival.add] * 8
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert (leases, rival.read()) == ([0.001 * 2**count for count in range(8)], 901)


def test_no_merge_loads_its_base_from_the_cluster(shared_nodes, stack):
    storage, metadata, rival = begin_late_commit(stack, create_database(shared_nodes))
    _merging.steps, misses = [rival.add], storage.cache.misses
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert (storage.cache.misses, rival.read()) == (misses, 201)


@pytest.mark.parametrize("discards", [False, True])
def test_a_record_that_is_stored_again_after_a_failed_vote_replaces_its_merge(shared_nodes, stack, discards):
    def refuse():
        raise ConflictError

    storage, metadata, rival = begin_late_commit(stack, create_database(shared_nodes))
    ((oid, first),) = storage._committer.require_active(metadata).changes.records.items()
    _merging.steps = [rival.add, refuse]
    with pytest.raises(ConflictError):
        storage.tpc_vote(metadata)
    storage.discard_pending([oid] if discards else [], metadata)
    storage.store(oid, first.base_serial, zodb_pickle(Counter(7)), "", metadata)
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert rival.read() == 207


def test_a_merge_continues_after_its_lock_is_lost_in_a_leader_change(tmp_path, stack):
    nodes = stack.enter_context(start_nodes(tmp_path, 3, lease_ms=600_000))
    storage, metadata, rival = begin_late_commit(stack, nodes.addresses)
    _merging.steps = [rival.add, lambda: (nodes.stop(nodes.wait_for_leader()), rival.add())]
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert rival.read() == 301
