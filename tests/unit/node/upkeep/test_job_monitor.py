"""The passage of time in JobMonitor. tests/unit/ops/admin/test_health_table.py has the states of real nodes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.node.options import NodeOptions
from raftstorage.node.upkeep import job_timers
from raftstorage.node.upkeep.job_monitor import JobMonitor
from raftstorage.proto.storage_pb2 import OffloadState, Subscription

DAY = 86_400
LATE = b"1" * 8


class Mocks:
    """A mock clock, and a mock database with a backup, for a monitor whose jobs are late after eight days."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100 * DAY
        self.is_leader = True
        monkeypatch.setattr(job_timers, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.backup = Subscription(name="backup", tid=LATE, interval=3600)
        engine = SimpleNamespace(
            last_tid=LATE,
            subscriptions=SimpleNamespace(by_name={"backup": self.backup}),
            offloading=SimpleNamespace(cluster_state=OffloadState()),
        )
        self.rows = {0: SimpleNamespace(name="shop")}
        self._databases: Any = SimpleNamespace(
            default=engine, engines={0: engine}, catalog=SimpleNamespace(rows=self.rows)
        )
        self._directory = directory
        self.start()

    def start(self, jobs: tuple[str, ...] = ("verify=8d", "backup-try=8d")) -> None:
        options = NodeOptions(1, self._directory, {1: "127.0.0.1:7441"}, separate_job=list(jobs))
        self.monitor = JobMonitor(options, self._databases, lambda: self.now, lambda: self.is_leader)


@pytest.fixture
def mocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mocks:
    return Mocks(tmp_path, monkeypatch)


def test_a_verification_is_late_until_the_next_one_has_run(mocks: Mocks) -> None:
    mocks.now += 9 * DAY
    assert mocks.monitor.is_failing("verify")
    mocks.monitor.record_verification()
    assert not mocks.monitor.is_failing("verify")


@pytest.mark.parametrize(
    ("uptime_days", "tested_days_ago", "is_late"),
    [(7, None, False), (9, None, True), (30, 7, False), (0, 9, True)],
)
def test_when_a_test_restore_is_late(
    mocks: Mocks, uptime_days: int, tested_days_ago: int | None, is_late: bool
) -> None:
    mocks.now += uptime_days * DAY
    mocks.backup.tested_at = 0 if tested_days_ago is None else (mocks.now - tested_days_ago * DAY) * 1000
    assert mocks.monitor.is_failing("backup-try") == is_late


@pytest.mark.parametrize(
    ("event", "late_jobs"),
    [
        ("nothing", ["verify", "backup-try"]),
        ("verification", ["backup-try"]),
        ("start before the first backup", ["verify"]),
        ("start without the option", []),
        ("torn file", []),
    ],
)
def test_daily_restarts_hide_no_late_job(mocks: Mocks, tmp_path: Path, event: str, late_jobs: list[str]) -> None:
    for day in range(9):
        mocks.now += DAY
        mocks.backup.tid = LATE
        match event if day == 4 else "nothing":
            case "verification":
                mocks.monitor.record_verification()
            case "start before the first backup":
                mocks.backup.tid = b""
            case "start without the option":
                mocks.start(())
            case "torn file":
                (tmp_path / "job-timers").write_bytes(bytes(20))
        mocks.start()
    assert list(filter(mocks.monitor.is_failing, ["verify", "backup-try"])) == late_jobs


def test_a_node_that_missed_a_verification_reports_it_only_as_the_leader(mocks: Mocks) -> None:
    mocks.now += 9 * DAY
    mocks.is_leader = False
    mocks.start(("verify=8d",))
    assert not mocks.monitor.is_failing("verify") and not list(mocks.monitor.list_problems())
    mocks.is_leader = True
    (problem,) = mocks.monitor.list_problems()
    assert mocks.monitor.is_failing("verify") and "run the job again" in problem


def test_a_clock_that_was_ahead_postpones_no_warning(mocks: Mocks) -> None:
    for days in (-50, 9):
        mocks.now += days * DAY
        mocks.start()
    assert mocks.monitor.is_failing("verify")
