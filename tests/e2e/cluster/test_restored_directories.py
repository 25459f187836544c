"""Nodes are restored from copies of their directories while applications keep running."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.storage.errors import ClientDisconnected
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.settings.upkeep import NO_FORMER_PEERS_VARIABLE
from ZODB.POSException import ReadConflictError

from tests.support.commands import ForkedCluster
from tests.support.membership import SECONDS, ServeProcess, add_member, eventually, wait_until_settled


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with ForkedCluster(nodes=3, directory=tmp_path / "cluster") as running:
        wait_until_settled(running)
        yield running


def copy(cluster: LocalCluster, i: int) -> None:
    shutil.copytree(cluster.node_directory(i), backup(cluster, i))


def put_back(cluster: LocalCluster, i: int) -> None:
    shutil.rmtree(cluster.node_directory(i))
    backup(cluster, i).rename(cluster.node_directory(i))


def backup(cluster: LocalCluster, i: int) -> Path:
    return cluster.directory / f"backup-{i}"


def write(db: ZODB.DB, **values: int) -> None:
    def store() -> bool:
        with db.transaction() as connection:
            connection.root().update(values)
        return True

    eventually(store, "a commit")


def read(db: ZODB.DB) -> dict[str, int]:
    with db.transaction() as connection:
        return dict(connection.root())


def started(cluster: LocalCluster) -> pb.StatusReply:
    """Start all nodes, and return the leader's status."""
    cluster.start_all()
    return cluster.status(cluster.leader(SECONDS))


def test_application_continues_after_all_nodes_are_rolled_back(
    cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """The application must not keep reading rolled-back data from its cache, or write it into new records."""
    caplog.set_level(logging.WARNING, "raftstorage")
    db = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS))
    write(db, nails=100)
    before = cluster.status(cluster.leader(SECONDS)).timeline_id
    cluster.stop_all()
    for i in range(3):
        copy(cluster, i)
    started(cluster)
    write(db, nails=7, screws=1)
    begun = db.open()
    assert dict(begun.root()) == {"nails": 7, "screws": 1}
    cluster.stop_all()
    for i in range(3):
        put_back(cluster, i)
    started(cluster)

    other = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS, consistency="linearizable"))
    write(other, bolts=3)
    begun.root()["report"] = begun.root()["nails"]
    with pytest.raises(ReadConflictError, match="rolled back"):
        begun.transaction_manager.commit()
    begun.transaction_manager.abort()
    begun.close()
    eventually(lambda: read(db) == {"nails": 100, "bolts": 3}, "the application to see the restored state")
    write(db, nails=99)
    assert read(other) == {"nails": 99, "bolts": 3}
    assert "the cluster was rolled back" in caplog.text

    def named() -> pb.StatusReply | None:
        status = cluster.status(cluster.leader(SECONDS))
        return status if status.timeline_id != before else None

    assert before in eventually(named, "a new timeline id").past_timeline_ids
    write(db, nails=98)  # the new timeline id does not disconnect clients
    assert read(other)["nails"] == 98

    def has_one_history() -> bool:
        first, *others = (cluster.status(i).applied_history for i in range(3))
        return bool(first.digest) and others == [first, first]

    eventually(has_one_history, "all nodes to report the same applied history")
    for each in (db, other):
        each.close()


def test_copies_taken_at_different_times(cluster: LocalCluster) -> None:
    """A node whose log has diverged from the others must exit instead of serving a different history."""
    db = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS))
    write(db, first=1)
    for i in range(3):
        if i == 2:
            for number in range(20):
                write(db, late=number)
        assert cluster.stop(i) == 0
        copy(cluster, i)
        cluster.start(i)
        cluster.wait_ready()
    write(db, lost=1)
    db.close()
    cluster.stop_all()
    for i in range(3):
        put_back(cluster, i)
    cluster.start(0)
    cluster.start(1)
    db = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS))
    write(db, new=1)
    latest_node = ServeProcess(cluster.node_directory(2), *cluster.command(2)[5:], founds=True)
    with latest_node:
        status, output = latest_node.wait_for_exit()
    assert status == 5
    assert "has diverged from the cluster" in output
    assert "Keep the old directory until you are sure that its data is not needed" in output
    assert read(db) == {"first": 1, "new": 1}
    db.close()


def test_a_copy_from_before_the_cluster_grew(tmp_path: Path) -> None:
    """The old copy is its own majority, so it could otherwise serve alongside the real cluster."""
    with ForkedCluster(nodes=1, directory=tmp_path / "one") as cluster:
        db = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS))
        write(db, first=1)
        assert cluster.stop(0) == 0
        copy(cluster, 0)
        cluster.start(0)
        for _ in range(2):
            add_member(cluster)
        write(db, second=2)
        db.close()
        assert cluster.stop(0) == 0
        put_back(cluster, 0)
        with ServeProcess(cluster.node_directory(0), *cluster.command(0)[5:], founds=True) as old:
            status, output = old.wait_for_exit()
        assert status == 5
        assert "older copy" in output
        rest = ZODB.DB(ClientStorage(f"{cluster.address(1)},{cluster.address(2)}", wait_timeout=SECONDS))
        write(rest, third=3)
        assert read(rest) == {"first": 1, "second": 2, "third": 3}
        rest.close()


def test_another_database_at_the_same_addresses(tmp_path: Path) -> None:
    """With the chart, a new database has the same cluster id, which is derived from the release name."""
    with ForkedCluster(nodes=1, directory=tmp_path / "one") as cluster:
        wait_until_settled(cluster)
        db = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=5))
        write(db, nails=100)
        assert cluster.stop(0) == 0
        shutil.rmtree(cluster.node_directory(0))
        cluster.start(0)
        wait_until_settled(cluster)
        other = ZODB.DB(ClientStorage(cluster.addresses, wait_timeout=SECONDS))
        write(other, bolts=1)
        with pytest.raises(ClientDisconnected, match="a different timeline"):
            write(db, nails=99)
        assert read(other) == {"bolts": 1}
        for each in (db, other):
            each.close()


def test_applications_do_not_follow_a_member_that_was_started_alone(
    cluster: LocalCluster, tmp_path: Path, open_storage: Callable[..., ClientStorage]
) -> None:
    """The member's address now has an unrelated database. A new database would exit, as the next test shows."""
    ZODB.DB(ClientStorage(f"embedded:{tmp_path / 'other'}")).close()
    db = ZODB.DB(ClientStorage(cluster.addresses))
    write(db, x=1)
    latest = db.lastTransaction()
    db.close()
    cluster.kill(0)
    with ServeProcess(tmp_path / "other", "--listen", cluster.address(0)) as other_node:
        other_node.wait_until_ready()
        for _ in range(10):
            assert open_storage(cluster.addresses).lastTransaction() == latest
        for voter in (1, 2):
            cluster.kill(voter)
        # A client of the single node may list addresses of nodes that do not run yet.
        assert open_storage(cluster.addresses).lastTransaction() < latest


@pytest.mark.parametrize("has_commit", [False, True])
def test_a_first_node_without_its_directory_exits_once_its_cluster_calls(tmp_path: Path, has_commit: bool) -> None:
    with ForkedCluster(nodes=1, directory=tmp_path / "one") as cluster:
        add_member(cluster)
        assert cluster.stop(0) == 0
        cluster.pause(1)
        with ServeProcess(tmp_path / "empty", "--listen", cluster.address(0)) as empty:
            ClientStorage(cluster.address(0), wait_timeout=SECONDS).close()
            if has_commit:
                ZODB.DB(ClientStorage(cluster.address(0), wait_timeout=SECONDS)).close()
            cluster.resume(1)
            status, output = empty.wait_for_exit()
        assert status == 5 and "another cluster expects its member" in output
        # A supervisor such as Docker restarts the node, although a client may have created a root by now.
        with ServeProcess(tmp_path / "empty", "--listen", cluster.address(0)) as restarted:
            status, output = restarted.wait_for_exit()
        assert status == 5 and "another cluster expects its member" in output
        cluster.kill(1)  # the message's way out
        with ServeProcess(tmp_path / "empty", "--listen", cluster.address(0)):
            ZODB.DB(ClientStorage(cluster.address(0), wait_timeout=SECONDS)).close()


@pytest.mark.parametrize("how", ["--alone", "--member"])
def test_a_first_node_without_its_directory_admits_no_client_before_its_cluster_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    with ForkedCluster(nodes=1, directory=tmp_path / "one") as cluster:
        add_member(cluster)
        assert cluster.stop(0) == 0
        cluster.pause(1)
        monkeypatch.delenv(NO_FORMER_PEERS_VARIABLE)
        arguments = cluster.command(0)[5:] if how == "--member" else ["--listen", cluster.address(0)]
        with ServeProcess(tmp_path / "empty", *arguments, founds=how == "--member") as empty:
            empty.wait_until_ready()
            with pytest.raises(ClientDisconnected):
                ClientStorage(cluster.address(0), wait_timeout=0.3)
            cluster.resume(1)
            assert empty.wait_for_exit()[0] == 5


def test_a_sole_initial_member_without_its_directory_exits_once_its_cluster_calls(tmp_path: Path) -> None:
    """With `--member`, the new cluster has the same id as the real cluster, and only another timeline."""
    with ForkedCluster(nodes=1, directory=tmp_path / "one") as cluster:
        add_member(cluster)
        assert cluster.stop(0) == 0
        with ServeProcess(tmp_path / "empty", *cluster.command(0)[5:], founds=True) as empty:
            status, output = empty.wait_for_exit()
        assert status == 5 and "another cluster expects its member" in output
