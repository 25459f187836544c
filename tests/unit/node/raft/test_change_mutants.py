"""Every membership and snapshot mutant is caught, either by a random run or by a targeted scenario."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest
from raftstorage.node.raft.types import RaftInvariantError

from tests.simulation.mutants import raft_changes as change_mutants
from tests.simulation.mutants.raft import RUNS, Mutant
from tests.simulation.mutants.raft_changes import CHANGE_MUTANTS
from tests.support.seeds import FindSeed
from tests.unit.node.raft.change_stories import STORIES
from tests.unit.node.raft.chaos_changes import run


@pytest.mark.parametrize("mutant", CHANGE_MUTANTS, ids=lambda mutant: mutant.__name__)
def test_mutants_are_caught(find_seed: FindSeed, mutant: Mutant) -> None:
    def is_caught(number: int) -> bool:
        try:
            run(f"mutant/{number}")
        except (AssertionError, RaftInvariantError, IndexError) as error:
            print(f"run {number}: {error!r}")
            return True
        return False

    with mutant():
        find_seed(is_caught, RUNS)


@pytest.mark.parametrize("story", STORIES.values(), ids=lambda story: story.__name__)
def test_scenarios_pass_without_mutants(story: Callable[[], None]) -> None:
    story()


@pytest.mark.parametrize("mutant", STORIES, ids=lambda mutant: mutant.__name__)
def test_scenarios_catch_their_mutants(mutant: Mutant) -> None:
    with mutant(), pytest.raises((AssertionError, IndexError)):
        STORIES[mutant]()


def test_every_mutant_is_covered() -> None:
    defined = {
        each
        for name, each in inspect.getmembers(change_mutants, inspect.isfunction)
        if each.__module__ == change_mutants.__name__ and not name.startswith("_") and name != "together"
    }
    assert defined == {*CHANGE_MUTANTS, *STORIES}
