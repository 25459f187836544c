"""Which commits of a storage's threads run in parallel, and which run one at a time.

Each test stops one thread's commit at some point, and checks whether a second thread's commit passes it.
"""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
import ZODB
from BTrees.Length import Length
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.collections import Collection
from raftstorage.client.objects import transaction as changes
from raftstorage.client.objects.history import undo
from raftstorage.client.objects.indexes import replay
from raftstorage.client.storage.commit import changes as changes_module
from raftstorage.client.storage.commit import commit_queue
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.uploads import UploadScheduler
from raftstorage.proto import BLOB_CHUNK_BYTES
from zc.zlibstorage import ZlibStorage
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.DemoStorage import DemoStorage
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import ConflictError
from ZODB.tests.hexstorage import HexStorage
from ZODB.tests.MinPO import MinPO
from ZODB.tests.StorageTestBase import zodb_pickle
from ZODB.utils import p64, z64

pytestmark = pytest.mark.integration

SECONDS = 60
LARGE_BYTES = 5000
_names = map("db{}".format, itertools.count())


class OneCommitWrapper:
    """A wrapper that keeps the state of one commit without a lock, as `IStorage.tpc_begin` allows."""

    def __init__(self, base):
        self._base = base
        self._current = None

    def __getattr__(self, name):
        return getattr(self._base, name)

    def __len__(self):
        return len(self._base)

    def tpc_begin(self, transaction):
        self._base.tpc_begin(transaction)
        self._current = transaction

    def tpc_vote(self, transaction):
        assert self._current is transaction
        return self._base.tpc_vote(transaction)


class OneCommitHexStorage(HexStorage):
    """A subclass may add state to a wrapper that has none."""


class OneCommitStorage(ClientStorage):
    """A subclass may add state to the storage itself."""


def open_subclass(storage):
    storage.__class__ = OneCommitStorage
    return ZODB.DB(storage)


PARALLEL_APIS = {"ZODB.DB": ZODB.DB, "open": open_database, "zlib": lambda storage: ZODB.DB(ZlibStorage(storage))}
SERIAL_APIS = {
    "proxy": lambda storage: ZODB.DB(OneCommitWrapper(storage)),
    "proxy over zlib": lambda storage: ZODB.DB(OneCommitWrapper(ZlibStorage(storage))),
    "zlib over proxy": lambda storage: ZODB.DB(ZlibStorage(OneCommitWrapper(storage))),
    "subclass of a wrapper": lambda storage: ZODB.DB(OneCommitHexStorage(storage)),
    "subclass of the storage": open_subclass,
}


class Gate:
    """Stops the first thread that passes it, until the gate opens."""

    def __init__(self):
        self.is_reached, self._is_open = threading.Event(), threading.Event()
        self.open = self._is_open.set

    def stop(self, *_):
        self.is_reached.set()
        assert self._is_open.wait(SECONDS)


class SlowResource:
    """A mock data manager, which stops at the gate in one phase. `key` puts it before or after the database."""

    def __init__(self, gate, phase, key):
        self.sortKey = lambda: key
        for name in ("abort", "tpc_begin", "commit", "tpc_vote", "tpc_finish", "tpc_abort"):
            setattr(self, name, gate.stop if name == phase else lambda transaction: None)


class Site(ExitStack):
    def __init__(self, location, blob_dir, monkeypatch):
        super().__init__()
        self.storage = self.enter_context(closing(ClientStorage(location, blob_dir=blob_dir)))
        self.gate = Gate()
        self._threads = self.enter_context(ThreadPoolExecutor(4))
        self.callback(self.gate.open)
        self._queued = threading.Semaphore(0)
        wait = commit_queue.Wakeup.wait
        spy = type("Spy", (commit_queue.Wakeup,), {"wait": lambda *args: (self._queued.release(), wait(*args))})
        monkeypatch.setattr(commit_queue, "Wakeup", spy)
        monkeypatch.setattr(commit_queue, "POLL_INTERVAL_SECONDS", SECONDS)
        monkeypatch.setattr(changes_module, "MAX_PARALLEL_BYTES", LARGE_BYTES - 1)

    def open(self, api):
        self.db = api(self.storage)
        with self.db.transaction() as connection:
            connection.root().update({key: PersistentMapping() for key in "abc"})

    def save(self, key, value, resource=None):
        with self.db.transaction() as connection:
            connection.root()[key]["value"] = value
            if resource is not None:
                connection.transaction_manager.get().join(resource)

    def read(self, key):
        with self.db.transaction() as connection:
            return connection.root()[key].get("value")

    @contextmanager
    def stopped(self, function, *arguments):
        """Run a function in a thread up to the gate, and let it end after the block."""
        future = self._threads.submit(function, *arguments)
        assert self.gate.is_reached.wait(SECONDS), future.result(0)
        yield
        assert not future.done()
        self.gate.open()
        future.result(SECONDS)

    def finish(self, function, *arguments):
        self._threads.submit(function, *arguments).result(SECONDS)

    def queue(self, function, *arguments):
        """Run a function in a thread until it waits for its turn."""
        future = self._threads.submit(function, *arguments)
        assert self._queued.acquire(timeout=SECONDS) and not future.done()
        return future


@pytest.fixture
def site(request, shared_nodes, tmp_path, monkeypatch):
    if getattr(request, "param", "") == "embedded":
        location = request.getfixturevalue("db_address")
    else:
        Catalog([shared_nodes.addresses]).create([name := next(_names)])
        location = f"{shared_nodes.addresses}/{name}"
    with Site(location, tmp_path / "blobs", monkeypatch) as site:
        yield site


@pytest.mark.parametrize("site", ["cluster", "embedded"], indirect=True)
@pytest.mark.parametrize("api", PARALLEL_APIS)
def test_a_save_passes_a_commit_that_waits_for_a_slow_resource(site, api, rng):
    site.open(PARALLEL_APIS[api])
    phases = itertools.product(["tpc_begin", "commit", "tpc_vote", "tpc_finish"], ["", "~"], [10, LARGE_BYTES])
    for number, (phase, key, size) in enumerate(phases):
        site.gate, value = Gate(), rng.randbytes(size)
        with site.stopped(site.save, "a", value, SlowResource(site.gate, phase, key)):
            site.finish(site.save, "b", number)
            assert site.read("b") == number
        assert site.read("a") == value


def withhold_chunks(site, monkeypatch, nodes):
    """Make the node withhold its responses to the chunks, as if the link were slow. Return what resumes them."""
    withheld, add_chunk = [], UploadScheduler.add_chunk

    def withhold(*arguments):
        withheld.append(arguments)
        site.gate.is_reached.set()

    def resume():
        monkeypatch.setattr(UploadScheduler, "add_chunk", add_chunk)
        for arguments in withheld:
            add_chunk(*arguments)

    monkeypatch.setattr(UploadScheduler, "add_chunk", withhold)
    return lambda: nodes.call(resume)


@pytest.mark.parametrize("api", PARALLEL_APIS)
def test_a_save_passes_an_upload(site, api, monkeypatch, shared_nodes):
    site.open(PARALLEL_APIS[api])
    resume = withhold_chunks(site, monkeypatch, shared_nodes)
    with site.stopped(site.save, "a", Blob(bytes(3 * BLOB_CHUNK_BYTES))):
        site.finish(site.save, "b", Blob(b"small"))
        site.gate.open = resume


@pytest.mark.parametrize("api", PARALLEL_APIS)
def test_only_a_save_that_would_make_an_upload_lose_waits_and_it_holds_nobody_up(
    site, api, monkeypatch, shared_nodes
):
    def change(*keys, blob=None, counts=False):
        with site.db.transaction() as connection:
            root = connection.root()
            for key in keys:
                root[key]["value"] = blob or keys
            if counts:
                root["size"].change(1)

    site.open(PARALLEL_APIS[api])
    with site.db.transaction() as connection:
        connection.root()["size"] = Length()
    resume = withhold_chunks(site, monkeypatch, shared_nodes)
    with site.stopped(lambda: change("a", blob=Blob(bytes(3 * BLOB_CHUNK_BYTES)), counts=True)):
        waiting = site.queue(change, "a", "b")
        site.finish(lambda: change("b", counts=True))
        site.gate.open = resume
    assert isinstance(waiting.exception(SECONDS), ConflictError)
    assert isinstance(site.read("a"), Blob) and site.read("b") == ("b",)


def test_a_save_goes_ahead_of_an_upload_after_its_timeout(site, monkeypatch, shared_nodes):
    site.open(ZODB.DB)
    resume = withhold_chunks(site, monkeypatch, shared_nodes)
    with pytest.raises(ConflictError), site.stopped(site.save, "a", Blob(bytes(3 * BLOB_CHUNK_BYTES))):
        with monkeypatch.context() as patch:
            patch.setattr(site.storage.cluster, "wait_timeout", 0.2)
            site.finish(site.save, "a", "quick")
        site.gate.open = resume
    assert site.read("a") == "quick"


def test_a_save_that_has_locks_in_another_database_does_not_wait_for_an_upload(site, monkeypatch, shared_nodes):
    site.open(ZODB.DB)
    storage = ClientStorage(shared_nodes.addresses)
    storage.sortKey = lambda: " "  # it votes first

    def save_in_both():
        with site.db.transaction() as connection:
            connection.root()["a"]["value"] = connection.get_connection("first").root()["n"] = "quick"

    with closing(ZODB.DB(storage, databases=site.db.databases, database_name="first")):
        resume = withhold_chunks(site, monkeypatch, shared_nodes)
        with pytest.raises(ConflictError), site.stopped(site.save, "a", Blob(bytes(3 * BLOB_CHUNK_BYTES))):
            site.finish(save_in_both)
            site.gate.open = resume
        assert site.read("a") == "quick"


def test_large_commits_behind_a_lock_do_not_use_up_their_timeouts_in_turn(site, monkeypatch):
    """Both commits reach the leader while the lock is still held."""
    monkeypatch.setattr(changes_module, "MAX_PARALLEL_BYTES", 1 << 30)
    limit_wait = commit_queue._limit_wait
    monkeypatch.setattr(commit_queue, "_limit_wait", lambda purpose, seconds: limit_wait(purpose, 0.1))
    site.open(ZODB.DB)
    votes, begin = threading.Semaphore(0), Coordinator.begin

    def count_votes(coordinator, txn, now):
        begin(coordinator, txn, now)
        if txn.is_vote:
            votes.release()

    with site.stopped(site.save, "a", 1, SlowResource(site.gate, "tpc_vote", "~")):
        monkeypatch.setattr(Coordinator, "begin", count_votes)
        waiting = [site._threads.submit(site.save, "a", bytes(100_000)) for _ in range(2)]
        assert votes.acquire(timeout=SECONDS / 4) and votes.acquire(timeout=SECONDS / 4)
    assert all(isinstance(each.exception(SECONDS), ConflictError) for each in waiting)


@pytest.mark.parametrize("api", PARALLEL_APIS)
def test_large_transactions_run_one_at_a_time(site, api, rng):
    site.open(PARALLEL_APIS[api])
    first, second = rng.randbytes(LARGE_BYTES), rng.randbytes(LARGE_BYTES)
    with site.stopped(site.save, "a", first, SlowResource(site.gate, "tpc_vote", "~")):
        waiting = site.queue(site.save, "b", second)
        site.finish(site.save, "c", "small")
        assert site.read("b") is None
    waiting.result(SECONDS)
    assert [site.read(key) for key in "abc"] == [first, second, "small"]


@pytest.mark.parametrize("api", SERIAL_APIS)
def test_tpc_begin_blocks_under_an_unknown_wrapper(site, api):
    site.open(SERIAL_APIS[api])
    with site.stopped(site.save, "a", 1, SlowResource(site.gate, "commit", "~")):
        waiting = site.queue(site.save, "b", 2)
    waiting.result(SECONDS)
    assert [site.read(key) for key in "ab"] == [1, 2]


@pytest.mark.parametrize("site", ["embedded"], indirect=True)  # a named database refuses its random oids
def test_threads_commit_through_a_demo_storage(site):
    site.open(lambda storage: ZODB.DB(DemoStorage(base=MappingStorage(), changes=storage)))
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda key: [site.save(key, number) for number in range(20)], "abc"))
    assert [site.read(key) for key in "abc"] == [19] * 3


class Member(Persistent):
    def __init__(self, number):
        self.number = number


def open_collection(site):
    site.open(open_database)
    with site.db.transaction() as connection:
        connection.root()["members"] = Collection(Member, key="number")
    add_member(site, 0)


def add_member(site, number):
    with site.db.transaction() as connection:
        connection.root()["members"].add(Member(number))


def list_members(site):
    with site.db.transaction() as connection:
        return sorted(member.number for member in connection.root()["members"])


def outdate_indexes(site):
    """Split the index's only bucket, which no concurrent change can be merged with."""
    with site.db.transaction() as connection:
        connection.root()["members"].update(map(Member, range(100, 400)))


def add_member_late(site, number):
    with site.db.transaction() as connection:
        connection.root()["members"].add(Member(number))
        site.finish(outdate_indexes, site)


@pytest.mark.parametrize("site", ["cluster", "embedded"], indirect=True)
@pytest.mark.parametrize("is_undo", [False, True])
def test_only_the_writers_of_a_collection_wait_for_a_recomputation_of_its_indexes(site, monkeypatch, is_undo):
    """If they did not wait, they could outdate a slow recomputation until its commit gives up."""
    open_collection(site)
    monkeypatch.setattr(changes_module, "MAX_PARALLEL_BYTES", 1 << 30)
    steps = [lambda: site.finish(outdate_indexes, site)] * is_undo + [site.gate.stop]

    def plan_slowly(*arguments):
        plan = replay.plan_indexes(*arguments)
        if steps:
            steps.pop(0)()
        return plan

    monkeypatch.setattr(undo if is_undo else changes, "plan_indexes", plan_slowly)
    slow = (site.db.undo, site.storage.lastTransaction()) if is_undo else (add_member_late, site, 1)
    with site.stopped(*slow):
        waiting = site.queue(add_member, site, 2)
        site.finish(site.save, "a", "unrelated")
    waiting.result(SECONDS)
    assert list_members(site) == [*([] if is_undo else [0, 1]), 2, *range(100, 400)]


def test_indexes_are_recomputed_after_an_upload_or_a_wait_that_took_all_the_time(site, monkeypatch):
    open_collection(site)
    monkeypatch.setattr(changes_module, "MAX_PARALLEL_BYTES", 1 << 30)
    monkeypatch.setattr(replay, "INDEX_RETRY_TIMEOUT_SECONDS", -1)
    add_member_late(site, 1)
    assert list_members(site) == [0, 1, *range(100, 400)]


def commit_raw(storage, tid, before_vote=tuple):
    metadata = TransactionMetaData()
    storage.tpc_begin(metadata, tid)
    storage.store(storage.new_oid(), z64, zodb_pickle(MinPO(1)), "", metadata)
    before_vote()
    storage.tpc_vote(metadata)
    return storage.tpc_finish(metadata)


@pytest.mark.parametrize("has_database", [False, True])
def test_restores_from_several_threads_commit_in_the_order_of_their_beginnings(site, has_database):
    if has_database:
        site.open(ZODB.DB)
    tids = [p64(int.from_bytes(site.storage.lastTransaction()) + number) for number in (1, 2, 3, 4)]
    with site.stopped(commit_raw, site.storage, tids[0], site.gate.stop):
        waiting = [site.queue(commit_raw, site.storage, tid) for tid in tids[1:]]
    assert [each.result(SECONDS) for each in waiting] == tids[1:]


def test_tpc_begin_blocks_without_a_database(site):
    with site.stopped(commit_raw, site.storage, None, site.gate.stop):
        waiting = site.queue(commit_raw, site.storage, None)
    assert waiting.result(SECONDS) == site.storage.lastTransaction()


def test_a_save_waits_for_a_copy_which_it_would_make_too_old(site):
    site.open(ZODB.DB)
    source = MappingStorage()
    for oid in (p64(1 << 30), p64(1 << 31)):
        source.tpc_begin(metadata := TransactionMetaData())
        source.store(oid, z64, zodb_pickle(MinPO(1)), "", metadata)
        source.tpc_vote(metadata)
        last_copied = source.tpc_finish(metadata)
    iterator = source.iterator
    source.iterator = lambda *arguments: (site.gate.stop(), iterator(*arguments))[1]
    with site.stopped(site.storage.copyTransactionsFrom, source):
        waiting = site.queue(site.save, "a", 1)
    waiting.result(SECONDS)
    assert site.storage.getTid(p64(1 << 31)) == last_copied and site.read("a") == 1


@pytest.mark.parametrize("obstacle", ["no leader", "closed"])
def test_a_queued_commit_fails_without_waiting_for_each_commit_ahead(site, monkeypatch, obstacle):
    monkeypatch.setattr(commit_queue, "POLL_INTERVAL_SECONDS", 0.01)
    site.storage.tpc_begin(TransactionMetaData())
    waiting = site.queue(site.storage.tpc_begin, TransactionMetaData())
    if obstacle == "closed":
        site.storage.close()
    else:
        site.storage.cluster.wait_timeout = 0.05
        monkeypatch.setattr(type(site.storage.cluster.table), "can_reach_leader", lambda self: False)
    assert isinstance(waiting.exception(SECONDS), ClientDisconnected)
