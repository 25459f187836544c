"""A client fetches the invalidations that a node holds back before a transaction begins. The nodes are mocks."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from raftstorage.client import ClientDisconnected, ClientStorage, errors
from raftstorage.client.cluster import barrier
from raftstorage.client.cluster.streams import catch_up
from raftstorage.proto import storage_pb2 as pb

from tests.support.commits import commit
from tests.unit.conftest import FakeCluster, Node, run_in_loop, tid_of

X, Y = tid_of(1), tid_of(2)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(catch_up, "CATCH_UP_TIMEOUT_SECONDS", 30.0)
    monkeypatch.setattr(barrier, "YIELD_TIMEOUT_SECONDS", 60.0)


@pytest.fixture
def start_batching(mock_cluster: FakeCluster, wait_for):
    """Return a function that makes all nodes notify a storage, and hold invalidations back until it catches up."""
    respond = mock_cluster._read_barrier

    def read_barrier(node: Node, call: pb.ReadBarrier) -> pb.Event:
        if not call.local:
            return respond(node, call)
        node.release_held()
        return pb.Event(read_point=pb.ReadPoint(last_tid=mock_cluster.last))

    def notify() -> None:
        for node in mock_cluster.nodes.values():
            node.publish(pb.Event(invalidations=pb.Invalidations(is_batching=True)))
            node.held = []

    def start(storage: ClientStorage) -> None:
        replicas = storage.cluster._replicas
        wait_for(lambda: len(replicas.table.connected()) == len(mock_cluster.nodes), "all connections")
        run_in_loop(notify)
        wait_for(
            lambda: all(each.is_batching for each in replicas.connections.values()),
            "all connections to start batching",
        )
        run_in_loop(lambda: None)

    mock_cluster._read_barrier = read_barrier
    return start


def catch_ups(cluster: FakeCluster) -> list[int]:
    """Return the id of the node that received each request to catch up."""
    return [i for i, node in cluster.nodes.items() for request in node.seen if request.read_barrier.local]


def test_a_notified_client_catches_up_once_with_the_leader(mock_cluster, storage, start_batching):
    for count in (1, 2):
        start_batching(storage)
        tid = mock_cluster.commit_elsewhere(X)
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(lambda _: storage.lastTransaction(), range(4))) == {tid}
        assert storage.lastTransaction() == tid
        assert catch_ups(mock_cluster) == [1] * count
        for node in mock_cluster.nodes.values():
            run_in_loop(node.release_held)


def test_catching_up_needs_no_leader(mock_cluster, storage, start_batching, wait_for):
    start_batching(storage)
    tid = mock_cluster.commit_elsewhere(X)
    mock_cluster.stop(1)
    wait_for(lambda: storage.cluster.leader_address() is None, "the loss of the leader")
    assert storage.lastTransaction() == storage.lastTransaction() == tid
    assert catch_ups(mock_cluster) in ([2], [3])


def test_only_the_first_transaction_waits_for_a_silent_node(mock_cluster, storage, start_batching, monkeypatch):
    known = storage.lastTransaction()
    start_batching(storage)
    mock_cluster.commit_elsewhere(X)
    for node in mock_cluster.nodes.values():
        node.silent = True
    monkeypatch.setattr(catch_up, "CATCH_UP_TIMEOUT_SECONDS", 0.01)
    assert storage.lastTransaction() == known
    monkeypatch.setattr(catch_up, "CATCH_UP_TIMEOUT_SECONDS", 3600.0)
    assert storage.lastTransaction() == known


def test_a_read_barrier_ends_the_batching(mock_cluster, open_storage, start_batching):
    storage = open_storage(mock_cluster.addresses, consistency="linearizable")
    start_batching(storage)
    storage.sync()
    storage.lastTransaction()
    assert catch_ups(mock_cluster) == []


def test_a_linearizable_client_fails_a_load_but_not_the_end_of_a_transaction(mock_cluster, open_storage):
    tid = mock_cluster.commit_elsewhere(X)
    storage = open_storage(mock_cluster.addresses, consistency="linearizable")
    with (
        mock.patch.object(storage.cluster.barrier, "fetch_delayed_invalidations", return_value=False),
        mock.patch.object(storage.cluster, "read_point", side_effect=errors.ClientDisconnected("down")),
    ):
        assert storage.lastTransaction() == tid
        with pytest.raises(ClientDisconnected, match="down"):
            storage.load(X)
    assert storage.load(X) == (b"elsewhere", tid)


def commit_own(storage: ClientStorage) -> bytes:
    return commit(storage, {storage.new_oid(): (None, b"own")})


def test_a_transaction_that_begins_during_a_commit_catches_up_and_pauses_deferral(
    mock_cluster, storage, start_batching
):
    commit_own(storage)
    assert storage.lastTransaction() and catch_ups(mock_cluster) == []
    sending, resume, run = threading.Event(), threading.Event(), storage.cluster.run

    def delay_finish(name, *arguments):
        if name == "finish":
            sending.set()
            assert resume.wait(30)
        return run(name, *arguments)

    with mock.patch.object(storage.cluster, "run", delay_finish), ThreadPoolExecutor(1) as pool:
        committing = pool.submit(commit_own, storage)
        assert sending.wait(30)
        for node in mock_cluster.nodes.values():
            node.held = []
        other = mock_cluster.commit_elsewhere(tid_of(1 << 40))
        assert storage.lastTransaction() == other
        resume.set()
        assert committing.result(30) > other
    commit_own(storage)
    assert [
        each.finish.defers_invalidations for each in mock_cluster.nodes[1].seen if each.HasField("finish")
    ] == [
        True,
        True,
        False,
    ]
