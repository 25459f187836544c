"""Commands behind a gRPC proxy, compared with a seeded record of the cluster.

The nodes and the proxy are mocks, served by grpcio. Like nginx, the proxy chooses a backend for each call.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import chain, cycle
from random import Random

import grpc
import pytest
from raftstorage.node.diagnostics.status import has_quorum, leader_of
from raftstorage.ops.admin.members import list_members
from raftstorage.ops.admin.polling import ClusterPoller, query_cluster
from raftstorage.ops.admin.verify import verify
from raftstorage.ops.commands.clients import clients_app, list_clients
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import admin_pb2_grpc
from typer.testing import CliRunner
from ZODB.utils import p64

pytestmark = pytest.mark.usefixtures("as_command")

SECONDS = 30.0
FOUNDERS = {1: "voter", 2: "voter", 3: "voter"}
#: The members before and after the latest change, which a lagging follower has not received.
CHANGES = {
    "added": (FOUNDERS, {**FOUNDERS, 4: "learner"}),
    "promoted": ({**FOUNDERS, 4: "learner"}, {**FOUNDERS, 4: "voter"}),
    "removed": ({**FOUNDERS, 4: "learner"}, FOUNDERS),
}


class MockCluster:
    """The record: the leader, the members and the last tid. The follower `victim` is killed, or lags."""

    def __init__(self, seed: int, fault: str, stack: ExitStack) -> None:
        random = Random(seed)
        self.leader, self.victim, _ = random.sample([*FOUNDERS], 3)
        self.fault, self.last_tid = fault, random.randrange(2, 1000)
        self.old_members, self.members = CHANGES[[*CHANGES][seed % len(CHANGES)]]
        self.addresses = {node: self._serve(lambda node=node: node, stack) for node in (*FOUNDERS, 4)}
        self._backends = iter(FOUNDERS)
        self._random = random
        self.ended = []
        self.proxy = self._serve(lambda: next(self._backends), stack)

    def restart_proxy(self, position: int) -> None:
        """Send the call number `position` to the victim, earlier calls to the leader, and later calls to all."""
        self._backends = chain([self.leader] * position, [self.victim], cycle(self._random.sample([*FOUNDERS], 3)))

    def _serve(self, choose: Callable[[], int], stack: ExitStack) -> str:
        server = grpc.server(ThreadPoolExecutor(2))
        admin_pb2_grpc.add_AdminServicer_to_server(MockAdmin(self, choose), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        return f"127.0.0.1:{port}"


class MockAdmin(admin_pb2_grpc.AdminServicer):
    """Answers each call as the node that `choose` returns."""

    def __init__(self, cluster: MockCluster, choose: Callable[[], int]) -> None:
        self.cluster, self.choose = cluster, choose

    def route(self, context) -> tuple[int, dict[int, str], int]:
        """Return the node that serves a call, and the members and the last tid that the node knows of."""
        cluster, node = self.cluster, self.choose()
        if node != cluster.victim:
            return node, cluster.members, cluster.last_tid
        if cluster.fault == "killed":
            context.abort(grpc.StatusCode.UNAVAILABLE, "no healthy upstream")
        return node, cluster.old_members, cluster.last_tid - 1

    def Identify(self, request, context):
        return pb.IdentifyReply(cluster_id="c", node_id=self.route(context)[0])

    def Status(self, request, context):
        node, members, tid = self.route(context)
        leader, addresses = self.cluster.leader, self.cluster.addresses
        role = "leader" if node == leader else "follower"
        reply = pb.StatusReply(
            cluster_id="c", node_id=node, role=role, term=1, leader_id=leader, last_tid=p64(tid)
        )
        for peer in members.keys() - {node}:
            reply.peers.add(node_id=peer, address=addresses[peer], member_role=members[peer], connected=True)
        return reply

    def Members(self, request, context):
        reply = pb.MembersReply(leader_id=self.cluster.leader)
        for member, role in self.route(context)[1].items():
            reply.members.add(node_id=member, address=self.cluster.addresses[member], role=role)
        return reply

    def Databases(self, request, context):
        if (node := self.route(context)[0]) == self.cluster.victim:
            context.abort(grpc.StatusCode.UNAVAILABLE, "this node cannot reach a leader")
        return pb.DatabasesReply(node_id=node)

    def Clients(self, request, context):
        reply = pb.ClientsReply(node_id=self.route(context)[0])
        reply.clients.add().client.id = f"client of node {reply.node_id}"
        return reply

    def EndClient(self, request, context):
        if (node := self.route(context)[0]) != request.node_id:
            return pb.EndClientReply(node_id=node)
        self.cluster.ended.append((node, request.id))
        return pb.EndClientReply(node_id=node, aborted=1)

    def Verify(self, request, context):
        if p64(self.route(context)[2]) < request.tid:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this node does not have the transaction")
        yield pb.VerifyReport(done=True, digest=request.tid)


@pytest.mark.parametrize("fault", ["killed", "lagging"])
@pytest.mark.parametrize("seed", range(3))
def test_commands_report_the_cluster_and_not_one_backend(
    seed: int, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstorage.ops.admin.leader.POLL_SECONDS", 0.01)
    monkeypatch.setattr("raftstorage.ops.admin.verify.RETRY_SECONDS", 0.01)
    with ExitStack() as stack:
        cluster = MockCluster(seed, fault, stack)
        for position in range(5):
            cluster.restart_proxy(position)
            statuses = query_cluster(cluster.proxy, SECONDS)
            assert has_quorum(statuses)
            assert leader_of(statuses).reply.node_id == cluster.leader

            cluster.restart_proxy(position)
            listed = list_members([cluster.proxy], SECONDS).members
            assert {each.node_id: each.role for each in listed} == cluster.members

            if fault == "lagging":  # `verify` waits some seconds for a killed node
                cluster.restart_proxy(position)
                result = verify([cluster.proxy], tid=None, references=False, timeout=SECONDS)
                assert result.tid == p64(cluster.last_tid)
                intact = {each.node_id: each.is_intact for each in result.nodes}
                assert intact == {node: node != cluster.victim for node in cluster.members}


def test_clients_are_listed_once_for_each_node() -> None:
    with ExitStack() as stack:
        cluster = MockCluster(0, "lagging", stack)
        cluster.restart_proxy(2)  # the leader serves Identify and Status, and the victim the next call
        with ClusterPoller(cluster.proxy) as poller:
            found, errors = list_clients(poller, SECONDS)
    assert (sorted(node for each in found for node, _ in each.sessions), errors) == (sorted(cluster.members), [])


def test_a_client_is_ended_on_the_node_that_has_its_session() -> None:
    with ExitStack() as stack:
        cluster = MockCluster(0, "lagging", stack)
        cluster.restart_proxy(3)  # the leader also lists the clients, and the victim gets the next call
        client = f"client of node {cluster.leader}"
        result = CliRunner().invoke(clients_app, ["end", client, "--cluster", cluster.proxy, "--timeout", "30"])
    assert (result.exit_code, cluster.ended) == (0, [(cluster.leader, client)]), result.output
