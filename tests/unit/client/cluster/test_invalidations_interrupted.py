"""Asynchronous exceptions, such as Ctrl-C or a request timeout, in a thread that is delivering invalidations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from raftstorage.client import DeliveryFailed
from raftstorage.client.cluster.snapshots.invalidations import MAX_DELIVERY_ATTEMPTS, InvalidationQueue
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import StorageError

from tests.unit.conftest import FakeCluster, tid_of

OIDS = [tid_of(1000 + number) for number in range(4)]


@pytest.fixture
def storage(mock_cluster: FakeCluster, open_storage: Callable[..., Any]) -> Any:
    """A storage with a record cache."""
    return open_storage(mock_cluster.addresses)


class TimeLimit(BaseException):
    """An exception such as a signal handler would raise."""


def interrupt_deliveries(storage: Any, times: int) -> None:
    """Make the next deliveries to the cache raise halfway through."""
    feed = storage.cluster.invalidations
    deliver, left = feed.on_change, [None] * times

    def interrupted(tid: bytes, oids: Sequence[bytes]) -> None:
        if left:
            deliver(tid, oids[: len(oids) // 2])
            left.pop()
            raise TimeLimit
        deliver(tid, oids)

    feed.on_change = interrupted


def change(storage: Any, data: bytes, serial: bytes = b"\0" * 8) -> bytes:
    """Change all objects in one transaction."""
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    for oid in OIDS:
        storage.store(oid, serial, data, "", transaction)
    storage.tpc_vote(transaction)
    tid: bytes = storage.tpc_finish(transaction)
    return tid


def test_commit_interrupted_during_cache_invalidation_leaves_no_stale_records(
    storage: Any, mock_cluster: FakeCluster
) -> None:
    old = change(storage, b"old")
    assert [storage.load(oid)[0] for oid in OIDS] == [b"old"] * 4
    interrupt_deliveries(storage, 1)
    with pytest.raises(TimeLimit):
        change(storage, b"new", old)
    mock_cluster.commit_elsewhere(tid_of(2000))
    storage.cluster.invalidations.wait_for(mock_cluster.last, 60.0)
    assert [storage.load(oid)[0] for oid in OIDS] == [b"new"] * 4


def test_interrupted_reader_recovers_in_the_next_transaction(
    storage: Any, mock_cluster: FakeCluster, wait_for: Callable[..., Any]
) -> None:
    change(storage, b"old")
    feed = storage.cluster.invalidations
    with feed.lock:  # makes sure that this thread delivers the invalidation
        interrupt_deliveries(storage, 1)
        tid = mock_cluster.commit_elsewhere(*OIDS, data=b"new")
        wait_for(lambda: feed.accepted == tid, "the change")
        with pytest.raises(TimeLimit):
            storage.lastTransaction()
    assert storage.lastTransaction() == tid
    assert [storage.load(oid)[0] for oid in OIDS] == [b"new"] * 4


def test_delivery_that_always_fails_raises_delivery_failed(
    storage: Any, mock_cluster: FakeCluster, wait_for: Callable[..., Any]
) -> None:
    interrupt_deliveries(storage, MAX_DELIVERY_ATTEMPTS)
    mock_cluster.commit_elsewhere(*OIDS)
    wait_for(lambda: storage.cluster.invalidations._error, "the last attempt to fail")
    with pytest.raises(DeliveryFailed, match="reopen the storage") as raised:
        storage.lastTransaction()
    assert isinstance(raised.value, StorageError)


@pytest.mark.parametrize("where", ["hold", "finish", "release"])
def test_commit_interrupted_anywhere_does_not_block_later_invalidations(
    storage: Any, mock_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """If the commit's hold stayed in place, it would block all later invalidations and every commit would
    conflict.
    """
    change(storage, b"old")
    original = getattr(InvalidationQueue, where)

    def interrupted(feed: InvalidationQueue, *arguments: Any) -> None:
        monkeypatch.setattr(InvalidationQueue, where, original)
        if where == "hold":
            original(feed, *arguments)
        raise TimeLimit

    monkeypatch.setattr(InvalidationQueue, where, interrupted)
    with pytest.raises(TimeLimit):
        change(storage, b"new", mock_cluster.last)
    tid = mock_cluster.commit_elsewhere(*OIDS, data=b"newer")
    storage.cluster.invalidations.wait_for(tid, 60.0)
    assert [storage.load(oid)[0] for oid in OIDS] == [b"newer"] * 4
    change(storage, b"newest", tid)
