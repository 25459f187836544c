"""Raft's guarantees hold in randomized runs. `raft_cluster.Cluster` checks them after every step."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.unit.node.raft import chaos_changes
from tests.unit.node.raft.chaos import run


@pytest.mark.parametrize("part", range(5))
def test_random_clusters_keep_every_guarantee(part: int, seed: int) -> None:
    for number in range(6):
        run(f"{seed}/{part}/{number}")


@pytest.mark.soak
def test_random_clusters_soak(seed: int) -> None:
    for number in range(5_000):
        run(f"{seed}/soak/{number}", 1_000)


def test_random_runs_exercise_the_core() -> None:
    runs = [run(f"fixed/{number}") for number in range(10)]
    assert sum(len(each.cluster.committed) for each in runs) > 300
    assert sum(len(each.cluster.leaders) for each in runs) > 50
    answered = sum(len(server.reads) for each in runs for server in each.cluster.nodes.values())
    assert answered > 33


@pytest.mark.parametrize("part", range(5))
def test_random_changes_keep_every_guarantee(part: int, seed: int) -> None:
    for number in range(4):
        chaos_changes.run(f"{seed}/changes/{part}/{number}")


@pytest.mark.soak
def test_random_changes_soak(seed: int) -> None:
    for number in range(5_000):
        chaos_changes.run(f"{seed}/changes/soak/{number}")


def test_random_changes_exercise_the_core() -> None:
    runs = [chaos_changes.run(f"fixed/{number}") for number in range(10)]
    counts = sum((each.change_counts for each in runs), Counter[str]())
    assert counts["joint"] > 16
    assert sum(each.cluster.wrote_alone for each in runs) > 1
    assert sum(each.cluster.wrote_next for each in runs) > 1
    assert counts["simple"] > 3
    assert counts["installed"] > 6
    assert counts["stale"] > 3
    assert sum(count for what, count in counts.items() if what.startswith("refused")) > 33
    removed = [set(each.cluster.nodes) - each.cluster[each.calm_leader()].membership.ids for each in runs]
    assert sum(map(len, removed)) > 6
