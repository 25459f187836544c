"""A commit never stores a reference to an object that a pack has collected since its snapshot."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, ConflictError
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto import MAX_PART_OBJECTS
from ZODB.Connection import TransactionMetaData
from ZODB.serialize import referencesf

pytestmark = pytest.mark.integration


class MockResource:
    """A mock data manager that votes after the storage, and calls `on_vote` then."""

    def __init__(self, on_vote):
        self.tpc_vote = lambda _: on_vote()

    def sortKey(self):
        return "~"

    def ignore(self, _):
        pass

    abort = tpc_begin = commit = tpc_finish = tpc_abort = ignore


def link_a_deleted_report(db, padding=0):
    """Return a connection whose open transaction links an object that another transaction has since deleted."""
    with db.transaction() as connection:
        connection.root.inbox = PersistentMapping(report=PersistentMapping(text="figures"))
        connection.root.archive = PersistentMapping()
    editor = db.open(transaction.TransactionManager())
    editor.root.archive.update(report=editor.root.inbox["report"])
    editor.root.archive["others"] = [PersistentMapping() for _ in range(padding)]
    with db.transaction() as connection:
        del connection.root.inbox["report"]
    return editor


def require_conflict(editor):
    """The conflict must come before a later resource votes."""
    manager = editor.transaction_manager
    manager.get().join(MockResource(pytest.fail))
    with pytest.raises(ConflictError, match="pack"):
        manager.commit()
    manager.abort()
    editor.root.archive["retry"] = True
    manager.commit()


@pytest.fixture(params=["cluster", "embedded"])
def db(request, tmp_path):
    is_embedded = request.param == "embedded"
    location = f"embedded:{tmp_path}/data" if is_embedded else request.getfixturevalue("nodes").addresses
    with closing(ZODB.DB(ClientStorage(location))) as db:
        yield db


def test_an_older_snapshot_conflicts_at_its_vote(db):
    for padding in (0, MAX_PART_OBJECTS):
        editor = link_a_deleted_report(db, padding)
        db.pack()
        require_conflict(editor)


@pytest.mark.nodes(count=3)
def test_a_joint_commit_conflicts_after_a_later_pack_and_a_restart(nodes):
    Catalog(nodes.addresses).create(["a", "b"])
    a, b = (ZODB.DB(ClientStorage(f"{nodes.addresses}/{name}")) for name in "ab")
    with closing(a), closing(b):
        editor = link_a_deleted_report(b)
        a.open(editor.transaction_manager).root.note = 1
        b.storage.pack(gc=True)
        with b.transaction() as connection:
            connection.root.later = 1
        b.storage.pack(gc=False)
        for number in list(nodes.nodes):
            nodes.stop(number)
            nodes.start(number)
            nodes.wait_for_leader()
        require_conflict(editor)
        assert "note" not in a.open().root()


def test_a_pack_waits_for_an_older_vote_and_keeps_what_it_links(db):
    editor = link_a_deleted_report(db)
    with ThreadPoolExecutor(1) as pool:
        packs = []

        def start_pack():
            packs.append(pool.submit(db.pack))
            with pytest.raises(TimeoutError):
                packs[0].result(0.3)

        editor.transaction_manager.get().join(MockResource(start_pack))
        editor.transaction_manager.commit()
        packs[0].result(30)
    editor.cacheMinimize()
    assert editor.root.archive["report"]["text"] == "figures"


@pytest.mark.parametrize("padding", [0, MAX_PART_OBJECTS])
@pytest.mark.parametrize("has_voted", [False, True])
def test_an_undo_beside_a_pack_restores_no_dangling_reference(db, has_voted, padding):
    with db.transaction() as connection:
        connection.root.inbox = inbox = PersistentMapping(report=PersistentMapping(text="figures"))
    with db.transaction() as connection:
        del connection.root.inbox["report"]
        connection.root.others = [PersistentMapping() for _ in range(padding)]
    storage, deletion = db.storage, db.lastTransaction()
    storage.tpc_begin(metadata := TransactionMetaData())
    storage.undo(deletion, metadata)
    with ThreadPoolExecutor(1) as pool:
        if has_voted:
            storage.tpc_vote(metadata)
            with pytest.raises(TimeoutError):
                (pack := pool.submit(db.pack)).result(0.3)
            storage.tpc_finish(metadata)
            pack.result(30)
            assert all(map(storage.load, referencesf(storage.load(inbox._p_oid)[0])))
        else:
            pool.submit(db.pack).result(30)
            with pytest.raises(ConflictError, match="pack"):
                storage.tpc_vote(metadata)
            storage.tpc_abort(metadata)


def test_a_pack_of_older_history_causes_no_conflict(db):
    link_a_deleted_report(db).transaction_manager.abort()
    editor = db.open(transaction.TransactionManager())
    editor.root.archive["note"] = 1
    pack_time = time.time()  # after the editor's snapshot, but before any later commit
    with db.transaction() as connection:
        connection.root.inbox["later"] = 1
    objects = len(db.storage)
    db.pack(pack_time)
    assert len(db.storage) < objects
    editor.transaction_manager.commit()
