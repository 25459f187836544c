"""An import finds what a faulty iterator omits. The sources are mocks around a real FileStorage."""

import pickle
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import admin
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.copy import verify_copy
from raftstorage.ops.transfer.transactions import TransactionProxy
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IStorageCurrentRecordIteration, IStorageIteration
from ZODB.POSException import POSKeyError
from ZODB.utils import p64
from zope.interface import directlyProvides

from tests.unit.ops.transfer.files import run_import
from tests.unit.ops.transfer.histories import copy_between, make_tid, pickle_references, write_history

pytestmark = pytest.mark.integration
FILE = Path("Data.fs")
with_and_without_index = pytest.mark.parametrize("has_index", [True, False], ids=["index", "loads"])


class MockTransaction(TransactionProxy):
    def __iter__(self):
        return filter(self.fault, self._transaction)


class MockStorage:
    """Its iterator yields only the records for which `fault` returns true. That function may change them."""

    def __init__(self, fault=bool, *, has_index=False):
        self.base, self.fault = FileStorage(str(FILE), read_only=True, blob_dir="blobs"), fault
        directlyProvides(self, IStorageIteration, *[IStorageCurrentRecordIteration] * has_index)

    def __getattr__(self, name):
        return getattr(self.base, name)

    def iterator(self, start=None, stop=None):
        return (MockTransaction(each, fault=self.fault) for each in self.base.iterator(start, stop))


def make_fault(oid, tid, data="omit"):
    def fault(record):
        if (record.oid, record.tid) == (p64(oid), make_tid(tid)):
            record.data = data
        return record.data != "omit"

    return fault


@pytest.fixture
def db_address(create_database, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return create_database()


@pytest.fixture
def run(db_address):
    def run(storage, **options):
        with mock.patch("raftstorage.ops.transfer.opening.open_storage", return_value=storage):
            return run_import("mock://", db_address, **options)

    return run


@with_and_without_index
@pytest.mark.parametrize(
    "fault",
    [(0, 1), (2, 1), (1, 2), (1, 2, None), (1, 2, pickle_references(p64(0)))],
    ids=["root", "object", "revision", "false deletion", "other data"],
)
@pytest.mark.parametrize("state", ["empty", "finished"])
def test_a_refusal_lasts_while_the_object_is_missing(state, fault, has_index, run, db_address):
    write_history(FILE, "1: 0>1>2 1 2; 2: 1")
    first = {"verify": state == "finished"}
    if state == "finished":
        with closing(ClientStorage(db_address)) as target, closing(MockStorage(make_fault(*fault))) as source:
            target.copyTransactionsFrom(source)
    for number, options in enumerate((first, {"current_only": True}), 3):
        with pytest.raises(CommandError, match=rf"omitted .* {fault[0]:016x} .* empty database$") as raised:
            run(MockStorage(make_fault(*fault), has_index=has_index), **options)
        assert raised.value.exit_code == 1
        write_history(FILE, f"{number}: 3")


@with_and_without_index
@pytest.mark.parametrize("current_only", [False, True])
def test_deletions_dangling_references_and_later_changes_are_exempt(has_index, current_only, run, capsys):
    write_history(FILE, "1p: 0>1>2>9 1 2 3 4; 2: 2- 4- 3; 3: 1")
    storage = MockStorage(has_index=has_index)
    storage.lastTransaction = lambda: make_tid(2)
    notes = run(storage, current_only=current_only).notes
    assert "1 object that the source has changed" in notes.pop()
    assert ["has no index" in each for each in notes] == [True] * (not has_index)
    assert capsys.readouterr().err.count("untested kind of storage") == 1
    assert not run(MockStorage(has_index=has_index), current_only=current_only).notes


@pytest.mark.parametrize(
    ("collects", "later", "fault", "error"),
    [
        (True, "", (9, 9), ""),
        (True, "", (2, 1), "still in use"),
        (True, "", (2, 2), "omitted"),
        (True, "3: 4", (4, 3), "omitted"),
        (False, "", (1, 1), "omitted"),
    ],
    ids=["garbage", "referenced", "older revision", "after the pack", "pack without collection"],
)
def test_only_collected_garbage_may_be_missing(collects, later, fault, error, run, db_address):
    write_history(FILE, "1: 0>1 1>3 2 3; 2: 0>2 5" + " 2" * (fault == (2, 2)))
    with closing(ClientStorage(db_address)) as target, closing(MockStorage(make_fault(*fault))) as source:
        target.copyTransactionsFrom(source)
        admin.pack(target.cluster, make_tid(2), collects)
    write_history(FILE, later)
    storage = MockStorage(make_fault(*fault), has_index=True)
    if error:
        with pytest.raises(CommandError, match=error):
            run(storage, verify=True)
    else:
        assert run(storage, verify=True).lacks_garbage


def test_a_wrapper_need_not_decode_its_index(run):
    write_history(FILE, "1: 0")
    storage = MockStorage(has_index=True)
    storage.record_iternext = lambda _: (p64(0), make_tid(1), b".encoded", None)
    assert not run(storage).notes


def test_a_note_counts_the_records_whose_references_are_unreadable(run):
    with mock.patch("tests.unit.ops.transfer.histories.pickle_references", return_value=b".encrypted"):
        write_history(FILE, "1: 0; 2: 0")
    assert any("references of 1 encrypted" in each for each in run(MockStorage()).notes)


@pytest.mark.parametrize("keep_history", [True, False])
def test_relstorage_is_checked_against_its_index(keep_history, relstorage, db_address, monkeypatch, capsys):
    copy_between(write_history(FILE, "1: 0; 2: 1"), source := relstorage("old", keep_history=keep_history))
    iterator = "relstorage.storage.transaction_iterator.RelStorageTransactionRecord.__iter__"
    monkeypatch.setattr(iterator, lambda _: iter(()))
    for _ in ("first", "unfinished"):
        with pytest.raises(CommandError, match="omitted"):
            run_import(source, db_address)
    assert "untested" not in capsys.readouterr().err


def write_site():
    with closing(ZODB.DB(str(FILE), blob_dir="blobs")) as db:
        for values in ({"blob": Blob(b"file"), "tree": OOBTree()}, {"undone": OOBTree()}):
            with db.transaction() as connection:
                connection.root().update(values)
        with db.transaction() as connection:
            db.undo(db.undoLog(0, 1)[0]["id"], connection.transaction_manager.get())


def test_a_blob_that_the_copy_has_not_recognized_is_found(run, monkeypatch):
    write_site()
    monkeypatch.setattr("raftstorage.ops.transfer.endpoints.Endpoint.has_blob", lambda *_: False)
    with pytest.raises(CommandError, match="omitted"):
        run(MockStorage())


def test_a_blob_that_the_source_has_lost_is_only_reported(run):
    write_site()
    next(Path("blobs").rglob("*.blob")).unlink()
    assert "file is missing" in run(MockStorage()).problems[0]


class MockPgjsonb(MockStorage):
    """Has the quirks of zodb-pgjsonb 1.19. tests/campaigns/pgjsonb.py tests the real package."""

    __module__ = "zodb_pgjsonb.storage"

    def __init__(self, keeps_history):
        super().__init__(self.hide_stateless)
        self.supportsUndo = lambda: keeps_history
        self.cache = {}
        self.clear_caches = self.cache.clear

    def load(self, oid):
        assert not self.cache, "the cache grows with the database"
        return self.cache.setdefault(oid, self.base.load(oid))

    def hide_stateless(self, record):
        record.data = None if (record.data or b"").endswith(b"N.") else record.data
        return True

    def loadSerial(self, oid, tid):
        try:
            data = self.base.loadSerial(oid, tid)
        except POSKeyError:
            name = "", ""
        else:
            name = ZODB.utils.get_pickle_metadata(data)
        return pickle.dumps((name, None), 2) + pickle.dumps(None, 2)


@pytest.mark.parametrize("keeps_history", [True, False])
def test_objects_without_state_arrive_from_pgjsonb(keeps_history, run, db_address, stored, capsys):
    write_site()
    outcome = run(MockPgjsonb(keeps_history))
    assert outcome.compared.blobs == 1 and "untested" not in capsys.readouterr().err
    assert {each[1] for each in stored()} == {" " if keeps_history else "p"}
    with closing(ZODB.DB(ClientStorage(db_address, blob_dir="cache"))) as db, db.transaction() as connection:
        assert Path(connection.root.blob.committed()).read_bytes() == b"file" and len(connection.root.tree) == 0
        with pytest.raises(POSKeyError):
            db.storage.load(p64(3))


def test_a_refusal_by_the_comparison_of_a_later_run_lasts_too(run, monkeypatch):
    write_history(FILE, "1: 0")
    run(MockStorage(has_index=True))
    write_history(FILE, "; ".join(f"{number}: 0 {number}" for number in range(2, 200)))
    storage = MockStorage(make_fault(4, 4), has_index=True)  # not among the samples of a resumption

    def compare_without_fault(*arguments):
        storage.fault = bool
        verify_copy(*arguments)

    monkeypatch.setattr("raftstorage.ops.transfer.copy.verify_copy", compare_without_fault)
    for source in (storage, MockStorage(has_index=True)):
        with pytest.raises(CommandError, match=r"omitted|differs"):
            run(source)


def test_garbage_that_the_target_collects_during_the_run_is_exempt(run, monkeypatch):
    def pack(source, target, outcome):
        admin.pack(target.storage.cluster, make_tid(2), True)

    write_history(FILE, "1: 0; 2: 0 1")
    run(MockStorage(has_index=True))
    monkeypatch.setattr("raftstorage.ops.transfer.copy.copy_settings", pack)
    assert run(MockStorage(has_index=True), verify=True).lacks_garbage


def test_a_failed_check_does_not_lock_out_an_application_that_has_taken_over(run, db_address):
    def commit_and_fail(oid):
        with closing(ClientStorage(db_address)) as application:
            application.tpc_begin(transaction := TransactionMetaData())
            application.store(p64(0), make_tid(1), pickle_references(), "", transaction)
            application.tpc_vote(transaction)
            application.tpc_finish(transaction)
        raise OSError("mock failure")

    write_history(FILE, "1: 0")
    run(MockStorage())
    (storage := MockStorage()).load = commit_and_fail
    with pytest.raises(CommandError, match="mock failure"):
        run(storage, verify=True)
    with ClusterEndpoint(db_address, 30) as cluster:
        assert cluster.is_copy_finished()
