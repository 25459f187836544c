"""Tests that no fault, rival offloader or clone makes a visible blob unreadable, and that no orphan remains."""

from __future__ import annotations

import multiprocessing
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from tests.simulation.mutants.offloading import BY_NAME, MUTANTS
from tests.simulation.offloading.scenario import run_one
from tests.simulation.sites.scenario import Outcome
from tests.support.seeds import FindSeed

SEED_COUNT = 3
#: Every mutant must be caught within this number of seeds.
SEEDS = 200

Run = Callable[..., Outcome]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Run simulations in a separate process, because they patch client modules that other tests may use."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield lambda *arguments: pool.apply(run_one, arguments)


@pytest.mark.timeout(600)
def test_offloading_keeps_its_guarantees(run: Run) -> None:
    outcomes = {seed: run(seed) for seed in range(SEED_COUNT)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    counts = sum((each.counts for each in outcomes.values()), Counter[str]())
    for what in ("offloaded blobs of named databases", "deleted objects", "downloads", "undos", "clones"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.parametrize("name", BY_NAME)
def test_every_mutant_is_caught(find_seed: FindSeed, run: Run, name: str) -> None:
    message = MUTANTS[BY_NAME[name]]
    find_seed(lambda seed: message in run(seed, name).failure, SEEDS)
