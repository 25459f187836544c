"""Tests that the simulator catches every mutant and reports failures concisely."""

from __future__ import annotations

import itertools
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.simulation import copies
from tests.simulation.campaign import Campaign, run_seeds
from tests.simulation.mutants import bootstrap, lifecycle, offloading, raft, raft_changes, sharing, sites
from tests.simulation.mutants.catalog import BY_NAME, FOCUS, MUTANTS
from tests.simulation.network import NetworkConditions
from tests.simulation.shrink import describe_run, failure_kind, shrink
from tests.simulation.simulation import Plan, Result
from tests.support.released import ROOT
from tests.support.seeds import FindSeed

#: Every mutant must be caught within this number of seeds.
SEEDS = 1000
#: The mutants of all simulators, and of the Raft core's random runs.
ALL_MUTANTS = [
    *BY_NAME.values(),
    *bootstrap.MUTANTS.values(),
    *copies.MUTANTS.values(),
    *lifecycle.BY_NAME.values(),
    *raft.MUTANTS,
    *raft_changes.CHANGE_MUTANTS,
    *sharing.MUTANTS.values(),
    *sites.BY_NAME.values(),
    *sites.MANY_SITES_MUTANTS.values(),
    *offloading.BY_NAME.values(),
]


def test_every_mutant_applies() -> None:
    """A mutant fails to apply if the code that it replaces was renamed, moved or edited.

    This runs in a new process, because a mutant changes modules that the threads of other tests may use.
    """
    program = f"from {__name__} import ALL_MUTANTS\nfor mutant in ALL_MUTANTS:\n    with mutant(): pass"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", [mutant.__name__ for mutant in MUTANTS])
def test_every_mutant_is_caught(find_seed: FindSeed, name: str) -> None:
    with Campaign(1) as campaign:
        find_seed(lambda seed: next(campaign.run([seed], name, FOCUS.get(name, ())))[1].failure, SEEDS)


@pytest.mark.parametrize(
    "name",
    [
        "acknowledges_before_the_write",
        pytest.param("applies_without_looking_for_conflicts", marks=pytest.mark.thorough),
    ],
)
def test_a_failure_is_shrunk_and_described(name: str) -> None:
    results = (run_seeds([seed], name)[0] for seed in range(SEEDS))
    seed, failure = next((seed, result.failure) for seed, result in results if result.failure)
    with BY_NAME[name]():
        plan = Plan.draw(seed)
        small = shrink(plan, failure)
        story = describe_run(small)
    assert failure_kind(story[-1].removeprefix("==> ")) == failure_kind(failure)
    assert len(small.faults) < len(plan.faults) or not plan.faults
    assert len(story) < 1000


def test_shrinking_keeps_exactly_the_faults_that_the_failure_needs() -> None:
    """A mock replaces the runs, of which a failure that needs faults takes many."""
    plan = next(plan for plan in map(Plan.draw, itertools.count()) if len(plan.faults) > 5 and plan.clients > 1)
    needed = (plan.faults[1], plan.faults[4])

    def run(candidate: Plan) -> Result:
        found = sum(fault in candidate.faults for fault in needed)
        return Mock(Result, failure=["", "another failure", "n2 lost entry 17"][found])

    small = shrink(plan, "n1 lost entry 5", run)
    assert (small.faults, small.clients, small.conditions) == (needed, 1, NetworkConditions())
