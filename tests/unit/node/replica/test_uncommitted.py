"""The age of the oldest entry that is not committed and applied."""

from __future__ import annotations

import pytest
from raftstorage.node.replica.state import UncommittedAge

#: The log's last index and the applied index in each second, and the expected ages.
CASES = {
    "idle": ([(5, 5)] * 3, [0, 0, 0]),
    "always busy, but fast": ([(6, 5), (8, 7), (10, 9)], [0, 0, 0]),
    "stalled, then resumed": ([(6, 5), (7, 5), (8, 5), (8, 6), (8, 8)], [0, 1, 2, 2, 0]),
    "replaced by a new leader, and still stalled": ([(9, 5), (9, 5), (6, 5), (7, 5)], [0, 1, 2, 3]),
    "replaced by a new leader that commits": ([(90, 5), (90, 5), (7, 6), (9, 8)], [0, 1, 2, 0]),
}


@pytest.mark.parametrize("case", CASES)
def test_age(case: str) -> None:
    age, ages = UncommittedAge(), []
    for now, (last, applied) in enumerate(CASES[case][0]):
        age.sample(now, last, applied)
        ages.append(age.seconds)
    assert ages == CASES[case][1]
