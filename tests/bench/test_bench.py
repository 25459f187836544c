"""`raftstorage bench` runs and measures every system. These tests do not check how fast the systems are."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from raftstorage.ops.bench.runner import JOBS

from tests.support.commands import run_command

BENCH = [sys.executable, "-m", "raftstorage.ops.cli", "bench"]


def is_rounded_ratio(ratio: float, ours: float, theirs: float) -> bool:
    """Return whether `ratio`, rounded to three decimals, is that of two rates that were rounded to one decimal."""
    return (ours - 0.05) / (theirs + 0.05) - 0.0005 <= ratio <= (ours + 0.05) / (theirs - 0.05) + 0.0005


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_every_job_is_measured_on_every_system(tmp_path: Path) -> None:
    path = tmp_path / "performance.md"
    done = subprocess.run(
        [*BENCH, "--seconds", "0.2", "--rounds", "1", "--clients", "2", "--json", "--markdown", str(path)],
        capture_output=True,
        text=True,
        timeout=880,
        env=os.environ | {"FORCE_COLOR": "1", "NO_COLOR": "1", "TERM": "xterm"},  # as on a terminal
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert [(row["name"], row["clients"]) for row in result["rows"]] == [(name, 2) for name, _ in JOBS]
    for row in result["rows"]:
        (ours,), (theirs,) = row["raftstorage_per_second"], row["zeo_per_second"]
        assert ours > 0
        assert theirs > 0
        assert is_rounded_ratio(row["ratio"], ours, theirs), row
        if "PostgreSQL" in result["facts"]:
            (theirs,) = row["relstorage_per_second"]
            assert is_rounded_ratio(row["relstorage_ratio"], ours, theirs), row
    assert "PostgreSQL" in result["facts"] or "RelStorage is not measured" in done.stderr
    assert re.search(r"measuring.* (10/10|15/15) runs", done.stderr)
    assert "did not start" not in done.stderr
    assert result["fdatasync_ms"]["p50"] > 0
    assert path.read_text().count("| commit 1 object |") == 1


def test_invalid_client_counts_are_rejected() -> None:
    for clients in ("0", "9", "many", ""):
        done = run_command("bench", "--clients", clients, timeout=60)
        assert done.returncode == 2
        assert "clients" in done.stderr and "Traceback" not in done.stderr


def test_an_unwritable_report_is_rejected_before_the_run(tmp_path: Path) -> None:
    done = run_command("bench", "--markdown", str(tmp_path / "missing" / "results.md"), timeout=60)
    assert done.returncode == 2 and "no such directory" in done.stderr
