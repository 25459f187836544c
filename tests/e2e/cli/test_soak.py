"""A short `raftstorage drill soak`, with load, kills, packs, disk losses, sampling and verdicts."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.commands import run_command


def soak(*arguments: str, timeout: float = 280) -> subprocess.CompletedProcess[str]:
    return run_command("drill", "soak", *arguments, timeout=timeout)


@pytest.mark.nightly
@pytest.mark.timeout(290)
def test_a_short_soak_samples_everything_and_loses_nothing(disk_directory: Path) -> None:
    picture = disk_directory / "soak.svg"
    done = soak(
        *("--minutes", "0.25", "--kill-every", "4", "--pack-every", "4", "--lose-every", "4"),
        *("--writers", "2", "--readers", "1", "--json"),
        *("--dir", str(disk_directory / "cluster"), "--plot", str(picture)),
    )
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    print(done.stderr)
    assert report["struck"]["leader killed"] >= 1
    assert report["struck"]["pack done"] >= 1
    assert report["struck"]["disk lost"] >= 1
    assert sum(int(each.replace(",", "")) for each in re.findall(r"records? and ([\d,]+) object", done.stderr)) > 0
    assert report["commits_acknowledged"] > 50
    assert report["commits_in_database"] >= report["commits_acknowledged"]
    assert report["commits_lost"] == report["commits_doubled"] == report["commits_at_wrong_tid"] == 0
    assert report["transactions_read"] > 20
    assert report["wrong_reads"] == report["nodes_that_ended"] == []
    found = {(each["subject"], each["name"]): each for each in report["series"]}
    for node in ("node 1", "node 2", "node 3"):
        for name in ("rss", "handles", "threads", "log", "log length", "database", "loop lag"):
            assert len(found[node, name]["points"]) >= 2, (node, name)
            assert max(value for _, value in found[node, name]["points"]) > 0, (node, name)
    assert found["node 3", "rss"]["verdict"] == "not judged"  # no process ran for ten minutes
    assert len(found["writer 1", "rss"]["points"]) >= 5
    assert len(found["all writers", "commits/s"]["points"]) > 5
    # A busy machine may cause a downward trend, which is reported as drift with exit status 1.
    assert done.returncode == (0 if report["ok"] else 1)
    assert report["ok"] == (not report["drifting"])
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        assert "requires the drill extra" in done.stderr
    else:
        assert "<svg" in picture.read_text()


@pytest.mark.soak
@pytest.mark.timeout(4000)
def test_an_hour() -> None:
    done = soak("--minutes", "60", "--json", timeout=4000)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
