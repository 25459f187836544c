"""Health means progress: a table of cluster states, with the health and the advice for each."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.proto import admin_pb2 as pb

TIMED_OUT, REFUSED = "DEADLINE_EXCEEDED: Deadline Exceeded", "UNAVAILABLE: Connection refused"


def node(
    number: int, leader: int = 1, cut: tuple[int, ...] = (), stalled: tuple[int, ...] = (), **fields: Any
) -> NodeStatus:
    """Return the status of one of three voters. It has no connection to `cut`, and sees `stalled` as stalled."""
    role = "leader" if number == leader else "follower"
    reply = pb.StatusReply(node_id=number, role=role, leader_id=leader, term=5, **fields)
    for peer in {1, 2, 3} - {number}:
        stall = 30 * (peer in stalled)
        reply.peers.add(node_id=peer, address=f"n{peer}:1", connected=peer not in cut, stall_seconds=stall)
    return NodeStatus(f"n{number}:1", reply)


def silent(number: int, error: str = TIMED_OUT) -> NodeStatus:
    return NodeStatus(f"n{number}:1", None, error, has_exited=error == REFUSED)


def hung(number: int, leader: int = 1) -> NodeStatus:
    return node(number, leader, disk_stall_seconds=30)


REJECTS = replace(silent(1, "UNAUTHENTICATED: the node rejected this certificate"), denied=True)
#: Every node is running in these states. Each row has the statuses, the health, and a part of the findings.
RUNNING = {
    "a short stall": ([node(1, uncommitted_seconds=9), node(2, disk_stall_seconds=4), node(3)], "healthy", ""),
    "old entries on a follower": ([node(1), node(2, uncommitted_seconds=60), node(3)], "healthy", ""),
    "one hung disk": ([node(1), hung(2), node(3)], "degraded", "Commits stop if another voter fails"),
    "an old node's hung disk": ([node(1, stalled=(2,)), node(2), node(3)], "degraded", "stored no new entry"),
    "two hung disks": ([node(1), hung(2), hung(3)], "unavailable", "check the disk of node 2, 3"),
    "two hung disks, seen by the leader": ([node(1, stalled=(2, 3))], "unavailable", "has no quorum"),
    "hung disks, no leader": ([node(1, 0), hung(2, 0), hung(3, 0)], "unavailable", "check the disk of node 2, 3"),
    "a hung disk and a cut": ([node(1, cut=(3,)), hung(2), node(3, 0, (1,))], "unavailable", "has no quorum"),
    "a waiting write": ([node(1, uncommitted_seconds=10), node(2), node(3)], "unavailable", "waiting for 10 s"),
    "no disk space": ([node(1, is_out_of_space=True), node(2), node(3)], "unavailable", "lack of disk space"),
    "a cut": ([node(1, cut=(3,)), node(2, cut=(3,)), node(3, 0, (1, 2))], "degraded", "it is running"),
    "a cut, also from here": ([node(1, cut=(3,)), node(2), silent(3)], "degraded", "another node is connected"),
    "all cut": ([node(n, 0, (1, 2, 3)) for n in (1, 2, 3)], "unavailable", "check the network between them"),
    "the leader is cut from here": ([silent(1), node(2), node(3)], "degraded", "connected to the cluster"),
    "the same, with a hung disk": ([silent(1), hung(2), node(3)], "unavailable", "connected to the cluster"),
    "the leader rejects us": ([REJECTS, node(2), node(3)], "degraded", "check this node's clock"),
    "the leader has stepped down": ([node(1, 0), node(2), node(3, 0)], "unavailable", "has stopped leading"),
}


@pytest.mark.parametrize("state", RUNNING)
def test_health_follows_progress_and_no_running_node_is_to_be_started(state: str) -> None:
    statuses, health, expected = RUNNING[state]
    findings = diagnose(statuses)
    assert assess_health(statuses) == health
    assert expected in "\n".join(map(str, findings))
    assert not [each for each in findings if "start" in each.advice or "empty directory" in each.advice]


def test_a_leader_that_has_exited_does_not_count_while_its_followers_still_name_it() -> None:
    statuses = [silent(1, REFUSED), node(2), node(3)]
    assert assess_health(statuses) == "unavailable"
    assert "start it" in diagnose(statuses)[-1].advice


def test_silence_alone_is_no_reason_to_start_a_node() -> None:
    (finding,) = diagnose([node(1, cut=(3,)), node(2, cut=(3,)), silent(3)])
    assert finding.advice.startswith("check its machine and the network")
