"""Commits, aborts, savepoints, undos, packs and historical views behave as a simple model predicts."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test
from raftstorage.client import open as open_database

from tests.unit.client.objects.model import Cells

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("kind", ["embedded", "memory"])
def test_database_matches_the_model(kind: str, db_address: str) -> None:
    with open_database("memory:" if kind == "memory" else db_address) as db:
        machine = type("Here", (Cells,), {"db": db})
        run_state_machine_as_test(
            machine,
            settings=settings(
                max_examples=12,
                stateful_step_count=25,
                deadline=None,
                database=None,
                suppress_health_check=list(HealthCheck),
            ),
        )
