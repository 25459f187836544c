"""Invalid membership changes are refused with a clear reason, and leave the membership unchanged."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from raftstorage.ops.local import ClusterError, LocalCluster, free_ports
from raftstorage.proto import admin_pb2 as pb

from tests.support.admin_stub import create_admin_stub
from tests.support.commands import ForkedCluster
from tests.support.membership import (
    SECONDS,
    ServeProcess,
    add_member,
    assert_membership_unchanged,
    eventually,
    member,
    membership,
    raftstorage,
    remove_member,
    roles,
    wait_until_settled,
)


def free_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture(scope="module")
def three(shared_cluster: LocalCluster) -> LocalCluster:
    wait_until_settled(shared_cluster)
    return shared_cluster


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A second cluster, with one node."""
    with ForkedCluster(nodes=1, directory=tmp_path_factory.mktemp("single") / "cluster") as cluster:
        wait_until_settled(cluster)
        yield cluster


def refusal(address: str, **change: Any) -> tuple[grpc.StatusCode, str]:
    """Send a membership change to one node, and return the status code and message of its refusal."""
    with grpc.insecure_channel(address) as channel, pytest.raises(grpc.RpcError) as refused:
        stub: Any = create_admin_stub(channel)
        stub.ChangeMembers(pb.ChangeMembersRequest(**change), timeout=SECONDS)
    return refused.value.code(), refused.value.details() or ""


def claim(cluster: LocalCluster, node_id: int, directory: Path, **changes: str) -> ServeProcess:
    """Start a node with a separate directory that claims to be a bootstrap member of `cluster`."""
    args = ["--no-rejoin", "--id", str(node_id), "--cluster-id", changes.get("cluster_id", cluster.cluster_id)]
    for i in range(3):
        args += ["--member", f"{cluster.node_id(i)}={cluster.address(i)}"]
    return ServeProcess(directory, *args, "--listen", changes.get("listen", free_address()), founds=True)


# ---- invalid changes -------------------------------------------------------------------------------------


def test_unknown_members_are_refused(three: LocalCluster) -> None:
    with assert_membership_unchanged(three):
        for args in (("remove", "77"), ("promote", "77"), ("demote", "77"), ("replace", "1", "77")):
            status, output = member(three, *args)
            assert (status, "node 77 is not a member" in output) == (1, True), output
        leader = three.address(three.leader(timeout=SECONDS))
        for change in ({"remove": 77}, {"promote": 77}, {"demote": 77}, {"replace": pb.Replacement(old=1, by=77)}):
            code, reason = refusal(leader, **change)
            assert code is grpc.StatusCode.NOT_FOUND, (change, reason)
        code, reason = refusal(leader, replace=pb.Replacement(old=77, by=1))
        assert code is grpc.StatusCode.NOT_FOUND, reason
        for change in ({}, {"replace": pb.Replacement(old=1, by=1)}, {"remove": 0}, {"promote": 0}):
            code, reason = refusal(leader, **change)
            assert code in (
                grpc.StatusCode.INVALID_ARGUMENT,
                grpc.StatusCode.FAILED_PRECONDITION,
                grpc.StatusCode.NOT_FOUND,
            ), (change, reason)


def test_a_voter_cannot_replace_a_member(three: LocalCluster) -> None:
    """Otherwise a mistyped id would reduce the number of voters."""
    with assert_membership_unchanged(three):
        status, output = member(three, "replace", "1", "3")
        assert (status, "node 3 is already a voter: remove node 1 instead of replacing it" in output) == (
            1,
            True,
        ), output


def test_last_voter_cannot_be_removed_or_demoted(single: LocalCluster) -> None:
    with assert_membership_unchanged(single):
        for args in (("remove", "1"), ("demote", "1")):
            status, output = member(single, *args)
            assert (status, "would leave the cluster without a voter" in output) == (1, True), output
    learner = add_member(single, learner=True)
    with assert_membership_unchanged(single):
        for args in (("remove", "1"), ("demote", "1")):
            status, output = member(single, *args)
            assert (status, "would leave the cluster without a voter" in output) == (1, True), output
        node = str(single.node_id(learner))
        status, output = member(single, "demote", node)
        assert (status, "is a learner already" in output) == (1, True), output
    remove_member(single, learner)
    assert roles(single) == {1: "voter"}


def test_followers_refuse_membership_changes(three: LocalCluster) -> None:
    leader = three.leader(timeout=SECONDS)
    with assert_membership_unchanged(three):
        for i in {0, 1, 2} - {leader}:
            for change in ({"remove": 1}, {"demote": 1}, {"promote": 1}, {"add": free_address()}):
                code, reason = refusal(three.address(i), **change)
                assert code is grpc.StatusCode.FAILED_PRECONDITION, (change, reason)
                assert "leader" in reason or "lead" in reason, (change, reason)


def test_added_node_must_be_reachable_and_empty(three: LocalCluster, single: LocalCluster) -> None:
    with assert_membership_unchanged(three), assert_membership_unchanged(single):
        address = free_address()
        status, output = member(three, "add", address)
        assert (status, f"{address} does not respond" in output) == (1, True), output
        with socket.create_server(("127.0.0.1", 0)) as server:  # accepts connections, but never responds
            address = f"127.0.0.1:{server.getsockname()[1]}"
            status, output = raftstorage("member", "add", address, "--cluster", three.addresses, "--timeout", "3")[
                ::2
            ]
            assert (status, len(output.splitlines())) == (1, 1), output
        status, output = member(three, "add", three.address(1))
        assert (status, "node 2 of cluster" in output, "already" in output) == (1, True, True), output
        status, output = member(three, "add", single.address(0))
        assert (status, f"of cluster {single.cluster_id} already" in output) == (1, True), output
        status, output = member(three, "add", "nonsense")
        assert (status, "host:port" in output) == (2, True), output
        leader = three.address(three.leader(timeout=SECONDS))
        for address in ("", "nonsense", "127.0.0.1:0", "127.0.0.1:99999"):
            code, reason = refusal(leader, add=address)
            assert code is grpc.StatusCode.INVALID_ARGUMENT, reason


def test_addresses_of_two_clusters_change_neither(three: LocalCluster, single: LocalCluster) -> None:
    with assert_membership_unchanged(three), assert_membership_unchanged(single):
        for args in (
            ["member", "add", "--learner", free_address()],
            ["member", "remove", "1"],
            ["member", "leave", single.address(0)],
            ["transfer-leader"],
        ):
            status, _, output = raftstorage(*args, "--cluster", f"{three.addresses},{single.addresses}")
            assert (status, "belong to 2 clusters" in output) == (2, True), output
            for cluster in (three, single):
                assert f"cluster {cluster.cluster_id} at {cluster.addresses.replace(',', ', ')}" in output


def test_a_removal_that_would_lose_the_majority_is_refused(cluster: LocalCluster) -> None:
    wait_until_settled(cluster)
    leader = cluster.leader(timeout=SECONDS)
    down, other = (i for i in range(3) if i != leader)
    cluster.kill(down)
    node = str(cluster.node_id(other))

    def refused(*args: str) -> str:
        status, output = member(cluster, *args)
        assert status == 1, output
        return output if "no majority" in output else ""

    # The leader considers a node dead after an election timeout. That state is not exposed, so wait.
    begin = cluster.status(leader).uptime_seconds
    eventually(lambda: cluster.status(leader).uptime_seconds > begin + 1.5, "some election timeouts to pass")
    with assert_membership_unchanged(cluster):
        assert refused("remove", node)
        assert refused("demote", node)
        assert refused("remove", str(cluster.node_id(leader)))
    # The dead node can be removed.
    remove_member(cluster, down)
    assert roles(cluster) == {cluster.node_id(i): "voter" for i in (leader, other)}


# ---- nodes with the wrong identity ------------------------------------------------------------------------


def test_second_directory_cannot_impersonate_a_running_member(three: LocalCluster, disk_directory: Path) -> None:
    victim = (three.leader(timeout=SECONDS) + 1) % 3
    with (
        assert_membership_unchanged(three),
        claim(three, three.node_id(victim), disk_directory / "second") as node,
    ):
        status, line = node.wait_for_exit()
        assert status == 5
        assert "a different directory" in line, line
        assert "--join" in line, line
        assert three.is_running(victim)


def test_second_directory_cannot_impersonate_a_dead_member(cluster: LocalCluster, disk_directory: Path) -> None:
    wait_until_settled(cluster)
    victim = (cluster.leader(timeout=SECONDS) + 1) % 3
    cluster.kill(victim)
    with (
        assert_membership_unchanged(cluster),
        claim(cluster, cluster.node_id(victim), disk_directory / "second", listen=cluster.address(victim)) as node,
    ):
        status, line = node.wait_for_exit()
        assert status == 5
        assert "a different directory" in line, line
    cluster.start(victim)
    eventually(lambda: cluster.status(victim).leader_id, "the real member to rejoin")


def test_copied_directory_cannot_impersonate_a_running_member(cluster: LocalCluster, disk_directory: Path) -> None:
    wait_until_settled(cluster)
    victim = (cluster.leader(timeout=SECONDS) + 1) % 3
    number = cluster.node_id(victim)

    def connected() -> list[bool]:
        others = [cluster.status(i) for i in range(3) if i != victim]
        return [peer.connected for status in others for peer in status.peers if peer.node_id == number]

    assert cluster.stop(victim) == 0
    eventually(lambda: not any(connected()), "the other nodes to detect the stopped node")
    shutil.copytree(cluster.node_directory(victim), disk_directory / "copy")
    cluster.start(victim)
    eventually(lambda: all(connected()), "the other nodes to reconnect to the node")
    with assert_membership_unchanged(cluster), claim(cluster, number, disk_directory / "copy") as node:
        status, line = node.wait_for_exit()
        assert (status, "which is already running at" in line) == (5, True), line
    assert cluster.is_running(victim)


def test_node_of_another_cluster_is_rejected(
    three: LocalCluster, disk_directory: Path, wait_for: Callable[..., Any]
) -> None:
    victim = (three.leader(timeout=SECONDS) + 1) % 3
    other = "0" * 32
    with (
        assert_membership_unchanged(three),
        claim(three, three.node_id(victim), disk_directory / "stranger", cluster_id=other) as node,
    ):
        node.wait_until_ready()
        node.wait_for_log(f"belongs to cluster '{other}'")
        wait_for(
            lambda: any(
                "belongs to cluster" in problem and other in problem
                for i in range(3)
                for problem in three.status(i).problems
            ),
            "the members to report the problem",
        )


def test_node_removed_while_down_reports_its_removal(single: LocalCluster, disk_directory: Path) -> None:
    args = ["--listen", free_address(), "--join", single.address(0), "--learner"]
    with ServeProcess(disk_directory / "node", *args) as node:
        node.wait_until_ready()
        removed_id = str(node.node_id)
        assert node.stop() == 0
    with ServeProcess(disk_directory / "node", *args) as node:  # still a member
        node.wait_until_ready()
        assert node.stop() == 0
    assert member(single, "remove", removed_id) == (0, "")
    with ServeProcess(disk_directory / "node", *args) as node:
        # The leader replicates to a removed node for another second. A node that restarts in that time learns of
        # its removal, and keeps running.
        removal_message = "this node was removed from the cluster"
        eventually(
            lambda: node.popen.poll() is not None or removal_message in node.log,
            "the node to learn of its removal",
        )
        if node.popen.poll() is None:
            assert node.stop() == 0
    with ServeProcess(disk_directory / "node", *args) as node:
        status, line = node.wait_for_exit()
        assert status == 5
        assert "Use an empty directory to join as a new member" in line, line


def test_node_removed_while_paused_reports_its_removal(cluster: LocalCluster) -> None:
    """No leader contacts the node any more, so a voter would campaign forever and a learner would wait forever."""
    learner = add_member(cluster, learner=True)
    wait_until_settled(cluster)
    paused_nodes = (cluster.leader(timeout=SECONDS) + 1) % 3, learner
    for i in paused_nodes:
        cluster.pause(i)
    for i in paused_nodes:
        node = str(cluster.node_id(i))
        eventually(lambda node=node: member(cluster, "remove", node) == (0, ""), f"node {node} to be removed")

    def knows_of_removal(i: int) -> bool:
        if not cluster.is_running(i):
            return "which was removed from the cluster" in cluster.log_path(i).read_text().splitlines()[-1]
        with contextlib.suppress(ClusterError):  # the node may be exiting
            # A message that was still in flight may have told the node of its removal.
            return any("this node was removed" in problem for problem in cluster.status(i).problems)
        return False

    for i in paused_nodes:
        cluster.resume(i)
    for i in paused_nodes:
        eventually(lambda i=i: knows_of_removal(i), f"node {cluster.node_id(i)} to learn of its removal")


def test_directory_of_another_cluster_cannot_join(three: LocalCluster, disk_directory: Path) -> None:
    directory = disk_directory / "node"
    with ServeProcess(directory, "--listen", free_address()) as node:  # --join was forgotten
        node.wait_until_ready()
        assert node.stop() == 0
    before = (directory / "node.json").read_bytes()
    own = json.loads(before)["cluster_id"]
    join = ["--listen", free_address(), "--join", free_address(), "--join", three.address(0)]
    with assert_membership_unchanged(three):
        with ServeProcess(directory, *join) as node:
            status, line = node.wait_for_exit()
            assert (status, f"belongs to cluster {own}" in line, three.cluster_id in line) == (5, True, True), line
            assert "an empty directory" in line, line
        with ServeProcess(directory, *join[:4], "--cluster-id", "1" * 32) as node:
            status, line = node.wait_for_exit()
            assert (status, "belongs to cluster" in line) == (5, True), line
    assert (directory / "node.json").read_bytes() == before
    # the join address is unreachable, but a restarted member does not need it
    with ServeProcess(directory, *join[:4]) as node:
        node.wait_until_ready()
        assert node.stop() == 0


def test_join_fails_when_no_node_responds(disk_directory: Path) -> None:
    args = ["--listen", free_address(), "--join", free_address(), "--join", free_address()]
    with ServeProcess(disk_directory / "node", *args, "--join-seconds", "2") as node:
        status, line = node.wait_for_exit()
    assert status == 6
    assert "cannot join a cluster at" in line, line
    with ServeProcess(disk_directory / "node", "--listen", free_address()) as node:  # `serve` implies --alone here
        status, line = node.wait_for_exit()
    assert (status, "pass --join again, or remove the directory" in line) == (5, True), line
    with ServeProcess(disk_directory / "node", *args, "--join-seconds", "0") as node:
        status, line = node.wait_for_exit()
        assert (status, "--join-seconds" in line) == (2, True), line


def test_join_fails_without_a_majority(cluster: LocalCluster, disk_directory: Path) -> None:
    wait_until_settled(cluster)
    left, *down = range(3)
    args = ["--listen", free_address(), "--join", cluster.address(left), "--join-seconds", "2"]
    with assert_membership_unchanged(cluster):
        for i in down:
            cluster.kill(i)
        eventually(lambda: not cluster.status(left).leader_id, "the remaining node to have no leader")
        with ServeProcess(disk_directory / "node", *args) as node:
            status, line = node.wait_for_exit()
        assert (status, f"{cluster.address(left)}: the node does not know of a leader" in line) == (6, True), line
        for i in down:
            cluster.start(i)


def test_join_fails_with_an_unreachable_advertised_address(three: LocalCluster, disk_directory: Path) -> None:
    args = ["--listen", free_address(), "--join", three.address(0), "--join-seconds", "1"]
    with (
        assert_membership_unchanged(three),
        ServeProcess(disk_directory / "node", *args, "--advertise", free_address()) as node,
    ):
        status, line = node.wait_for_exit()
        assert (status, "does not respond, so no member could reach it" in line) == (6, True), line
    with (
        assert_membership_unchanged(three),
        ServeProcess(disk_directory / "node", *args, "--advertise", three.address(1)) as node,
    ):
        status, line = node.wait_for_exit()
        assert (status, "is in use by node 2" in line) == (6, True), line


def test_a_standby_is_added_as_a_learner_promoted_and_removed(cluster: LocalCluster, disk_directory: Path) -> None:
    wait_until_settled(cluster)
    address = free_address()
    with ServeProcess(disk_directory / "standby", "--listen", address, "--standby") as node:
        node.wait_for_log("waiting to be added")
        with assert_membership_unchanged(cluster):
            pass  # a standby does not join until it is added
        assert member(cluster, "add", "--learner", address) == (0, "")
        node.wait_until_ready()
        assert node.node_id == 4
        assert roles(cluster)[4] == "learner"
        with assert_membership_unchanged(cluster):
            status, output = member(cluster, "add", address)
            assert (status, "already" in output) == (1, True), output
        eventually(lambda: member(cluster, "promote", "4") == (0, ""), "the learner to be promoted", interval=0.2)
        assert roles(cluster)[4] == "voter"
        assert member(cluster, "demote", "4") == (0, "")
        assert roles(cluster)[4] == "learner"
        assert member(cluster, "remove", "4") == (0, "")
        assert 4 not in roles(cluster)
        with assert_membership_unchanged(cluster):
            status, output = member(cluster, "remove", "4")
            assert (status, "node 4 is not a member" in output) == (1, True), output
        assert node.stop() == 0
    assert {each.node_id for each in membership(cluster).members} == {1, 2, 3}
