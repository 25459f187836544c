"""Membership changes under load: growing, shrinking, lost disks and snapshot transfers."""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raftstorage.node.engine.store.blob_files import SUFFIX
from raftstorage.node.snapshots.install import current_database
from raftstorage.ops.local import ClusterError, LocalCluster
from ZODB.utils import maxtid, z64

from tests.e2e.cluster.helpers import MIB, StableCluster, fill_database, wait_for_log_compaction
from tests.support.commits import commit_blob
from tests.support.engines import RocksEngine
from tests.support.membership import (
    SECONDS,
    add_member,
    eventually,
    membership,
    remove_member,
    roles,
    wait_for_role,
    wait_until_settled,
)


@pytest.mark.nightly
def test_one_to_five_and_back_under_load_and_kills(
    start_cluster: Callable[..., LocalCluster],
    start_writers: Callable[..., Any],
    rng: random.Random,
    pytestconfig: pytest.Config,
) -> None:
    rounds = pytestconfig.option.growth_rounds
    cluster = start_cluster(nodes=1)

    def kill_and_restart(*, leader: bool) -> None:
        """Kill the leader or a follower, and restart it."""
        leads = cluster.leader(timeout=SECONDS)
        others = [i for i in cluster.members if i != leads]
        i = leads if leader or not others else rng.choice(others)
        cluster.kill(i)
        if len(others) > 1:
            writers.more(10)  # the remaining majority keeps committing
        cluster.start(i)
        writers.more(10)

    with start_writers(4, cluster.addresses, pause=0.02) as writers:
        for round_number in range(rounds):
            writers.more(20)
            kill_and_restart(leader=True)
            add_member(cluster)
            add_member(cluster)
            kill_and_restart(leader=bool(round_number % 2 == 0))
            add_member(cluster)
            add_member(cluster)
            assert sorted(roles(cluster).values()) == ["voter"] * 5
            kill_and_restart(leader=bool(round_number % 2))
            remove_member(cluster, cluster.leader(timeout=SECONDS))
            remove_member(cluster, rng.choice(cluster.members))
            kill_and_restart(leader=True)
            remove_member(
                cluster, rng.choice([i for i in cluster.members if i != cluster.leader(timeout=SECONDS)])
            )
            remove_member(cluster, rng.choice(cluster.members))
            assert list(roles(cluster).values()) == ["voter"]
            writers.more(20)
        writers.stop()
    print(writers.check(cluster.addresses))


def test_node_that_lost_its_directory_rejoins_at_its_old_address(
    cluster: LocalCluster, start_writers: Callable[..., Any]
) -> None:
    wait_until_settled(cluster)
    lost = (cluster.leader(timeout=SECONDS) + 1) % 3
    old = cluster.node_id(lost)
    with start_writers(2, cluster.addresses) as writers:
        writers.more(20)
        cluster.lose_disk(lost)
        writers.more(20)  # the other two nodes keep committing
        eventually(lambda: not cluster.is_running(lost), "the node to exit")
        cluster.start(lost)
        wait_for_role(cluster, lost, "voter")
        new = cluster.node_id(lost)
        assert new == 4
        assert roles(cluster) == dict.fromkeys({1, 2, 3, 4} - {old}, "voter")
        assert next(m.address for m in membership(cluster).members if m.node_id == new) == cluster.address(lost)
        writers.more(20)
        # The new node is a real voter: with another node down, every commit needs it.
        other = next(i for i in range(3) if i not in (lost, cluster.leader(timeout=SECONDS)))
        cluster.kill(other)
        writers.more(20)
        cluster.start(other)
        writers.stop()
    writers.check()


# ---- snapshots -------------------------------------------------------------------------------------------


def events(samples: list[tuple[str, dict[str, str], float]], event: str) -> float:
    return sum(
        value
        for name, labels, value in samples
        if name == "raftstorage_node_snapshots_total" and labels["event"] == event
    )


def digest_of(cluster: LocalCluster, i: int) -> tuple[int, bytes]:
    """Return the applied index and the database digest of a stopped node."""
    directory = cluster.node_directory(i)
    engine = RocksEngine(directory / current_database(directory).name)
    try:
        return engine.applied_index, engine.digest()
    finally:
        engine.close()


def assert_replicas_equal(cluster: LocalCluster, wait_for: Callable[..., Any]) -> None:
    """Stop all nodes once their applied indexes are equal, and compare their databases."""

    def level() -> bool:
        return len({cluster.status(i).applied_index for i in cluster.members}) == 1

    wait_for(level, "all nodes to apply the same entries")
    leader = cluster.leader(timeout=SECONDS)
    # Stop the followers first, because a stopping leader transfers leadership, which adds an entry.
    for i in [*(i for i in cluster.members if i != leader), leader]:
        cluster.stop(i)
    found = {i: digest_of(cluster, i) for i in cluster.members}
    assert len(set(found.values())) == 1, {i: (index, digest.hex()) for i, (index, digest) in found.items()}


def test_a_follower_that_missed_the_log_installs_a_snapshot(
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    raw: Callable[..., Any],
    metrics: Callable[[str], Any],
    wait_for: Callable[..., Any],
    tmp_path: Path,
) -> None:
    """The snapshot includes blobs that are stored in log segments."""
    cluster = start_cluster(kind=StableCluster, log_keep_mib=0)
    storage = open_storage(cluster.addresses, blob_dir=tmp_path / "blobs")
    written = fill_database(storage, commit, 1)
    lagging = (cluster.leader(timeout=SECONDS) + 1) % 3
    wait_for(lambda: cluster.status(lagging).last_tid == storage.lastTransaction(), "the follower to catch up")
    last = cluster.status(lagging).last_index
    cluster.kill(lagging)
    written |= fill_database(storage, commit, 4)
    commit_blob(storage, tmp_path / "blob", secrets.token_bytes(3 * MIB))
    wait_for_log_compaction(cluster, lagging, last)
    written |= fill_database(storage, commit, 1)

    cluster.start(lagging)
    wait_for(
        lambda: events(metrics(cluster.metrics_address(lagging)), "installed") >= 1, "the snapshot to be installed"
    )
    wait_for(
        lambda: cluster.status(lagging).last_tid == storage.lastTransaction(), "the follower to catch up again"
    )
    from raftstorage.proto import storage_pb2

    session = raw(cluster.address(lagging))
    for oid, (data, tid) in written.items():
        response = session.ask(load_before=storage_pb2.LoadBefore(oid=oid, before=maxtid))
        assert (response.data, response.serial) == (data, tid)
    session.close()
    # A new node, which does not even have a membership, also receives a snapshot.
    fresh = add_member(cluster)
    page = cluster.metrics_address(fresh)
    assert wait_for(lambda: events(metrics(page), "installed"), "the new node to count its snapshot") == 1
    wait_for(lambda: cluster.status(fresh).last_tid == storage.lastTransaction(), "the new node to catch up")
    storage.close()
    assert not list(cluster.node_directory(lagging).glob("removed-*"))
    assert_replicas_equal(cluster, wait_for)
    assert all(list(cluster.node_directory(i).glob(f"db*/*{SUFFIX}")) for i in cluster.members)


@pytest.mark.timeout(600)
def test_follower_is_killed_repeatedly_during_a_snapshot_transfer(
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
) -> None:
    cluster = start_cluster(kind=StableCluster, log_keep_mib=0, snapshot_mib_per_second=4)
    storage = open_storage(cluster.addresses)
    lagging = (cluster.leader(timeout=SECONDS) + 1) % 3
    last = cluster.status(lagging).last_index
    cluster.kill(lagging)
    written = fill_database(storage, commit, 12)
    wait_for_log_compaction(cluster, lagging, last, skips_retention=True)
    directory = cluster.node_directory(lagging)
    before = current_database(directory).name

    def fetched(part: float) -> bool:
        """Return whether at least this fraction of the snapshot has been fetched."""
        transfer = cluster.status(lagging).snapshot
        return transfer.total_bytes > 0 and transfer.bytes >= part * transfer.total_bytes

    stages: list[tuple[str, Callable[[], object]]] = [
        ("fetching", lambda: (directory / "incoming").exists()),
        ("a first part", lambda: fetched(0.05)),
        ("half of it", lambda: fetched(0.5)),
        ("nearly all", lambda: fetched(0.9)),
        ("all in its folder", lambda: list(directory.glob("db-*"))),
        ("installed", lambda: current_database(directory).name != before),
    ]
    for what, is_reached in stages:
        cluster.start(lagging)

        def arrived(is_reached: Callable[[], object] = is_reached) -> object:
            try:
                return is_reached() or current_database(directory).name != before
            except ClusterError:
                return None

        wait_for(arrived, what, interval=0.002)
        cluster.kill(lagging)
        print(what, sorted(path.name for path in directory.iterdir()), current_database(directory))
    cluster.start(lagging)
    assert current_database(directory).name != before
    wait_for(lambda: cluster.status(lagging).last_tid == storage.lastTransaction(), "the follower to catch up")
    for oid, (data, tid) in written.items():
        assert storage.loadBefore(oid, maxtid) == (data, tid, None)
    storage.close()
    assert [path.name for path in directory.glob("db*") if path.is_dir()] == [current_database(directory).name]
    assert_replicas_equal(cluster, wait_for)


def test_blobs_are_committed_while_a_new_node_fetches_its_snapshot(
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    tmp_path: Path,
) -> None:
    """Clients are already connected to the new node, which has no cluster state yet."""
    cluster = start_cluster(nodes=1, log_keep_mib=0, snapshot_mib_per_second=1)
    wait_until_settled(cluster)
    storage = open_storage(cluster.addresses, blob_dir=tmp_path / "blobs")
    fill_database(storage, commit, 12)
    wait_for_log_compaction(cluster, -1, 0)
    fresh = cluster.grow()
    address = cluster.address(fresh)

    def known() -> bool:
        replica = storage.cluster._replicas.table.replicas.get(address)
        return replica is not None and replica.connected

    eventually(known, "the client to reach the new node", interval=0.01)
    for _ in range(3):
        commit_blob(storage, tmp_path / "blob", b"small")
    assert cluster.status(fresh).last_tid == z64, "the snapshot was installed before the commits"
    storage.close()
