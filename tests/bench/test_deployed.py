"""The benchmark of the deployed configuration runs all its work. These tests do not check how fast it is."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytest.importorskip("psycopg2")

from tests.bench import deployed


def test_a_paired_ratio_compares_the_rates_of_the_same_round() -> None:
    assert deployed.format_paired_ratio([10, 40, 30], [10, 20, 6]) == "2.00 (1.50 to 3.50)"


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_all_work_is_measured_and_waits_for_the_emulated_disk(tmp_path: Path) -> None:
    systems, output = ["One node", "ZEO with TLS", "RelStorage"], tmp_path / "rates.json"
    deployed.main(system=systems, sync_ms=50, rounds=1, seconds=0, output=output)
    rates = json.loads(output.read_text())
    assert list(rates) == list(deployed.DEFAULT_WORK)
    assert all(0 < rates["Commit of 1 object"][name][0] < 1000 / 50 for name in systems)
