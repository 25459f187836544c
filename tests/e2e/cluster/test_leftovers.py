"""A finished transaction leaves no file, thread or temporary bytes in the application, even without the collector.

Each test keeps its exception, as an error log does. The thresholds for spooling are lowered.
"""

import gc
import os
import tempfile
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.storage.commit import changes, restore
from raftstorage.client.storage.history import undo
from ZODB.Connection import TransactionMetaData
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import ConflictError, UndoError
from ZODB.utils import p64, z64

from tests.support.commits import commit, commit_blob, commit_with
from tests.support.leftovers import LeftoverCheck

RECORD_BYTES = 100_000


@pytest.fixture
def leftovers(tmp_path, monkeypatch):
    for module in changes, restore:
        monkeypatch.setattr(module, "MAX_MEMORY_BYTES", 3 * RECORD_BYTES)
    monkeypatch.setattr(undo, "MAX_BUFFERED_BYTES", RECORD_BYTES)
    (temporary := tmp_path.resolve() / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    gc.disable()
    yield LeftoverCheck(temporary)
    gc.enable()


@pytest.fixture
def stack(tmp_path):
    with ExitStack() as stack:
        yield stack


def open_storage(stack, cluster, **options):
    """Open a new database, and commit once, which starts the client's threads."""
    Catalog(cluster.addresses.split(",")).create([name := f"db{os.urandom(4).hex()}"])
    storage = stack.enter_context(closing(ClientStorage(f"{cluster.addresses}/{name}", **options)))
    commit(storage, {storage.new_oid(): (z64, b"first")})
    return storage


def make_records(serial=z64):
    return {p64(1000 + number): (serial, os.urandom(RECORD_BYTES)) for number in range(8)}


def fail():
    raise ZeroDivisionError


def commit_large(storage, tmp_path):
    commit(storage, make_records())


def commit_in_one_phase(storage, tmp_path):
    storage.tpc_begin(metadata := TransactionMetaData())
    for oid, (serial, data) in make_records().items():
        storage.store(oid, serial, data, "", metadata)
    storage.commit_one_phase(metadata)


def abort_before_the_vote(storage, tmp_path):
    def store(metadata):
        for oid, (serial, data) in make_records().items():
            storage.store(oid, serial, data, "", metadata)
        fail()

    commit_with(storage, store)


def abort_after_the_vote(storage, tmp_path):
    commit(storage, make_records(), before_finish=fail)


def conflict(storage, tmp_path):
    commit(storage, make_records())
    commit(storage, make_records())


def undo_large(storage, tmp_path, *, is_overwritten=False):
    tid = commit(storage, make_records(commit(storage, make_records())))
    if is_overwritten:
        commit(storage, {p64(1007): (tid, b"later")})
    commit_with(storage, lambda metadata: storage.undo(tid, metadata))


def upload(storage, tmp_path):
    commit_blob(storage, tmp_path / "upload", os.urandom(20 * RECORD_BYTES))


def import_large(storage, tmp_path):
    commit(source := MappingStorage(), make_records())
    storage.copyTransactionsFrom(source)


OPERATIONS = {
    "commit": (commit_large, None),
    "one phase": (commit_in_one_phase, None),
    "abort": (abort_before_the_vote, ZeroDivisionError),
    "abort after the vote": (abort_after_the_vote, ZeroDivisionError),
    "conflict": (conflict, ConflictError),
    "undo": (undo_large, None),
    "refused undo": (lambda storage, path: undo_large(storage, path, is_overwritten=True), UndoError),
    "upload": (upload, None),
    "import": (import_large, None),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_leaves_nothing(shared_cluster, stack, tmp_path, leftovers, name):
    operation, error = OPERATIONS[name]
    storage = open_storage(stack, shared_cluster, blob_dir=str(tmp_path / "blobs"))
    with leftovers.expect_none():
        if error is None:
            operation(storage, tmp_path)
        else:
            with pytest.raises(error) as kept:
                operation(storage, tmp_path)
            assert kept.value.__traceback__ is not None


def test_the_check_notices_a_transaction_that_is_still_open(shared_cluster, stack, leftovers):
    storage = open_storage(stack, shared_cluster)
    with (
        mock.patch("tests.support.leftovers.SETTLE_SECONDS", 0),
        pytest.raises(AssertionError, match=r"deleted.*temporary_bytes=8\d{5}"),
        leftovers.expect_none(),
    ):
        storage.tpc_begin(metadata := TransactionMetaData())
        for oid, (serial, data) in make_records().items():
            storage.store(oid, serial, data, "", metadata)
        storage.tpc_vote(metadata)
    storage.tpc_abort(metadata)


class BeforeFinish:
    """A data manager that runs `action` after all databases have voted."""

    def __init__(self, action):
        self.sortKey = lambda: "votes last"
        self.tpc_vote = lambda _: action()
        self.abort = self.tpc_abort = self.tpc_begin = self.commit = self.tpc_finish = lambda _: None


def commit_in_all(databases, value, before_finish=tuple):
    manager = transaction.TransactionManager()
    connections = [db.open(manager) for db in databases]
    try:
        for connection in connections:
            connection.root()["items"] = [PersistentMapping(data=value * RECORD_BYTES) for _ in range(8)]
        manager.get().join(BeforeFinish(before_finish))
        manager.commit()
    finally:
        manager.abort()
        for connection in connections:
            connection.close()


def read_all(databases):
    found = set()
    for db in databases:
        with db.transaction() as connection:
            found |= {each["data"][:1] for each in connection.root()["items"]}
    return found


@pytest.mark.parametrize("count", [1, 2], ids=["one database", "joint"])
def test_only_an_unknown_outcome_keeps_the_files_through_a_failover(cluster, stack, leftovers, count):
    databases = [ZODB.DB(open_storage(stack, cluster)) for _ in range(count)]
    leader = cluster.leader(30)
    with leftovers.expect_none():
        commit_in_all(databases, b"a", before_finish=lambda: cluster.kill(leader))
    assert read_all(databases) == {b"a"}

    def lose_the_majority():
        cluster.kill(next(each for each in range(3) if each not in (leader, cluster.leader(30))))

    with ExitStack() as patches, pytest.raises(CommitOutcomeUnknown) as unknown:
        for db in databases:
            patches.enter_context(mock.patch.object(db.storage.cluster, "commit_timeout", 0.1))
        commit_in_all(databases, b"b", before_finish=lose_the_majority)
    assert leftovers.measure().temporary_bytes > count * 8 * RECORD_BYTES
    for node in range(3):  # no node remembers the vote, so the records must be sent again
        if cluster.is_running(node):
            cluster.kill(node)
    cluster.start_all()
    databases[-1].storage.commit_outcome(unknown.value)
    assert read_all(databases) == {b"b"}


def test_a_participant_whose_delivery_fails_can_resend_the_participants_that_have_finished(
    shared_cluster, stack, leftovers
):
    databases = sorted(
        (ZODB.DB(open_storage(stack, shared_cluster)) for _ in range(2)), key=lambda db: db.storage.sortKey()
    )
    late = mock.patch.object(databases[1].storage.cluster.invalidations, "finish", side_effect=ClientDisconnected)
    with late, pytest.raises(CommitOutcomeUnknown) as unknown:
        commit_in_all(databases, b"a")
    assert databases[1].storage.commit_outcome(unknown.value) == databases[0].lastTransaction()


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, RuntimeError])
def test_a_commit_that_a_signal_handler_interrupts_keeps_its_file(shared_cluster, stack, leftovers, error):
    """The event loop continues the call, and may have to resend the records. The signal handler is a mock."""
    storage = open_storage(stack, shared_cluster)
    with ExitStack() as patches, pytest.raises(error) as kept:
        interrupt = mock.patch.object(storage.cluster.commits, "commit", side_effect=error)
        commit(storage, make_records(), before_finish=lambda: patches.enter_context(interrupt))
    assert kept.value.__traceback__ is not None
    assert leftovers.measure().temporary_bytes > 8 * RECORD_BYTES
