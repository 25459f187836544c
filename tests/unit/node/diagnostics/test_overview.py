"""Tests of the cluster overview that the consoles build from the nodes' status responses."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from raftstorage.node.diagnostics.backups import find_late_time
from raftstorage.node.diagnostics.overview import COLUMNS, Event, Overview, build_overview
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.storage_pb2 import Subscription
from raftstorage.proto.util.text import format_duration

NOW = 1_800_000_000.0  # 2027-01-15 08:00:00


def make_status(
    node_id: int,
    events: Sequence[pb.ActivityEvent] = (),
    *,
    clock: float = NOW,
    age: float = 0.0,
    commits: Sequence[int] = (),
    leader: int = 1,
) -> NodeStatus:
    """Return the status of one node in a three-node cluster, at the address 10.0.0.<node_id>."""
    role = "leader" if node_id == leader else "follower"
    elapsed = {"commit": 0.002, "load": 0.0005, "sync": 0.001}
    latencies = [pb.Latency(name=name, median=each, p99=3 * each) for name, each in elapsed.items()]
    activity = pb.Activity(now=clock, events=events, commits=commits, loads=100.4, latencies=latencies)
    reply = pb.StatusReply(
        node_id=node_id, role=role, leader_id=leader, term=7, activity=activity, uptime_seconds=90, sessions=2
    )
    reply.disk_free_bytes = 3 << 30
    reply.version = "0.10.0"
    for peer in {1, 2, 3} - {node_id}:
        peer_status = reply.peers.add(node_id=peer, address=f"10.0.0.{peer}:7441", connected=True)
        if role == "leader":
            peer_status.lag_seconds, peer_status.lag_entries = 0.25, 1234
    return NodeStatus(f"10.0.0.{node_id}:7441", reply, age=age)


def make_event(ago: float, text: str, number: int = 0, clock: float = NOW) -> pb.ActivityEvent:
    return pb.ActivityEvent(at=clock - ago, kind="leader", text=text, number=number)


def event_summaries(seen: Overview) -> list[tuple[str, str, list[int]]]:
    return [(event.ago, event.text, event.by) for event in seen.events]


def test_the_timeline_is_shown_only_if_the_nodes_agree() -> None:
    statuses = [make_status(1), make_status(2, leader=2)]
    statuses[0].reply.timeline_id = statuses[1].reply.timeline_id = "a1"
    assert build_overview(statuses, NOW).timeline == "a1"
    statuses[1].reply.timeline_id = "b2"
    assert build_overview(statuses, NOW).timeline == ""


def test_each_second_comes_from_a_node_that_was_up_to_date() -> None:
    frozen, restarted_leader = make_status(2, commits=[5, 0, 0, 15, 6]), make_status(1, commits=[5, 5, 5])
    frozen.reply.activity.unknown_commits.extend([1, 2, 3])
    assert build_overview([frozen, restarted_leader], NOW).commits == [5, None, 5, 5, 5]


@pytest.mark.parametrize(
    ("saved", "fields", "is_late"),
    [
        (1, {}, True),
        (2, {}, False),  # the database is idle
        (1, {"is_first_run": True}, False),
        (1, {"interval": 3600}, False),
        (1, {"interval": 0}, False),
        (1, {"caught_up_at": int(NOW - 70) * 1000}, False),  # the last report of an idle database
    ],
)
def test_commits_that_stay_unsaved_for_much_longer_than_usual_are_a_notice(saved, fields, is_late) -> None:
    backup = Subscription(**{"interval": 5, "caught_up_at": int(NOW - 100) * 1000} | fields)
    leader = make_status(1)
    leader.reply.clock = NOW
    database = leader.reply.databases.add(name="1", last_tid=(2).to_bytes(8))
    database.subscribers.add(
        tid=saved.to_bytes(8), caught_up_at=backup.caught_up_at / 1000, late_at=find_late_time(backup)
    )
    notices = build_overview([leader], NOW).notices
    assert any("lacks the commits of the last 100 s" in each for each in notices) == bool(notices) == is_late


def test_statistics_and_rows_of_a_healthy_cluster() -> None:
    seen = build_overview(
        [make_status(3), make_status(1, commits=[0, 0, 5, 5, 5, 5, 5]), make_status(2, commits=[9])], NOW
    )
    assert (seen.title, seen.time, seen.findings) == ("node 1 leads, term 7", "08:00:00", [])
    assert [(each.name, each.value, each.unit) for each in seen.figures] == [
        ("commits", "5", "/s"),
        ("loads", "301", "/s"),
        ("commit, median", "2.0", "ms"),
        ("commit, 99 %", "6.0", "ms"),
    ]
    assert seen.commits == [0, 0, 5, 5, 5, 5, 5]
    assert [row.cells for row in seen.rows] == [
        ["1", "10.0.0.1:7441", "leader", "–", "–", "100", "1.5", "3.0", "2", "3.0", "90 s", "0.10.0"],  # noqa: RUF001
        ["2", "10.0.0.2:7441", "follower", "0.2", "1,234", "100", "1.5", "3.0", "2", "3.0", "90 s", "0.10.0"],
        ["3", "10.0.0.3:7441", "follower", "0.2", "1,234", "100", "1.5", "3.0", "2", "3.0", "90 s", "0.10.0"],
    ]
    assert [row.state for row in seen.rows] == ["leader", "", ""]


def test_surviving_nodes_report_the_loss_of_the_leader() -> None:
    dead = NodeStatus("10.0.0.1:7441", None, "UNAVAILABLE: refused", has_exited=True)
    story = make_event(60, "node 1 leads, term 6", 6), make_event(5, "node 2 leads, term 7", 7)
    seen = build_overview([dead, make_status(2, story, leader=2), make_status(3, story, leader=2)], NOW)
    assert seen.title == "node 2 leads, term 7"
    assert event_summaries(seen) == [
        ("5 s", "node 2 leads, term 7", [2, 3]),
        ("60 s", "node 1 leads, term 6", [2, 3]),
    ]
    assert (seen.rows[0].cells[:3], seen.rows[0].state) == (["1", "10.0.0.1:7441", "no answer"], "away")
    assert len(seen.rows[0].cells) == len(COLUMNS)
    assert [each.text for each in seen.findings] == ["10.0.0.1:7441 does not respond (UNAVAILABLE: refused)"]


def test_no_node_responds() -> None:
    seen = build_overview([NodeStatus("a:1", None, "UNAVAILABLE: refused", has_exited=True)], NOW)
    assert seen.title == "no leader"
    assert [row.cells[:3] for row in seen.rows] == [["?", "a:1", "no answer"]]
    assert seen.findings[0].grave


def test_an_event_from_several_nodes_is_merged_at_the_earliest_time() -> None:
    lost = "no connection to node 3"
    first = make_status(1, [make_event(100, lost), make_event(10.5, lost), make_event(9, "node 4 joined", 44)])
    # The second node's clock is an hour ahead, and it learned of the new member late.
    ahead = NOW + 3600
    second = make_status(
        2, [make_event(10, lost, clock=ahead), make_event(1, "node 4 joined", 44, ahead)], clock=ahead
    )
    assert event_summaries(build_overview([second, first], NOW)) == [
        ("9 s", "node 4 joined", [1, 2]),
        ("10 s", lost, [1, 2]),
        ("100 s", lost, [1]),
    ]


def test_a_clock_that_jumped_backwards_does_not_reorder_events() -> None:
    """An event recorded while the clock was an hour ahead gets the time of the next event."""
    story = [
        make_event(30, "node 2 leads, term 6", 6),
        make_event(-3600, "node 1 started"),
        make_event(20, "node 4 joined"),
    ]
    assert event_summaries(build_overview([make_status(1, story)], NOW)) == [
        ("20 s", "node 4 joined", [1]),
        ("20 s", "node 1 started", [1]),
        ("30 s", "node 2 leads, term 6", [1]),
    ]


def test_repeated_events_are_listed_each_time() -> None:
    lost = "no connection to node 3"
    first = make_status(1, [make_event(ago, lost) for ago in (20, 15, 10, 5)])
    # this node was stalled and missed one event
    second = make_status(2, [make_event(ago, lost) for ago in (19.9, 9.8, 4.8)])
    assert event_summaries(build_overview([second, first], NOW)) == [
        ("5 s", lost, [1, 2]),
        ("10 s", lost, [1, 2]),
        ("15 s", lost, [1]),
        ("20 s", lost, [1, 2]),
    ]


def test_a_leader_that_becomes_reachable_again_is_a_new_event() -> None:
    leads = "node 1 leads, term 7"
    cut_off = make_status(2, [make_event(60, leads, 7), make_event(20, "no leader"), make_event(5, leads, 7)])
    assert event_summaries(build_overview([make_status(1, [make_event(61, leads, 7)]), cut_off], NOW)) == [
        ("5 s", leads, [2]),
        ("20 s", "no leader", [2]),
        ("61 s", leads, [1, 2]),
    ]


def test_an_events_time_does_not_depend_on_the_age_of_the_response() -> None:
    def event(age: float, clock: float) -> Event:
        return build_overview(
            [make_status(1, [pb.ActivityEvent(at=NOW - 60, text="x")], clock=clock, age=age)], NOW
        ).events[0]

    assert event(0.0, NOW).time == event(1.2, NOW - 1.3).time == "07:59:00"
    assert event(0.0, NOW).age == event(1.2, NOW - 1.3).age == 60
    old = build_overview([make_status(1, [make_event(86_400 * 3, "x")])], NOW).events[0]
    assert (old.ago, old.time) == ("3 d", "01-12 08:00")


def test_format_duration() -> None:
    assert [format_duration(each) for each in (-1, 0.9, 119, 120, 7199, 7200, 172_800)] == [
        "0 s", "1 s", "119 s", "2 min", "119 min", "2 h", "2 d",
    ]  # fmt: skip
