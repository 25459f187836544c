"""Reads are balanced across replicas, and continue at a session's snapshot without a leader or quorum."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientDisconnected
from raftstorage.client.routing import balancer
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid
from ZODB.utils import maxtid, p64, z64

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


def loads_served(samples: list[tuple[str, dict[str, str], float]]) -> float:
    """Return the number of successful loads from a node's metrics."""
    return sum(
        value
        for name, labels, value in samples
        if name == "raftstorage_node_loads_total" and labels["result"] == "ok"
    )


def test_replicas_share_the_reads(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    metrics: Callable[[str], Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(balancer, "SLOW_MARGIN_SECONDS", math.inf)  # on a busy host, any replica can seem slow
    writer = open_storage(cluster.addresses)
    oids = [writer.new_oid() for _ in range(600)]
    tid = commit(writer, {oid: (z64, b"data of " + oid) for oid in oids})
    wait_for(lambda: all(cluster.status(i).last_tid == tid for i in range(3)), "every replica to apply the commit")

    before = [loads_served(metrics(cluster.metrics_address(i))) for i in range(3)]
    readers = [open_storage(cluster.addresses, warm_start=False) for _ in range(4)]
    wait_for(lambda: not any(each.cluster.describe_unreachable() for each in readers), "the streams to all nodes")
    for n, oid in enumerate(oids):
        assert readers[n % 4].loadBefore(oid, maxtid) == (b"data of " + oid, tid, None)
    shares = [loads_served(metrics(cluster.metrics_address(i))) - before[i] for i in range(3)]

    assert sum(shares) >= 600
    assert min(shares) >= 60


def test_a_connection_reads_its_snapshot_from_the_last_replica(
    cluster: LocalCluster, open_storage: Callable[..., Any], wait_for: Callable[..., Any]
) -> None:
    db = ZODB.DB(open_storage(cluster.addresses, cache_size=0))  # every load must reach a replica
    with db.transaction() as connection:
        for n in range(60):
            connection.root()[n] = PersistentMapping(value=f"old {n}")
    manager = transaction.TransactionManager()
    reader = db.open(manager)
    reader.cacheMinimize()
    root = reader.root()
    assert root[0]["value"] == "old 0"  # fixes the snapshot; objects 1 to 59 are not loaded yet

    with ZODB.DB(open_storage(cluster.addresses)).transaction() as connection:
        for n in range(60):
            connection.root()[n]["value"] = f"new {n}"
        tid_source = connection
    latest = tid_source.db().lastTransaction()
    wait_for(lambda: all(cluster.status(i).last_tid == latest for i in range(3)), "every replica to be up to date")

    leader = cluster.leader(timeout=30)
    survivor = next(i for i in range(3) if i != leader)
    for n in range(1, 20):
        assert root[n]["value"] == f"old {n}"
    cluster.kill(leader)
    for n in range(20, 40):
        assert root[n]["value"] == f"old {n}"
    cluster.kill(next(i for i in range(3) if i not in (leader, survivor)))
    for n in range(40, 60):
        assert root[n]["value"] == f"old {n}"
    manager.abort()

    # Once the quorum is back, the new values are visible.
    for i in range(3):
        if i != survivor:
            cluster.start(i)
    cluster.leader(timeout=30)
    db.storage.sync()
    manager.begin()
    assert [root[n]["value"] for n in range(60)] == [f"new {n}" for n in range(60)]
    db.close()


def test_lagging_last_replica_serves_unchanged_objects(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
) -> None:
    writer = open_storage(cluster.addresses)
    changed, *others = oids = [writer.new_oid() for _ in range(5)]
    old = commit(writer, dict.fromkeys(oids, (z64, b"old")))
    wait_for(lambda: all(cluster.status(i).last_tid == old for i in range(3)), "every replica to apply the commit")
    reader = open_storage(cluster.addresses, wait_timeout=2)
    survivor = (cluster.leader(timeout=30) + 1) % 3
    cluster.stop(survivor)
    new = commit(writer, {changed: (old, b"new")})
    wait_for(lambda: reader.lastTransaction() == new, "the reader to receive the invalidation")
    for i in {0, 1, 2} - {survivor}:
        cluster.kill(i)
    cluster.start(survivor)
    wait_for(
        lambda: cluster.address(survivor) not in reader.cluster.describe_unreachable(),
        "the reader to reach the node",
    )

    reader.prefetch(others, next_tid(new))
    assert not reader._loader.read_ahead.expected, "loads would wait for a prefetch that no node can answer"
    assert [reader.load(oid) for oid in others] == [(b"old", old)] * 4
    assert reader.loadBefore(changed, next_tid(old))[:2] == (b"old", old)
    with pytest.raises(ClientDisconnected, match=f"has not applied transaction {new.hex()}"):
        reader.load(changed)


def test_every_replica_serves_a_sessions_own_writes(
    cluster: LocalCluster, open_storage: Callable[..., Any], commit: Callable[..., bytes], raw: Callable[..., Any]
) -> None:
    """A replica that has not applied the requested tid waits or responds LAGGING. It never returns older data."""
    storage = open_storage(cluster.addresses)
    sessions = [raw(cluster.address(i)) for i in range(3)]
    oid = storage.new_oid()
    serial = z64
    for n in range(100):
        serial = commit(storage, {oid: (serial, p64(n))})
        for session in sessions:
            record = session.ask(load_before=pb.LoadBefore(oid=oid, before=maxtid, at_least=serial))
            if isinstance(record, pb.Failure):
                assert record.reason == pb.LAGGING
            else:
                assert (record.data, record.serial) == (p64(n), serial)


def test_reads_own_writes_with_a_lagging_follower(
    cluster: LocalCluster, open_storage: Callable[..., Any], commit: Callable[..., bytes]
) -> None:
    storage = open_storage(cluster.addresses)
    oid = storage.new_oid()
    serial = commit(storage, {oid: (z64, p64(0))})
    follower = next(i for i in range(3) if i != cluster.leader(timeout=30))
    for n in range(1, 41):
        if n % 10 == 1:
            cluster.pause(follower)
        serial = commit(storage, {oid: (serial, p64(n))})
        if n % 10 == 5:
            cluster.resume(follower)  # the follower now lags, and starts to catch up
        assert storage.loadBefore(oid, maxtid) == (p64(n), serial, None)
