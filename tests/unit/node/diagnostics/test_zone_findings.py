"""What `status` says about a leader outside its preferred zone."""

from __future__ import annotations

import pytest
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.proto.admin_pb2 import StatusReply, ZoneStatus


def cluster(leader: ZoneStatus | None, follower: ZoneStatus | None = None, role: str = "follower") -> list:
    statuses = []
    for number, (own_role, zone) in enumerate([("leader", leader), ("follower", None), (role, follower)], 1):
        reply = StatusReply(node_id=number, role=own_role, leader_id=1, term=5, zone=zone)
        for peer in {1, 2, 3} - {number}:
            reply.peers.add(node_id=peer, address=f"n{peer}:1", connected=True)
        statuses.append(NodeStatus(f"n{number}:1", reply))
    return statuses


def outside(obstacle: int) -> list:
    return cluster(ZoneStatus(zone="b", leader_zone="a", obstacle=obstacle, node_id=3, seconds=300))


INSIDE = ZoneStatus(zone="a", leader_zone="a")
#: The statuses, and a part of the finding. Without a text, there must be no finding.
CASES = {
    "no option": (cluster(ZoneStatus(zone="b"), ZoneStatus(zone="a")), ""),
    "older nodes": (cluster(None), ""),
    "inside": (cluster(INSIDE, ZoneStatus(zone="b", leader_zone="b")), ""),
    "inside without the option": (cluster(ZoneStatus(zone="a"), INSIDE), ""),
    "only a learner has the option": (cluster(ZoneStatus(), INSIDE, "learner"), ""),
    "outside without the option": (cluster(ZoneStatus(), INSIDE), "'a': it runs without --leader-zone"),
    "an older leader": (cluster(None, INSIDE), "finish the upgrade"),
    "NONE": (outside(ZoneStatus.NONE), "about to hand over to node 3"),
    "NO_VOTER": (outside(ZoneStatus.NO_VOTER), "node 1, is outside the preferred zone 'a': no voter has that"),
    "UNKNOWN_ZONE": (outside(ZoneStatus.UNKNOWN_ZONE), "node 3 is unreachable"),
    "OTHER_LEADER_ZONE": (outside(ZoneStatus.OTHER_LEADER_ZONE), "node 3 is in that zone, but"),
    "RESIGNED": (outside(ZoneStatus.RESIGNED), "operator's order\n  -> wait 5 min"),
    "RECENT_TRANSFER": (outside(ZoneStatus.RECENT_TRANSFER), "10 minutes\n  -> wait 5 min"),
    "UNHEALTHY": (outside(ZoneStatus.UNHEALTHY), "node 3 has not been healthy"),
    "PARTITIONED": (outside(ZoneStatus.PARTITIONED), "node 3 does not reach"),
    "BUSY": (outside(ZoneStatus.BUSY), "a heavy job"),
    "an obstacle of a later release": (outside(99), "does not know the reason"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_reason_is_given_as_advice(case: str) -> None:
    statuses, expected = CASES[case]
    findings = [str(finding) for finding in diagnose(statuses)]
    assert len(findings) == bool(expected) and expected in "".join(findings)
    assert assess_health(statuses) == "healthy"


def test_every_obstacle_has_a_case() -> None:
    assert set(ZoneStatus.Obstacle.keys()) <= CASES.keys()


@pytest.mark.parametrize("obstacle", [ZoneStatus.NO_VOTER, ZoneStatus.UNKNOWN_ZONE])
@pytest.mark.parametrize(
    ("release", "zones", "expected"),
    [
        ("", ("", ""), "each voter's --zone"),
        ("db/demo", ("b", "b"), "check the value leaderZone"),
        ("db/demo", ("", "b"), "check the value leaderZone"),
        ("db/demo", ("", ""), "Kubernetes 1.35"),
    ],
)
def test_the_advice_fits_the_installation(
    obstacle: int, release: str, zones: tuple[str, str], expected: str
) -> None:
    statuses = cluster(ZoneStatus(zone=zones[0], leader_zone="a", obstacle=obstacle), ZoneStatus(zone=zones[1]))
    statuses[0].reply.installation.helm_release = release
    assert expected in diagnose(statuses)[0].advice
