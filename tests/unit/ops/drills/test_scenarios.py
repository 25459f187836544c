"""Tests of which nodes each drill selects as victims, and when a drill refuses to run."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.ops.cli import app
from raftstorage.ops.drills import runner
from raftstorage.ops.drills.local import LocalSite
from raftstorage.ops.drills.scenarios import DRILLS
from raftstorage.ops.drills.target import ClusterState, Fault
from raftstorage.ops.output.errors import CommandError
from typer.testing import CliRunner

BY_NAME = {drill.name: drill for drill in DRILLS}
STATE = ClusterState("node 2", ("node 1", "node 2", "node 3"), ("node 4",), ())
ZONES = {"node 1": "a", "node 2": "b", "node 3": "c", "node 4": "b"}


def site(zones: Mapping[str, str] = ZONES) -> Any:
    return SimpleNamespace(zones=lambda: zones, nodes=lambda: dict.fromkeys(zones, "host:1"))


def test_catalogue_lists_all_drills() -> None:
    output = CliRunner().invoke(app, ["drill", "--help"]).stdout
    for name in (
        "kill-leader", "pause-leader", "partition", "slow-disk", "full-disk", "lose-disk", "rolling-restart",
        "zone-loss", "lost-standby",
    ):  # fmt: skip
        assert name in BY_NAME
        assert name in output
    assert "soak" not in output


@pytest.mark.parametrize(
    ("name", "injected"),
    [
        ("kill-leader", [["node 2"]]),
        ("zone-loss", [["node 2", "node 4"]]),
        ("lost-standby", [["node 4"]]),
        ("rolling-restart", [["node 4"], ["node 3"], ["node 2"], ["node 1"]]),
    ],
)
def test_victim_selection(name: str, injected: list[list[str]]) -> None:
    assert [list(names) for names in BY_NAME[name].select_victims(STATE, site())] == injected


def test_drill_fails_without_a_suitable_victim() -> None:
    with pytest.raises(CommandError, match="no standby"):
        BY_NAME["lost-standby"].select_victims(ClusterState("node 1", ("node 1",), (), ()), site())
    with pytest.raises(CommandError, match="all nodes are in one zone, a"):
        BY_NAME["zone-loss"].select_victims(STATE, site(dict.fromkeys(ZONES, "a")))


def test_a_majority_must_remain() -> None:
    STATE.check_majority(["node 2", "node 4"])
    with pytest.raises(CommandError, match=r"without node 1, node 2 there is no majority: 1 of 3 voters"):
        STATE.check_majority(["node 1", "node 2"])


def test_a_fault_is_healed_only_after_commits_that_began_with_the_fault_in_place(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The target and the writers are mocks, which record the moment that each step refers to."""
    steps: list[tuple[str, float]] = []
    target: Any = SimpleNamespace(
        inject=lambda *_: steps.append(("injected", time.monotonic())),
        heal=lambda *_: steps.append(("healed", time.monotonic())),
    )
    session = runner.DrillSession("", [], runner.Load(seconds_between=0.0), print)
    session.writers = SimpleNamespace(wait_commits=lambda since, count: steps.append(("commits", since)))
    monkeypatch.setattr(runner, "wait_until_healthy", lambda *_: STATE)
    monkeypatch.setattr(runner, "wait_until_ready", lambda *_, **__: STATE)
    runner.FaultInjector(BY_NAME["kill-leader"], target, session)._inject_and_recover([STATE.leader])
    steps.sort(key=lambda step: step[1])
    assert [name for name, _ in steps] == ["injected", "commits", "healed", "commits"]


def test_crashed_node_is_not_restarted(tmp_path: Path) -> None:
    """Otherwise a drill would pass even though its fault crashed a node."""
    log = tmp_path / "log"
    log.write_text("begins\ndamaged\n")
    started: list[bool] = []
    cluster: Any = SimpleNamespace(
        members=[0, 1, 2],
        address=str,
        is_running=lambda i: i == 2,
        wait_exit=lambda i: 3,
        log_path=lambda i: log,
        node_id=lambda i: i + 1,
        start_all=lambda: started.append(True),
    )
    LocalSite(cluster).heal(Fault.KILL, ["node 1", "node 2"])
    assert started == [True]
    with pytest.raises(CommandError, match="node 2 exited unexpectedly with exit code 3: damaged"):
        LocalSite(cluster).heal(Fault.KILL, ["node 1"])
    assert started == [True]


@pytest.mark.parametrize(
    ("args", "reason"),
    [
        (["partition", "--target", "kubernetes:db/objects"], "partition requires a local cluster"),
        (["full-disk", "--target", "kubernetes:db/objects"], "can only kill nodes"),
        (["kill-leader", "--target", "objects"], "not of the form kubernetes:NAMESPACE/RELEASE"),
        (
            ["kill-leader", "--target", "kubernetes:db/objects", "--nodes", "3"],
            "--nodes applies only to a local cluster",
        ),
        (["watch"], "Missing option '--cluster'"),
        (["watch", "--cluster", "embedded:db"], "needs a node that listens on a port"),
        (["watch", "--cluster", "embedded:db", "--site-tls", "tls"], "--site-tls requires --other-site"),
        (["kill-leader", "--yes"], "require --target"),
        (["kill-leader", "--html", "/no/such/folder/page.html"], "no such directory: /no/such/folder"),
        (["kill-leader", "--html", "/"], "is a directory"),
        (["soak", "--plot", "/no/such/folder/series.svg"], "no such directory: /no/such/folder"),
        (["soak", "--dir", "/"], "/ is not empty"),
        (["soak", "--plot", "series.jpg"], "series.jpg does not end with .svg or .png"),
        (["kill-leader", "--max-gap", "soon"], "soon"),
    ],
)
def test_invalid_options_are_rejected_before_the_drill_starts(args: list[str], reason: str) -> None:
    done = CliRunner().invoke(app, ["drill", *args])
    assert done.exit_code == 2
    assert reason in " ".join(done.stderr.replace("│", " ").split())
