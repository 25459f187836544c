"""When a leader transfers leadership by itself: tables of observations and the resulting transfers."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.replica.transfer_policy import Interval, TransferPolicy, Voter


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
}


@pytest.mark.parametrize("case", CASES)
def test_transfers(case: str) -> None:
    intervals, expected = CASES[case]
    policy = TransferPolicy()
    transfers = {now: policy.decide(each, now) for now, each in enumerate(intervals, 1)}
    assert {now: transfer.target for now, transfer in transfers.items() if transfer} == expected
