"""Tests of `raftstorage status`: quorum detection, findings, output, and which nodes are queried."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
from raftstorage.node.diagnostics.findings import diagnose
from raftstorage.node.diagnostics.problems import format_problem
from raftstorage.node.diagnostics.status import NodeStatus, has_quorum, leader_of
from raftstorage.ops.addresses import split_addresses
from raftstorage.ops.admin import polling
from raftstorage.ops.admin.status import print_findings, print_status_table
from raftstorage.ops.admin.status_json import as_json
from raftstorage.ops.cli import app
from raftstorage.ops.output.terminal import create_console
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.tids import timestamp_tid
from rich.console import Console
from typer.testing import CliRunner

ADDRESSES = {1: "127.0.0.1:7441", 2: "127.0.0.1:7442", 3: "127.0.0.1:7443"}


def node(
    node_id: int, role: str, leader: int, term: int = 5, cluster: str = "c", connected: bool = True
) -> NodeStatus:
    peers = [
        pb.PeerStatus(node_id=n, address=a, connected=connected) for n, a in ADDRESSES.items() if n != node_id
    ]
    reply = pb.StatusReply(
        cluster_id=cluster,
        node_id=node_id,
        role=role,
        term=term,
        leader_id=leader,
        peers=peers,
        last_tid=b"\1" * 8,
    )
    return NodeStatus(ADDRESSES[node_id], reply)


def dead(node_id: int) -> NodeStatus:
    return NodeStatus(ADDRESSES[node_id], None, "UNAVAILABLE: connection refused", has_exited=True)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("the node's certificate has expired", "renew the node's certificate"),
        ("the node's certificate is not valid yet", "correct the clocks"),
        ("the node's certificate is not valid for this host name", "reissue it for this host name"),
        ("the node does not use TLS", "restart the node with --tls"),
        ("without TLS, the node serves only its own account and root", "run this as the node's account"),
        (
            "the node rejected this certificate: here/tls.crt: certificate has expired",
            "use --tls to give a directory",
        ),
    ],
)
def test_tls_advice_addresses_the_side_that_is_not_trusted(reason: str, advice: str) -> None:
    refused = NodeStatus(ADDRESSES[3], None, f"UNAUTHENTICATED: {reason}", denied=True)
    for statuses in ([refused], [node(1, "leader", 1), node(2, "follower", 1), refused]):
        if len(statuses) > 1 and "rejected this" in reason:
            advice = "other nodes accept this certificate, so check this node's clock"
        report = [finding for finding in diagnose(statuses) if "denied" in finding.text]
        assert report and all(finding.advice.startswith(advice) for finding in report)


def test_nodes_that_all_changed_address_are_advised_to_rejoin() -> None:
    lost = [node(number, "candidate", 0, connected=False) for number in ADDRESSES]
    assert diagnose(lost)[0].advice.endswith("so check the network between them")
    moved = [replace(status, address=f"new-{at}:1") for at, status in enumerate(lost)]
    assert diagnose(moved)[0].advice.endswith("restart all nodes except new-0:1 with --join new-0:1")


def test_an_election_is_not_reported_as_nodes_being_down() -> None:
    """All nodes are running, so the advice must not be to start nodes."""
    (found,) = diagnose([node(number, "follower", 0) for number in ADDRESSES])
    assert "start" not in found.advice and "elect a leader within seconds" in found.advice and found.grave


def test_a_healthy_cluster_has_a_quorum() -> None:
    statuses = [node(1, "follower", 2), node(2, "leader", 2), node(3, "follower", 2)]
    assert has_quorum(statuses)
    assert leader_of(statuses) == statuses[1]


def test_two_of_three_are_a_quorum_and_one_is_not() -> None:
    assert has_quorum([node(1, "leader", 1), node(2, "follower", 1), dead(3)])
    assert not has_quorum([node(1, "leader", 1), dead(2), dead(3)])


def test_nodes_reachable_only_by_the_leader_count_towards_the_quorum() -> None:
    unreachable = [NodeStatus(ADDRESSES[number], None, "DEADLINE_EXCEEDED: no answer in 2 s") for number in (2, 3)]
    assert has_quorum([node(1, "leader", 1), *unreachable])
    assert not has_quorum([node(1, "leader", 1, connected=False), *unreachable])
    found = diagnose([node(1, "leader", 1), *unreachable])
    assert len(found) == 2 and all("between it and this machine" in each.advice for each in found)


def test_a_deposed_leader_has_no_quorum() -> None:
    deposed = node(1, "leader", 1, term=4)
    assert not has_quorum([deposed, node(2, "follower", 3), dead(3)])
    statuses = [deposed, node(2, "follower", 3), node(3, "leader", 3)]
    assert leader_of(statuses) == statuses[2]
    assert has_quorum(statuses)


def test_followers_of_another_cluster_do_not_count() -> None:
    assert not has_quorum([node(1, "leader", 1), node(2, "follower", 1, cluster="other"), dead(3)])


def test_quorum_is_derived_from_the_leader_if_only_it_is_queried() -> None:
    assert has_quorum([node(1, "leader", 1)])
    assert not has_quorum([node(1, "leader", 1, connected=False)])


def test_no_leader_is_no_quorum() -> None:
    assert not has_quorum([node(1, "candidate", 0), node(2, "follower", 0), dead(3)])
    assert not has_quorum([])


def test_json_and_table_agree() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), dead(3)]
    assert statuses[1].reply is not None
    statuses[1].reply.problems.append("the disk is nearly full: 5 bytes are free")
    value = json.loads(json.dumps(as_json(statuses)))
    assert value["leader"] == ADDRESSES[1]
    assert value["quorum"] is True
    assert [n["reachable"] for n in value["nodes"]] == [True, True, False]
    assert value["nodes"][0]["last_tid"] == "01" * 8
    assert [n.get("problems") for n in value["nodes"]] == [[], ["the disk is nearly full: 5 bytes are free"], None]
    console = Console(record=True, width=80, quiet=False, file=open("/dev/null", "w"))  # noqa: SIM115, PTH123
    print_status_table(statuses, console)
    print_findings(statuses, console)
    text = console.export_text()
    assert "node 1 at 127.0.0.1:7441" in text
    assert "UNAVAILABLE" in text
    assert text.startswith("degraded: RaftStorage cluster")
    assert f"3 {ADDRESSES[3]} no answer" in " ".join(text.split())
    assert "node 2: the disk is nearly full" in text
    assert "…" not in text, "the table was cropped to fit the terminal"


def test_clock_skew_is_reported() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    # the third node runs an older version that reports no clock
    for status, clock in zip(statuses, (1000.0, 1050.0, 0.0), strict=True):
        assert status.reply is not None
        status.reply.clock = clock
    assert diagnose(statuses) == []
    assert statuses[1].reply is not None
    statuses[1].reply.clock = 90_000.0
    (found,) = diagnose(statuses)
    assert "7442 is 89,000 s ahead of the clock of" in found.text


def test_the_time_that_the_leader_uses_is_reported() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    leader = statuses[0].reply
    assert leader is not None
    leader.is_clock_disputed = True
    assert "may put wrong timestamps into the history" in str(diagnose(statuses)[0])
    leader.is_clock_disputed, leader.clock_correction = False, -7200
    assert "from the median" in str(diagnose(statuses)[0])


def test_a_future_timestamp_is_reported() -> None:
    """It is reported even after the clock that caused it has been corrected."""
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.clock, leader.reply.last_tid = 1_800_000_000.0, timestamp_tid(1_800_000_050.0)
    assert diagnose([leader]) == []
    leader.reply.last_tid = timestamp_tid(1_831_536_000.0)
    assert "future timestamp" in str(diagnose([leader])[0]) and "2028-01-15" in str(diagnose([leader])[0])


def test_a_client_that_blocks_others_is_reported() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    assert statuses[0].reply is not None
    client = pb.Client(id="1f" * 16, name="[red]slow", host="web-1", process=7)
    statuses[0].reply.held_locks.add(
        client=client, seconds=6, remaining_seconds=24, waiting=3, oid=b"\0" * 7 + b"\1", class_name="a.B"
    )
    statuses[0].reply.held_locks.add(client=client, seconds=0.5, remaining_seconds=29.5, waiting=1)
    (found,) = diagnose(statuses)
    assert found.text == (
        'client "[red]slow" (process 7 on web-1) has held object 0x1 (a.B) for 6 s, and 3 transactions wait for it'
    )
    assert found.advice.endswith("To release it now: raftstorage clients end 1f1f1f1f --cluster 127.0.0.1:7441")


@pytest.mark.parametrize("is_selected", [False, True])
def test_a_commit_that_blocks_others_is_only_a_notice(is_selected: bool) -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    reply = statuses[0].reply
    assert reply is not None
    database = reply.selected if is_selected else reply.databases.add()
    database.name = "shop"
    client = pb.Client(id="1f" * 16, name="rebuild")
    database.blocking_commits.add(client=client, phase="check", objects=40_000, waiting=2, wait_seconds=15)
    database.blocking_commits.add(client=client, phase="resend", objects=1, waiting=1, wait_seconds=0.5)
    found = as_json(statuses)
    assert (found["health"], diagnose(statuses)) == ("healthy", [])
    assert [each for each in found["notices"] if "committing" in each] == [
        'database shop: client "rebuild" is committing 40,000 objects (phase: check), and 2 transactions have '
        "waited for up to 15 s. The wait ends with that commit"
    ]
    listed = found["nodes"][0]["blocking_commits"][0]
    assert (listed["database"], listed["client"]["id"], listed["phase"]) == ("shop", client.id, "check")
    assert found["nodes"][0]["holds"] == []


def test_a_conflict_hot_spot_is_reported_above_both_thresholds() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    assert statuses[0].reply is not None
    hot = statuses[0].reply.contended.add(oid=b"\0" * 7 + b"\1", class_name="a.B", conflicts=29, share=0.9)
    assert diagnose(statuses) == []
    hot.conflicts, hot.share = 5000, 0.01
    assert diagnose(statuses) == []
    hot.share = 0.73
    assert diagnose(statuses)[0].text.startswith("73% of all transactions conflict on object 0x1 (a.B), 5,000 ")


def test_contended_objects_are_listed_by_class(capsys) -> None:
    leader = node(1, "leader", 1)
    for oid, (name, conflicts) in enumerate([("", 4), ("[red]a.B", 3), ("[red]a.B", 2)]):
        leader.reply.contended.add(oid=oid.to_bytes(8, "big"), class_name=name, conflicts=conflicts)
    print_findings([leader], create_console())
    assert capsys.readouterr().out.splitlines()[1:3] == [
        "recent conflicts: 5 on [red]a.B (0x1, 0x2)",
        "recent conflicts: 4 on an unknown class (0x0)",
    ]


def test_the_sites_of_a_named_database_are_shown_with_its_name(capsys) -> None:
    leader = node(1, "leader", 1)
    leader.reply.databases.add(name="1", last_tid=bytes(8))
    moved = pb.SiteStatus(site="new:7441/acme", is_fenced=True)
    leader.reply.databases.add(name="acme", number=1, last_tid=b"\1" * 8, followed=moved)
    leader.reply.databases.add(name="shop", number=2, last_tid=b"\1" * 8).subscribers.add(name="site 0123abcd")
    print_findings([leader], Console(width=200))
    shown = capsys.readouterr().out.splitlines()
    assert shown[1] == "database acme: fenced and read-only: writes go to new:7441/acme"
    assert shown[2].startswith("database shop: subscriber site 0123abcd: ")


def test_a_crash_loop_is_reported() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    reply = statuses[2].reply
    assert reply is not None
    reply.clock = 100_000.0
    reply.starts[:] = [1.0, 2.0, 99_980.0, 99_990.0, 99_995.0]
    assert diagnose(statuses) == [], "a few restarts are normal, such as for an upgrade"
    reply.starts.append(99_999.0)
    (found,) = diagnose(statuses)
    assert found.text.startswith("node 3 keeps restarting: 4 times within the last hour, most recently 1 s")
    reply.planned_starts.append(99_990.0)
    assert diagnose(statuses) == [], "a start after a clean stop does not count"
    del reply.planned_starts[:]
    reply.clock += 1200
    assert diagnose(statuses) == [], "the node has been stable since"


def test_an_expiring_certificate_is_reported_in_advance() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    reply = statuses[1].reply
    assert reply is not None
    reply.clock, day = 1_800_000_000.0, 86_400.0
    reply.certificate.begin, reply.certificate.end = reply.clock - 300 * day, reply.clock + 15 * day
    assert diagnose(statuses) == []
    reply.clock += 2 * day
    assert diagnose(statuses)[0].text == "node 2: its certificate expires on 2027-01-30 08:00 UTC"
    reply.certificate.authority = True
    assert diagnose(statuses)[0].text.startswith("node 2: the CA of its certificate expires on")
    assert statuses[2].reply is not None
    statuses[2].reply.clock = reply.clock
    statuses[2].reply.certificate.CopyFrom(reply.certificate)
    found = next(each for each in diagnose(statuses[::-1]) if "the CA" in each.text)
    assert found.text == "nodes 2, 3: the CA of their certificates expires on 2027-01-30 08:00 UTC"
    statuses[2].reply.ClearField("certificate")
    statuses[2].reply.ClearField("clock")
    reply.certificate.begin = reply.clock - day  # a short-lived certificate, renewed every two weeks
    assert diagnose(statuses) == []


def test_a_dead_node_is_not_reported_again_for_each_peer() -> None:
    reason = "failed to connect to all addresses; last error: UNKNOWN: Connection refused"
    statuses = [node(1, "leader", 1), node(2, "follower", 1), dead(3)]
    for status in statuses[:2]:
        assert status.reply is not None
        status.reply.problems.append(f"{ADDRESSES[3]}: {reason}")
        status.reply.connection_problems.add(text=status.reply.problems[0], node_id=3)
        status.reply.peers[-1].connected = False
    assert [finding.text.partition(" (")[0] for finding in diagnose(statuses)] == [
        f"node 3 at {ADDRESSES[3]} does not respond and is not connected to the leader. Commits stop if "
        "another voter fails"
    ]
    assert statuses[0].reply is not None
    statuses[0].reply.connection_problems[0].is_refusal = True
    assert len(diagnose(statuses)) == 2


def test_advice_matches_the_reason_a_node_does_not_respond() -> None:
    """Advice to start the node would be wrong if it is waiting to bootstrap, or if its host name is mistyped."""
    error = "this node is in no cluster yet"
    empty, lost = (
        replace(dead(1), error=f"UNAVAILABLE: {error}"),
        replace(dead(2), error="UNAVAILABLE: errors resolving node-9:7441: [...]"),
    )
    assert [str(finding) for finding in diagnose([empty])] == [
        "there is no cluster yet\n  -> start the other nodes. "
        "Each node's log lists the nodes that it is waiting for",
        f"{ADDRESSES[1]} is in no cluster yet\n  -> start the nodes that its log says it is waiting for",
    ]
    assert [finding.advice for finding in diagnose([lost])] == [
        "give the nodes' addresses with --cluster",
        "correct the address, or add the name to DNS",
    ]


def test_a_disconnected_member_is_reported_with_its_lag() -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), dead(3)]
    assert statuses[0].reply is not None
    peer = statuses[0].reply.peers[-1]
    peer.connected, peer.lag_seconds = False, 83.4
    assert (
        "not connected to the leader, and is missing the commits of the last 83 s. Commits stop if "
        "another voter fails" in diagnose(statuses)[0].text
    )


def test_a_long_address_is_not_cropped_in_a_narrow_terminal() -> None:
    address = "objects-raftstorage-0.objects-raftstorage-members.production.svc.cluster.local:7441"
    console = Console(record=True, width=80, file=open("/dev/null", "w"))  # noqa: SIM115, PTH123
    status = replace(node(1, "leader", 1), address=address)
    assert status.reply is not None
    status.reply.memory_bytes = 300 << 20
    print_status_table([status], console)
    text = console.export_text()
    assert "…" not in text and "300.0 MiB" in text
    column = text.splitlines()[1].index("address")
    end = text.splitlines()[1].index("role")
    assert "".join(line[column:end].strip() for line in text.splitlines()[2:]) == address


def test_a_learner_does_not_count_towards_the_quorum() -> None:
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.peers[1].member_role = "learner"
    assert not has_quorum([leader, dead(2), node(3, "learner", 1)])
    assert has_quorum([leader, node(2, "follower", 1), dead(3)])


def advice(*statuses: NodeStatus) -> list[tuple[str, bool]]:
    return [(str(finding), finding.grave) for finding in diagnose(statuses)]


def test_a_healthy_cluster_has_no_findings() -> None:
    assert advice(node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)) == []


def with_history(
    status: NodeStatus, timeline_id: str, *past: str, alone: bool = False, recovered: bool = True
) -> NodeStatus:
    assert status.reply is not None
    status.reply.timeline_id = timeline_id
    status.reply.past_timeline_ids.extend(past)
    status.reply.abandoned_timeline_ids.extend(past if recovered else ())
    if alone:
        del status.reply.peers[:]
    return status


def test_two_timelines_are_the_first_finding() -> None:
    """Two lost members have returned and elected a leader, while the recovered node is also running."""
    old = [with_history(node(1, "leader", 1, term=9), "old"), with_history(node(2, "follower", 1, term=9), "old")]
    new = with_history(node(3, "leader", 3), "new", "old", alone=True)
    found = diagnose([*old, new])
    assert found[0].grave
    assert found[0].text.startswith("2 databases have the same cluster id, and applications may use either")
    assert f"timeline old at {ADDRESSES[1]}, {ADDRESSES[2]} and timeline new at {ADDRESSES[3]}" in found[0].text
    assert "timeline old was abandoned when another node was recovered, so stop its nodes" in found[0].advice
    assert "keep their directories" in found[0].advice
    assert "can be deleted" not in " ".join(map(str, found))
    unrelated = with_history(node(3, "leader", 3), "new", alone=True)
    assert "check which database has your data" in diagnose([*old, unrelated])[0].advice
    copied = with_history(node(3, "leader", 3), "new", "old", alone=True, recovered=False)
    assert "check which database has your data" in diagnose([*old, copied])[0].advice


def test_a_leader_rolled_back_to_a_single_node_state_is_a_grave_finding() -> None:
    """The node has the same timeline id, so it could be mistaken for a disconnected member."""
    alone = with_history(node(1, "leader", 1, term=2), "same", alone=True)
    ours = [with_history(node(n, "leader" if n == 3 else "follower", 3, term=3), "same") for n in (2, 3)]
    found = diagnose([alone, *ours])[0]
    assert found.grave
    assert found.text.startswith(
        f"{ADDRESSES[1]} is the leader of a cluster that excludes {ADDRESSES[3]}, which is also a leader"
    )
    deposed = with_history(node(1, "leader", 1, term=2), "same")
    assert "a cluster that excludes" not in str(diagnose([deposed, *ours]))


def test_a_lagging_node_belongs_to_its_leaders_timeline() -> None:
    statuses = [
        with_history(node(1, "leader", 1), "new", "old"),
        with_history(node(2, "follower", 1), "old"),
        with_history(node(3, "follower", 1), ""),
    ]
    assert diagnose(statuses) == []
    report = as_json(statuses)["nodes"]
    assert [(each["history"], each["past"]) for each in report] == [("new", ["old"]), ("old", []), ("", [])]
    console = Console(record=True, width=80, quiet=False, file=open("/dev/null", "w"))  # noqa: SIM115, PTH123
    print_status_table(statuses, console)
    assert console.export_text().startswith("healthy: RaftStorage cluster, timeline new\n")


def test_a_down_member_is_reported_with_the_remaining_fault_tolerance() -> None:
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.peers[0].connected = False
    found = advice(leader, dead(2), node(3, "follower", 1))
    assert any(
        "node 2 at 127.0.0.1:7442" in text and "another voter fails" in text and is_severe
        for text, is_severe in found
    )
    assert any("raftstorage member remove 2" in text for text, _ in found)


def test_a_removed_node_that_still_runs_is_reported() -> None:
    leader, gone = node(1, "leader", 1), node(3, "pre-candidate", 0)
    assert leader.reply is not None
    assert gone.reply is not None
    del leader.reply.peers[1]
    del gone.reply.peers[:]  # a learner that has not received any entry yet
    ((text, is_severe),) = advice(leader, node(2, "follower", 1), gone)
    assert text.startswith(
        "node 3 at 127.0.0.1:7443 is running, but is no longer a member of the cluster\n  -> stop its"
    )
    assert not is_severe
    gone.reply.cluster_id = "other"
    assert "no longer a member" not in str(advice(leader, node(2, "follower", 1), gone))


def test_without_a_leader_the_required_voter_count_is_reported() -> None:
    found = advice(node(1, "follower", 0), dead(2), dead(3))
    assert found[0][1]
    assert "2 of 3 voters must run" in found[0][0]


def test_problems_that_a_node_reports_become_findings() -> None:
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.problems.append(format_problem("its disk is nearly full", "make room"))
    leader.reply.problems.append("db2:7441: handshake failed: wrong version")
    leader.reply.connection_problems.add(text=leader.reply.problems[-1], node_id=2, is_refusal=True)
    assert advice(leader, node(2, "follower", 1), node(3, "follower", 1)) == [
        ("node 1: its disk is nearly full\n  -> make room", False),
        (
            "node 1: its connection to node 2 fails (db2:7441: handshake failed: wrong version)\n"
            "  -> check the log of node 1",
            False,
        ),
    ]


# ---- Which nodes are queried -----------------------------------------------------------------------------

RunStatus = Callable[..., tuple[int, dict[str, Any]]]


def cluster_of(
    count: int, leader: int, *, down: Sequence[int] = (), host: str = "127.0.0.1"
) -> dict[str, pb.StatusReply]:
    """Return, by address, the status of each running node among nodes 1 to `count`. Ports start at 7441."""
    addresses = {n: f"{host}:{7440 + n}" for n in range(1, count + 1)}
    replies = {}
    for n in addresses.keys() - set(down):
        reply = pb.StatusReply(cluster_id="c", node_id=n, term=5, leader_id=leader)
        reply.role = "leader" if n == leader else "follower"
        for other in addresses.keys() - {n}:
            reply.peers.add(node_id=other, address=addresses[other], connected=other not in down)
        replies[addresses[n]] = reply
    return replies


@pytest.fixture
def run_status(monkeypatch: pytest.MonkeyPatch) -> RunStatus:
    """Return a function that runs `raftstorage status` against fake replies, and returns its exit code and
    JSON.
    """

    def run(replies: Mapping[str, pb.StatusReply], *args: str) -> tuple[int, dict[str, Any]]:
        class Client(polling.StatusClient):
            def query(
                self, timeout: float = 2.0, addresses: Sequence[str] | None = None, **how: bool
            ) -> list[NodeStatus]:
                targets = self._addresses if addresses is None else addresses
                return [
                    NodeStatus(each, replies.get(each), "refused", has_exited=each not in replies)
                    for each in targets
                ]

        monkeypatch.setattr(polling, "StatusClient", Client)
        result = CliRunner().invoke(app, ["status", "--json", *args])
        return result.exit_code, json.loads(result.stdout)

    return run


def addresses_in(report: dict[str, Any]) -> list[int]:
    return sorted(int(node["address"].rpartition(":")[2]) for node in report["nodes"])


def test_a_leader_at_an_address_that_was_not_given_is_found(run_status: RunStatus) -> None:
    status, report = run_status(cluster_of(5, leader=4))
    assert (status, report["leader"], report["findings"]) == (0, "127.0.0.1:7444", [])
    assert addresses_in(report) == [7441, 7442, 7443, 7444, 7445]


def test_a_single_node_is_healthy_without_the_other_default_addresses(run_status: RunStatus) -> None:
    status, report = run_status(cluster_of(1, leader=1))
    assert (status, report["findings"], addresses_in(report)) == (0, [], [7441])


def test_an_explicit_address_that_does_not_respond_is_reported(run_status: RunStatus) -> None:
    status, report = run_status(cluster_of(1, leader=1), "--cluster", "127.0.0.1:7441,127.0.0.1:7442")
    assert (status, addresses_in(report)) == (0, [7441, 7442])
    assert [finding["text"] for finding in report["findings"]] == ["127.0.0.1:7442 does not respond (refused)"]


@pytest.mark.parametrize("down", [2, 5])
def test_a_down_member_is_reported_at_any_address(run_status: RunStatus, down: int) -> None:
    status, report = run_status(cluster_of(5, leader=4, down=[down]))
    assert (status, addresses_in(report)) == (0, [7441, 7442, 7443, 7444, 7445])
    (finding,) = report["findings"]
    assert finding["text"].startswith(f"node {down} at 127.0.0.1:{7440 + down} does not respond")


@pytest.mark.parametrize(
    ("down", "health", "exit_codes"),
    [([], "healthy", [0, 0]), ([3], "degraded", [0, 1]), ([2, 3], "unavailable", [1, 1])],
)
def test_strict_fails_unless_healthy(
    run_status: RunStatus, down: list[int], health: str, exit_codes: list[int]
) -> None:
    results = [run_status(cluster_of(3, leader=1, down=down), *args) for args in ([], ["--strict"])]
    assert [(code, report["health"]) for code, report in results] == [(code, health) for code in exit_codes]


def test_strict_passes_during_a_rolling_upgrade(run_status: RunStatus) -> None:
    replies = cluster_of(3, leader=1)
    for reply in replies.values():
        reply.version = "0.2.0" if reply.node_id == 3 else "0.1.0"
    status, report = run_status(replies, "--strict")
    assert (status, [finding["advisory"] for finding in report["findings"]]) == (0, [True])


@pytest.mark.parametrize(
    ("older", "newer"),
    [("0.8.0", "0.9.0"), ("0.9.0", "0.10.0"), ("0.10.2", "0.10.10"), ("0.10.0", "1.0.0"), ("0.9.0+a", "0.10.0")],
)
def test_versions_are_listed_oldest_first(older: str, newer: str) -> None:
    statuses = [node(1, "leader", 1), node(2, "follower", 1), node(3, "follower", 1)]
    for status, version in zip(statuses, (newer, older, newer), strict=True):
        assert status.reply is not None
        status.reply.version = version
    console = Console(record=True)
    print_status_table(statuses, console)
    assert f", version {older} and {newer}\n" in console.export_text()
    assert f"nodes run versions {older}, {newer}" in [finding.text for finding in diagnose(statuses)]


def test_members_that_only_the_cluster_reaches_are_not_down(run_status: RunStatus) -> None:
    """Only one node is reachable, through a forwarded port. The other addresses are internal to the cluster."""
    inside = cluster_of(3, leader=1, host="pod")
    status, report = run_status({"127.0.0.1:7441": inside["pod:7441"]})
    assert (status, report["findings"], addresses_in(report)) == (0, [], [7441])
    status, report = run_status({"127.0.0.1:7441": inside["pod:7442"]})
    assert status == 1
    assert "node 1 is the leader according to its followers" in report["findings"][0]["text"]


def test_a_member_that_does_not_listen_at_its_address_is_reported(run_status: RunStatus) -> None:
    """The member has dialled the leader, so it is connected, but clients cannot reach it."""
    replies = cluster_of(3, leader=1)
    del replies[ADDRESSES[3]]
    status, report = run_status(replies, "--strict", "--cluster", ADDRESSES[1])
    assert (status, addresses_in(report)) == (1, [7441, 7442, 7443])


def test_all_default_addresses_are_listed_if_no_node_responds(run_status: RunStatus) -> None:
    status, report = run_status({})
    assert (status, addresses_in(report)) == (1, [7441, 7442, 7443])


@pytest.mark.parametrize("bad", ["", " , ", "host", "host:", ":7441", "host:0", "host:65536", "a:1,b"])
def test_bad_addresses_are_refused(bad: str) -> None:
    with pytest.raises(ValueError, match="address"):
        split_addresses(bad)


def test_addresses() -> None:
    assert split_addresses("a:1, b:2,[::1]:3,") == ["a:1", "b:2", "[::1]:3"]


@pytest.mark.parametrize("command", ["member list", "transfer-leader"])
def test_a_command_that_needs_a_port_explains_how_to_serve_a_directory(command: str) -> None:
    result = CliRunner().invoke(app, [*command.split(), "--cluster", "embedded:./my data"])
    assert result.exit_code == 2
    assert (
        "raftstorage serve --dir './my data'`, then repeat the command with --cluster 127.0.0.1:7441"
        in result.output
    )


def test_a_missing_backup_is_a_finding() -> None:
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.selected.subscribers.append(
        pb.SubscriberStatus(name="/mnt/site 12345678", tid=b"\1" * 8, missing=True)
    )
    (finding,) = diagnose([leader])
    assert "missing from its location" in finding.text
    assert finding.advice.endswith("raftstorage unsubscribe '/mnt/site 12345678' --cluster 127.0.0.1:7441")


def test_subscribers_are_shown_with_their_problems(capsys: pytest.CaptureFixture[str]) -> None:
    now = 1_700_000_000.0
    good = pb.SubscriberStatus(
        name="nightly",
        tid=b"\1" * 8,
        caught_up_at=now - 100,
        tested_at=now,
        test_restore_seconds=150,
        awaited_until=now + 3600,
    )
    bad = pb.SubscriberStatus(
        name="a b",
        tid=b"\1" * 8,
        caught_up_at=now - 2 * 86_400,
        tested_at=now,
        test_restore_problem="no room",
        incomplete=True,
    )
    new = pb.SubscriberStatus(name="new", tid=bytes(8), caught_up_at=now)
    leader = node(1, "leader", 1)
    assert leader.reply is not None
    leader.reply.clock = now
    leader.reply.subscribers.extend([good, new])
    leader.reply.selected.subscribers.extend([good, new])
    leader.reply.last_tid = bytes(8)
    print_findings([leader], Console(width=200))
    assert "subscriber new: 0 s old" in capsys.readouterr().out, "the copy of an empty database is complete"
    leader.reply.last_tid = leader.reply.selected.last_tid = good.tid
    assert diagnose([leader]) == []
    leader.reply.subscribers.append(bad)
    leader.reply.selected.subscribers.append(bad)
    old, problem, incomplete = diagnose([leader])
    assert "2.0 days old" in old.text and old.advice.endswith(
        "raftstorage unsubscribe 'a b' --cluster 127.0.0.1:7441"
    )
    assert "no room" in problem.text and "a pack" in incomplete.text
    print_findings([leader], Console(width=200))
    shown = capsys.readouterr().out
    assert (
        "subscriber nightly: 100 s old, restored in 2 min on 2023-11-14 22:13 UTC, a pack waits for it until"
        in shown
    )
    assert "subscriber new: initial copy started" in shown
    assert "subscriber a b: 2 d old, could not be restored" in shown
    (report,) = as_json([leader])["nodes"]
    assert [each["name"] for each in report["copies"]] == ["nightly", "new", "a b"]
