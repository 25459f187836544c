"""Which reports show that a node is no longer a member."""

from __future__ import annotations

import pytest
from raftstorage.client.routing.balancer import Replica, ReplicaTable
from raftstorage.client.routing.members import MemberReport, is_former_member
from raftstorage.client.routing.retry import explain_leader
from raftstorage.proto import storage_pb2 as pb

#: Node 4 has the address of node 3.
ADDRESSES = {1: "a", 2: "b", 3: "c", 4: "c", 5: "e"}


def report(sender, members, leader=1, term=5, timelines=("t",)):
    return MemberReport(sender, term, leader, {int(each): ADDRESSES[int(each)] for each in members}, timelines)


UNAWARE = report(3, "123")
CASES = {
    "a member": (UNAWARE, [report(1, "123"), report(2, "123")], False),
    "the leader has removed it": (UNAWARE, [report(1, "12")], True),
    "a follower lists its successor": (UNAWARE, [report(2, "124")], True),
    "a follower does not know it yet": (UNAWARE, [report(2, "12")], False),
    "an earlier leader does not know it": (UNAWARE, [report(2, "12", leader=2, term=4)], False),
    "its removal was lost": (report(3, "12"), [report(2, "123", leader=0, term=6)], False),
    "it knows of its removal": (report(3, "12"), [], True),
    "it replays the log from before it joined": (report(3, "12"), [report(1, "123")], False),
    "it has no log yet": (report(3, "", leader=0, term=0), [report(2, "12")], False),
    "it leads its own removal": (report(3, "124", leader=3), [report(2, "124", leader=3)], False),
    "it believes that it still leads": (report(3, "123", leader=3, term=4), [report(2, "124")], True),
    "its successor has only joined": (UNAWARE, [report(1, "1234")], False),
    "its successor leads before the removal": (UNAWARE, [report(2, "1234", leader=4, term=6)], True),
    "its predecessor leads": (report(4, "1234", leader=3), [report(3, "1234", leader=3)], False),
    "another new member leads": (UNAWARE, [report(2, "1235", leader=5, term=6)], False),
    "the timeline has a new id since": (UNAWARE, [report(1, "12", timelines=("t", "u"))], True),
    "the timeline has its first id since": (report(3, "123", timelines=("",)), [report(1, "12")], True),
    "the cluster was restored from it": (report(3, "3", 3, 2, ("t", "u")), [report(1, "12")], False),
}


@pytest.mark.parametrize(("own", "others", "expected"), CASES.values(), ids=CASES)
def test_whether_a_node_is_a_former_member(own, others, expected):
    assert is_former_member(own, others) is expected


@pytest.mark.parametrize(
    ("connected", "suspect", "counts"), [(True, False, True), (True, True, False), (False,) * 3]
)
def test_only_the_report_of_a_responsive_node_counts(connected, suspect, counts):
    leader = Replica("a", connected=connected, suspect=suspect, report=report(1, "12"))
    assert Replica("c", report=UNAWARE).is_former_member([leader]) is counts


def test_another_node_at_the_leaders_address_is_not_taken_for_the_leader():
    table = ReplicaTable({"c": Replica("c", 3, connected=True)}, term=6, leader_id=4, leader_address="c")
    assert not table.can_reach_leader()
    assert "c leads to node 3" in explain_leader(table)


NO_LEADER, LEADER, UNMATCHED = pb.Leader(), pb.Leader(node_id=1), pb.Leader(node_id=1, is_unconfirmed=True)


@pytest.mark.parametrize(
    ("messages", "is_unconfirmed"),
    [
        pytest.param([LEADER], False, id="a healthy node"),
        pytest.param([LEADER, NO_LEADER], False, id="an election after the handshake"),
        pytest.param([NO_LEADER], True, id="cut off"),
        pytest.param([NO_LEADER, NO_LEADER], True, id="still cut off"),
        pytest.param([NO_LEADER, LEADER], False, id="a handshake during an election"),
        pytest.param([UNMATCHED], True, id="restarted"),
        pytest.param([UNMATCHED, LEADER], False, id="restarted and matched"),
    ],
)
def test_a_node_is_unconfirmed_until_it_has_a_leader_that_has_matched_its_log(messages, is_unconfirmed):
    latest = None
    for message in messages:
        latest = MemberReport.from_message(2, message, latest)
    assert latest.is_unconfirmed is is_unconfirmed
