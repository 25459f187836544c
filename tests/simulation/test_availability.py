"""Runs each lasting fault once, and checks the availability rule and the reported health."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.availability import OUTAGE_SCENARIO, OUTAGES
from tests.simulation.replacement import REPLACEMENT_SCENARIO, REPLACEMENTS
from tests.simulation.simulation import Plan, Simulation

#: Every third outage runs for each change, and the others at night.
MARKED_OUTAGES = [
    pytest.param(outage, marks=pytest.mark.nightly if number % 3 else ()) for number, outage in enumerate(OUTAGES)
]


@pytest.mark.parametrize("outage", MARKED_OUTAGES)
def test_commits_resume_or_the_outage_is_reported(outage: str) -> None:
    plan = replace(Plan.draw(outage, [OUTAGE_SCENARIO]), outage=outage)
    assert Simulation(plan).run().failure == ""


@pytest.mark.parametrize("seed", range(len(REPLACEMENTS)), ids=map(str, REPLACEMENTS))
def test_clients_leave_a_replaced_node_that_keeps_running(seed: int) -> None:
    assert Simulation(Plan.draw(seed, [REPLACEMENT_SCENARIO])).run().failure == ""
