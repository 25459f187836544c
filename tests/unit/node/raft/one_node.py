"""Helpers for testing one node in isolation: its disk, its incoming messages and its replies."""

from __future__ import annotations

from typing import Any

from raftstorage.node.raft.types import Entry, EntryKind, HardState, Message, MessageType, Role

from tests.support.memory_log import MemoryLog
from tests.unit.node.raft.raft_cluster import Cluster

ELECTION = 10  # the default Config.election_ticks, which is node 1's timeout in the harness


def disk(*terms: int, term: int = 0, vote: int = 0) -> MemoryLog:
    """Return a disk with one command for each of the given terms."""
    entries = [Entry(each, index, EntryKind.COMMAND, b"%d" % index) for index, each in enumerate(terms, 1)]
    return MemoryLog(entries, HardState(max(term, *terms, 0), vote))


def sent_by(cluster: Cluster, node: int = 1) -> list[Message]:
    """Complete the node's writes, and return its outgoing messages without delivering them."""
    while cluster.nodes[node].writes:
        cluster.write(node)
    found = [message for message in cluster.in_flight if message.from_node == node]
    cluster.drop(lambda message: message.from_node == node)
    return found


def deliver_message(
    cluster: Cluster, kind: MessageType, sender: int, term: int, to: int = 1, **fields: Any
) -> list[Message]:
    """Deliver a message to a node, and return the messages that it sends in response."""
    sent_by(cluster, to)
    cluster.step(Message(kind, sender, to, term, **fields))
    return sent_by(cluster, to)


def role(cluster: Cluster, node: int = 1) -> Role:
    return cluster[node].role


def make_candidate(cluster: Cluster) -> None:
    """Node 1 gets the pre-votes of all others, and asks for their votes."""
    cluster.time_out(1)
    for node in cluster.nodes:
        if role(cluster) is Role.PRE_CANDIDATE and node != 1:
            deliver_message(cluster, MessageType.PRE_VOTE_REPLY, node, cluster[1].term + 1)


def in_role(target_role: Role, term: int) -> Cluster:
    """Return three voters, with node 1 in the given role and term, and discard the messages in flight."""
    begins = term - 1 if target_role in (Role.CANDIDATE, Role.LEADER) else term
    cluster = Cluster(logs={1: disk(term=begins)})
    if target_role is Role.PRE_CANDIDATE:
        cluster.time_out(1)
    elif target_role is not Role.FOLLOWER:
        make_candidate(cluster)
    if target_role is Role.LEADER:
        deliver_message(cluster, MessageType.VOTE_REPLY, 2, term)
    sent_by(cluster)
    assert (role(cluster), cluster[1].term) == (target_role, term)
    return cluster
