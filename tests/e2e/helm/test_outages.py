"""A short run of `outages.py`, with lost volumes and DNS names that resolve late."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.outages import run


@pytest.mark.timeout(600)
def test_no_outage_ends_in_an_empty_database(helm: str, tmp_path: Path) -> None:
    lost = run(helm, runs=3, seed=220, directory=tmp_path)
    assert lost == {0: 1, 1: 1, 2: 1}, "outages by number of lost volumes"
