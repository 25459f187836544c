"""Tests that a secondary site always holds a past state of the primary, and that promotions report their result
correctly.
"""

from __future__ import annotations

import multiprocessing
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from tests.simulation.mutants.sites import BY_NAME, MANY_SITES_MUTANTS, MISSED_PACK_MUTANT
from tests.simulation.sites.many_sites import run_many_sites
from tests.simulation.sites.scenario import Outcome
from tests.simulation.sites.two_sites import run_missed_pack, run_one
from tests.support.seeds import FindSeed

SEED_COUNT = 8
MANY_SITES_SEEDS = 4
#: Every mutant must be caught within this number of seeds.
SEEDS = 300

Run = Callable[..., Outcome]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Run simulations in a separate process, because they patch client modules that threads of other tests may
    use.
    """
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield lambda *arguments, scenario=run_one: pool.apply(scenario, arguments)


@pytest.fixture(scope="module")
def outcomes(run: Run) -> dict[int, Outcome]:
    return {seed: run(seed) for seed in range(SEED_COUNT)}


@pytest.mark.timeout(600)
def test_sites_keep_their_guarantees(outcomes: dict[int, Outcome]) -> None:
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    counts = sum((each.counts for each in outcomes.values()), Counter[str]())
    for what in ("undos", "packs replicated", "promotions", "forced promotions", "client failovers", "snapshots"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.parametrize("name", BY_NAME)
def test_every_mutant_is_caught(find_seed: FindSeed, run: Run, name: str) -> None:
    scenario = run_missed_pack if name == MISSED_PACK_MUTANT else run_one
    find_seed(lambda seed: run(seed, name, scenario=scenario).failure, SEEDS)


def test_a_secondary_site_shows_only_past_states_after_a_missed_pack(run: Run) -> None:
    for seed in range(1, 20):
        outcome = run(seed, scenario=run_missed_pack)
        assert outcome.failure == ""
        if outcome.counts["transactions replicated"] < outcome.counts["commits"]:
            return
    pytest.fail("no pack has passed the site")


def test_runs_are_deterministic(run: Run, outcomes: dict[int, Outcome]) -> None:
    assert run(0) == outcomes[0] != outcomes[1]


@pytest.mark.timeout(600)
def test_at_most_one_of_many_sites_accepts_writes(run: Run) -> None:
    outcomes = {seed: run(seed, scenario=run_many_sites) for seed in range(MANY_SITES_SEEDS)}
    assert {seed: each.failure for seed, each in outcomes.items() if each.failure} == {}
    assert sum(each.counts["promotions"] for each in outcomes.values())


@pytest.mark.parametrize("name", MANY_SITES_MUTANTS)
def test_a_second_primary_is_detected(find_seed: FindSeed, run: Run, name: str) -> None:
    def is_caught(seed: int) -> bool:
        return "without a forced promotion" in run(seed, name, scenario=run_many_sites).failure

    find_seed(is_caught, SEEDS)
