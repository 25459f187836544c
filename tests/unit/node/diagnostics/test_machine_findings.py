"""What `status` says about voters that are too few or share a machine, and about a pod whose machine is gone."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.notices import list_notices
from raftstorage.node.diagnostics.status import NodeStatus, has_quorum
from raftstorage.node.service.admin.cluster_monitor import _redact
from raftstorage.proto.admin_pb2 import Installation, StatusReply


def cluster(voters: str, replicas: str = "", release: str = "db/demo") -> list[NodeStatus]:
    """Return a healthy cluster. Each letter is a node's machine. "?" has none, and "-" is an older node."""
    machines = dict(enumerate(voters + replicas, 1))
    statuses = []
    for number, machine in machines.items():
        role = "leader" if number == 1 else "follower" if number <= len(voters) else "learner"
        installation = None if machine == "-" else Installation(helm_release=release, machine=machine.strip("?"))
        reply = StatusReply(node_id=number, role=role, leader_id=1, term=5, installation=installation)
        for peer in sorted(machines.keys() - {number}):
            member_role = "voter" if peer <= len(voters) else "learner"
            reply.peers.add(node_id=peer, address=f"n{peer}:1", connected=True, member_role=member_role)
        statuses.append(NodeStatus(f"n{number}:1", reply))
    return statuses


def lose(statuses: list[NodeStatus], numbers: set[int], error: str = "DEADLINE_EXCEEDED") -> list[NodeStatus]:
    """Return the statuses after the nodes `numbers` have failed, and the others have noticed."""
    for status in statuses:
        for peer in status.reply.peers:
            peer.connected = peer.node_id not in numbers
    lost = {"reply": None, "error": error, "has_exited": "refused" in error}
    return [replace(each, **lost) if each.reply.node_id in numbers else each for each in statuses]


@pytest.mark.parametrize(
    ("voters", "replicas", "reported"),
    [
        ("a", "aa", ""),
        ("aa", "a", ""),
        ("abc", "aaaa", ""),
        ("aba", "bcde", "a"),
        ("aaa", "", "a"),
        ("???", "", ""),
        ("---", "", ""),
        ("a??", "a", ""),
        ("-aa", "", "a"),
        ("aabb", "", "ab"),
        ("aabbc", "", ""),
        ("aaa?-", "", "a"),
    ],
)
def test_a_shared_machine_is_advice_for_a_healthy_cluster(voters: str, replicas: str, reported: str) -> None:
    statuses = cluster(voters, replicas)
    assert [finding.text.split()[2] for finding in diagnose(statuses)] == list(reported)
    assert assess_health(statuses) == "healthy"


@pytest.mark.parametrize(("count", "shared"), [(count, n) for count in range(3, 8) for n in range(1, count)])
def test_a_machine_is_reported_exactly_if_its_loss_ends_the_quorum(count: int, shared: int) -> None:
    voters = "bcdefg"[: count - shared] + "a" * shared
    survives = has_quorum(lose(cluster(voters), set(range(count - shared + 1, count + 1))))
    assert bool(diagnose(cluster(voters))) != survives


def test_only_distinct_voters_of_this_cluster_count() -> None:
    statuses, (_, foreign, _, removed) = cluster("abc"), cluster("aaaa")
    foreign.reply.cluster_id = "another"
    for extra in (replace(statuses[0], address="localhost:1"), foreign, removed):
        assert "the machine" not in str(diagnose([*statuses, extra]))


@pytest.mark.parametrize(("release", "advice"), [("db/demo", "separateMachines"), ("", "move voters")])
def test_the_finding_names_the_machine_and_its_voters(release: str, advice: str) -> None:
    (finding,) = diagnose(cluster("aba", release=release))
    assert finding.text == "the machine a holds 2 of 3 voters (nodes 1, 3), so its loss would stop writes"
    assert advice in finding.advice


def test_the_public_console_reports_a_shared_machine_without_its_name() -> None:
    (finding,) = diagnose([_redact(each) for each in cluster("XYX")])
    assert "2 of 3 voters" in finding.text and "X" not in finding.text


@pytest.mark.parametrize(
    "error",
    ["DEADLINE_EXCEEDED: no response", "UNAVAILABLE: errors resolving n3:1", "UNAVAILABLE: connection refused"],
    ids=["dead machine", "pending pod", "exited process"],
)
def test_a_pod_that_is_down_gets_the_charts_repair(error: str) -> None:
    (finding,) = diagnose(lose(cluster("abc"), {3}, error))
    assert all(
        each in finding.advice for each in ("kubectl get pods", "Replace a dead machine", "Replace a volume")
    )

    # Without a quorum, no volume may be deleted.
    statuses = lose(cluster("abc"), {1, 3}, error)
    statuses[1].reply.leader_id = 0
    assert all("kubectl get pods" in each.advice and "replace" not in each.advice for each in diagnose(statuses))


@pytest.mark.parametrize(("release", "advice"), [("", "Add a third voter"), ("db/demo", "replicaCount")])
@pytest.mark.parametrize("replicas", ["", "x"])
@pytest.mark.parametrize("voters", ["a", "ab", "abc", "abcd"])
def test_two_voters_get_a_notice_and_stay_healthy(voters, replicas, release, advice):
    statuses = cluster(voters, replicas, release)
    notices = [each for each in list_notices(statuses) if "two voters" in each and advice in each]
    assert (len(notices), assess_health(statuses)) == (voters == "ab", "healthy")


@pytest.mark.parametrize("is_copying", [True, False])
def test_the_claim_of_a_pod_that_copies_its_snapshot_is_not_to_be_deleted(is_copying: bool) -> None:
    statuses = lose(cluster("abc"), {3})
    statuses[0].reply.peers.add(
        node_id=4, address="n3:1", connected=is_copying, member_role="learner", state="snapshot"
    )
    advice = " ".join(each.advice for each in diagnose(statuses))
    assert ("node 4 has its address" in advice) == ("delete its claim" not in advice) == is_copying
