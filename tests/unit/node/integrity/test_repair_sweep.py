"""A repair, and the acceptance of a corrupt snapshot, interrupted at each step up to the removal of the mark.

The promise: the node always starts again, is marked while its data is corrupt, and keeps its last intact database
for as long. In the end, all nodes are intact and have every commit with its blob.
"""

import pytest

from tests.simulation.sweep.cluster import sweep
from tests.simulation.sweep.corruption import Acceptance, Repair
from tests.support.sweeps import Event, Interruption

SWITCH = "rename /node/database"


def is_in_ci(interruption: Interruption) -> bool:
    """CI interrupts the switch of the database, and the renames of the mark and of the kept database."""
    kind, events = interruption.step.kind, interruption.events
    if SWITCH in kind:
        return events in ((Event.POWER_CUT,), (Event.SHUTDOWN,), (Event.NEW_LEADER,))
    return events == (Event.POWER_CUT,) and any(f"rename /node/{name}" in kind for name in ("integrity", "before"))


@pytest.mark.parametrize(("procedure", "step"), [(Repair, SWITCH), (Acceptance, "rename /node/before")])
def test_an_interrupted_node_becomes_intact(pytestconfig: pytest.Config, procedure, step) -> None:
    result = sweep(procedure, pytestconfig.option, pairs=2, is_in_ci=is_in_ci)
    assert f"follower: {step} to serve" in result.steps
