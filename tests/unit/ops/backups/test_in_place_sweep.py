"""Interrupts an in-place restore at each of its requests to a node and each of its calls to the backup's store.

The restore, its client, an application and three nodes are production code on a simulated clock, disk and network.
Whatever interrupts the restore:

- If it returns a tid, all databases have their saved state at that tid. Every earlier commit is reverted, and
  every later commit is kept.
- If it raises an error, nothing has changed. If it is killed or the outcome is unknown, all databases are restored
  or none. Running it again then succeeds.
- It gives up only if the store fails or the nodes stay unreachable, and it leaves no writer held.
"""

import multiprocessing

import pytest

from tests.support.sweeps import Event, sweep
from tests.unit.ops.backups.in_place_sweep.process import STORE_STEP, WRITER_STEP
from tests.unit.ops.backups.in_place_sweep.scenario import NAMED, Scenario, run_plan

pytestmark = pytest.mark.integration

SCENARIOS = [
    pytest.param(Scenario(("1", NAMED), packs=False), id="two_databases"),
    pytest.param(Scenario(("1",), packs=True), id="one_database_with_packs", marks=pytest.mark.thorough),
]
#: What each interruption must bring about at some step. This shows that the events really happen.
SITUATIONS = {
    (Event.COMMIT,): {"commit passes", "commit is held"},
    (Event.FAILURE,): {"failed and unchanged", "unknown and restored"},
    (Event.NEW_LEADER,): {"leader dies"},
    (Event.FAILURE, Event.COMMIT): {"commit passes"},
    (Event.COMMIT, Event.RESTART): {"commit passes", "killed and unchanged"},
}


def is_in_ci(interruption):
    """CI commits at each kind of step, fails each kind of store call, and interrupts each kind of write.

    It restarts only after a commit, or as the second event of a pair.
    """
    kind, events = interruption.step.kind, interruption.events
    if kind.startswith(WRITER_STEP):
        return events != (Event.RESTART,)
    return events == (Event.COMMIT,) or (kind.startswith(STORE_STEP) and events == (Event.FAILURE,))


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_restore_is_exact_or_changes_nothing(scenario, pytestconfig):
    options = pytestconfig.option
    # Use a separate process, because a run patches client modules that threads of other tests may use.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        result = sweep(
            lambda plan: pool.apply(run_plan, (scenario, options.seed, plan)), options, pairs=3, is_in_ci=is_in_ci
        )
    assert len(result.steps) >= 20 * len(scenario.databases)
    assert all(any(kind.startswith(each) for kind in result.steps) for each in (STORE_STEP, WRITER_STEP))
    for events, expected in SITUATIONS.items():
        situations = [found for plan, found in result.outcomes if [each.events for each in plan] == [events]]
        assert frozenset().union(*situations) >= expected, events
