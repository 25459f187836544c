"""When a leader with a slow disk transfers leadership: a table of observations and the resulting transfers."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.slow_leader import Interval, SlowLeaderPolicy, SlowLeaderWatcher


def seen(own: float, *peers: float | None) -> Interval:
    """Return an interval on node 1, with the waits for nodes 2, 3 and so on. None is a voter that cannot lead."""
    waits = {node: wait for node, wait in enumerate(peers, 2) if wait is not None}
    return Interval(own, waits, [set(range(1, len(peers) + 2))])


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
    "one follower is down or full": ([seen(0.6, 0.05, None)] * 60, {}),
    "five voters, three fast": ([seen(0.6, 0.6, 0.05, 0.05, 0.05)] * 10, {10: 3}),
    "five voters, two fast": ([seen(0.6, 0.6, None, 0.05, 0.05)] * 60, {}),
    "one voter": ([seen(0.6)] * 60, {}),
    "the new voters are not fast": ([replace(SLOW, voter_sets=[{1, 2, 3}, {1, 2, 4}])] * 60, {}),
    "the leader's own job": ([SLOW] * 9 + [JOB] * 60 + [SLOW] * 9, {}),
    "still slow after the job": ([JOB] * 60 + [SLOW] * 10, {70: 3}),
    "leadership returns, or never left": ([SLOW] * 700, {10: 3, 610: 3}),
}


@pytest.mark.parametrize("case", CASES)
def test_transfers(case: str) -> None:
    intervals, expected = CASES[case]
    policy = SlowLeaderPolicy()
    targets = {now: policy.choose_target(each, now) for now, each in enumerate(intervals, 1)}
    assert {now: target for now, target in targets.items() if target} == expected


def test_a_voter_that_is_catching_up_is_no_target() -> None:
    voters = {1, 2, 3, 4, 5}
    driver = Mock(role=Role.LEADER, node_id=1, applied_index=900, tick_seconds=0.05, on_tick=[])
    driver.membership.voters = voters
    driver.quorum_voter_sets.return_value = [voters]
    driver.stall_seconds = lambda node: 0.6 if node == 1 else 0.0
    driver.transfer_candidates.return_value = {2: 100, 3: 900, 4: 900, 5: 900}
    SlowLeaderWatcher(driver, lambda node: True, lambda: False)
    for now in range(1, 11):
        driver.on_tick[0](now)
    driver.start_transfer.assert_called_once_with(3)
