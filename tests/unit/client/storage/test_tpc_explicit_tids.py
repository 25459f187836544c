"""Transactions with an explicit tid, and restored records, on an in-process node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from raftstorage.client import ClientStorage, RecordTooLarge
from ZODB import POSException
from ZODB.Connection import TransactionMetaData
from ZODB.MappingStorage import MappingStorage
from ZODB.tests.ConflictResolution import PCounter
from ZODB.tests.StorageTestBase import zodb_unpickle
from ZODB.utils import p64, u64, z64

from tests.support.commits import commit, commit_with
from tests.unit.client.storage.helpers import counter

pytestmark = pytest.mark.integration


@pytest.fixture
def storage(db_address: str) -> Iterator[ClientStorage]:
    client = ClientStorage(db_address)
    yield client
    client.close()


def test_a_transaction_that_restores_stores_deletes_and_undoes(storage: ClientStorage) -> None:
    kept, gone, made = (storage.new_oid() for _ in range(3))
    first = commit(storage, {kept: (z64, b"kept"), gone: (z64, b"gone")})
    second = commit(storage, {kept: (first, b"changed")})
    t = TransactionMetaData(description="all at once")
    tid = p64(u64(second) + 1000)
    storage.tpc_begin(t, tid, "p")
    storage.restore(made, tid, b"made", "", None, t)
    storage.store(p64(99), None, b"stored", "", t)
    storage.deleteObject(gone, first, t)
    storage.undo(second, t)
    storage.tpc_vote(t)
    assert storage.tpc_finish(t) == tid
    (found,) = storage.iterator(tid)
    assert (found.status, found.description) == ("p", b"all at once")
    assert sorted((record.oid, record.data, record.data_txn) for record in found) == sorted(
        [(made, b"made", None), (p64(99), b"stored", None), (gone, None, None), (kept, b"kept", first)],
        key=lambda each: each[0],
    )


def test_store_with_an_explicit_tid_detects_an_earlier_change(storage: ClientStorage) -> None:
    first = commit(storage, {p64(1): (z64, b"first")})
    second = commit(storage, {p64(1): (first, b"second")})
    tid = p64(u64(second) + 1000)
    with pytest.raises(POSException.ConflictError):
        commit_with(storage, lambda t: storage.store(p64(1), first, b"stale", "", t), tid=tid)
    assert storage.load(p64(1)) == (b"second", second)
    assert commit_with(storage, lambda t: storage.store(p64(1), second, b"third", "", t), tid=tid) == tid


def test_store_with_an_explicit_tid_detects_a_change_after_the_vote(
    storage: ClientStorage, db_address: str
) -> None:
    other = ClientStorage(db_address)
    first = commit(storage, {p64(1): (z64, b"first")})
    with pytest.raises(POSException.ConflictError):
        commit(
            storage,
            {p64(1): (first, b"stale")},
            tid=p64(u64(first) + (1 << 40)),
            before_finish=lambda: commit(other, {p64(1): (first, b"second")}),
        )
    other.close()
    storage.sync()
    assert storage.load(p64(1))[0] == b"second"


def test_read_conflicts_are_detected_in_the_vote(storage: ClientStorage) -> None:
    """The finish would be too late, because the transaction's other storages could no longer abort."""
    first = commit(storage, {p64(1): (z64, b"first")})
    second = commit(storage, {p64(1): (first, b"second")})
    for tid, serial in ((p64(u64(second) + 1000), second), (p64(u64(second) + 2000), first)):
        t = TransactionMetaData()
        storage.tpc_begin(t, tid)
        storage.restore(p64(2), z64, b"restored", "", None, t)
        storage.checkCurrentSerialInTransaction(p64(1), serial, t)
        if serial == second:
            storage.tpc_vote(t)
            storage.tpc_finish(t)
        else:
            with pytest.raises(POSException.ReadConflictError):
                storage.tpc_vote(t)
            storage.tpc_abort(t)


def test_conflicts_with_an_explicit_tid_are_resolved(storage: ClientStorage) -> None:
    first = commit(storage, {p64(1): (z64, counter(1))})
    second = commit(storage, {p64(1): (first, counter(11))})
    tid = p64(u64(second) + 1000)
    commit_with(storage, lambda t: storage.store(p64(1), first, counter(101), "", t), tid=tid)
    data, serial = storage.load(p64(1))
    merged = zodb_unpickle(data)
    assert isinstance(merged, PCounter)
    assert (merged._value, serial) == (111, tid)


def test_restored_records_are_not_checked_for_conflicts(storage: ClientStorage) -> None:
    """This matches FileStorage, with or without an explicit tid."""
    first = commit(storage, {p64(1): (z64, b"first")})
    second = commit_with(storage, lambda t: storage.restore(p64(1), z64, b"second", "", None, t))
    assert storage.load(p64(1)) == (b"second", second)
    third = p64(u64(second) + 1000)
    commit_with(storage, lambda t: storage.restore(p64(1), first, b"third", "", None, t), tid=third)
    assert storage.load(p64(1)) == (b"third", third)


def test_transactions_before_an_oversized_one_are_restored(storage: ClientStorage) -> None:
    source = MappingStorage()
    sizes = (10, 11, 12, 1001, 13)
    storage.cluster.limits.max_record_bytes = 1000
    tids = [commit_with(source, lambda t, n=n: source.store(p64(n), z64, bytes(n), "", t)) for n in sizes]
    with pytest.raises(RecordTooLarge, match=f"of transaction {tids[3].hex()}"):
        storage.copyTransactionsFrom(source)
    assert [each.tid for each in storage.iterator()] == tids[:3]
