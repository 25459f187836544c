"""The copy behind a restore or an import, interrupted whenever the leader admits or proposes a transaction.

The client and three nodes are production code on a simulated clock, disk and network. The leader refuses one
request, restarts or changes, or the connections break, also between two entries of a run. The promise: the copy
retries until it succeeds, and every node then has exactly the source's transactions and blobs.
"""

import multiprocessing

import pytest

from tests.simulation.sweep.cluster import sweep
from tests.support.sweeps import Event, Options
from tests.unit.client.storage.restore_procedure import INSIDE_RUN, TRANSACTIONS, PipelinedRestore, Restore

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def pool():
    """A separate process, because a run patches client modules that threads of other tests may use."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield pool


@pytest.mark.parametrize(
    ("procedure", "sample"),
    [(Restore, {"pairs": 16}), (PipelinedRestore, {"pairs": 48, "per_kind": 3})],
    ids=["small window", "ordinary window"],
)
def test_an_interrupted_copy_is_complete_and_in_order(pool, procedure, sample, pytestconfig):
    options = Options(pytestconfig.option.seed, pytestconfig.option.thorough)
    result = pool.apply(sweep, (procedure, options), {"is_shrunk": False, **sample})
    assert len(result.steps) >= TRANSACTIONS
    assert any(kind.startswith("new leader") for kind in result.list_interrupted_recoveries())
    inside_run = {plan[0].events for plan, _ in result.outcomes if plan[0].step.kind.endswith(INSIDE_RUN)}
    assert {(Event.FAILURE,), (Event.RESTART,), (Event.NEW_LEADER,)} <= inside_run
