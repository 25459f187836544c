"""Every state of a ZODB transaction meets every event of its storage, on real nodes.

The transaction adds two balances, whose sum is 100 in every committed state. It stores the sum, and a reference to
an order that a rollback or a restore discards. In each cell, it must see one snapshot or raise, and the stored
data must agree with what `commit` reported.
"""

import contextlib
import itertools
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown, NoSuchDatabase
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.ops.backups.writer import back_up
from raftstorage.ops.local import free_ports
from transaction.interfaces import TransientError
from ZODB.POSException import ConflictError, StorageTransactionError

from tests.support.in_process import SECONDS, start_nodes

OPTIONS = {"max_reservation_ms": 600_000, "lease_ms": 1000}

pytestmark = [
    pytest.mark.integration,
    pytest.mark.nodes(count=3, **OPTIONS),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]

STATES = ("implicit", "begun", "savepoint", "waiting", "voted")
COMMITS = type(None)
#: For each event, the exceptions that the transaction may raise, and whether it may commit.
EVENTS = {
    "failover": (COMMITS,),
    "rollback": (ConflictError,),
    "rollback, commit": (ConflictError,),
    "rollback, commit, pack": (ConflictError,),
    "restore in place": (ConflictError,),
    "pack": (COMMITS, ConflictError),
    "drop": (NoSuchDatabase, TransientError, CommitOutcomeUnknown),
    "fork": (COMMITS,),
    "close": (TransientError, StorageTransactionError),
}
_names = (f"db{number}" for number in itertools.count())


class Site:
    """A database on `nodes`, with a saved earlier state, and the events that can happen to it."""

    def __init__(self, nodes, directory, *, copies_disk):
        self.nodes, self.directory, self.name = nodes, directory, next(_names)
        Catalog(nodes.addresses.split(",")).create([self.name])
        with self.change() as root:
            root.update({key: PersistentMapping(n=n) for key, n in (("cash", 0), ("bank", 100), ("report", 0))})
        with contextlib.closing(self.open()) as db:
            back_up(archive := Archive(open_store(f"{directory}/backup")), db.storage.cluster)
            self.saved = RestorePoint(self.name, archive, archive.manifest.last)
        if copies_disk:
            nodes.stop(1)
            shutil.copytree(directory / "node-1", directory / "copy", ignore=shutil.ignore_patterns("*.sock"))
            nodes.start(1)
        with self.change() as root:
            root["cash"]["n"], root["bank"]["n"], root["order"] = 30, 70, PersistentMapping(item="book")

    def open(self, addresses=None, **options):
        location = f"{addresses or self.nodes.addresses}/{self.name}"
        return ZODB.DB(ClientStorage(location, read_ahead=0, wait_timeout=SECONDS, **options))

    @contextlib.contextmanager
    def change(self, addresses=None):
        with contextlib.closing(self.open(addresses)) as db, db.transaction() as connection:
            yield connection.root()

    def pack(self, addresses=None):
        with contextlib.closing(self.open(addresses)) as db:
            db.pack()

    def count_reservations(self):
        registry = self.nodes.nodes[self.nodes.wait_for_leader()].metrics.registry
        return registry.get_sample_value("raftstorage_node_queue_items", {"queue": "reservations"})

    def roll_back(self, steps):
        """Restore the disk. Other clients use the node at another address first, so ours reconnects last."""
        nodes = self.nodes
        with contextlib.closing(self.open()) as db:
            cluster_id = db.storage.cluster.host_cluster_id
        nodes.stop(1)
        shutil.rmtree(self.directory / "node-1")
        (self.directory / "copy").rename(self.directory / "node-1")
        if "commit" in steps:
            elsewhere = f"127.0.0.1:{free_ports(1)[0]}"
            nodes.start(1, members={1: elsewhere}, cluster_id=cluster_id)
            with self.change(elsewhere) as root:
                root["visits"] = 1
            if "pack" in steps:
                self.pack(elsewhere)
            nodes.stop(1)
        nodes.start(1, members=nodes.members)

    def fork(self, manager):
        """In a child, commit through a new storage with the manager of the inherited connection."""
        if (child := os.fork()) == 0:
            status = 1
            try:
                manager.abort()
                connection = self.open().open(manager)
                manager.begin()
                connection.root()["child"] = True
                manager.commit()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0

    def cause(self, event, storage, manager):
        if event.startswith("rollback"):
            self.roll_back(event)
        elif event == "failover":
            self.nodes.stop(leader := self.nodes.wait_for_leader())
            self.nodes.wait_for_leader()
            self.nodes.start(leader)
        elif event == "restore in place":
            with contextlib.closing(self.open()) as db:
                restore_in_place([(self.saved, db.storage.cluster)])
        elif event == "pack":
            self.pack()
        elif event == "drop":
            Catalog(self.nodes.addresses.split(",")).drop(self.name, force=True)
        elif event == "fork":
            self.fork(manager)
        else:
            storage.close()


@pytest.fixture
def site(request, tmp_path, event, monkeypatch):
    monkeypatch.setattr("raftstorage.client.routing.reservations.MIN_HOLD_SECONDS", 600)
    monkeypatch.setattr("raftstorage.client.storage.commit.waiting_threads.STALL_SECONDS", 600)
    if event.startswith("rollback"):
        with start_nodes(tmp_path, 1, **OPTIONS) as nodes:
            yield Site(nodes, tmp_path, copies_disk=True)
    else:
        yield Site(request.getfixturevalue("shared_nodes"), tmp_path, copies_disk=False)


def reserve_report(db):
    """Return a connection whose retry holds the report."""
    manager = transaction.TransactionManager()
    (connection := db.open(manager)).root()["report"]["n"] = -1
    with db.transaction() as other:
        other.root()["report"]["n"] = 0
    with pytest.raises(ConflictError):
        manager.commit()
    manager.begin()
    return connection


def write_report(db, manager, state, pause, totals):
    root = db.open(manager).root()
    if state != "implicit":
        manager.begin()
    cash, root["report"]["order"] = root["cash"]["n"], root["order"]
    if state == "savepoint":
        manager.savepoint()
    if state in ("implicit", "begun", "savepoint"):
        pause()
    root["report"]["n"] = total = cash + root["bank"]["n"]
    totals.append(total)
    if state == "voted":
        manager.get().join(mock.Mock(sortKey=lambda: "votes last", tpc_vote=lambda _: pause()))
    manager.commit()


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("event", EVENTS)
def test_one_snapshot_and_the_true_outcome(site, state, event, wait_for):
    is_paused, may_continue = threading.Event(), threading.Event()
    manager, totals = transaction.TransactionManager(), []
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(may_continue.set)
        if state == "waiting":
            stack.callback((rival := site.open()).close)
            holder = reserve_report(rival)
        db = site.open()
        stack.callback(db.storage.close)
        job = pool.submit(write_report, db, manager, state, lambda: (is_paused.set(), may_continue.wait()), totals)
        wait_for(lambda: is_paused.is_set() or site.count_reservations() == 2 or job.done(), f"the state {state}")
        assert not job.done(), job.exception()
        with site.change() as root:
            root["cash"]["n"], root["bank"]["n"] = 45, 55

        site.cause(event, db.storage, manager)

        may_continue.set()
        if state == "waiting":
            holder.transaction_manager.abort()
        error = job.exception(SECONDS)

    assert totals in ([], [100])
    assert isinstance(error, EVENTS[event]), repr(error)
    if event != "drop":
        with site.change() as root:
            assert root["report"]["n"] == (0 if error else 100)
            assert error or root["report"]["order"]["item"] == "book"


@pytest.mark.parametrize("event", ["rollback"])
@pytest.mark.parametrize(
    ("read", "step"), [("load", "load"), ("load", "_send_inline"), ("history", "_send_inline")]
)
def test_a_rollback_fails_a_read_that_is_about_to_be_sent(site, read, step, wait_for, monkeypatch):
    """The read must not wait for a transaction that the rollback has discarded."""
    with contextlib.closing(site.open()) as db:
        cluster, root = db.storage.cluster, db.open(transaction.TransactionManager()).root()
        bank, original = root["bank"], getattr(cluster, step)
        db.storage.cache.clear()
        bank._p_deactivate()

        def roll_back_first(*arguments):
            monkeypatch.setattr(cluster, step, original)
            site.roll_back("rollback")
            wait_for(lambda: cluster.invalidations.accepted_rollback_count, "the client to notice the rollback")
            return original(*arguments) if step == "load" else None

        monkeypatch.setattr(cluster, step, roll_back_first)
        reads = {"load": lambda: bank["n"], "history": lambda: db.storage.history(bank._p_oid)}
        with pytest.raises(ConflictError, match="rolled back"):
            reads[read]()
