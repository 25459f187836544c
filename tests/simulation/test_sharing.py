"""Tests that processes sharing a directory lose nothing and make progress, whichever is killed, paused or slow."""

from __future__ import annotations

import pytest

from tests.simulation.mutants.sharing import MUTANTS
from tests.simulation.sharing import run_one
from tests.support.seeds import FindSeed

SEED_COUNT = 15
#: Every mutant must be caught within this number of seeds.
SEEDS = 300


@pytest.mark.timeout(600)
def test_processes_that_share_a_directory_make_progress_and_lose_nothing() -> None:
    outcomes = {seed: run_one(seed) for seed in range(SEED_COUNT)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    assert sum(each.holders for each in outcomes.values()) > 5 * SEED_COUNT, "the owner changed too rarely"
    assert sum(each.commits for each in outcomes.values()) > 50 * SEED_COUNT


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_is_caught(find_seed: FindSeed, name: str) -> None:
    find_seed(lambda seed: run_one(seed, name).failure, SEEDS)


def test_runs_are_deterministic() -> None:
    assert run_one(1) == run_one(1) != run_one(2)
