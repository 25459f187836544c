"""Tests that the simulator catches every mutant and reports failures concisely."""

from __future__ import annotations

import itertools
from unittest.mock import Mock

import pytest

from tests.simulation.campaign import run_seeds
from tests.simulation.mutants.catalog import BY_NAME, CAUGHT, FOCUS, MUTANTS
from tests.simulation.network import NetworkConditions
from tests.simulation.shrink import describe_run, failure_kind, shrink
from tests.simulation.simulation import Plan, Result


def caught(name: str) -> tuple[int, str]:
    """Return the recorded seed that catches the mutant, and the failure message."""
    if (seed := CAUGHT.get(name)) is not None:
        ((_, result),) = run_seeds([seed], name, FOCUS.get(name, ()))
        if result.failure:
            return seed, result.failure
    problem = "has no recorded seed" if seed is None else f"is no longer caught by seed {seed}"
    pytest.fail(f"{name} {problem}. To record a new seed, run `python -m tests.simulation --mutants --remember`")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [mutant.__name__ for mutant in MUTANTS])
def test_every_mutant_is_caught(name: str) -> None:
    caught(name)


@pytest.mark.parametrize(
    "name",
    [
        "acknowledges_before_the_write",
        pytest.param("applies_without_looking_for_conflicts", marks=pytest.mark.thorough),
    ],
)
def test_a_failure_is_shrunk_and_described(name: str) -> None:
    seed, failure = caught(name)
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
