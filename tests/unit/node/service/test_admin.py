"""Invalid requests from operators and joining nodes are rejected and change nothing."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import grpc
import grpc.aio
import pytest
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.membership.join import JoiningService
from raftstorage.node.raft.membership import Change, Member
from raftstorage.node.rpc.server import Server
from raftstorage.node.service.admin import service as admin
from raftstorage.node.service.admin.service import AdminService, StatusSources
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import admin_pb2_grpc

from tests.unit.node.membership.managers import manage_members
from tests.unit.node.replica.driver_cluster import Cluster, run

NEW = "a" * 32


class Refused(Exception):
    pass


class Context:
    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise Refused(code, details)


async def refusal(call: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(Refused) as refused:
        await call
    code, details = refused.value.args
    return code, details


@pytest.fixture(autouse=True)
def reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every joining node appear reachable."""

    async def identify(address: str) -> pb.IdentifyReply:
        return pb.IdentifyReply(instance="" if address == "nameless:1" else NEW)

    monkeypatch.setattr(admin, "identify", identify)


def joining(**changes: Any) -> pb.JoinRequest:
    fields = {"address": "new:1", "instance": NEW, "max_level": VERSIONS.level}
    return pb.JoinRequest(**fields | {"protocol_version": VERSIONS.protocol[1]} | changes)


async def service(cluster: Cluster) -> AdminService:
    driver = await cluster.leader()
    identity = NodeIdentity("c" * 32, driver.node_id, {})
    return AdminService(driver, identity, manage_members(driver), VERSIONS, StatusSources())


@pytest.mark.parametrize(
    "changes",
    [
        # an initial member that was never seen has no directory id either
        {"instance": "", "address": "nameless:1"},
        {"instance": "A" * 32},
        {"instance": "a" * 33},
        {"address": "h" * 300 + ":1"},  # every peer would reject this address in a handshake
        {"address": "new\n:1"},
        {"address": "new:0"},
        {"address": "new"},
    ],
)
def test_an_invalid_join_is_rejected(tmp_path: Path, changes: dict[str, Any]) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, 1) as cluster:
            admin = await service(cluster)
            before = cluster[1].membership
            code, _message = await refusal(admin.Join(joining(**changes), Context()))
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert cluster[1].membership == before
            assert (await admin.Join(joining(), Context())).node_id == 2

    run(work())


def test_an_invalid_replace_changes_no_member(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, 2) as cluster:
            admin = await service(cluster)
            for by in (1, 2, 3):
                change = pb.ChangeMembersRequest(replace=pb.Replacement(by=by))
                code, message = await refusal(admin.ChangeMembers(change, Context()))
                assert (code, message) == (grpc.StatusCode.NOT_FOUND, "node 0 is not a member of this cluster")

    run(work())


@pytest.mark.parametrize("ours", [True, False])
def test_a_node_invited_by_two_clusters_is_added_to_only_one(tmp_path: Path, ours: bool) -> None:
    async def work() -> None:
        joiner, server = JoiningService(NEW), Server()
        admin_pb2_grpc.add_AdminServicer_to_server(joiner, server)  # type: ignore[no-untyped-call]
        address = f"127.0.0.1:{server.listen('127.0.0.1:0')}"
        await server.start()
        try:
            async with Cluster(tmp_path, 1) as cluster:
                admin = await service(cluster)
                await admin._members.change(Change(update=(Member(1, address="one:1"),)))
                change = pb.ChangeMembersRequest(add_learner=address)
                call = asyncio.create_task(admin.ChangeMembers(change, Context()))
                await joiner.invited
                if ours:
                    await admin.Join(joining(address=address), Context())
                joiner.report_joined(2)  # it has the same node id in the other cluster
                if ours:
                    assert [member.address for member in (await call).members] == ["one:1", address]
                else:
                    code, message = await refusal(call)
                    assert code is grpc.StatusCode.FAILED_PRECONDITION
                    assert message == f"{address} has joined another cluster meanwhile"
        finally:
            await server.stop(None)

    run(work())


@pytest.mark.parametrize("outcome", ["was not invited", "may still join", "has joined"])
def test_a_lost_response_to_an_invitation_is_not_taken_for_a_failure(tmp_path: Path, outcome: str) -> None:
    async def work() -> None:
        joiner, server = JoiningService(NEW), Server()
        admin_pb2_grpc.add_AdminServicer_to_server(joiner, server)  # type: ignore[no-untyped-call]
        address = f"127.0.0.1:{server.listen('127.0.0.1:0')}"
        await server.start()
        async with Cluster(tmp_path, 1) as cluster:
            admin = await service(cluster)
            await admin._members.change(Change(update=(Member(1, address="one:1"),)))
            adding = admin.ChangeMembers(pb.ChangeMembersRequest(add_learner=address), Context())
            if outcome != "was not invited":
                adding = asyncio.create_task(adding)
                await joiner.invited
            if outcome == "has joined":
                await admin.Join(joining(address=address), Context())
            await server.stop(None)
            if outcome == "has joined":
                assert [member.address for member in (await adding).members] == ["one:1", address]
            else:
                code, message = await refusal(adding)
                assert (code, outcome in message) == (grpc.StatusCode.UNAVAILABLE, True), message

    run(work())


def test_an_initial_member_is_empty_until_it_hears_from_a_leader(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, 2) as cluster:
            cluster.network.cut.add(2)
            founder = NodeIdentity("c" * 32, 1, {1: "one:1", 2: "two:1"}, NEW)
            admin = AdminService(cluster[1], founder, manage_members(cluster[1]), VERSIONS, StatusSources())
            assert (await admin.Identify(pb.IdentifyRequest(), Context())).empty
            joined = replace(founder, members={})  # a node that has joined was admitted by an existing cluster
            other = AdminService(cluster[1], joined, manage_members(cluster[1]), VERSIONS, StatusSources())
            assert not (await other.Identify(pb.IdentifyRequest(), Context())).empty
            cluster.network.cut.clear()
            await cluster.leader()
            assert not (await admin.Identify(pb.IdentifyRequest(), Context())).empty

    run(work())


def test_a_leader_reports_seen_directory_ids_before_the_membership_has_them(tmp_path: Path) -> None:
    """Otherwise an initial member that lost its directory early would rejoin empty and lose acknowledged
    entries.
    """

    async def work() -> None:
        async with Cluster(tmp_path, 3) as cluster:
            admin = await service(cluster)
            free, seen = sorted({1, 2, 3} - {admin._driver.node_id})
            admin._members.record_member_info(Member(seen, address="seen:1", instance=NEW))
            reply = await admin.Members(pb.MembersRequest(), Context())
            instances = {member.node_id: member.instance for member in reply.members}
            assert (instances[free], instances[seen]) == ("", NEW)
            assert reply.leader_id == admin._driver.node_id
            admin._driver._ready_term = 0  # until it has committed an entry of its own
            assert (await admin.Members(pb.MembersRequest(), Context())).leader_id == 0

    run(work())


def test_status_lists_the_peers_and_the_databases_that_have_no_service_yet(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, 3) as cluster:
            admin = await service(cluster)
            reply = await admin.Status(pb.StatusRequest(databases=True), Context())
            assert {peer.node_id for peer in reply.peers} == {1, 2, 3} - {reply.node_id}
            assert len(reply.databases) == 1 and not reply.held_locks

    run(work())
