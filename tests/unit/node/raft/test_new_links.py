"""On a new link, the leader relies on nothing that the peer has acknowledged before."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.tracker import PeerProgress, ProgressState
from raftstorage.node.raft.types import MessageType

from tests.unit.node.raft.one_node import deliver_message, sent_by
from tests.unit.node.raft.raft_cluster import Cluster

ACK = MessageType.APPEND_REPLY


@pytest.fixture
def raft() -> Cluster:
    """Node 1 leads term 1, and all nodes have committed four entries."""
    raft = Cluster(range(1, 4))
    raft.elect(1)
    raft.propose(1, b"a", b"b", b"c")
    raft.settle()
    return raft


def test_no_heartbeat_commits_entries_that_the_peer_has_not_confirmed(raft: Cluster) -> None:
    raft[1].tick()  # these heartbeats are still queued
    raft[1].record_new_link(2)
    raft.tick(1)
    heartbeats = [(each.to_node, each.commit) for each in sent_by(raft) if each.type is MessageType.HEARTBEAT]
    assert sorted(heartbeats) == [(2, 0), (3, 4), (3, 4)]


@pytest.mark.parametrize("links", [1, 2])
def test_an_intact_peer_needs_one_empty_probe_even_if_the_log_is_compacted(raft: Cluster, links: int) -> None:
    raft.compact(1)
    for _ in range(links):
        raft[1].record_new_link(2)
    raft.pump(1)
    assert [(each.type, each.log_index, each.entries) for each in raft.in_flight] == [(MessageType.APPEND, 4, ())]
    raft.settle()
    assert (raft[1].progress()[2].match, raft[1].take_rollbacks()) == (4, {})


def test_a_reverted_peer_is_reported_once_and_gets_the_lost_entries(raft: Cluster) -> None:
    raft[1].record_new_link(2)
    (append,) = deliver_message(raft, ACK, 2, 1, reject=True, log_index=4, hint_index=2, hint_term=1)
    assert [each.data for each in append.entries] == [b"b", b"c"]
    assert (raft[1].take_rollbacks(), raft[1].take_rollbacks()) == ({2: 4}, {})


def test_a_new_link_does_not_hide_a_stall(raft: Cluster) -> None:
    raft.propose(1, b"d")
    raft.tick(1, 3)
    raft[1].record_new_link(2)
    deliver_message(raft, ACK, 2, 1, log_index=4)
    assert raft[1].progress()[2].stalled_ticks == 3


def test_a_new_link_of_a_follower_or_to_a_stranger_sends_nothing(raft: Cluster) -> None:
    for node, peer in (2, 3), (1, 9):
        raft[node].record_new_link(peer)
        raft.pump(node)
    assert not raft.in_flight


def test_a_lost_append_is_no_rollback(raft: Cluster) -> None:
    raft.propose(1, b"d", b"e")
    sent_by(raft)
    (append,) = deliver_message(raft, ACK, 2, 1, reject=True, log_index=5, hint_index=4, hint_term=1)
    assert (append.log_index, raft[1].take_rollbacks()) == (4, {})


@pytest.mark.parametrize(("match", "state"), [(0, ProgressState.PROBE), (4, ProgressState.SNAPSHOT)])
def test_a_new_link_restarts_neither_the_first_probe_nor_a_snapshot(match: int, state: ProgressState) -> None:
    peer = PeerProgress(next=100, match=match, state=state)
    peer.forget_match(commit_index=99)
    assert (peer.next, peer.match, peer.state) == (100, 0, state)
