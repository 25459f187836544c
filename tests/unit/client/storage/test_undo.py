"""Undo, deletion, history and packing on an in-process node, in cases that ZODB's own tests do not cover."""

from __future__ import annotations

import time
from base64 import encodebytes
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import transaction
import ZODB
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage, DataCorrupt
from raftstorage.client.storage.errors import PackedAway
from raftstorage.client.storage.history import transaction_reader
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.proto import storage_pb2 as pb
from ZODB import POSException, interfaces
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.tests.MinPO import MinPO
from ZODB.tests.StorageTestBase import zodb_pickle, zodb_unpickle
from ZODB.utils import p64, u64, z64
from zope.interface.verify import verifyObject

from tests.support.commits import commit
from tests.unit.client.storage.helpers import counter, undo

pytestmark = pytest.mark.integration


@pytest.fixture
def storage(db_address: str) -> Iterator[ClientStorage]:
    client = ClientStorage(db_address)
    yield client
    client.close()


def pack_to(storage: ClientStorage, tid: bytes, gc: bool | None = None) -> None:
    """Pack so that `tid` is the last packed transaction."""
    storage.pack(TimeStamp(tid).timeTime() + 1e-6, None, gc)
    assert storage.lastPack() >= tid


def later(storage: ClientStorage) -> None:
    """Wait until a new transaction would be at least a microsecond after the last one."""
    last = TimeStamp(storage.lastTransaction()).timeTime()
    while time.time() < last + 0.001:
        time.sleep(0.001)


@pytest.mark.parametrize(
    "interface",
    [
        interfaces.IStorageUndoable,
        interfaces.IStorageCurrentRecordIteration,
        interfaces.IExternalGC,
        interfaces.IStorageIteration,
        interfaces.IStorageRestoreable,
        interfaces.IMultiCommitStorage,
        interfaces.IPrefetchStorage,
        interfaces.ReadVerifyingStorage,
    ],
)
def test_storage_declares_its_capabilities(storage: ClientStorage, interface: Any) -> None:
    assert verifyObject(interface, storage)


# ---- undo ----------------------------------------------------------------------------------------------


def test_undo_returns_the_changed_oids(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(1))})
    second = commit(storage, {oid: (first, counter(2))})
    t = TransactionMetaData()
    storage.tpc_begin(t)
    assert storage.undo(second, t) == (None, [oid])
    assert storage.tpc_vote(t) is None
    tid = storage.tpc_finish(t)
    assert storage.load(oid) == (counter(1), tid)
    (record,) = next(storage.iterator(tid))
    assert record.data_txn == first


def test_undo_resolves_a_conflict_with_another_client(storage: ClientStorage, db_address: str) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(10))})
    second = commit(storage, {oid: (first, counter(15))})
    other = ClientStorage(db_address)
    undo(storage, second, before_vote=lambda: commit(other, {oid: (second, counter(17))}))
    other.close()
    assert zodb_unpickle(storage.load(oid)[0])._value == 12


def test_undo_fails_on_an_unresolvable_conflict(storage: ClientStorage, db_address: str) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, zodb_pickle(MinPO(1)))})
    second = commit(storage, {oid: (first, zodb_pickle(MinPO(2)))})
    other = ClientStorage(db_address)
    with pytest.raises(POSException.ConflictError):
        undo(storage, second, before_vote=lambda: commit(other, {oid: (second, zodb_pickle(MinPO(3)))}))
    other.close()
    assert zodb_unpickle(storage.load(oid)[0]).value == 3


def test_undo_of_a_creation_conflicts_with_a_change(storage: ClientStorage, db_address: str) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(10))})
    other = ClientStorage(db_address)
    with pytest.raises(POSException.ConflictError):
        undo(storage, first, before_vote=lambda: commit(other, {oid: (first, counter(11))}))
    other.close()
    assert zodb_unpickle(storage.load(oid)[0])._value == 11


def test_undo_sees_what_others_committed_a_moment_ago(storage: ClientStorage, db_address: str) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(1))})
    other = ClientStorage(db_address)
    undo(storage, commit(other, {oid: (first, counter(2))}))
    other.close()
    assert storage.load(oid)[0] == counter(1)


def test_undo_of_many_objects(storage: ClientStorage) -> None:
    """The transaction has more objects than one LoadMany accepts, and more bytes than one response holds."""
    oids = [storage.new_oid() for _ in range(1500)]
    first = commit(storage, {oid: (z64, b"%d" % n * 500) for n, oid in enumerate(oids)})
    second = commit(storage, dict.fromkeys(oids, (first, b"other")))
    undo(storage, second)
    assert [storage.load(oid)[0] for oid in oids] == [b"%d" % n * 500 for n in range(1500)]


def test_nothing_is_undone_when_one_object_cannot_be(storage: ClientStorage) -> None:
    one, two = storage.new_oid(), storage.new_oid()
    first = commit(storage, {one: (z64, b"1a"), two: (z64, b"2a")})
    second = commit(storage, {one: (first, b"1b"), two: (first, b"2b")})
    third = commit(storage, {two: (second, b"2c")})
    t = TransactionMetaData()
    storage.tpc_begin(t)
    with pytest.raises(POSException.MultipleUndoErrors, match="modified by a later transaction"):
        storage.undo(second, t)
    storage.undo(third, t)  # the transaction is still usable and can retry
    storage.undo(second, t)
    storage.tpc_vote(t)
    storage.tpc_finish(t)
    assert (storage.load(one)[0], storage.load(two)[0]) == (b"1a", b"2a")


@pytest.mark.parametrize("transaction_id", [b"", b"nonsense?", b"\0" * 7, encodebytes(b"1234567"), p64(5)])
def test_undo_of_an_unknown_transaction_id(storage: ClientStorage, transaction_id: bytes) -> None:
    t = TransactionMetaData()
    storage.tpc_begin(t)
    with pytest.raises(POSException.UndoError, match="Invalid transaction id"):
        storage.undo(transaction_id, t)
    storage.tpc_abort(t)


def test_packed_transaction_cannot_be_undone(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(1))})
    second = commit(storage, {oid: (first, counter(2))})
    later(storage)
    third = commit(storage, {oid: (second, counter(3))})
    pack_to(storage, second, gc=False)
    with pytest.raises(POSException.UndoError, match=r"non-undoable.*a pack has removed"):
        undo(storage, second)
    with pytest.raises(POSException.UndoError, match="a pack has removed"):
        undo(storage, first)
    undo(storage, third)
    assert storage.load(oid)[0] == counter(2)


def test_undo_requires_an_active_transaction(storage: ClientStorage) -> None:
    with pytest.raises(POSException.StorageTransactionError):
        storage.undo(p64(5), TransactionMetaData())


# ---- the undo log ----------------------------------------------------------------------------------------


def test_undo_log_is_sliced_as_in_filestorage(storage: ClientStorage) -> None:
    tids = [
        commit(storage, {storage.new_oid(): (z64, b"x")}, user=f"u{n % 3}", extension={"n": n}) for n in range(30)
    ]
    numbers = list(range(30))[::-1]
    assert [each["n"] for each in storage.undoLog()] == numbers[:20]
    assert [each["n"] for each in storage.undoLog(5, 8)] == numbers[5:8]
    assert [each["n"] for each in storage.undoLog(5, -3)] == numbers[5:8]
    assert [each["n"] for each in storage.undoLog(28, -10)] == numbers[28:]
    assert storage.undoLog(5, 5) == []
    assert [each["n"] for each in storage.undoInfo(1, 3, {"user_name": b"u1"})] == [25, 22]
    assert [each["n"] for each in storage.undoLog(0, -2, lambda each: each["n"] < 10)] == [9, 8]
    (latest,) = storage.undoLog(0, 1)
    assert latest == {
        "id": encodebytes(tids[-1]).rstrip(),
        "time": TimeStamp(tids[-1]).timeTime(),
        "user_name": b"u2",
        "description": b"",
        "size": None,
        "n": 29,
    }


# ---- deletions -------------------------------------------------------------------------------------------


def test_a_deletion_in_history_and_iteration(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, b"data")})
    gone = commit(storage, {oid: (first, None)}, description="delete")
    back = undo(storage, gone)
    assert [(each["tid"], each["size"]) for each in storage.history(oid, 9)] == [(back, 4), (gone, 0), (first, 4)]
    assert storage.history(oid, 2)[1]["description"] == b"delete"
    records = [(record.data, record.data_txn) for each in storage.iterator() for record in each]
    assert records == [(b"data", None), (None, None), (b"data", first)]
    assert storage.loadBefore(oid, gone) == (b"data", first, gone)
    with pytest.raises(POSException.POSKeyError):
        storage.loadBefore(oid, back)
    with pytest.raises(POSException.POSKeyError):
        storage.loadSerial(oid, gone)


@pytest.mark.parametrize("serial", [p64(1), z64])
def test_deleting_a_missing_object(storage: ClientStorage, serial: bytes) -> None:
    oid = storage.new_oid()
    with pytest.raises(POSException.POSKeyError):
        commit(storage, {oid: (serial, None)})
    with pytest.raises(POSException.POSKeyError):
        storage.history(oid)


def test_deleting_a_changed_object(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(1))})
    commit(storage, {oid: (first, counter(2))})
    for serial in (first, z64):
        with pytest.raises(POSException.ConflictError) as caught:
            commit(storage, {oid: (serial, None)})
        assert caught.value.oid == oid


def test_changing_a_deleted_object(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, counter(1))})
    gone = commit(storage, {oid: (first, None)})
    with pytest.raises(POSException.ConflictError) as caught:
        commit(storage, {oid: (first, counter(2))})
    assert caught.value.serials == (gone, first)


def test_load_at_returns_the_tid_of_a_deletion(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, b"data")})
    gone = commit(storage, {oid: (first, None)})
    again = undo(storage, gone)
    assert storage.loadAt(oid, first) == (b"data", first, gone)
    assert storage.loadAt(oid, gone) == (None, gone, None)
    assert storage.loadAt(oid, again) == (b"data", again, None)
    assert storage.loadAt(oid, p64(u64(first) - 1)) == (None, z64, None)
    assert storage.loadAt(p64(12345), again) == (None, z64, None)


@pytest.mark.parametrize("page_bytes", [1 << 20, 1], ids=["one page", "between pages"])
def test_a_pack_overtakes_an_undo(
    storage: ClientStorage, monkeypatch: pytest.MonkeyPatch, page_bytes: int
) -> None:
    """The pack removes the revisions to restore. The undo must not conclude that the objects were new and delete
    them.
    """
    oids = [storage.new_oid() for _ in range(3)]
    first = commit(storage, dict.fromkeys(oids, (z64, b"1")))
    second = commit(storage, dict.fromkeys(oids, (first, b"2")))
    last = commit(storage, {storage.new_oid(): (z64, b"3")})
    before = SnapshotReader.iter_before

    def packed_first(self: SnapshotReader, oids: Any, tid: bytes) -> Any:
        pack_to(storage, last, gc=False)
        return before(self, oids, tid)

    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", page_bytes)
    monkeypatch.setattr(SnapshotReader, "iter_before", packed_first)
    with pytest.raises(POSException.UndoError, match="non-undoable"):
        undo(storage, second)
    assert {storage.load(oid) for oid in oids} == {(b"2", second)}


def test_an_undo_fails_if_a_listed_record_is_missing(
    storage: ClientStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mock listing names an object whose record is lost. An older revision must not stand in for it."""
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, b"1")})
    second = commit(storage, {storage.new_oid(): (z64, b"2")})
    listing = pb.CommittedTransaction(tid=second, records=[pb.StoredRecord(oid=oid)])
    monkeypatch.setattr(SnapshotReader, "iter_transaction", lambda *_, **__: iter([listing]))
    with pytest.raises(DataCorrupt):
        undo(storage, second)
    assert storage.load(oid) == (b"1", first)


# ---- packs -------------------------------------------------------------------------------------------------


def test_last_pack(storage: ClientStorage) -> None:
    assert storage.lastPack() == z64
    tid = commit(storage, {z64: (z64, b"x")})
    storage.pack(time.time() + 1000, None)
    assert storage.lastPack() == tid


def test_states_before_a_pack(storage: ClientStorage) -> None:
    oid, lost = storage.new_oid(), storage.new_oid()
    first = commit(storage, {oid: (z64, b"one"), lost: (z64, b"lost")})
    second = commit(storage, {oid: (first, b"two"), lost: (first, None)})
    pack_to(storage, second, gc=False)
    assert storage.loadBefore(oid, second) is None
    assert storage.load(oid) == (b"two", second)
    with pytest.raises(PackedAway):
        storage.loadBefore(lost, second)
    with pytest.raises(POSException.POSKeyError):
        storage.load(lost)
    with pytest.raises(POSException.ReadConflictError):
        storage.loadAt(oid, first)
    with pytest.raises(POSException.POSKeyError):
        storage.loadSerial(oid, first)
    assert [each["tid"] for each in storage.history(oid, 9)] == [second]
    assert len(storage) == 1


def test_connection_overtaken_by_a_pack_can_retry(storage: ClientStorage, db_address: str) -> None:
    db = ZODB.DB(storage)
    elsewhere = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        connection.root()["a"] = MinPO(1)
        connection.root()["b"] = MinPO(1)
    reader = transaction.TransactionManager()
    connection = elsewhere.open(reader)
    objects = [connection.root()["a"], connection.root()["b"]]  # ghosts
    with db.transaction() as other:
        other.root()["a"].value = 2
        del other.root()["b"]
    db.pack(time.time() + 1)
    for each in objects:
        with pytest.raises(POSException.ReadConflictError):
            each._p_activate()
    reader.begin()
    assert connection.root()["a"].value == 2
    assert "b" not in connection.root()
    elsewhere.close()
    db.close()


def test_iteration_after_a_pack_finds_no_garbage(storage: ClientStorage) -> None:
    commit(storage, {z64: (z64, counter(0)), p64(1): (z64, counter(1))})
    oid, _, _, following = storage.record_iternext()
    assert (oid, storage.record_iternext(following)[0]) == (z64, p64(1))
    storage.pack(time.time() + 1, None)
    oid, _, _, following = storage.record_iternext()
    assert (oid, following) == (z64, None)


def test_a_pack_to_an_earlier_time_changes_nothing(storage: ClientStorage) -> None:
    first = commit(storage, {z64: (z64, b"1")})
    later(storage)
    second = commit(storage, {z64: (first, b"2")})
    pack_to(storage, second)
    storage.pack(TimeStamp(first).timeTime(), None)
    assert storage.lastPack() == second


# ---- methods outside ZODB's interfaces ---------------------------------------------------------------------


def test_last_invalidations(storage: ClientStorage) -> None:
    tids = [commit(storage, {p64(n): (z64, b"x"), p64(n + 100): (z64, b"x")}) for n in range(1, 5)]
    assert storage.lastInvalidations(2) == [(tids[2], [p64(3), p64(103)]), (tids[3], [p64(4), p64(104)])]
    assert len(storage.lastInvalidations(100)) == 4
    assert storage.lastInvalidations(0) == []


def test_record_iteration_sees_the_state_at_its_start(storage: ClientStorage) -> None:
    first = commit(storage, {p64(n): (z64, b"old") for n in range(4)})
    oid, tid, data, following = storage.record_iternext()
    assert (oid, tid, data) == (p64(0), first, b"old")
    commit(storage, {p64(2): (first, b"new"), p64(3): (first, None)})
    seen = []
    while following is not None:
        oid, _, data, following = storage.record_iternext(following)
        seen.append((oid, data))
    assert seen == [(p64(n), b"old") for n in (1, 2, 3)]
    assert storage.record_iternext(p64(2))[2:] == (b"new", None)


def test_undo_loads_objects_in_batches(storage: ClientStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes objects that the transaction created, and objects that no longer exist."""
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        connection.root()["new"] = [MinPO(number) for number in range(100)]
    requested: list[str] = []
    read = storage.cluster.read
    monkeypatch.setattr(
        storage.cluster, "read", lambda call, *a, **k: requested.append(call.kind) or read(call, *a, **k)
    )
    for exists in (False, True):
        db.undo(db.undoLog(0, 1)[0]["id"])
        transaction.commit()
        assert len(requested) < 40, requested
        with db.transaction() as connection:
            assert ("new" in connection.root()) is exists
            assert [each.value for each in connection.root().get("new", ())] == [*range(100 * exists)]
        requested.clear()


def test_undo_does_not_delete_a_recreated_object_that_changed_later(storage: ClientStorage) -> None:
    oid = storage.new_oid()
    created = commit(storage, {oid: (z64, counter(1))})
    recreated = undo(storage, undo(storage, created))
    changed = commit(storage, {oid: (recreated, counter(2))})
    with pytest.raises(POSException.UndoError):
        undo(storage, recreated)
    assert storage.load(oid) == (counter(2), changed)


def test_undo_id_that_is_not_base64_is_refused(storage: ClientStorage) -> None:
    storage.tpc_begin(metadata := TransactionMetaData())
    with pytest.raises(POSException.UndoError, match="Invalid transaction id"):
        storage.undo(b"x", metadata)
    storage.tpc_abort(metadata)


def test_copy_of_several_undos_in_one_transaction_keeps_the_last_record(storage: ClientStorage, tmp_path) -> None:
    with closing(FileStorage(str(tmp_path / "Data.fs"))) as source:
        tids = [z64]
        for value in (1, 2, 3):
            tids.append(commit(source, {z64: (tids[-1], counter(value))}))
        undone = undo(source, tids[3], tids[2])
        storage.copyTransactionsFrom(source)
    assert storage.load(z64) == (counter(1), undone)
