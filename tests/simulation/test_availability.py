"""Runs each lasting fault once, and checks the availability rule and the reported health."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.availability import OUTAGE_SCENARIO, OUTAGES
from tests.simulation.simulation import Plan, Simulation


@pytest.mark.parametrize("outage", OUTAGES)
def test_commits_resume_or_the_outage_is_reported(outage: str) -> None:
    plan = replace(Plan.draw(outage, [OUTAGE_SCENARIO]), outage=outage)
    assert Simulation(plan).run().failure == ""
