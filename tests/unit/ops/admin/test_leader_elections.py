"""Every command that changes the members or the leader, against every way in which an election interrupts it.

The nodes are mocks, served by grpcio, except in the last test.
"""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import grpc
import pytest
from raftstorage.client.cluster import admin_call
from raftstorage.node.replica.driver import Driver, LeadershipLost
from raftstorage.node.service.admin.service import AdminService
from raftstorage.ops.admin import leader
from raftstorage.ops.cli import app
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import admin_pb2_grpc
from typer.testing import CliRunner

from tests.support.in_process import SECONDS

pytestmark = pytest.mark.usefixtures("as_command")

REFUSED, UNAVAILABLE = grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE
ROLES = {1: "voter", 2: "voter", 3: "voter", 4: "learner"}
#: The roles that each command changes. None removes a member.
CHANGES = {
    "member add {standby}": {5: "learner"},
    "member add --learner {standby}": {5: "learner"},
    "member promote 4": {4: "voter"},
    "member demote 3": {3: "learner"},
    "member remove 3": {3: None},
    "member replace 3 4": {3: None, 4: "voter"},
}
#: By the steps that the leader takes for each copy of a request: the exit status, and the copies that are sent.
#: Later copies succeed. The columns are a membership change, `transfer-leader --to 3` and `transfer-leader`.
OUTCOMES = {
    "apply": ((0, 1), (0, 1), (0, 1)),
    "refuse": ((1, 1), (1, 1), (1, 1)),
    "fail": ((1, 1), (1, 1), (1, 1)),
    "apply fail": ((0, 1), (0, 1), (0, 1)),
    "elect redirect": ((0, 2), (0, 2), (0, 1)),
    "elect fail": ((0, 2), (0, 2), (0, 1)),
    "reelect fail": ((0, 2), (0, 2), (0, 2)),
    "elect die": ((0, 2), (0, 2), (0, 1)),
    "elect hang": ((0, 2), (0, 2), (0, 1)),
    "elect apply die": ((0, 1), (0, 1), (0, 1)),
    "elect apply hang": ((0, 1), (0, 1), (0, 1)),
    "elect fail, fail": ((1, 2), (1, 2), (0, 1)),
    "elect fail, refuse": ((1, 2), (1, 2), (0, 1)),
    "elect fail, apply refuse": ((0, 2), None, None),
    "elect fail, miss_peer": ((0, 3), None, None),
    "miss_peer": ((1, 1), None, None),
    "apply revert elect fail": ((1, 1), None, None),
    "apply stay_joint elect fail": ((0, 1), None, None),
    "apply lose_later fail": ((0, 2), None, None),
    "elect apply become_stranger fail": ((2, 1), (2, 1), (2, 1)),
}
#: CI runs these commands against all outcomes, and all commands against these outcomes.
SAMPLED = {"member demote 3", "transfer-leader", "elect fail", "apply fail"}
TABLE = [
    pytest.param(command, script, expected, marks=() if SAMPLED & {command, script} else pytest.mark.thorough)
    for script, row in OUTCOMES.items()
    for commands, expected in zip((CHANGES, ["transfer-leader --to 3"], ["transfer-leader"]), row, strict=True)
    for command in commands
    if expected
]


class MockCluster:
    def __init__(self, command, script, stack):
        self.command, self.script = command, iter(script.split(","))
        self.id, self.leader, self.term, self.roles = "c", 1, 1, ROLES
        self.index, self.commit_index, self.joint, self.dead = 10, 10, False, 0
        self.after_read = {}  # the attributes that change once the members have been read
        self.time_limits, self.addresses, self.queries = [], {}, 0
        for node in range(1, 6):
            server = grpc.server(ThreadPoolExecutor(4))
            admin_pb2_grpc.add_AdminServicer_to_server(MockAdmin(self, node), server)
            self.addresses[node] = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            server.start()
            stack.callback(server.stop, None)

    def run(self, timeout=60):
        """Run the command with only the first leader's address."""
        words = self.command.format(standby=self.addresses[5]).split()
        options = ["--cluster", self.addresses[1], "--json", f"--timeout={timeout}"]
        return CliRunner().invoke(app, [*words, *options], catch_exceptions=False)

    def commit(self, roles):
        self.roles = {node: role for node, role in roles.items() if role}
        self.index = self.commit_index = self.commit_index + 1

    def take_step(self, step, context):
        match step:
            case "apply" if self.command.startswith("member"):
                self.commit(ROLES | CHANGES[self.command])
            case "apply" | "elect" | "reelect":
                self.leader, self.term = {"apply": 3, "elect": 2, "reelect": 1}[step], self.term + 1
            case "revert":
                self.commit(ROLES)
            case "stay_joint":
                self.joint, self.after_read = True, {"joint": False}
            case "lose_later":
                self.commit_index, self.after_read = 10, {"roles": ROLES, "index": 10, "leader": 2, "term": 2}
            case "become_stranger":
                self.id = "another"
            case "die" | "hang":
                self.dead, ended = 1, threading.Event()
                if step == "hang" and context.add_callback(ended.set):
                    ended.wait(SECONDS)
                context.abort(UNAVAILABLE, "connection reset")
            case "fail":
                context.abort(UNAVAILABLE, "the outcome is unknown")
            case "redirect":
                context.abort(REFUSED, "node 1 is not the leader")
            case "miss_peer":
                context.abort(REFUSED, "node 4 has not responded recently")
            case "refuse":
                context.abort(REFUSED, "nothing would change")


class MockAdmin(admin_pb2_grpc.AdminServicer):
    def __init__(self, cluster, node):
        self.cluster, self.node = cluster, node

    def Identify(self, request, context):
        return pb.IdentifyReply(
            cluster_id=self.cluster.id, node_id=self.node, address=self.cluster.addresses[self.node]
        )

    def Status(self, request, context):
        cluster = self.cluster
        cluster.queries += 1
        if self.node == cluster.dead:
            context.abort(UNAVAILABLE, "connection reset")
        reply = pb.StatusReply(cluster_id=cluster.id, node_id=self.node, leader_id=cluster.leader)
        reply.role = "leader" if self.node == cluster.leader else "follower"
        reply.term, reply.commit_index, reply.joint = cluster.term, cluster.commit_index, cluster.joint
        for peer, role in cluster.roles.items():
            if peer != self.node:
                reply.peers.add(node_id=peer, address=cluster.addresses[peer], member_role=role)
        return reply

    def Databases(self, request, context):
        return pb.DatabasesReply(node_id=self.node)

    def Members(self, request, context):
        cluster = self.cluster
        reply = pb.MembersReply(leader_id=cluster.leader, index=cluster.index, joint=cluster.joint)
        for member, role in cluster.roles.items():
            reply.members.add(node_id=member, address=cluster.addresses[member], role=role)
        vars(cluster).update(cluster.after_read, after_read={})
        return reply

    def ChangeMembers(self, request, context):
        if self.node != self.cluster.leader:
            context.abort(REFUSED, f"node {self.node} is not the leader")
        self.cluster.time_limits.append(context.time_remaining())
        for step in next(self.cluster.script, "apply").split():
            self.cluster.take_step(step, context)
        return self.Members(request, context)

    def TransferLeader(self, request, context):
        return pb.TransferLeaderReply(leader_id=self.ChangeMembers(request, context).leader_id)


@pytest.fixture
def start_mocks(monkeypatch):
    monkeypatch.setattr(leader, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(leader, "NEW_LEADER_SECONDS", SECONDS)
    with ExitStack() as stack:

        def start(command, script):
            monkeypatch.setattr(leader, "WATCH_SECONDS", 0.01 if "hang" in script else SECONDS)
            return MockCluster(command, script, stack)

        yield start


@pytest.mark.parametrize(("command", "script", "expected"), TABLE)
def test_each_command_against_each_outcome(start_mocks, command, script, expected):
    cluster = start_mocks(command, script)
    done = cluster.run()
    assert (done.exit_code, len(cluster.time_limits)) == expected, done.output
    if done.exit_code == 1:
        assert ("member list" in done.output) == ("fail" in script), done.output
    elif not done.exit_code and command in CHANGES:
        printed = json.loads(done.stdout)
        wanted = {node: role for node, role in (ROLES | CHANGES[command]).items() if role}
        assert {each["node_id"]: each["role"] for each in printed["members"]} == wanted == cluster.roles
        assert not printed["joint"]
    elif not done.exit_code:
        assert json.loads(done.stdout)["leader_id"] == cluster.leader in ((3,) if "--to" in command else (2, 3))


@pytest.mark.parametrize("command", ["member remove 77", "member replace 77 2", "member add {standby}"])
def test_a_state_that_held_before_is_not_taken_for_success(start_mocks, command):
    cluster = start_mocks(command, "fail")
    cluster.roles = ROLES | {5: "voter"}
    assert cluster.run().exit_code == 1


def test_a_change_gets_only_the_rest_of_the_timeout(start_mocks, monkeypatch):
    """On the mock clock, each query takes 400 s. No leader follows the first, so the outcome stays unknown."""
    cluster = start_mocks("member remove 3", "die")
    clock = SimpleNamespace(monotonic=lambda: 400 * cluster.queries, sleep=lambda _: None)
    monkeypatch.setattr(admin_call, "time", clock)
    done = cluster.run(timeout=1000)
    assert (done.exit_code, "member list" in done.output) == (1, True), done.output
    assert cluster.time_limits == [pytest.approx(600, abs=60)]


@pytest.mark.integration
@pytest.mark.nodes(count=3)
@pytest.mark.parametrize("moment", ["before", "transferring", "appended", "unsent", "committed"])
def test_real_nodes_elect_a_leader_during_a_removal(nodes, monkeypatch, moment):
    """The errors of the last two moments are mocks of a lost connection."""
    first = nodes.wait_for_leader()
    successor, removed = nodes.members.keys() - {first}
    change, driver = AdminService._change, nodes.nodes[first].driver

    def propose_and_transfer(proposal):
        index = Driver.propose_membership(driver, proposal)
        driver.start_transfer(successor)
        return index

    async def change_during_election(service, request):
        monkeypatch.setattr(AdminService, "_change", change)
        if moment == "committed":
            await change(service, request)
        if moment == "transferring":
            driver.start_transfer(successor)
        elif moment == "appended":
            monkeypatch.setattr(driver, "propose_membership", propose_and_transfer)
        else:
            await driver.transfer_leader(successor, SECONDS)
        if moment in ("unsent", "committed"):
            raise LeadershipLost("the connection was lost")
        await change(service, request)

    monkeypatch.setattr(AdminService, "_change", change_during_election)
    done = CliRunner().invoke(app, ["member", "remove", str(removed), "--cluster", nodes.addresses])
    assert done.exit_code == 0, done.output
    assert nodes.nodes[nodes.wait_for_leader()].driver.membership.ids == {first, successor}
