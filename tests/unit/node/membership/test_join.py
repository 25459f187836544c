"""Finding a leader and joining its cluster, and what a node reports if it cannot."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import grpc.aio
import pytest
from google.protobuf.descriptor import MethodDescriptor
from raftstorage.node.datadir.identity import NodeDirectory, NodeIdentity, NodeMetadata, PendingPromotion
from raftstorage.node.membership import join as join_module
from raftstorage.node.membership.join import JoinError, identify_nodes, join, joining_service
from raftstorage.node.rpc import admin_client
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import admin_pb2 as pb

from tests.support.dns import V4, FakeResolver

CODE = grpc.StatusCode
DOWN, REFUSED, LATE = (
    (CODE.UNAVAILABLE, "nobody"),
    (CODE.FAILED_PRECONDITION, "not now"),
    (CODE.UNAVAILABLE, "late"),
)
#: The response to Members at each address: an error, or the leader that the node knows.
RESPONSES: dict[str, tuple[grpc.StatusCode, str] | str] = {
    "down:1": DOWN,
    "alone:1": "",
    "behind:1": "old:1",
    "member:1": "leader:1",
}
#: The response to Join at each leader.
LEADERS = {"old:1": LATE, "leader:1": REFUSED}


def error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class Admin:
    def __init__(self, address: str) -> None:
        self._address = address

    async def Members(self, request: pb.MembersRequest, timeout: float) -> pb.MembersReply:  # noqa: ASYNC109
        response = RESPONSES[self._address]
        if isinstance(response, tuple):
            raise error(*response)
        members = [pb.MemberStatus(node_id=1, address=response)] if response else []
        return pb.MembersReply(members=members, leader_id=1)

    async def Join(self, request: pb.JoinRequest, timeout: float) -> pb.JoinReply:  # noqa: ASYNC109
        raise error(*LEADERS[self._address])


@asynccontextmanager
async def admin_at(address: str, **options: Any) -> AsyncIterator[Admin]:
    yield Admin(address)


@pytest.mark.parametrize(
    ("addresses", "reason"),
    [
        (["down:1"], "down:1: UNAVAILABLE: nobody"),
        (["down:1", "alone:1"], "alone:1: the node does not know of a leader"),
        (["alone:1", "down:1"], "alone:1: the node does not know of a leader"),
        (["down:1", "alone:1", "behind:1"], "old:1: UNAVAILABLE: late"),
        (["behind:1", "member:1", "down:1"], "leader:1: FAILED_PRECONDITION: not now"),
        (["member:1", "behind:1", "alone:1"], "leader:1: FAILED_PRECONDITION: not now"),
    ],
)
def test_the_most_informative_failure_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, addresses: list[str], reason: str
) -> None:
    monkeypatch.setattr(join_module, "connect_admin", admin_at)
    directory = NodeDirectory.open(tmp_path)
    try:
        with pytest.raises(JoinError) as refused:
            asyncio.run(join(directory, addresses, "me:1", vote=True, versions=VERSIONS, timeout=0.0))
    finally:
        directory.close()
    assert str(refused.value) == f"cannot join a cluster at {', '.join(addresses)}: {reason}"


@pytest.mark.parametrize("vote", [False, True])
@pytest.mark.parametrize(
    ("code", "is_retried"),
    [
        (CODE.UNAVAILABLE, True),
        (CODE.FAILED_PRECONDITION, True),
        (CODE.INVALID_ARGUMENT, False),
        (CODE.ALREADY_EXISTS, False),
        (CODE.UNIMPLEMENTED, False),
        (CODE.PERMISSION_DENIED, False),
    ],
)
def test_a_join_is_retried_under_one_directory_id_if_that_can_help(tmp_path, monkeypatch, code, is_retried, vote):
    mock_join = AsyncMock(
        side_effect=[error(code, "no"), pb.JoinReply(cluster_id="c" * 32, node_id=4, replaces=2)]
    )
    monkeypatch.setattr(Admin, "Join", mock_join)
    monkeypatch.setattr(join_module, "connect_admin", admin_at)
    monkeypatch.setattr(join_module, "backoff_delay", lambda attempt: 0.0)
    with (
        closing(NodeDirectory.open(tmp_path)) as directory,
        nullcontext() if is_retried else pytest.raises(JoinError, match=f"^leader:1: {code.name}: no"),
    ):
        joined = asyncio.run(join(directory, ["member:1"], "me:1", vote=vote, versions=VERSIONS, timeout=3600))
    (instance,) = {call.args[0].instance for call in mock_join.call_args_list}
    with closing(NodeDirectory.open(tmp_path)) as directory:
        if is_retried:
            assert joined == NodeIdentity("c" * 32, 4, {}, instance)
            assert directory.metadata == NodeMetadata(joined, PendingPromotion(vote, 2))
        else:
            assert directory.metadata == NodeMetadata(NodeIdentity("", 0, {}, instance))


@pytest.mark.parametrize(
    ("own_view", "cluster_id", "is_found"),
    [("leader:1", "", True), ("leader:1", "ours", True), ("leader:1", "other", False)]
    + [(view, "", False) for view in ("old:1", "", DOWN)],
)
def test_a_leader_counts_only_if_it_confirms_that_it_leads(monkeypatch, own_view, cluster_id, is_found):
    monkeypatch.setitem(RESPONSES, "leader:1", own_view)
    monkeypatch.setattr(Admin, "Status", AsyncMock(return_value=pb.StatusReply(cluster_id="ours")), raising=False)
    monkeypatch.setattr(join_module, "connect_admin", admin_at)
    found = asyncio.run(join_module.find_leaders(["down:1", "member:1", "member:1"], cluster_id))
    assert [each.address for each in found] == ["leader:1"] * is_found


def test_a_node_that_does_not_answer_has_an_error_instead_of_an_identity(monkeypatch):
    replies = [error(*DOWN), pb.IdentifyReply(node_id=2), error(CODE.INTERNAL, "")]
    monkeypatch.setattr(Admin, "Identify", AsyncMock(side_effect=replies), raising=False)
    monkeypatch.setattr(join_module, "connect_admin", admin_at)
    errors = {}
    assert asyncio.run(identify_nodes(["a:1", "b:1", "c:1"], errors)) == {"b:1": replies[1]}
    assert errors == {"a:1": "nobody", "c:1": "INTERNAL"}


@pytest.mark.parametrize("failure", [None, JoinError("refused")])
def test_an_invitation_is_answered_with_the_outcome_of_the_join(failure):
    async def work():
        async with joining_service("ab" * 16, "127.0.0.1:0") as (service, _):
            mock_context = AsyncMock(**{"abort.side_effect": ConnectionAbortedError})
            answer = asyncio.create_task(
                service.Invite(pb.InviteRequest(addresses=["a:1"], learner=True), mock_context)
            )
            assert await service.invited == (("a:1",), True)
            if failure is None:
                service.report_joined(4)
                assert (await answer).node_id == 4
            else:
                service.report_failure(failure)
                with pytest.raises(ConnectionAbortedError):
                    await answer
                mock_context.abort.assert_called_once_with(CODE.FAILED_PRECONDITION, "refused")

    asyncio.run(work())


def test_the_port_is_free_for_the_node_once_it_has_joined():
    async def work():
        async with joining_service("ab" * 16, "127.0.0.1:0") as (_, port):
            pass
        socket.create_server(("127.0.0.1", port)).close()

    asyncio.run(work())


def test_a_node_with_a_slow_dns_lookup_is_still_found(names: FakeResolver) -> None:
    """The lookup waits for name servers that are down or ignore IPv6 queries."""

    async def work() -> None:
        async with joining_service("ab" * 16, "127.0.0.1:0") as (_, port):
            address = f"slow:{port}"
            task = asyncio.create_task(identify_nodes([address]))
            # the lookup runs in a thread
            while ("slow", V4) not in names.queries:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            names.known = {("slow", V4): ["127.0.0.1"]}
            names.unblocked.set()
            assert (await task)[address].instance == "ab" * 16

    asyncio.run(work())


def test_joining_is_retried_if_the_leader_came_back_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until the next election, the members still name that node as leader, both to itself and to other empty
    nodes.
    """
    directory = NodeDirectory.open(tmp_path)

    async def work() -> None:
        async with joining_service("ab" * 16, "127.0.0.1:0") as (_, port):
            own = f"127.0.0.1:{port}"

            async def find_leader(address: str) -> str:
                return own

            monkeypatch.setattr(join_module, "_find_leader_address", find_leader)
            message = f"cannot join a cluster at member:1: {own}: UNAVAILABLE: this node is empty"
            with pytest.raises(JoinError, match=re.escape(message)):  # the timeout has expired, or it would retry
                await join(directory, ["member:1"], own, vote=True, versions=VERSIONS, timeout=0.0)

    try:
        asyncio.run(work())
    finally:
        directory.close()


def test_an_empty_node_answers_every_call(caplog: pytest.LogCaptureFixture) -> None:
    """Members that do not know yet that the node lost its disk keep calling it. That must not cause errors."""

    async def ask(admin: Any, method: MethodDescriptor) -> None:
        call = getattr(admin, method.name)(getattr(pb, method.input_type.name)(), timeout=5.0)
        try:
            await (anext(call) if method.server_streaming else call)
        except grpc.aio.AioRpcError as error:
            assert error.code() in (CODE.UNAVAILABLE, CODE.INVALID_ARGUMENT), method.name

    async def work() -> None:
        opened = joining_service("ab" * 16, "127.0.0.1:0")
        async with opened as (_, port), admin_client.connect_admin(f"127.0.0.1:{port}") as admin:
            for method in pb.DESCRIPTOR.services_by_name["Admin"].methods:
                await ask(admin, method)

    asyncio.run(work())
    assert not caplog.records


@pytest.mark.parametrize("attempt", [0, 1024, 10**6])
def test_the_backoff_stays_within_its_bounds_however_long_a_node_waits(attempt: int) -> None:
    assert 0.1 <= join_module.backoff_delay(attempt) <= 2
