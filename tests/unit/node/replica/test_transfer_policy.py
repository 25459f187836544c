"""When a leader transfers leadership automatically: tables of observations and the resulting transfers."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.node.replica.transfer_policy import (
    Interval,
    Reason,
    TransferPolicy,
    Voter,
    ZoneSettings,
    assign_penalties,
)
from raftstorage.node.replica.zone_pauses import ZonePauses
from raftstorage.proto.admin_pb2 import ZoneStatus
from raftstorage.proto.raft_pb2 import ZoneNote, ZonePause


def seen(own: float, *peers: float | None) -> Interval:
    """Return an interval on node 1, with the waits for nodes 2, 3 and so on. None is a voter that is down."""
    voters = {node: Voter(wait=wait) for node, wait in enumerate(peers, 2) if wait is not None}
    return Interval(voters, [set(range(1, len(peers) + 2))], own_wait=own)


def change(interval: Interval, node: int, **changes: object) -> Interval:
    return replace(interval, voters={**interval.voters, node: replace(interval.voters[node], **changes)})


def full(*has_space: bool | None) -> Interval:
    """Return an interval with a full disk. Node 3 has the longest log, and node 2 the shortest."""
    voters = dict(enumerate(map(Voter, (70, 90, 80), has_space), 2))
    return Interval(voters, [{1, *voters}], is_disk_full=True)


SLOW, FAST = seen(0.6, 0.1, 0.05), seen(0.0, 0.05, 0.05)
IDLE, JOB = replace(FAST, has_commits=False), replace(SLOW, is_job_running=True)
CORRUPT = replace(FAST, is_corrupt=True, zone_notes={2: ZoneNote(), 3: ZoneNote()})
TWO_CORRUPT = change(CORRUPT, 2, is_corrupt=True)
ALL_CORRUPT = change(TWO_CORRUPT, 3, is_corrupt=True)

#: One interval per second, and the target of each transfer by the second in which it happens.
CASES: dict[str, tuple[list[Interval], dict[int, int]]] = {
    "healthy": ([FAST] * 60, {}),
    "a slow leader": ([SLOW] * 10, {10: 3}),
    "short slow periods": (([SLOW] * 9 + [FAST] * 5) * 5, {}),
    "slow half of the time": ([SLOW, FAST] * 60, {}),
    "slow nearly all of the time": ([*[SLOW] * 8, FAST, *[SLOW] * 4], {13: 3}),
    "rare commits, all slow": ([IDLE, IDLE, SLOW] * 10, {30: 3}),
    "all disks are slow": ([seen(0.9, 0.6, 0.3)] * 60, {}),
    "slower, but fast enough": ([seen(0.15, 0.01, 0.01)] * 60, {}),
    "one follower is slow too": ([seen(0.6, 0.05, 0.6)] * 60, {}),
    "one follower is down": ([seen(0.6, 0.05, None)] * 60, {}),
    "one follower is full": ([change(SLOW, 2, has_space=False)] * 60, {}),
    "one follower is catching up": ([change(seen(0.6, *[0.05] * 4), 2, is_current=False)] * 10, {10: 3}),
    "five voters, three fast": ([seen(0.6, 0.6, 0.05, 0.05, 0.05)] * 10, {10: 3}),
    "five voters, two fast": ([seen(0.6, 0.6, None, 0.05, 0.05)] * 60, {}),
    "one voter": ([seen(0.6)] * 60, {}),
    "the new voters are not fast": ([replace(SLOW, voter_sets=[{1, 2, 3}, {1, 2, 4}])] * 60, {}),
    "the leader's own job": ([SLOW] * 9 + [JOB] * 60 + [SLOW] * 9, {}),
    "still slow after the job": ([JOB] * 60 + [SLOW] * 10, {70: 3}),
    "leadership returns, or never left": ([SLOW] * 700, {10: 3, 610: 3}),
    "full: the longest log with space": ([full(True, False, True)], {1: 4}),
    "full: known space beats a longer log": ([full(True, None, None)], {1: 2}),
    "full: unknown space beats none": ([full(None, False, None)], {1: 4}),
    "full: no voter has space": ([full(False, False, False)] * 99, {}),
    "full: retries": ([full(True, True, True)] * 12, {1: 3, 6: 3, 11: 3}),
    "full: blind retries": ([full(None, None, None)] * 130, {1: 3, 61: 3, 121: 3}),
    "full during a job": ([replace(full(True), is_job_running=True)], {1: 2}),
    "full comes before slow": ([SLOW] * 9 + [replace(SLOW, is_disk_full=True)], {10: 2}),
    "full soon after slow": ([SLOW] * 10 + [full(True)], {10: 3, 11: 2}),
    "corrupt: retries back off": ([CORRUPT] * 20, {1: 2, 3: 2, 7: 2, 15: 2}),
    "corrupt: one voter is intact": ([TWO_CORRUPT], {1: 3}),
    "corrupt: no voter is intact": ([ALL_CORRUPT] * 60, {}),
    "corrupt: the intact voter is full": ([change(TWO_CORRUPT, 3, has_space=False)] * 60, {}),
    "corrupt: the intact voter lags": ([change(TWO_CORRUPT, 3, is_current=False)] * 60, {}),
    "corrupt: only a follower": ([replace(TWO_CORRUPT, is_corrupt=False)] * 60, {}),
    "full: also to a corrupt voter": ([replace(ALL_CORRUPT, is_disk_full=True)], {1: 2}),
    "slow: also to a corrupt voter": ([replace(ALL_CORRUPT, own_wait=0.6)] * 10, {10: 2}),
}


@pytest.mark.parametrize("case", CASES)
def test_transfers(case: str) -> None:
    intervals, expected = CASES[case]
    policy = TransferPolicy(1, ZoneSettings())
    transfers = {now: policy.decide(each, 1, now) for now, each in enumerate(intervals, 1)}
    assert {now: transfer.target for now, transfer in transfers.items() if transfer} == expected


def zoned(interval: Interval = FAST, **changes: object) -> Interval:
    """Return an interval in which node 3 is in the preferred zone "a". `changes` apply to its note."""
    note = {"zone": "a", "leader_zone": "a", "connected": [1, 2]} | changes
    return replace(interval, zone_notes={2: ZoneNote(zone="b", leader_zone="a"), 3: ZoneNote(**note)})


OUTSIDE, READY = ZoneSettings("b", "a"), zoned()
#: An interval that repeats, and the obstacle after a minute.
OBSTACLES: dict[str, tuple[Interval, int]] = {
    "a distant leader": (zoned(seen(0.0, 0.35, 0.35)), ZoneStatus.NONE),
    "an idle cluster": (zoned(IDLE), ZoneStatus.NONE),
    "the other voter is down": (zoned(seen(0.0, None, 0.05), connected=[1]), ZoneStatus.NONE),
    "the other voter hangs": (change(zoned(connected=[1]), 2, is_responsive=False), ZoneStatus.NONE),
    "the other voter's note has not arrived": (
        replace(FAST, zone_notes={3: READY.zone_notes[3]}),
        ZoneStatus.NONE,
    ),
    "all disks are slow": (replace(zoned(disk_wait_seconds=0.6), disk_wait=0.5), ZoneStatus.NONE),
    "another zone": (zoned(zone="c"), ZoneStatus.NO_VOTER),
    "no zone": (zoned(zone=""), ZoneStatus.NO_VOTER),
    "no note has arrived": (FAST, ZoneStatus.UNKNOWN_ZONE),
    "no option": (zoned(leader_zone=""), ZoneStatus.OTHER_LEADER_ZONE),
    "another option": (zoned(leader_zone="b"), ZoneStatus.OTHER_LEADER_ZONE),
    "down": (zoned(seen(0.0, 0.05, None)), ZoneStatus.UNHEALTHY),
    "silent": (change(READY, 3, is_responsive=False), ZoneStatus.UNHEALTHY),
    "full": (change(READY, 3, has_space=False), ZoneStatus.UNHEALTHY),
    "unknown space": (change(READY, 3, has_space=None), ZoneStatus.UNHEALTHY),
    "behind in storing": (change(READY, 3, is_current=False), ZoneStatus.UNHEALTHY),
    "behind in applying": (change(READY, 3, has_applied=False), ZoneStatus.UNHEALTHY),
    "a slow disk": (zoned(disk_wait_seconds=0.2), ZoneStatus.UNHEALTHY),
    "cut from a voter": (zoned(connected=[1]), ZoneStatus.PARTITIONED),
    "a heavy job": (replace(READY, is_job_running=True), ZoneStatus.BUSY),
    "a pack": (replace(READY, is_busy=True), ZoneStatus.BUSY),
}


def run(policy: TransferPolicy, intervals: list[Interval], start: int = 1) -> dict[int, tuple[int, Reason]]:
    transfers = {now: policy.decide(each, 1, now) for now, each in enumerate(intervals, start)}
    return {now: transfer for now, transfer in transfers.items() if transfer}


@pytest.mark.parametrize("case", OBSTACLES)
def test_a_leader_outside_its_zone_hands_over_or_names_the_obstacle(case: str) -> None:
    interval, obstacle = OBSTACLES[case]
    policy = TransferPolicy(1, OUTSIDE)
    assert run(policy, [interval] * 60) == ({} if obstacle else {30: (3, Reason.ZONE)})
    assert policy.assess_zone(interval, 60).obstacle == (obstacle or ZoneStatus.RECENT_TRANSFER)


@pytest.mark.parametrize("zones", [ZoneSettings("b"), ZoneSettings(), ZoneSettings("a", "a")])
def test_a_leader_stays_without_the_option_or_inside_its_zone(zones: ZoneSettings) -> None:
    assert run(TransferPolicy(1, zones), [READY, zoned(zone="", leader_zone="")] * 60) == {}


DOWN, BUSY = OBSTACLES["down"][0], OBSTACLES["a heavy job"][0]
SEQUENCES: dict[str, tuple[list[Interval], dict[int, tuple[int, Reason]]]] = {
    "flapping": (([READY] * 29 + [DOWN]) * 30, {}),
    "after flapping": ([READY] * 29 + [DOWN] + [READY] * 30, {60: (3, Reason.ZONE)}),
    "after a job": ([BUSY] * 99 + [READY], {100: (3, Reason.ZONE)}),
    "failed transfers": ([READY] * 1000, {30: (3, Reason.ZONE), 630: (3, Reason.ZONE)}),
    "full comes first": ([READY] * 29 + [replace(READY, is_disk_full=True)], {30: (2, Reason.FULL_DISK)}),
    "slow comes first": ([READY] * 20 + [zoned(seen(0.6, 0.05, 0.1))] * 10, {30: (2, Reason.SLOW_DISK)}),
    "the pause does not delay a disk's transfer": (
        [READY] * 30 + [zoned(SLOW)] * 10 + [replace(READY, is_disk_full=True)],
        {30: (3, Reason.ZONE), 40: (3, Reason.SLOW_DISK), 41: (2, Reason.FULL_DISK)},
    ),
}


@pytest.mark.parametrize("case", SEQUENCES)
def test_the_order_and_the_times_of_transfers(case: str) -> None:
    intervals, expected = SEQUENCES[case]
    assert run(TransferPolicy(1, OUTSIDE), intervals) == expected


@pytest.mark.parametrize("cause", ["full", "slow", "order"])
def test_the_next_leader_does_not_choose_a_node_that_resigned(cause: str) -> None:
    resigning = TransferPolicy(3, ZoneSettings("a", "a"))
    if cause == "order":
        resigning.record_resignation(1, 5010)
    else:
        assert 5010 in run(resigning, [SLOW] * 9 + [SLOW if cause == "slow" else full(True)], start=5001)
    policy = TransferPolicy(1, OUTSIDE)
    policy.pauses.merge(resigning.pauses.encode(5010), 0)
    assert policy.assess_zone(READY, 100) == ZoneStatus(obstacle=ZoneStatus.RESIGNED, node_id=3, seconds=500)
    assert run(policy, [READY] * 600) == {600: (3, Reason.ZONE)}


def test_another_voter_of_the_zone_is_chosen_meanwhile() -> None:
    policy, note = TransferPolicy(1, OUTSIDE), ZoneNote(zone="a", leader_zone="a", connected=[1, 2, 3])
    policy.pauses.merge({2: ZonePause(term=1, seconds=600)}, 0)
    assert run(policy, [replace(FAST, zone_notes={2: note, 3: note})] * 30) == {30: (3, Reason.ZONE)}


def test_the_time_in_transit_prolongs_a_pause_only_once() -> None:
    one, other = ZonePauses(600), ZonePauses(600)
    one.begin(3, 1, 0)
    for now in range(0, 600, 2):
        other.merge(one.encode(now), now + 1)
        one.merge(other.encode(now + 1), now + 2)
    assert (one.remaining_seconds(3, 600), other.remaining_seconds(3, 600)) == (0, 1)
    one.begin(3, 1, 700)  # a second resignation in the same term
    other.merge(one.encode(700), 700)
    assert other.remaining_seconds(3, 700) == 600


@pytest.mark.parametrize(("seconds", "remaining"), [(float("nan"), 0), (-1, 0), (float("inf"), 600)])
def test_an_invalid_pause_is_bounded(seconds: float, remaining: float) -> None:
    pauses = ZonePauses(600)
    pauses.merge({3: ZonePause(term=1, seconds=seconds)}, 0)
    assert pauses.remaining_seconds(3, 0) == remaining


def report(wait: float = 0.0, zone: str = "a", leader_zone: str = "a", *, is_full: bool = False) -> PeerStatus:
    return PeerStatus(is_full, 0, ZoneNote(zone=zone, leader_zone=leader_zone, disk_wait_seconds=wait))


@pytest.mark.parametrize(
    ("statuses", "order"),
    [
        pytest.param([report(is_full=True), report(0.3), report(zone="b"), report()], [4, 3, 2, 1], id="urgency"),
        pytest.param([report(zone="b", is_full=True), report(0.3), report()], [3, 2, 1], id="two reasons"),
        pytest.param([report(0.15), report()], [1, 2], id="slower, but not slow"),
        pytest.param([report(0.3, "b"), report(0.6), report(0.3)], [2, 3, 1], id="all disks are slow"),
        pytest.param([report(zone="b", leader_zone=""), report()], [1, 2], id="no leader zone"),
        pytest.param([PeerStatus(True, 0), report(0.3), PeerStatus(False, 0)], [2, 3, 1], id="older releases"),
    ],
)
def test_voters_that_would_hand_over_are_the_last_successors(statuses: list[PeerStatus], order: list[int]) -> None:
    penalties = assign_penalties(dict(enumerate(statuses, 1)))
    assert sorted(penalties, key=penalties.__getitem__) == order


@pytest.mark.parametrize(
    ("resigned", "lagging", "target"), [([], [], 3), ([3], [], 2), ([2, 3], [], 3), ([3], [2], 3)]
)
def test_a_full_leader_prefers_a_current_voter_that_has_not_had_its_turn(resigned, lagging, target) -> None:
    policy, interval = TransferPolicy(1, ZoneSettings()), full(True, True)
    policy.pauses.merge({node: ZonePause(term=1, number=1, seconds=60) for node in resigned}, 0)
    for node in lagging:
        interval = change(interval, node, is_current=False)
    assert policy.decide(interval, 2, 1) == (target, Reason.FULL_DISK)
