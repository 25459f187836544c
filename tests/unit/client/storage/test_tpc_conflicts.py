"""Conflict resolution when the leader's response omits some of the conflicts or the committed records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import ZODB.POSException as E
from persistent import Persistent
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.storage.commit import tpc
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.tests.StorageTestBase import zodb_pickle, zodb_unpickle
from ZODB.utils import z64

MORE = 2 * tpc.MAX_VOTE_ROUNDS


class Sum(Persistent):
    """A counter that resolves conflicts. `padding` only adds size; resolution keeps the greater padding."""

    def __init__(self, value: int = 0, padding: int = 0) -> None:
        self.value = value
        self.padding = b"x" * padding

    def _p_resolveConflict(self, old: Any, committed: Any, new: Any) -> Any:
        new["value"] += committed["value"] - old["value"]
        new["padding"] = max(committed["padding"], new["padding"])
        return new


def store(storage: Any, oids: list[bytes], serial: bytes, *objects: Sum) -> TransactionMetaData:
    """Begin a transaction and store one of `objects` for each oid, without voting."""
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    for number, oid in enumerate(oids):
        storage.store(oid, serial, zodb_pickle(objects[number % len(objects)]), "", transaction)
    return transaction


def commit(storage: Any, oids: list[bytes], serial: bytes, *objects: Sum) -> bytes:
    transaction = store(storage, oids, serial, *objects)
    storage.tpc_vote(transaction)
    tid: bytes = storage.tpc_finish(transaction)
    return tid


def value(storage: Any, oid: bytes) -> int:
    found: int = zodb_unpickle(storage.load(oid)[0]).value
    return found


@pytest.mark.parametrize("with_data", [True, False])
def test_conflicts_that_are_reported_one_at_a_time(
    mock_cluster: Any, storage: Any, monkeypatch: pytest.MonkeyPatch, with_data: bool
) -> None:
    mock_cluster.max_transaction_bytes = 1 << 20
    storage.close()
    storage = ClientStorage(mock_cluster.addresses, cache_size=0)
    oids = [storage.new_oid() for _ in range(MORE)]
    first = commit(storage, oids, z64, Sum(1))
    commit(storage, oids, first, Sum(3))
    every = mock_cluster._conflicts

    def one(transaction: pb.Transaction) -> list[pb.Failure]:
        found: list[pb.Failure] = every(transaction)[:1]
        for failure in found if not with_data else ():
            failure.ClearField("data")
        return found

    monkeypatch.setattr(mock_cluster, "_conflicts", one)
    late = store(storage, oids, first, Sum(11))
    assert sorted(storage.tpc_vote(late)) == oids
    storage.tpc_finish(late)
    assert {value(storage, oid) for oid in oids} == {13}
    storage.close()


def test_client_gives_up_after_repeated_conflicts(
    mock_cluster: Any, storage: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (oid,) = oids = [storage.new_oid()]
    first = commit(storage, oids, z64, Sum(1))
    commit(storage, oids, first, Sum(2))
    every, votes = mock_cluster._conflicts, []

    def faster(transaction: pb.Transaction) -> list[pb.Failure]:
        found: list[pb.Failure] = every(transaction)
        votes.append(found)
        mock_cluster._apply(pb.Transaction(records=[pb.NewRecord(oid=oid, data=zodb_pickle(Sum(3)))]), b"", tid())
        return found

    def tid() -> bytes:
        following: bytes = mock_cluster._next_tid()
        return following

    monkeypatch.setattr(mock_cluster, "_conflicts", faster)
    late = store(storage, oids, first, Sum(11))
    with pytest.raises(E.ConflictError) as caught:
        storage.tpc_vote(late)
    storage.tpc_abort(late)
    assert caught.value.oid == oid and len(votes) == tpc.MAX_VOTE_ROUNDS


def test_a_record_that_was_deleted_cannot_be_resolved(
    mock_cluster: Any, storage: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (oid,) = oids = [storage.new_oid()]
    first = commit(storage, oids, z64, Sum(1))
    gone = mock_cluster.commit_elsewhere(oid, data=b"")
    run_in_loop(lambda: monkeypatch.setattr(mock_cluster, "_load_serial", _missing))
    late = store(storage, oids, first, Sum(11))
    with pytest.raises(E.ConflictError) as caught:
        storage.tpc_vote(late)
    storage.tpc_abort(late)
    assert caught.value.serials == (gone, first)


def _missing(_node: object, request: pb.LoadSerial) -> pb.Event:
    return pb.Event(failure=pb.Failure(reason=pb.NO_SUCH_OBJECT, oid=request.oid))


@pytest.mark.integration
def test_small_changes_conflict_with_large_committed_records(db_address: str) -> None:
    """Uses a real node. The records do not all fit into one response, and the last one is too large to be
    included.
    """
    late, other = ClientStorage(db_address, cache_size=0), ClientStorage(db_address, cache_size=0)
    oids = [late.new_oid() for _ in range(12)]
    first = commit(late, oids, z64, Sum(1))
    commit(other, oids, first, *[Sum(2, 1 << 20)] * 11, Sum(2, 5 << 20))
    transaction = store(late, oids, first, Sum(11))
    assert sorted(late.tpc_vote(transaction)) == oids
    late.tpc_finish(transaction)
    assert {value(late, oid) for oid in oids} == {12}
    late.close()
    other.close()


@pytest.mark.integration
def test_lock_timeout_names_the_object(db_address: str, open_storage: Callable[..., ClientStorage]) -> None:
    """As with other ZODB storages, the error is a conflict, so the transaction is retried."""
    first, second = open_storage(db_address), open_storage(db_address)
    oid = first.new_oid()
    holder = store(first, [oid], z64, Sum(1))
    first.tpc_vote(holder)
    second.cluster.wait_timeout = 0.2
    other = store(second, [oid], z64, Sum(2))
    with pytest.raises(E.ConflictError, match=f"another transaction holds object {oid.hex()}") as caught:
        second.tpc_vote(other)
    assert caught.value.oid == oid
    second.tpc_abort(other)
    first.tpc_finish(holder)
    assert value(first, oid) == 1


@pytest.mark.integration
def test_root_conflicts_if_the_cluster_does_not_have_its_base_revision(
    db_address: str, open_storage: Callable[..., ClientStorage]
) -> None:
    """The root was first changed through a DemoStorage, whose base storage has that revision."""
    first, second = open_storage(db_address), open_storage(db_address)
    base = (7).to_bytes(8)
    changed = commit(first, [z64], base, Sum(1))
    late = store(second, [z64], base, Sum(2))
    with pytest.raises(E.ConflictError) as caught:
        second.tpc_vote(late)
    second.tpc_abort(late)
    assert caught.value.serials == (changed, base)
