"""Tests that every backup, secondary site and restored database holds a state that really existed, or refuses."""

from __future__ import annotations

import multiprocessing
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from tests.simulation import copies
from tests.simulation.lifecycle.scenario import run_one
from tests.simulation.mutants.lifecycle import MESSAGES
from tests.simulation.sites.scenario import Outcome
from tests.support.seeds import FindSeed

SEED_COUNT = 20
#: Seeds in which a copy must continue although a recovery has changed the timeline id of its source.
RECOVERY_SEEDS = (149, 165, 295)
#: Every mutant must be caught within this number of seeds.
SEEDS = 200

Run = Callable[..., Outcome]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Run in a separate process, because a run patches client modules that threads of other tests may use."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield lambda *arguments, simulator=run_one: pool.apply(simulator, arguments)


@pytest.mark.parametrize("seed", [0, 1, RECOVERY_SEEDS[0]])
def test_a_seed_passes(run: Run, seed: int) -> None:
    assert run(seed).failure == ""


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_copies_are_true_or_refuse(run: Run) -> None:
    outcomes = {seed: run(seed) for seed in (*range(SEED_COUNT), *RECOVERY_SEEDS)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    counts = sum((each.counts for each in outcomes.values()), Counter[str]())
    for what in (
        "refusals",
        "rollbacks",
        "recoveries",
        "switchovers",
        "failovers",
        "offloads",
        "in-place restores",
        "interrupted copies",
        "packs during copies",
        "promotions during copies",
    ):
        assert counts[what], f"no run had any {what}"
    assert run(0) == outcomes[0], "runs must be repeatable"


@pytest.mark.parametrize("name", MESSAGES)
def test_every_mutant_is_caught(find_seed: FindSeed, run: Run, name: str) -> None:
    find_seed(lambda seed: MESSAGES[name] in run(seed, name).failure, SEEDS)


def test_no_pipelined_copy_skips_a_transaction(run: Run) -> None:
    outcomes = {seed: run(seed, simulator=copies.run_one) for seed in range(5)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    counts = sum((each.counts for each in outcomes.values()), Counter[str]())
    assert set(counts) == {*copies.FAULTS, *copies.RUN_FAULTS, "faults inside runs", "stalls", "resumed copies"}
    assert run(0, simulator=copies.run_one) == outcomes[0], "runs must be repeatable"


@pytest.mark.parametrize("name", copies.MUTANTS)
def test_a_skipped_transaction_is_caught(find_seed: FindSeed, run: Run, name: str) -> None:
    find_seed(lambda seed: "has skipped" in run(seed, name, simulator=copies.run_one).failure, SEEDS)
