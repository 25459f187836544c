"""Tests that the simulator catches every mutant and reports failures concisely."""

from __future__ import annotations

import pytest

from tests.simulation.campaign import run_seeds
from tests.simulation.mutants.catalog import BY_NAME, FOCUS, MUTANTS, SEEDS, likely_first
from tests.simulation.shrink import describe_run, failure_kind, shrink
from tests.simulation.simulation import Plan


def caught(name: str) -> tuple[int, str]:
    """Return the first seed that catches the mutant, and the failure message."""
    for seed in likely_first(name):
        ((_, result),) = run_seeds([seed], name, FOCUS.get(name, ()))
        if result.failure:
            return seed, result.failure
    pytest.fail(f"{name} survives {SEEDS} seeds")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [mutant.__name__ for mutant in MUTANTS])
def test_every_mutant_is_caught(name: str) -> None:
    caught(name)


def test_a_failure_is_shrunk_and_described() -> None:
    name = "applies_without_looking_for_conflicts"
    seed, failure = caught(name)
    with BY_NAME[name]():
        plan = Plan.draw(seed)
        small = shrink(plan, failure)
        story = describe_run(small)
    assert failure_kind(story[-1].removeprefix("==> ")) == failure_kind(failure)
    assert len(small.faults) < len(plan.faults) or not plan.faults
    assert len(story) < 1000
