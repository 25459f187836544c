"""Learners, membership commands, and growth from a single node, with real processes."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import ClientStorage
from raftstorage.node.datadir.identity import NodeDirectory, NodeIdentity, NodeMetadata
from raftstorage.node.membership.bootstrap import resolve_identity
from raftstorage.node.options import NodeOptions
from raftstorage.node.versions import VERSIONS
from raftstorage.ops.admin import members
from raftstorage.ops.local import LocalCluster, free_ports
from ZODB.utils import maxtid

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
    transfer_leadership,
    wait_until_settled,
)

MIB = 1 << 20
#: The units in which the leader reports a follower's lag.
LAGS = ("entries", "transactions", "bytes", "seconds")


# ---- growing and shrinking -------------------------------------------------------------------------------


def test_learner_serves_reads_and_does_not_count_for_quorum(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit_new: Callable[..., tuple[bytes, bytes]],
    metrics: Callable[[str], Any],
    wait_for: Callable[..., Any],
) -> None:
    storage = open_storage(cluster.addresses)
    oid, tid = commit_new(storage, b"before it came")
    learner = add_member(cluster, learner=True)
    node = cluster.node_id(learner)
    assert cluster.status(learner).role == "learner"

    alone = open_storage(cluster.address(learner))
    wait_for(lambda: alone.lastTransaction() >= tid, "the learner's storage to see the commit")
    assert alone.loadBefore(oid, maxtid) == (b"before it came", tid, None)
    everywhere = open_storage(cluster.addresses)
    for n in range(20):
        data = f"own {n}".encode()
        oid, tid = commit_new(everywhere, data)
        assert everywhere.loadBefore(oid, maxtid) == (data, tid, None)

    leader = cluster.leader(timeout=SECONDS)
    peer = next(peer for peer in cluster.status(leader).peers if peer.node_id == node)
    assert (peer.member_role, peer.connected) == ("learner", True)

    def lags() -> list[float]:
        """Return the learner's lag metrics from the leader, or [] if some are missing."""
        found = {
            name: value
            for name, labels, value in metrics(cluster.metrics_address(leader))
            if labels.get("peer") == str(node)
        }
        names = [f"raftstorage_node_follower_lag_{what}" for what in LAGS]
        return [found[name] for name in names] if found.keys() >= set(names) else []

    def more(previous: list[float]) -> list[float]:
        found = lags()
        return found if found and all(now > before for now, before in zip(found, previous, strict=True)) else []

    def has_caught_up() -> bool:
        status = cluster.status(leader)
        return any(each.node_id == node and each.match_index == status.last_index for each in status.peers)

    none = [0.0] * len(LAGS)
    wait_for(has_caught_up, "the learner to have every entry")  # the metrics can be a second old
    wait_for(lambda: lags() == none, "the leader's metrics to show no lag")
    cluster.pause(learner)
    commit_new(storage, b"when it just stopped")
    behind = wait_for(lambda: more(none), "the learner to lag")
    oid, tid = commit_new(storage, b"while it stands still")
    behind = wait_for(lambda: more(behind), "the learner's lag to grow")
    assert behind[LAGS.index("transactions")] == 2
    assert behind[LAGS.index("bytes")] > len(b"when it just stopped" + b"while it stands still")
    _, out, _ = raftstorage("status", "--json", "--cluster", cluster.addresses)
    nodes = {each["address"]: each for each in json.loads(out)["nodes"]}
    peer_status = next(each for each in nodes[cluster.address(leader)]["peers"] if each["node_id"] == node)
    assert peer_status["member_role"] == "learner"
    assert all(peer_status[f"lag_{what}"] >= minimum for what, minimum in zip(LAGS, behind, strict=True)), (
        peer_status,
        behind,
    )
    cluster.resume(learner)
    wait_for(lambda: lags() == none, "the learner to catch up")

    # One of the three voters may fail. With two down, the learner does not restore the majority.
    down = [i for i in range(3) if i != leader]
    cluster.kill(down[0])
    commit_new(storage, b"two of three voters")
    cluster.kill(down[1])
    wait_for(lambda: cluster.leader() is None, "the leader to step down")
    # Reads continue, including from the learner.
    assert alone.loadBefore(oid, maxtid) == (b"while it stands still", tid, None)
    term = cluster.status(learner).term
    for i in down:
        cluster.start(i)
    commit_new(storage, b"all again")
    assert cluster.status(learner).role == "learner"
    assert cluster.leader(timeout=SECONDS) != learner
    assert term <= cluster.status(learner).term


# ---- operator commands ------------------------------------------------------------------------------------


def test_leader_is_demoted_after_a_transfer_and_promoted_again(
    cluster: LocalCluster, start_writers: Callable[..., Any]
) -> None:
    wait_until_settled(cluster)
    voters = roles(cluster)
    old = cluster.leader(timeout=SECONDS)
    node = cluster.node_id(old)
    with start_writers(2, cluster.addresses, pause=0.02) as writers:
        writers.more(20)
        with assert_membership_unchanged(cluster):
            status, output = member(cluster, "demote", str(node))
            assert (status, f"cannot demote node {node}: it is the leader" in output) == (1, True), output
        status, _out, err = raftstorage("transfer-leader", "--cluster", cluster.addresses)
        assert (status, err) == (0, "")
        eventually(lambda: cluster.leader() not in (None, old), "another node to become leader")
        new = cluster.leader(timeout=SECONDS)
        eventually(  # the demotion is refused until both remaining voters have responded to the new leader
            lambda: all(peer.match_index for peer in cluster.status(new).peers), "the voters to respond"
        )
        status, out, err = raftstorage("member", "demote", str(node), "--cluster", cluster.addresses)
        assert (status, err) == (0, "")
        (leads,) = [line.split()[0] for line in out.splitlines() if ", leader" in line]
        assert leads != str(node), out
        assert roles(cluster) == voters | {node: "learner"}
        writers.more(20)
        eventually(lambda: cluster.status(old).role == "learner", "the old leader to learn of its demotion")
        eventually(
            lambda: member(cluster, "promote", str(node)) == (0, ""), "the learner to be promoted", interval=0.2
        )
        assert roles(cluster) == voters
        writers.more(20)
        writers.stop()
    writers.check()
    last = writers.newest
    eventually(lambda: cluster.status(old).last_tid == last, "the old leader to catch up")


def test_members_are_listed_leadership_is_moved_and_a_member_replaced(
    cluster: LocalCluster, open_storage: Callable[..., Any], commit_new: Callable[..., tuple[bytes, bytes]]
) -> None:
    wait_until_settled(cluster)
    storage = open_storage(cluster.addresses)
    first = cluster.leader(timeout=SECONDS)
    to, old = (i for i in range(3) if i != first)
    node = cluster.node_id(to)
    where = ["--cluster", cluster.addresses]
    transfer_leadership(cluster, to)
    assert cluster.leader(timeout=SECONDS) == to

    new = add_member(cluster, learner=True)
    known = membership(cluster)
    status, out, err = raftstorage("member", "list", *where)
    assert (status, err) == (0, ""), err
    assert [" ".join(row.split()) for row in out.splitlines()] == [
        "node address role directory",
        *(
            f"{m.node_id} {m.address} {m.role}{', leader' if m.node_id == node else ''} {m.instance[:8]}"
            for m in known.members
        ),
    ]
    status, out, err = raftstorage("member", "list", "--json", *where)
    assert (status, err) == (0, ""), err
    assert json.loads(out) == members.as_json(known)

    by = str(cluster.node_id(new))
    eventually(
        lambda: member(cluster, "replace", str(cluster.node_id(old)), by) == (0, ""),
        "the learner to replace the voter",
        interval=0.2,
    )
    assert roles(cluster) == {cluster.node_id(i): "voter" for i in (first, to, new)}
    remove_member(cluster, old)
    cluster.kill(first)  # the new voter is now needed for a majority
    oid, tid = commit_new(storage, b"two of three voters")
    assert storage.loadBefore(oid, maxtid) == (b"two of three voters", tid, None)


def test_commands_wait_for_the_next_leader(cluster: LocalCluster) -> None:
    wait_until_settled(cluster)
    addresses = cluster.addresses.split(",")
    first = cluster.leader(timeout=SECONDS)
    cluster.kill(first)  # followers report the dead leader until their election timeout
    assert members.list_members(addresses, SECONDS).leader_id not in (0, cluster.node_id(first))
    cluster.start(first)
    eventually(lambda: cluster.status(first).leader_id, "the restarted node to find the leader")
    second = cluster.leader(timeout=SECONDS)
    cluster.kill(second)
    alone = [cluster.address(first)]  # the next leader's address may not be in this list
    assert members.change_members(alone, SECONDS, remove=cluster.node_id(second)).leader_id
    assert cluster.node_id(second) not in roles(cluster)


# ---- serve -----------------------------------------------------------------------------------------------


def test_an_embedded_database_is_served_and_grows_to_three(
    disk_directory: Path, open_storage: Callable[..., Any], commit_new: Callable[..., tuple[bytes, bytes]]
) -> None:
    first = disk_directory / "first"
    storage = ClientStorage(f"embedded:{first}")
    oid, tid = commit_new(storage, b"embedded")
    storage.close()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with (
        ServeProcess(first, "--listen", addresses[0]) as one,
        ServeProcess(disk_directory / "second", "--listen", addresses[1], "--join", addresses[0]) as two,
        ServeProcess(disk_directory / "third", "--listen", addresses[2], "--standby") as three,
    ):
        one.wait_until_ready()
        client = open_storage(addresses[0])
        assert client.loadBefore(oid, maxtid) == (b"embedded", tid, None)
        two.wait_until_ready()
        three.wait_for_log("waiting to be added")
        status, out, err = raftstorage("member", "add", addresses[2], "--cluster", addresses[1])
        assert (status, err) == (0, ""), err
        assert addresses[2] in out
        three.wait_until_ready()
        assert two.node_id == 2
        assert three.node_id == 3

        def voters() -> bool:
            reply = members.list_members(addresses, SECONDS)
            return not reply.joint and [m.role for m in reply.members] == ["voter"] * 3

        eventually(voters, "three voters")
        oid2, tid2 = commit_new(client, b"served by three")
        one.popen.kill()
        one.popen.wait()
        other = open_storage(addresses[2])
        eventually(lambda: other.lastTransaction() >= tid2, "the commit to be seen")
        for each, data, at in ((oid, b"embedded", tid), (oid2, b"served by three", tid2)):
            assert other.loadBefore(each, maxtid) == (data, at, None)
        oid3, tid3 = commit_new(other, b"two are left")
        eventually(lambda: client.lastTransaction() >= tid3, "the other client's commit to be seen")
        assert client.loadBefore(oid3, maxtid) == (b"two are left", tid3, None)


def test_a_new_directory_is_served_alone_and_grows_to_three_by_join(
    disk_directory: Path, open_storage: Callable[..., Any], commit_new: Callable[..., tuple[bytes, bytes]]
) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ServeProcess(disk_directory / "1", "--listen", addresses[0]) as one:
        one.wait_until_ready()
        storage = open_storage(addresses[0])
        oid, tid = commit_new(storage, b"alone")
        join = ["--join", addresses[0]]
        with (
            ServeProcess(disk_directory / "2", "--listen", addresses[1], *join) as two,
            ServeProcess(disk_directory / "3", "--listen", addresses[2], *join) as three,
        ):
            two.wait_until_ready()
            three.wait_until_ready()
            eventually(
                lambda: [m.role for m in members.list_members(addresses, SECONDS).members] == ["voter"] * 3,
                "three voters",
            )
            for node in (one, two, three):
                node.popen.send_signal(signal.SIGTERM)
            for node in (one, two, three):
                assert node.popen.wait(SECONDS) == 0
    # Restart each node without --join, using only its directory.
    with (
        ServeProcess(disk_directory / "1", "--listen", addresses[0]) as one,
        ServeProcess(disk_directory / "2", "--listen", addresses[1]) as two,
        ServeProcess(disk_directory / "3", "--listen", addresses[2]) as three,
    ):
        for node in (one, two, three):
            node.wait_until_ready()
        assert storage.loadBefore(oid, maxtid) == (b"alone", tid, None)
        commit_new(storage, b"three again")


# ---- address changes -------------------------------------------------------------------------------------


@pytest.mark.parametrize("knows_its_id", [True, False])
def test_admitted_node_that_restarts_at_a_new_address_before_first_contact_joins(
    disk_directory: Path, knows_its_id: bool
) -> None:
    """The node has not received the membership yet, so it has no peers to dial."""
    first, before, now = (f"127.0.0.1:{port}" for port in free_ports(3))
    directory = disk_directory / "2"
    with ServeProcess(disk_directory / "1", "--listen", first) as one:
        one.wait_until_ready()
        asyncio.run(
            join_and_crash(NodeOptions(0, directory, listen=before, join=[first]), knows_its_id=knows_its_id)
        )
        with ServeProcess(directory, "--listen", now, "--join", first) as two:
            two.wait_until_ready()

            def known() -> list[tuple[int, str, str]]:
                return [(m.node_id, m.address, m.role) for m in members.list_members([first], SECONDS).members]

            eventually(
                lambda: known() == [(1, first, "voter"), (2, now, "voter")],
                "the node to be a voter at its new address",
            )


async def join_and_crash(options: NodeOptions, *, knows_its_id: bool) -> None:
    """Simulate a joining node that is killed just after it receives its id, or just before it stores the id."""
    directory = NodeDirectory.open(options.directory)
    try:
        identity = await resolve_identity(directory, options, VERSIONS)
        if not knows_its_id:
            directory.write(NodeMetadata(NodeIdentity("", 0, {}, identity.instance)))
    finally:
        directory.close()


def test_all_members_can_change_their_addresses_together(
    disk_directory: Path, open_storage: Callable[..., Any], commit_new: Callable[..., tuple[bytes, bytes]]
) -> None:
    """Each node knows only the old addresses, so some must be given another node's new address."""
    before, now = ([f"127.0.0.1:{port}" for port in free_ports(3)] for _ in range(2))

    def voters(addresses: list[str]) -> bool:
        reply = members.list_members(addresses, SECONDS)
        return not reply.joint and [(m.address, m.role) for m in reply.members] == [
            (a, "voter") for a in addresses
        ]

    def serving(i: int, addresses: list[str], join: str = "") -> ServeProcess:
        args = ["--listen", addresses[i], *(["--join", join] if join else [])]
        return ServeProcess(disk_directory / str(i), *args)

    with serving(0, before) as one:
        one.wait_until_ready()
        oid, tid = commit_new(open_storage(before[0]), b"before")
        with serving(1, before, before[0]) as two:
            two.wait_until_ready()  # so that it is node 2
            with serving(2, before, before[0]) as three:
                eventually(lambda: voters(before), "three voters")
                for node in (three, two, one):
                    assert node.stop() == 0
    with serving(0, now, now[1]), serving(1, now), serving(2, now, now[1]):
        eventually(lambda: voters(now), "the membership to list the new addresses")
        storage = open_storage(",".join(now))
        assert storage.loadBefore(oid, maxtid) == (b"before", tid, None)
        commit_new(storage, b"now")
