"""Retention makes progress: history stays within its settings plus a margin, or `status` says why not.

Wrong clocks must remove no history early. HABITS has the margins, and `-m soak` runs a year.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from raftstorage.client.backup.cuts import MIN_RETAINED_CUTS

from tests.unit.ops.backups.simulated_time import DAY
from tests.unit.ops.retention_year import HOUR, KEEP_DAYS, Site, command

pytestmark = pytest.mark.integration

#: A delay is reported once it exceeds a day, and a prune's only by the next nightly backup.
REPORT_MARGIN_DAYS = 2.1


class Habit(NamedTuple):
    """A machine's day, and how many days of extra history it may cause. None means that `cause` is reported."""

    margin_days: float | None
    hours: int = 24
    night: str = "suspended"
    store_lag: float = 0.0
    event: Callable[[Site, int], object] = lambda site, day: None
    cause: str = ""
    has_jobs: bool = True


HABITS = {
    "always on": Habit(0.1),
    "nightly suspends": Habit(0.1, 12),
    "eight hours a day": Habit(0.1, 8, "off"),
    "nightly pauses of a virtual machine": Habit(3.0, 12, "paused"),
    "nightly pauses, without jobs": Habit(3.0, 12, "paused", has_jobs=False),
    "a store that is two minutes slow": Habit(0.1, store_lag=120),
    "a store that is two minutes fast": Habit(0.1, store_lag=-120),
    "switchovers": Habit(0.1, event=lambda site, day: site.replicate(switches=day % 5 == 2)),
    "recreated databases": Habit(0.1, event=lambda site, day: day % 7 == 1 and site.recreate()),
    "suspends, a slow store and recreated databases": Habit(
        0.1, 8, "suspended", 120, lambda site, day: day % 30 == 1 and site.recreate()
    ),
    "one hour a day": Habit(None, 1, "off", cause="no majority has confirmed"),
    "long pauses, without jobs": Habit(None, 2, "paused", cause="a clock was wrong", has_jobs=False),
    "a store that is a month slow": Habit(None, store_lag=30 * DAY, cause="the store's clock is behind"),
}
IN_CI = {"one hour a day"}


def list_cases() -> list[object]:
    short = [pytest.param(name, 9, marks=[pytest.mark.thorough] * (name not in IN_CI)) for name in HABITS]
    marks = [pytest.mark.soak, pytest.mark.timeout(3600)]
    return [*short, *(pytest.param(name, 365, marks=marks) for name in HABITS)]


@pytest.mark.parametrize(("name", "days"), list_cases())
def test_history_stays_within_its_margin_or_status_says_why(
    name: str, days: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    habit = HABITS[name]
    with Site(tmp_path, monkeypatch, has_jobs=habit.has_jobs) as site:
        site.store_lag = habit.store_lag
        for day in range(days):
            if day and habit.hours < 24:
                site.advance((24 - habit.hours) * HOUR, habit.night)
            for _ in range(2):
                site.advance(habit.hours * HOUR / 2)
                site.commit()
            habit.event(site, day)
            if not site.commits["shop"]:
                site.commit()
            site.run_upkeep()
            excess, findings = site.measure_excess_days(), site.read_findings()
            # Each change of the members keeps one more cut.
            assert len(list(site.backup.glob("CUT-*"))) <= MIN_RETAINED_CUTS + 3 + day // 7, f"day {day}"
            assert findings or excess <= REPORT_MARGIN_DAYS, f"day {day}"
            if habit.margin_days is not None:
                assert excess <= habit.margin_days, f"day {day}"
                assert not findings or habit.margin_days > 1, f"day {day}"
        if habit.margin_days is None:
            assert excess > REPORT_MARGIN_DAYS
            for finding in findings:
                assert habit.cause in finding
                assert "raftstorage confirm-time" in finding
            confirm_and_catch_up(site)


def confirm_and_catch_up(site: Site) -> None:
    confirm = "confirm-time", site.nodes.addresses, "--backup", site.backup, "--keep", f"{KEEP_DAYS}d"
    before = site.read_findings()
    shown = command(*confirm, "--days", KEEP_DAYS, "--dry-run")
    assert shown.count("would remove") == 2
    assert "drop 2080-" in shown or "drop 2081-" in shown  # a year crosses into 2081
    with pytest.raises(ValueError, match="nothing was changed"):
        command(*confirm, text="no\n")
    assert len(site.read_findings()) == len(before)
    assert "the time is confirmed" in command(*confirm, text="yes\n")
    assert site.read_findings() == []
    site.run_upkeep()
    assert site.read_findings() == []
    assert site.measure_excess_days() <= 0.1
    site.run_upkeep()  # reports the prune's result
    assert site.read_findings() == []


@pytest.mark.parametrize("has_jobs", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_a_clock_that_jumps_years_ahead_deletes_nothing_early(
    has_jobs: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Site(tmp_path, monkeypatch, has_jobs=has_jobs) as site:
        for _ in range(2):
            site.advance(HOUR)
            site.commit()
        site.advance(60, "off")  # the new leader has watched the clock only since the last commit
        site.advance(3 * 365 * DAY, "jump")
        site.advance(3 * 365 * DAY, "jump")
        site.commit()
        site.store_lag = -6 * 365 * DAY  # a local disk has the same clock
        site.run_upkeep()
        assert site.measure_excess_days() == 0
