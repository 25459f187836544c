"""What `drill watch` concludes from mock status responses and commit times."""

from __future__ import annotations

import pytest
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.drills.checker import Ack, Read
from raftstorage.ops.drills.observer import FaultObserver, PauseObserver, view_site
from raftstorage.ops.drills.results import FaultRecord

from tests.unit.ops.drills.statuses import NOW, create_statuses

HEALTHY, FAILED_OVER, DEGRADED = create_statuses(), create_statuses(2, 2), create_statuses(down=[3])
RESTARTED = create_statuses()
RESTARTED[2].reply.starts.append(NOW)
PENDING = NodeStatus("node-1:1", None, is_pending=True)


@pytest.mark.parametrize(
    ("polls", "faults"),
    [
        ([HEALTHY, HEALTHY], []),
        ([HEALTHY, [PENDING, *HEALTHY[1:]], HEALTHY], []),
        ([HEALTHY, [PENDING, *create_statuses(2, 2, [1])[1:]]], [("node-1:1 is unreachable", 0, None)]),
        ([DEGRADED, DEGRADED, HEALTHY], []),
        ([DEGRADED, HEALTHY, DEGRADED], [("node-3:1 is unreachable", 1, None)]),
        ([HEALTHY, RESTARTED], [("node 3 has restarted", 0, 1)]),
        ([HEALTHY, create_statuses(term=2)], [("the leader is now node 1 at node-1:1", 0, 1)]),
        (
            [HEALTHY, create_statuses(down=[1]), create_statuses(2, 2, [1]), FAILED_OVER, FAILED_OVER],
            [("node-1:1 is unreachable", 0, 3)],
        ),
        (
            [HEALTHY, FAILED_OVER, create_statuses(2, 2, [1]), FAILED_OVER],
            [("the leader is now node 2 at node-2:1", 0, 3)],
        ),
        (
            [HEALTHY, DEGRADED, *[HEALTHY] * 4, FAILED_OVER],
            [("node-3:1 is unreachable", 0, 2), ("the leader is now node 2 at node-2:1", 5, 6)],
        ),
    ],
    ids=[
        "quiet",
        "slow",
        "frozen",
        "down before",
        "down again",
        "restart",
        "reelection",
        "crash",
        "handover",
        "two faults",
    ],
)
def test_faults_in_one_poll_per_second(polls, faults):
    observer = FaultObserver([view_site(polls[0])], 0, lambda event: None)
    for at, statuses in enumerate(polls[1:], 1):
        observer.observe([view_site(statuses, *observer.views)], at, at)
    found = [(f.description, f.begun, f.recovered if f.has_recovered else None) for f in observer.faults]
    assert found == faults


def test_a_pause_of_one_writer_is_reported_while_it_lasts():
    events, acks = [], []
    observer = PauseObserver(2, 0.0, events.append)
    for at in (n / 2 for n in range(1, 12)):
        acks += [Ack(writer, "", "", at, at) for writer in (0, 1) if not (writer and 1 < at < 4)]
        observer.observe(acks, at)
    assert [(each.at, each.text) for each in events] == [
        (2.0, "commits have paused"),
        (4.0, "commits have resumed after 3.00 s"),
    ]


@pytest.mark.parametrize(
    ("begun", "is_fallback", "leader", "is_excused"),
    [
        (5, True, "node 2", False),
        (12, True, "node 2", True),
        (12, False, "node 2", False),
        (30, True, "node 2", True),
        (40, True, "node 2", False),
        (40, True, "", True),
    ],
)
def test_only_a_fallback_near_a_fault_may_be_stale(begun, is_fallback, leader, is_excused):
    fault = FaultRecord(("node 1",), "killed", 10, 15, 20, leader)
    assert fault.explains_fallback(Read(0, begun, begun + 1, {}, is_fallback)) == is_excused
