"""A client commits nothing that is based on a transaction that only a diverged node has.

Nodes 1 and 2 are reverted to before a transaction that node 3 has. A mock partition delays node 3's exit.
"""

import shutil
from contextlib import closing, suppress
from functools import partial

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.errors import ClientDisconnected
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.membership import Change
from raftstorage.node.raft.types import MessageType
from ZODB.POSException import ConflictError

from tests.support.polling import wait_for
from tests.support.volumes import copy_volume

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3)]


@pytest.fixture
def isolated(monkeypatch):
    """Maps each node whose Raft messages are lost to the types of messages that it still receives."""
    isolated, step = {}, RaftCore.step

    def step_unless_lost(core, message):
        if message.from_node not in isolated and message.type in isolated.get(core.node_id, MessageType):
            step(core, message)

    monkeypatch.setattr(RaftCore, "step", step_unless_lost)
    monkeypatch.setattr("raftstorage.client.cluster.opening.QUORUM_TIMEOUT_SECONDS", 0.2)
    return isolated


def open_database(nodes, **options):
    return closing(ZODB.DB(ClientStorage(nodes.addresses, **options)))


def write_source(nodes, value, **options):
    with open_database(nodes, **options) as db:
        with db.transaction() as connection:
            connection.root().setdefault("source", PersistentMapping())["value"] = value
        tid = db.lastTransaction()
    wait_for(lambda: all(node.driver.engine.last_tid == tid for node in nodes.nodes.values()), "the commit")
    for node in nodes.nodes.values():
        nodes.run(node.driver.flush())


def revert_majority(nodes, tmp_path, stop_third=None, **options):
    """Leave all nodes stopped. The source's value is "discarded" on node 3, and "kept" on the others.

    If `stop_third` is given, it is called instead of stopping node 3.
    """
    write_source(nodes, "kept", **options)
    copies = {nodes.options[number].directory: tmp_path / f"copy-{number}" for number in (1, 2)}
    nodes.call(lambda: [copy_volume(*each) for each in copies.items()])
    write_source(nodes, "discarded")
    (stop_third or partial(nodes.stop, 3))()
    for number in (2, 1):
        nodes.stop(number)
    for directory, copy in copies.items():
        shutil.rmtree(directory)
        copy_volume(copy, directory)


def demote_third(nodes):
    if nodes.wait_for_leader() == 3:
        nodes.run(nodes.nodes[3].driver.transfer_leader(1))
    leader = nodes.nodes[nodes.wait_for_leader()].driver
    nodes.call(lambda: leader.propose_membership(Change(demote=frozenset({3}))))
    wait_for(lambda: all(3 not in voters for voters in leader.quorum_voter_sets()), "the demotion")


def copy_source(db):
    """Commit a copy of the source's value, and return the value, or None after a retryable error."""
    with suppress(ConflictError, ClientDisconnected):
        with db.transaction() as connection:
            value = connection.root()["copy"] = connection.root()["source"]["value"]
        return value
    return None


def find_replica(db, nodes, number):
    return db.storage.cluster.table.replicas[nodes.members[number]]


@pytest.mark.parametrize("client", ["running", "new", "cache file"])
@pytest.mark.parametrize("leader", ["not elected", "unknown to node 3", "known to node 3"])
@pytest.mark.parametrize("diverged_node", ["stops", "keeps running"])
def test_a_discarded_transaction_does_not_reach_a_commit(isolated, nodes, tmp_path, client, leader, diverged_node):
    options = {"cache_path": tmp_path / "cache"} if client == "cache file" else {}
    revert_majority(nodes, tmp_path, **options)
    isolated[3] = [MessageType.HEARTBEAT] if leader == "known to node 3" else []
    if leader == "not elected":
        isolated[2] = []
    for number in (1, 2):
        nodes.start(number)
    if leader != "not elected":
        nodes.wait_for_leader()

    def start_diverged_node():
        nodes.start(3)
        wait_for(lambda: leader != "known to node 3" or nodes.nodes[3].driver.leader, "a heartbeat")

    if client != "running":
        start_diverged_node()
    with open_database(nodes, consistency="snapshot", **options) as db:
        if client == "running":
            start_diverged_node()
        third, discarded = find_replica(db, nodes, 3), nodes.nodes[3].driver.engine.last_tid
        wait_for(lambda: db.lastTransaction() == discarded or "has not confirmed" in third.last_error, "node 3")
        with db.transaction() as connection:
            cached = connection.root()["source"]["value"]
        if client == "running" and leader != "not elected":
            assert (cached, copy_source(db)) == ("kept", "kept"), "node 3 must not disturb the leader's clients"
        isolated.pop(2, None)
        if diverged_node == "stops":
            nodes.stop(3)
        assert wait_for(lambda: copy_source(db), "a commit") == "kept"


@pytest.mark.parametrize("first", ["node 3", "the majority"])
def test_a_client_from_before_the_restore_leaves_a_diverged_node_that_keeps_running(
    isolated, nodes, tmp_path, first
):
    with open_database(nodes, consistency="snapshot") as db:
        revert_majority(nodes, tmp_path)
        isolated[3] = []
        for number in (3, 1, 2) if first == "node 3" else (1, 2, 3):
            nodes.start(number)
            if number == 3 and first == "node 3":
                wait_for(lambda: find_replica(db, nodes, 3).connected, "node 3")
                with db.transaction() as connection:
                    assert connection.root()["source"]["value"] == "discarded"
        assert wait_for(lambda: copy_source(db), "a commit") == "kept"


@pytest.mark.parametrize("client", ["new", "cache file"])
@pytest.mark.parametrize("leader", ["not elected", "elected"])
@pytest.mark.parametrize("role", ["voter", "read replica"])
def test_a_diverged_node_that_was_only_cut_off_gets_no_transaction_into_a_commit(
    isolated, nodes, tmp_path, client, leader, role
):
    def start_majority():
        for number in (1, 2):
            nodes.start(number)
        wait_for(lambda: any(nodes.nodes[number].driver.is_ready_leader for number in (1, 2)), "a leader")

    options = {"cache_path": tmp_path / "cache"} if client == "cache file" else {}
    driver = nodes.nodes[3].driver
    if role == "read replica":
        demote_third(nodes)
    revert_majority(nodes, tmp_path, partial(isolated.update, {3: []}), **options)
    wait_for(lambda: not (driver.leader and driver.is_log_confirmed), "node 3's election timeout")
    if leader == "elected":
        start_majority()
    with open_database(nodes, consistency="snapshot", **options) as db:
        third, discarded = find_replica(db, nodes, 3), nodes.nodes[3].driver.engine.last_tid
        wait_for(lambda: db.lastTransaction() == discarded or "has not confirmed" in third.last_error, "node 3")
        if leader == "not elected":
            start_majority()
        assert wait_for(lambda: copy_source(db), "a commit") == "kept"


def test_a_new_client_prefers_the_leaders_read_point_to_an_unconfirmed_node(
    isolated, nodes, tmp_path, monkeypatch
):
    def read_once_connected(cluster, timeout):
        wait_for(lambda: len(cluster.table.connected()) == 3, "all nodes")
        return read_point(cluster)

    revert_majority(nodes, tmp_path)
    isolated[3] = []
    for number in nodes.members:
        nodes.start(number)
    nodes.wait_for_leader()
    read_point = Cluster.read_point
    monkeypatch.setattr(Cluster, "read_point", read_once_connected)
    with open_database(nodes, consistency="snapshot") as db:
        assert db.lastTransaction() < nodes.nodes[3].driver.engine.last_tid
        wait_for(lambda: "has not confirmed" in find_replica(db, nodes, 3).last_error, "node 3's refusal")
        assert copy_source(db) == "kept"


def test_a_restarted_node_without_a_leader_still_serves_its_latest_transaction(isolated, nodes):
    write_source(nodes, "old")
    nodes.stop(1)
    write_source(nodes, "new")
    nodes.stop(2)
    nodes.stop(3)
    isolated[1] = []
    nodes.start(1)
    with open_database(nodes, consistency="snapshot") as db:
        nodes.start(3)
        wait_for(lambda: db.lastTransaction() == nodes.nodes[3].driver.engine.last_tid, "node 3")
        with db.transaction() as connection:
            value = connection.root()["copy"] = connection.root()["source"]["value"]
            isolated.clear()
        assert value == "new"


def test_a_restarted_follower_is_confirmed_while_idle_and_announces_it_with_the_next_commit(isolated, nodes):
    write_source(nodes, "kept")
    follower = nodes.wait_for_leader() % 3 + 1
    nodes.stop(follower)
    isolated[follower] = [MessageType.HEARTBEAT]
    nodes.start(follower)
    driver = nodes.nodes[follower].driver
    wait_for(lambda: driver.leader, "a heartbeat")
    with open_database(nodes) as db:
        replica = find_replica(db, nodes, follower)
        wait_for(lambda: replica.connected, "the follower")
        assert replica.report.is_unconfirmed
        isolated.clear()
        wait_for(lambda: driver.is_log_confirmed, "the leader's probe")
        assert copy_source(db) == "kept"
        wait_for(lambda: replica.applied_tid == db.lastTransaction(), "the commit")
        assert not replica.report.is_unconfirmed


def test_a_read_replica_is_unconfirmed_only_from_a_partition_until_the_next_commit(isolated, nodes):
    demote_third(nodes)
    write_source(nodes, "kept")
    driver = nodes.nodes[3].driver
    isolated[3] = []
    wait_for(lambda: not driver.is_log_confirmed, "the replica's election timeout")
    with open_database(nodes) as db:
        replica = find_replica(db, nodes, 3)
        wait_for(lambda: replica.connected, "the replica")
        assert replica.report.is_unconfirmed
        isolated.clear()
        assert copy_source(db) == "kept"
        wait_for(lambda: replica.applied_tid == db.lastTransaction(), "the commit")
        assert (replica.report.is_unconfirmed, replica.last_error) == (False, "")
