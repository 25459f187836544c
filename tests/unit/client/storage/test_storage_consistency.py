"""With "latest" consistency, a transaction sees other processes' commits, and does not block without a leader."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from raftstorage import client
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.cluster.snapshots import latest_tid
from raftstorage.client.cluster.snapshots.latest_tid import LatestTidQuery
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.proto import storage_pb2 as pb
from ZODB.MappingStorage import MappingStorage


class Opened(Exception):
    """An exception that captures the options with which a storage was opened."""


@pytest.mark.parametrize(
    ("db_address", "options", "consistency"),
    [
        ("127.0.0.1:1,127.0.0.1:2", {}, "default"),
        ("127.0.0.1:1,127.0.0.1:2", {"consistency": "snapshot"}, "snapshot"),
        ("embedded:here", {}, "default"),
        ("raftstorage://127.0.0.1:1,127.0.0.1:2/", {}, "default"),
        ("raftstorage://127.0.0.1:1/?consistency=linearizable", {}, "linearizable"),
        ("raftstorage://127.0.0.1:1/?server_sync=yes", {}, "linearizable"),
        ("raftstorage+embedded:///here?consistency=snapshot", {}, "snapshot"),
    ],
)
def test_open_passes_the_consistency_on(
    monkeypatch: pytest.MonkeyPatch, db_address: str, options: dict[str, str], consistency: str
) -> None:
    def mock_init(*_: object, **options: Any) -> None:
        raise Opened(options.get("consistency", "default"))

    monkeypatch.setattr(ClientStorage, "__init__", mock_init)
    with pytest.raises(Opened, match=f"^{consistency}$"):
        client.open(db_address, **options)


@pytest.mark.integration
def test_existing_storage_keeps_its_consistency(tmp_path: Path) -> None:
    with client.open(ClientStorage(f"embedded:{tmp_path}/here", consistency="snapshot")) as db:
        assert db.storage._consistency == "snapshot"
    client.open(MappingStorage()).close()


def test_concurrent_threads_share_one_query() -> None:
    callbacks: list[Callable[[], object]] = []
    requests: list[Any] = []
    arrived = threading.Semaphore(0)

    def soon(callback: Callable[[], object]) -> None:
        callbacks.append(callback)
        arrived.release()

    query, found = LatestTidQuery(bytes, requests.append, soon, ReplicaTable()), []
    threads = [threading.Thread(target=lambda: found.append(query.fetch("c", 60))) for _ in range(5)]
    for thread in threads:
        thread.start()
    for _ in threads:
        arrived.acquire()
    while callbacks:
        callbacks.pop()()
    assert len(requests) == 1
    requests[0].set_result((pb.Event(read_point=pb.ReadPoint(last_tid=b"t" * 8)), "a"))
    while callbacks:
        callbacks.pop()()
    for thread in threads:
        thread.join()
    assert found == [b"t" * 8] * 5


def count_barriers(registry: CollectorRegistry) -> tuple[float, float | None]:
    """Return the number of all barriers of the storage `app`, and the number of fallbacks."""
    labels = {"storage": "app"}
    return (
        registry.get_sample_value("raftstorage_client_call_seconds_count", labels | {"call": "read_barrier"}) or 0,
        registry.get_sample_value("raftstorage_client_barrier_fallbacks_total", labels),
    )


@pytest.mark.integration
@pytest.mark.parametrize(("consistency", "expected"), [("snapshot", 0), ("latest", 100), ("linearizable", 100)])
def test_each_barrier_is_counted_once(shared_nodes, registry, consistency, expected):
    storage = ClientStorage(shared_nodes.addresses, name="app", registry=registry, consistency=consistency)
    with closing(storage):
        before, _ = count_barriers(registry)
        for _ in range(100):
            storage.sync()
        assert count_barriers(registry) == (before + expected, 0)


def test_without_a_leader_transactions_begin_at_the_known_tid(
    mock_cluster: Any, registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    storage = ClientStorage(
        mock_cluster.addresses, name="app", registry=registry, consistency="latest", wait_timeout=60
    )
    before, _ = count_barriers(registry)
    tid = mock_cluster.commit_elsewhere(b"\0" * 7 + b"\1")
    storage.sync()
    assert storage.lastTransaction() == tid
    mock_cluster.lead(0)
    # Send the query before the short wait begins. A wait that ends earlier does not spare the next transactions.
    monkeypatch.setattr(storage.cluster.barrier._latest_tid_query, "_call_soon", run_in_loop)
    monkeypatch.setattr(latest_tid, "LATEST_TID_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(latest_tid, "ELECTION_WAIT_SECONDS", 0)
    monkeypatch.setattr(latest_tid, "MAX_ELECTION_WAIT_SECONDS", 0)
    storage.sync()
    monkeypatch.setattr(latest_tid, "LATEST_TID_WAIT_SECONDS", 1e6)
    for _ in range(10):  # only the first transaction waits
        storage.sync()
    assert storage.lastTransaction() == tid
    mock_cluster.lead(2)
    wait_for(
        lambda: storage.cluster.barrier._latest_tid_query._timed_out.done,
        "the client to learn that there is a leader",
    )
    tid = mock_cluster.commit_elsewhere(b"\0" * 7 + b"\2")
    storage.sync()
    assert storage.lastTransaction() == tid
    assert count_barriers(registry) == (before + 13, 11)
    storage.close()


@pytest.mark.parametrize(
    ("cluster_id", "has_leader", "is_asking"), [("a", False, False), ("a", True, True), ("b", False, True)]
)
def test_databases_of_a_cluster_share_one_wait_for_a_leader(monkeypatch, cluster_id, has_leader, is_asking):
    """The first database's query is never answered. Its wait ends because of the timeout, not the limits."""

    def answer(result):
        result.set_result((pb.Event(read_point=pb.ReadPoint(last_tid=tid)), "node"))

    monkeypatch.setattr(latest_tid, "LATEST_TID_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(latest_tid, "ELECTION_WAIT_SECONDS", 1e6)
    tid, unanswered, table = b"t" * 8, [], ReplicaTable()
    monkeypatch.setattr(ReplicaTable, "can_reach_leader", lambda self: self is table and has_leader)
    first = LatestTidQuery(bytes, unanswered.append, lambda send: send(), ReplicaTable())
    second = LatestTidQuery(bytes, answer, lambda send: send(), table)
    assert first.fetch("a", timeout=0) == b""
    assert second.fetch(cluster_id, 60) == (tid if is_asking else b"")
    answer(*unanswered)
    assert second.fetch(cluster_id, 60) == tid


def test_a_fenced_database_does_not_make_the_others_skip_an_election(monkeypatch):
    """The fenced database's query stays unanswered, even while its cluster has a leader."""

    def answer(result):
        result.set_result((pb.Event(read_point=pb.ReadPoint(last_tid=b"t" * 8)), "node"))

    monkeypatch.setattr(latest_tid, "LATEST_TID_WAIT_SECONDS", 0.01)
    fenced = LatestTidQuery(bytes, lambda result: None, lambda send: send(), ReplicaTable(), lambda: True)
    primary = LatestTidQuery(bytes, answer, lambda send: send(), ReplicaTable())
    assert fenced.fetch("shared", timeout=0) == b""
    assert primary.fetch("shared", 60) == b"t" * 8
