"""Tests that no order of starts, lost volumes, DNS delays and partitions replaces a database with an empty one."""

from __future__ import annotations

import pytest

from tests.simulation.mutants.bootstrap import MUTANTS
from tests.simulation.releases import run_one
from tests.support.seeds import FindSeed

SEED_COUNT = 15
#: Every mutant must be caught within this number of seeds.
SEEDS = 300


@pytest.mark.timeout(600)
def test_releases_keep_what_they_committed() -> None:
    outcomes = {seed: run_one(seed) for seed in range(SEED_COUNT)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    assert sum(each.lost for each in outcomes.values()) > SEED_COUNT / 2, (
        "too few volumes were lost for a meaningful test"
    )
    assert sum(each.entries for each in outcomes.values()) > 20 * SEED_COUNT


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_is_caught(find_seed: FindSeed, name: str) -> None:
    find_seed(lambda seed: run_one(seed, name).failure, SEEDS)


def test_runs_are_deterministic() -> None:
    assert run_one(1) == run_one(1) != run_one(2)
