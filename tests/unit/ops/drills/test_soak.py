"""Tests of the soak test's statistics, report, sampling, reader checks and victim selection."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ZODB
from raftstorage.ops.cli import app
from raftstorage.ops.drills import reader, soak
from raftstorage.ops.drills.checker import Ack, analyse
from raftstorage.ops.drills.objects import ROOT_KEY, Mark, new_slots
from raftstorage.ops.drills.soak_metrics import Point, Series, bytes_on_disk, process_stats
from raftstorage.ops.drills.soak_report import (
    SERIES_KINDS,
    SoakReport,
    evaluate_all,
    print_report,
    sparkline,
    windowed_series,
)
from rich.console import Console
from typer.testing import CliRunner
from ZODB.DemoStorage import DemoStorage

MIB = 1 << 20


def acks(count: int, every: float = 0.1, took: float = 0.02) -> list[Ack]:
    return [Ack(0, f"uid{n}", f"tid{n}", n * every - took, n * every) for n in range(count)]


def series(name: str, points: list[Point], subject: str = "node 1") -> Series:
    return Series(subject, name, [points])


def growing(per_second: float, seconds: int = 1800, level: float = 100.0) -> list[Point]:
    return [(float(at), level + per_second * at) for at in range(seconds)]


def report(*evaluated: Series, **changes: Any) -> SoakReport:
    done = acks(100)
    commits = analyse(done, [], {a.uid: [a.tid] for a in done}, end=10.0, seconds=10.0, writers=1)
    complete = SoakReport(commits, 3, 50, 0, {"leader killed": 2}, (), (), evaluate_all(evaluated))
    return replace(complete, **changes)


# ---- windows ---------------------------------------------------------------------------------------------------


def test_windows_measure_throughput_and_latency() -> None:
    quick, slow = acks(50), [replace(ack, begun=ack.acknowledged - 1.0) for ack in acks(100)[50:]]
    rate, median, worst = windowed_series([*quick, *slow], 1.0)
    assert [value for _, value in rate.points()] == [10.0] * 9  # the tenth window is incomplete
    assert [round(value, 3) for _, value in median.points()] == [0.02] * 5 + [1.0] * 4
    assert worst.points()[0] == (0.5, pytest.approx(0.02))


def test_window_without_commits_has_zero_rate_and_no_latency() -> None:
    rate, median, _ = windowed_series([acks(1)[0], *[replace(ack, acknowledged=3.5) for ack in acks(20)]], 1.0)
    assert [value for _, value in rate.points()] == [1.0, 0.0, 0.0]
    assert len(median.points()) == 1
    assert [each.points() for each in windowed_series([], 1.0)] == [[], [], []]


def test_commits_during_packs_form_separate_series() -> None:
    packs = [(2.0, 4.5), (7.9, 30.0)]
    slow = [
        replace(ack, begun=ack.acknowledged - 0.5) if any(a <= ack.acknowledged < b for a, b in packs) else ack
        for ack in acks(100)
    ]
    rate, median, worst, packed_rate, packed_median, packed_worst = windowed_series(slow, 1.0, packs)
    assert [each.name for each in (packed_rate, packed_median, packed_worst)] == [
        "commits/s in packs", "commit p50 in packs", "commit p99 in packs",
    ]  # fmt: skip
    assert [at for at, _ in rate.points()] == [0.5, 1.5, 4.5, 5.5, 6.5, 7.5]
    # too little of the eighth window is covered
    assert [at for at, _ in packed_rate.points()] == [2.5, 3.5, 4.5, 8.5]
    assert all(value == pytest.approx(10.0, abs=1.2) for _, value in [*rate.points(), *packed_rate.points()])
    assert {round(value, 3) for _, value in [*median.points(), *worst.points()]} == {0.02}
    assert {round(value, 3) for _, value in [*packed_median.points(), *packed_worst.points()]} == {0.5}


# ---- the verdict -----------------------------------------------------------------------------------------------


def test_steady_series_pass() -> None:
    good = report(series("rss", growing(0, level=200 * MIB)), series("commits/s", growing(0), "all writers"))
    assert good.ok
    assert [each.verdict.label for each in good.series] == ["steady", "steady"]


@pytest.mark.parametrize(
    ("name", "points"),
    [
        ("rss", growing(0.2 * MIB)),
        ("handles", growing(0.2)),
        ("threads", growing(0.02)),
        ("loop lag", growing(0.0001, level=0.001)),
        ("log", growing(0.5 * MIB)),
        ("log length", growing(300)),
        ("database a commit", growing(1, level=500)),
        ("commits/s", growing(-0.1, level=300)),
        ("commit p50", growing(0.00002, level=0.004)),
        ("commit p99", growing(0.001, level=0.05)),
    ],
)
def test_drift_in_any_kind_of_series_fails_the_soak(name: str, points: list[Point]) -> None:
    bad = report(series(name, points))
    assert [each.name for each in bad.drifting] == [name]
    assert not bad.ok


def test_every_kind_except_database_size_has_a_tolerance() -> None:
    assert [name for name, kind in SERIES_KINDS.items() if kind.tolerance is None] == ["database"]
    (evaluated,) = report(series("database", growing(MIB))).series
    assert evaluated.verdict.label == "not judged"


def test_restart_resets_only_per_process_series() -> None:
    sawtooth = [[(at + 200.0 * life, 40 + at / 5) for at in range(180)] for life in range(9)]
    (handles, log) = evaluate_all(
        [Series("node 1", "handles", sawtooth), Series("node 1", "log length", sawtooth)]
    )
    assert handles.verdict.drifts  # in every process lifetime
    assert not log.verdict.drifts  # the log survives a restart


@pytest.mark.parametrize("changes", [{"wrong_reads": ("went back",)}, {"unexpected_exits": ("node 1 ended",)}])
def test_wrong_reads_and_crashes_fail_the_soak(changes: dict[str, Any]) -> None:
    assert report().ok
    assert not report(**changes).ok


def test_a_lost_commit_fails_the_soak() -> None:
    done = acks(100)
    commits = analyse(done, [], {a.uid: [a.tid] for a in done[1:]}, end=10.0, seconds=10.0, writers=1)
    bad = report(commits=commits)
    assert not bad.ok
    assert bad.as_json()["lost"] == ["uid0"]


# ---- reports ---------------------------------------------------------------------------------------------------


def test_json_report_includes_every_series() -> None:
    as_json = report(series("rss", growing(0.2 * MIB)), series("database", growing(1))).as_json()
    again = json.loads(json.dumps(as_json, allow_nan=False))
    assert again == as_json
    assert again["drifting"] == ["node 1: rss"]
    assert [len(each["points"]) for each in again["series"]] == [60, 60]
    assert again["series"][0]["points"][0][0] < 60  # times are relative to the start of the run


def test_report_shows_the_worst_node_and_every_failure() -> None:
    out = io.StringIO()
    bad = report(
        series("handles", growing(0.001), "node 1"),
        series("handles", growing(0.2), "node 2"),
        series("handles", growing(0), "writer 0"),
        series("rss", growing(0, 100), "node 3"),
        wrong_reads=("reader 0: drill-0 went back",),
        unexpected_exits=("node 3 exited unexpectedly with exit code 70: fatal",),
    )
    print_report(bad, Console(file=out, width=120))
    text = out.getvalue()
    assert "node 2" in text
    assert "node 1" not in text
    assert "writer 0" in text
    for line in (
        "drifts: node 2, handles",
        "reader 0: drill-0 went back",
        "node 3 exited unexpectedly with exit code 70: fatal",
        "not judged: rss: requires a process lifetime of 600 s, but the longest was 99 s",
        "failed",
    ):
        assert line in text
    assert "…" not in text


def test_sparkline_spans_minimum_to_maximum() -> None:
    assert sparkline([(0, 5), (1, 10), (2, 7.5)]) == "▁█▅"
    assert sparkline([(at, at) for at in map(float, range(1000))], 8) == "▁▂▃▄▅▆▇█"
    assert sparkline([(0, 3), (1, 3)]) == "▁▁"
    assert sparkline([]) == ""


def test_plot_is_written(tmp_path: Path) -> None:
    import matplotlib  # noqa: F401 - a quick run skips the test here
    from raftstorage.ops.drills.soak_plot import plot
    from raftstorage.ops.output.errors import CommandError

    found = report(series("rss", growing(0.2 * MIB)), series("commit p50", growing(0), "all writers"))
    plot(found, [60.0, 120.0], tmp_path / "soak.svg")
    text = (tmp_path / "soak.svg").read_text()
    assert "<!-- rss, MiB -->" in text
    assert "<!-- node 1 (drifts) -->" in text
    with pytest.raises(CommandError, match="cannot write the plot"):
        plot(found, [], tmp_path / "soak.nonsense")


# ---- samples ---------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_process_stats_describe_the_given_process() -> None:
    """The process is a child, because other threads of this process may open and close files at any time."""
    script = "import os; file = open(os.devnull); input('\\n'); file.close(); input('\\n')"
    child = subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert child.stdin is not None and child.stdout is not None
    readings = []
    for _ in range(2):
        child.stdout.readline()
        readings.append(process_stats(child.pid))
        child.stdin.write(b"\n")
        child.stdin.flush()
    with_one, without = readings
    assert with_one["handles"] == without["handles"] + 1
    assert with_one["threads"] >= 1
    assert 5 * MIB < with_one["rss"] < 4096 * MIB

    child.stdout.read()  # the child exits, and remains a zombie until it is reaped
    deadline = time.monotonic() + 30
    while process_stats(child.pid) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert process_stats(child.pid) == {}
    child.communicate()
    assert process_stats(child.pid) == {}


def test_hard_links_are_counted_once(tmp_path: Path) -> None:
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "file").write_bytes(b"x" * 100_000)
    once = bytes_on_disk([tmp_path])
    assert 100_000 <= once < 200_000
    os.link(tmp_path / "deep" / "file", tmp_path / "link")
    assert bytes_on_disk([tmp_path]) == once
    assert bytes_on_disk([tmp_path / "missing"]) == 0


# ---- readers ---------------------------------------------------------------------------------------------------


@pytest.fixture
def printed(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    monkeypatch.setattr(reader, "emit_event", lambda **event: lines.append(event))
    return lines


def test_reader_reports_inconsistent_reads(printed: list[dict[str, Any]]) -> None:
    db = ZODB.DB(DemoStorage())
    latest: dict[str, int] = {}

    with db.transaction() as connection:
        connection.root()[ROOT_KEY] = new_slots(1)

    def commit(count: int, marks: int) -> None:
        with db.transaction() as connection:
            slot = connection.root()[ROOT_KEY]["writer-0"]
            for number in range(marks):
                slot.latest = Mark(f"{number}", slot.latest)
            slot.count = count
        with db.transaction() as connection:
            reader._check_slots(connection, latest)

    commit(0, 0)
    commit(1, 1)
    commit(8, 7)
    assert printed == []
    commit(7, 0)
    assert printed.pop() == {"event": "wrong", "what": "writer-0 went back from 8 commits to 7"}
    with db.transaction() as connection:
        connection.root()[ROOT_KEY]["writer-0"].latest = None
    commit(9, 2)
    assert printed.pop() == {"event": "wrong", "what": "writer-0 has 9 commits, but a chain of 2"}
    assert printed == []
    db.close()


# ---- victims ---------------------------------------------------------------------------------------------------


class FakeCluster:
    """A fake cluster in which node 2 leads first. After a kill or leadership transfer, the next node leads."""

    def __init__(self) -> None:
        self.leads = 1
        self.killed: list[int] = []

    def __len__(self) -> int:
        return 3

    def leader(self, timeout: float) -> int:
        return self.leads

    def node_id(self, i: int) -> int:
        return i + 1

    def kill(self, i: int) -> None:
        self.killed.append(i)
        if i == self.leads:
            self.leads = (i + 1) % 3

    def start(self, i: int) -> None: ...

    def is_running(self, i: int) -> bool:
        return True


class FakeWriters:
    acks = [Ack(0, "uid", "tid", 0.0, 1.0)]

    def wait_commits(self, since: float, count: int) -> None:
        self.acks = [*self.acks, Ack(0, "uid", "tid", since, since + 0.5)]


class StubTransferKillAction(soak.KillAction):
    def _transfer_leadership(self, context: soak.SoakContext, leader: int) -> int:
        context.cluster.leads = 0  # type: ignore[attr-defined]
        return 0


@pytest.mark.parametrize("killer", [soak.KillAction, StubTransferKillAction])
def test_last_node_is_not_killed_in_the_second_half(
    killer: type[soak.KillAction], monkeypatch: pytest.MonkeyPatch
) -> None:
    if killer is soak.KillAction:
        monkeypatch.setattr(
            killer, "_transfer_leadership", lambda self, context, leader: leader
        )  # the leadership transfer fails
    cluster, now = FakeCluster(), time.monotonic()
    printed: list[str] = []
    context = soak.SoakContext(cluster, FakeWriters(), printed.append, now, now + 1000)  # type: ignore[arg-type]
    one = killer()
    for _ in range(6):
        one.run(context)
    assert set(cluster.killed) == {0, 1, 2}
    assert context.event_counts == {"leader killed": 3, "follower killed": 3}
    context.begun, context.ends = now - 1000, now + 999
    cluster.killed.clear()
    for leads in (0, 1, 2) * 4:
        cluster.leads = leads
        one.run(context)
    assert set(cluster.killed) == {0, 1}
    assert len(context.fault_times) == 18
    assert "no commit for 0." in printed[-1]


def test_help_names_the_extra_to_install() -> None:
    assert "the drill extra" in " ".join(CliRunner().invoke(app, ["drill", "soak", "--help"]).stdout.split())


def test_overdue_hook_runs_once_however_late() -> None:
    injected: list[str] = []

    class Harm:
        def __init__(self, name: str) -> None:
            self.name = name

        def run(self, context: soak.SoakContext) -> None:
            injected.append(self.name)

        def finish(self, context: soak.SoakContext) -> None: ...

    now = time.monotonic()
    context = soak.SoakContext(FakeCluster(), FakeWriters(), injected.append, now - 1000, now - 1)  # type: ignore[arg-type]
    hooks = [soak.Hook(10, Harm("due")), soak.Hook(2000, Harm("not due")), soak.Hook(20, Harm("due later"))]
    shown = set()
    sampler = SimpleNamespace(error=None)
    assert soak._run_hooks(context, sampler, [], hooks, lambda *seconds: shown.add(seconds)) == []  # type: ignore[arg-type]
    assert shown == {(999, 999)}
    assert injected == ["due", "due later"]
