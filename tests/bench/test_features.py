"""The benchmark of all features runs. These tests do not check how fast they are."""

from __future__ import annotations

import pytest

from tests.bench import features
from tests.bench.features_client import OPERATIONS


def read_rows(capsys: pytest.CaptureFixture[str]) -> list[list[str]]:
    return [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]


def test_the_selected_operations_are_reported_with_the_worst_ratio_first(
    capsys: pytest.CaptureFixture[str],
) -> None:
    features.main(objects=[20], system=["embedded", "file"], operation=["db.undo", "db.*scan"])
    rows = read_rows(capsys)
    assert sorted(row[0] for row in rows) == ["db.historical_scan", "db.scan", "db.undo"]
    ratios = [float(row[3]) for row in rows]
    assert ratios == sorted(ratios, reverse=True)


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_every_operation_runs_on_every_system(capsys: pytest.CaptureFixture[str]) -> None:
    features.main(objects=[100])
    assert sorted(row[0] for row in read_rows(capsys)) == sorted(2 * list(OPERATIONS))
