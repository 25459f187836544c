"""A joined node requests promotion, and replaces only the members that were lost at its address."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import grpc
import pytest
from raftstorage.node.datadir.identity import (
    NodeDirectory,
    NodeIdentity,
    NodeMetadata,
    PendingPromotion,
    new_instance,
)
from raftstorage.node.diagnostics.findings import diagnose
from raftstorage.node.membership import join
from raftstorage.node.membership.join import LearnerPromotion
from raftstorage.node.options import NodeOptions
from raftstorage.node.raft.membership import Change, Member, MemberRole, Membership, apply_change, leave_joint
from raftstorage.ops.admin.polling import query_cluster
from raftstorage.ops.local import free_ports
from raftstorage.proto import admin_pb2 as pb

from tests.support.in_process import SECONDS, start_nodes

PROMOTION = PendingPromotion(vote=True, replaces=2)
HERE, ELSEWHERE = "here:1", "elsewhere:1"


class Cluster:
    """Nodes 1 and 3 are up. Node 2 was lost at HERE, where node 4 has joined. Requests succeed after
    `refusals`.
    """

    def __init__(self, refusals: int = 1) -> None:
        self.membership = Membership.initial({1: "one:1", 2: HERE, 3: "three:1"})
        self.change(Change(add=(Member(4, MemberRole.LEARNER, HERE),)))
        self.requests: list[pb.ChangeMembersRequest] = []
        self.refusals = refusals
        self.refused: Callable[[], None] = lambda: None
        self.driver = SimpleNamespace(node_id=4, leader=1, membership_index=1, applied_index=1)
        self.driver.membership = self.membership

    def change(self, change: Change) -> None:
        self.membership = leave_joint(apply_change(self.membership, change))

    async def Members(self, request: pb.MembersRequest, timeout: float) -> pb.MembersReply:  # noqa: ASYNC109
        reported = [
            pb.MemberStatus(node_id=each.node_id, address=each.address, role=each.role.value)
            for each in self.membership.members
        ]
        self.driver.membership = self.membership  # the log reaches the new node
        return pb.MembersReply(members=reported)

    async def ChangeMembers(self, request: pb.ChangeMembersRequest, timeout: float) -> None:  # noqa: ASYNC109
        self.requests.append(request)
        if len(self.requests) <= self.refusals:
            self.refused()
            self.driver.membership = self.membership
            metadata = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, metadata, metadata, "not caught up")
        if request.HasField("remove"):
            self.change(Change(remove=frozenset({request.remove})))
        else:
            gone = {request.replace.old} if request.HasField("replace") else ()
            self.change(Change(promote=frozenset({self.driver.node_id}), remove=frozenset(gone)))
        self.driver.membership = self.membership


def fulfilled(
    cluster: Cluster, path: Path, monkeypatch: pytest.MonkeyPatch, promotion: PendingPromotion = PROMOTION
) -> Membership:
    @asynccontextmanager
    async def admin_at(address: str) -> AsyncIterator[Cluster]:
        assert address == "one:1"
        yield cluster

    monkeypatch.setattr(join, "connect_admin", admin_at)
    monkeypatch.setattr(join, "PROMOTION_INTERVAL_SECONDS", 0.0)
    directory = NodeDirectory.open(path)
    try:
        identity = NodeIdentity("c" * 32, cluster.driver.node_id, {}, new_instance())
        directory.write(NodeMetadata(identity, promotion))
        asyncio.run(asyncio.wait_for(LearnerPromotion(cast(Any, cluster.driver), directory).run(), 10))
        assert directory.metadata == NodeMetadata(identity, PendingPromotion())
    finally:
        directory.close()
    return cluster.membership


def test_a_lost_member_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    assert fulfilled(cluster, tmp_path, monkeypatch).voters == {1, 3, 4}
    assert [each.replace.old for each in cluster.requests] == [2, 2]


def test_a_member_that_came_back_elsewhere_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member's address was reassigned to the new node while the member was down."""
    cluster = Cluster()
    cluster.refused = lambda: cluster.change(Change(update=(Member(2, address=ELSEWHERE),)))
    assert fulfilled(cluster, tmp_path, monkeypatch).voters == {1, 2, 3, 4}
    assert [each.WhichOneof("change") for each in cluster.requests] == ["replace", "promote"]


def test_a_member_that_was_already_removed_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster()
    cluster.refused = lambda: cluster.change(Change(remove=frozenset({2})))
    assert fulfilled(cluster, tmp_path, monkeypatch).voters == {1, 3, 4}
    assert [each.WhichOneof("change") for each in cluster.requests] == ["replace", "promote"]


def lost_again(*learners: int) -> Cluster:
    """Node 4 was also lost, before its promotion, and the last of `learners` now has the address."""
    cluster = Cluster(refusals=0)
    for node in learners:
        cluster.change(Change(add=(Member(node, MemberRole.LEARNER, HERE),)))
    cluster.driver.node_id, cluster.driver.membership = learners[-1], cluster.membership
    return cluster


def test_a_second_disk_loss_before_promotion_leaves_no_stale_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = lost_again(5, 6)
    assert fulfilled(cluster, tmp_path, monkeypatch).ids == {1, 3, 6}
    assert cluster.membership.voters == {1, 3, 6}


def test_a_learner_replaces_learners_but_not_voters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = lost_again(5)
    assert fulfilled(cluster, tmp_path, monkeypatch, PendingPromotion(replaces=2)).ids == {1, 2, 3, 5}
    assert cluster.membership.voters == {1, 2, 3}


def test_a_learner_that_came_back_elsewhere_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even though the new node's log lags and does not show the move yet."""
    cluster = lost_again(5)
    cluster.change(Change(update=(Member(4, address=ELSEWHERE),)))
    assert fulfilled(cluster, tmp_path, monkeypatch, PendingPromotion(replaces=4)).ids == {1, 2, 3, 4, 5}
    assert cluster.requests == []


def test_a_learner_that_joined_later_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This node has come back at another address, which is not recorded yet."""
    cluster = lost_again(5)
    cluster.driver.node_id = 4
    assert fulfilled(cluster, tmp_path, monkeypatch, PendingPromotion(replaces=2)).ids == {1, 2, 3, 4, 5}


@pytest.mark.parametrize("state", ["committed", "uncommitted", "joint"])
def test_only_a_committed_promotion_ends_the_request(state: str) -> None:
    cluster = Cluster()
    joint = apply_change(cluster.membership, Change(promote=frozenset({4})))
    cluster.driver.membership = joint if state == "joint" else leave_joint(joint)
    cluster.driver.membership_index += state == "uncommitted"
    promotion = LearnerPromotion(cast(Any, cluster.driver), cast(Any, None))
    assert promotion._is_granted(PendingPromotion(vote=True)) is (state == "committed")


@pytest.mark.integration
@pytest.mark.parametrize("stays_learner", [False, True])
def test_a_cluster_is_healthy_only_once_a_new_node_has_its_role(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any], stays_learner: bool
) -> None:
    def list_findings() -> list[str]:
        return [each.text for each in diagnose(query_cluster(nodes.addresses, SECONDS)) if not each.advisory]

    monkeypatch.setattr(join, "PROMOTION_INTERVAL_SECONDS", 0.02)
    with start_nodes(tmp_path, 1) as nodes:
        nodes.options[2] = NodeOptions(
            0, tmp_path / "new", join=(nodes.addresses,), listen=f"127.0.0.1:{free_ports(1)[0]}"
        )
        with monkeypatch.context() as patch:
            patch.setattr(LearnerPromotion, "_request_change", AsyncMock())
            nodes.start(2, learner=stays_learner)
            expected = [] if stays_learner else ["node 2: it has joined, but is not a voter yet"]
            wait_for(lambda: list_findings() == expected, "the new node to catch up")
        wait_for(lambda: not list_findings(), "a healthy cluster")
        assert nodes.nodes[1].driver.membership.voters == ({1} if stays_learner else {1, 2})
