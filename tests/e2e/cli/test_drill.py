"""A short run of each drill: no acknowledged commit is lost or duplicated, and no read is stale."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from io import StringIO
from pathlib import Path

import pytest
from raftstorage.ops.drills.local import FaultInjectionCluster, FaultInjectionSite
from raftstorage.ops.drills.results import Limits
from raftstorage.ops.drills.runner import FaultInjector
from raftstorage.ops.drills.scenarios import DRILLS
from raftstorage.ops.drills.session import DrillSession, Load
from raftstorage.ops.drills.target import Fault, query_state
from raftstorage.ops.local import ProcessHandle
from rich.console import Console

from tests.support.commands import FORKING_SUBPROCESS, ForkedProcess, run_command
from tests.support.manual import read_blocks
from tests.support.polling import wait_for


class ForkedFaultInjectionCluster(FaultInjectionCluster):
    def launch(self, i: int) -> ProcessHandle:
        _option, _child, program, *arguments = self.command(i)
        return ForkedProcess(program, arguments, self.log_path(i))


class FullDiskAwaitingSite(FaultInjectionSite):
    """Waits until a node has noticed that its disk is full, and then that it has space again.

    Nodes check once a second. Until then, they accept commits, or refuse the next drill's verification.
    """

    def heal(self, fault: Fault, names: Sequence[str]) -> None:
        if fault is Fault.FULL_DISK:
            wait_for(lambda: query_state(self).leader not in ("", *names), "leadership to leave the full disk")
        super().heal(fault, names)
        if fault is Fault.FULL_DISK:
            members = self.cluster.members
            wait_for(lambda: all(self.cluster.status(i).disk_free_bytes for i in members), "free disk space")


def drill(*arguments: str, timeout: float, name: str = "kill-leader") -> tuple[int, dict]:
    done = run_command("drill", name, "--json", *arguments, timeout=timeout)
    assert done.stdout, done.stderr
    print(done.stderr)
    return done.returncode, json.loads(done.stdout)


@pytest.mark.timeout(290)
def test_two_leaders_killed_under_two_writers(tmp_path: Path) -> None:
    page = tmp_path / "page.html"
    args = "--kills", "2", "--writers", "2", "--seconds-between", "0", "--max-gap", "5m", "--html", str(page)
    code, report = drill(*args, timeout=280)
    print(json.dumps(report, indent=1))
    assert report["kills"] == 2
    assert len(report["write_gap_seconds"]["each"]) == len(report["read_gap_seconds"]["each"]) == 2
    assert report["commits_acknowledged"] > 40
    assert report["commits_in_database"] >= report["commits_acknowledged"]
    assert report["commits_lost"] == report["commits_doubled"] == report["commits_at_wrong_tid"] == 0
    assert report["stale_reads"] == 0
    assert report["ok"]
    assert code == 0
    assert page.read_text().count('id="fault-') == 6


@pytest.mark.nightly
@pytest.mark.timeout(290)
def test_remaining_drills_run_once_on_one_cluster(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Console(file=(screen := StringIO()), force_terminal=True, no_color=True, width=120)
    monkeypatch.setattr("raftstorage.ops.output.progress.create_console", lambda **_: terminal)
    monkeypatch.setattr("raftstorage.ops.child.subprocess", FORKING_SUBPROCESS)
    lines: list[str] = []
    short = {each.name: replace(each, times=1, min_fault_seconds=0.0) for each in DRILLS[1:]}
    each_node = short["rolling-restart"].select_victims
    short["rolling-restart"] = replace(
        short["rolling-restart"], select_victims=lambda state, site: each_node(state, site)[-2:]
    )
    with FullDiskAwaitingSite(ForkedFaultInjectionCluster(3, disk_directory / "cluster"), learner=True) as site:
        load = Load(writers=1, seconds_between=0.0, pause_seconds=0.01)
        session = DrillSession(site.addresses, [], load, lines.append)
        injectors = [FaultInjector(each, site, session) for each in short.values()]
        session.run(lambda: [each.run() for each in injectors])
    periods = [each.period for each in injectors]
    outcomes = {period.drill.name: session.outcome(period, Limits(), periods) for period in periods}
    print("\n".join(lines))
    assert {name: each.failures for name, each in outcomes.items()} == dict.fromkeys(outcomes, ())
    assert len(outcomes) == 8
    assert screen.getvalue().count(" 1/1 rounds") >= 8
    for name in ("pause-leader", "partition", "full-disk", "lose-disk", "zone-loss"):
        (fault,) = outcomes[name].faults
        assert fault.leader not in fault.names, name  # leadership moved to another node
    assert len(outcomes["rolling-restart"].faults) == 2


@pytest.mark.nightly
@pytest.mark.timeout(290)
@pytest.mark.parametrize(("name", "times"), [("site-loss", 1), ("site-change", 2)])
def test_two_sites(name: str, times: int) -> None:
    code, report = drill("--writers", "2", "--seconds-between", "0", timeout=280, name=name)
    assert (code, report["failures"]) == (0, [])
    assert [each["leader"][-6:] for each in report["faults"]] == ["site 2", "site 1"][:times]
    lost_commits = report["commits_lost_with_the_site"] if name == "site-loss" else 0
    assert report["commits_in_database"] == report["commits_acknowledged"] - lost_commits > 40


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_a_hundred_leaders_killed_under_eight_writers() -> None:
    code, report = drill("--kills", "100", "--writers", "8", "--seconds-between", "1", timeout=3600)
    print(json.dumps(report, indent=1))
    assert report["ok"]
    assert code == 0


def test_a_drill_on_too_few_nodes_is_refused() -> None:
    done = run_command("drill", "kill-leader", "--nodes", "2", timeout=60)
    assert done.returncode == 2
    assert "Traceback" not in done.stderr


def mask_demo_output(output: str) -> str:
    """Mask what differs between runs: ports, the nodes' and processes' ids, the pause, and the tid."""
    return re.sub(r"(:|node |process )\d+|[\d.]+(?= s )|\b[0-9a-f]{16}\b", r"\1N", output.strip())


def test_demo_prints_what_the_readme_shows_and_cleans_up(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "raftstorage.ops.cli", "demo"],
        capture_output=True,
        text=True,
        timeout=120,
        env={"PATH": "/usr/bin:/bin", "TMPDIR": str(tmp_path)},
    )
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    (shown,) = read_blocks("../README.md", language="text")
    assert mask_demo_output(done.stdout) == mask_demo_output(shown)
    assert list(tmp_path.iterdir()) == []
