"""On a new link, the leader relies on nothing that the peer has acknowledged before."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.types import MessageType

from tests.unit.node.raft.one_node import deliver_message, sent_by
from tests.unit.node.raft.raft_cluster import Cluster

ACK = MessageType.APPEND_REPLY


@pytest.fixture
def cluster() -> Cluster:
    """Node 1 leads term 1, and all nodes have committed four entries."""
    cluster = Cluster(range(1, 4))
    cluster.elect(1)
    cluster.propose(1, b"a", b"b", b"c")
    cluster.settle()
    return cluster


def test_no_heartbeat_commits_entries_that_the_peer_has_not_confirmed(cluster: Cluster) -> None:
    cluster[1].tick()  # these heartbeats are still queued
    cluster[1].record_new_link(2)
    cluster.tick(1)
    heartbeats = [(each.to_node, each.commit) for each in sent_by(cluster) if each.type is MessageType.HEARTBEAT]
    assert sorted(heartbeats) == [(2, 0), (3, 4), (3, 4)]


@pytest.mark.parametrize("links", [1, 2])
def test_an_intact_peer_needs_one_empty_probe_even_if_the_log_is_compacted(cluster: Cluster, links: int) -> None:
    cluster.compact(1)
    for _ in range(links):
        cluster[1].record_new_link(2)
    cluster.pump(1)
    assert [(each.type, each.log_index, each.entries) for each in cluster.in_flight] == [
        (MessageType.APPEND, 4, ())
    ]
    cluster.settle()
    assert (cluster[1].progress()[2].match, cluster[1].take_rollbacks()) == (4, {})


def test_a_reverted_peer_is_reported_once_and_gets_the_lost_entries(cluster: Cluster) -> None:
    cluster[1].record_new_link(2)
    (append,) = deliver_message(cluster, ACK, 2, 1, reject=True, log_index=4, hint_index=2, hint_term=1)
    assert [each.data for each in append.entries] == [b"b", b"c"]
    assert (cluster[1].take_rollbacks(), cluster[1].take_rollbacks()) == ({2: 4}, {})


def test_a_new_link_does_not_hide_a_stall(cluster: Cluster) -> None:
    cluster.propose(1, b"d")
    cluster.tick(1, 3)
    cluster[1].record_new_link(2)
    deliver_message(cluster, ACK, 2, 1, log_index=4)
    assert cluster[1].progress()[2].stalled_ticks == 3
