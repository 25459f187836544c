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

from tests.support.sweeps import INTERRUPTIONS, Event, list_plans, sample_plans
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
    (Event.RESTART,): {"killed and unchanged"},
    (Event.NEW_LEADER,): {"leader dies"},
    (Event.FAILURE, Event.COMMIT): {"commit passes"},
    (Event.COMMIT, Event.RESTART): {"commit passes", "killed and unchanged"},
}


@pytest.fixture(scope="module")
def run(pytestconfig):
    """Run in a separate process, because a run patches client modules that threads of other tests may use."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield lambda scenario, plan=None: pool.apply(run_plan, (scenario, pytestconfig.option.seed, plan))


@pytest.fixture(scope="module", params=SCENARIOS)
def scenario(request):
    return request.param


@pytest.fixture(scope="module")
def steps(run, scenario):
    steps, _, failure = run(scenario)
    assert not failure
    assert len(steps) >= 20 * len(scenario.databases)
    assert all(any(kind.startswith(each) for kind in steps) for each in (STORE_STEP, WRITER_STEP))
    return steps


def is_in_ci(plan):
    """CI commits at each kind of step, fails each kind of store call, and interrupts each kind of write."""
    is_store_failure = plan.kind.startswith(STORE_STEP) and plan.events == (Event.FAILURE,)
    return plan.events == (Event.COMMIT,) or is_store_failure or plan.kind.startswith(WRITER_STEP)


def make_parameter(events):
    """Return the test parameter for `events`. CI restarts only after a commit."""
    marks = [pytest.mark.thorough] if events == (Event.RESTART,) else []
    return pytest.param(events, id="_then_".join(each.name for each in events), marks=marks)


@pytest.mark.parametrize("events", [make_parameter(each) for each in INTERRUPTIONS])
def test_a_restore_is_exact_or_changes_nothing(run, scenario, steps, events, pytestconfig):
    situations = set()
    for plan in sample_plans(list_plans(steps), pytestconfig):
        if plan.events == events and (pytestconfig.option.thorough or is_in_ci(plan)):
            outcome = run(scenario, plan)
            assert not outcome.failure, f"{plan}: {outcome.failure}"
            situations |= outcome.situations
    assert situations >= SITUATIONS[events]
