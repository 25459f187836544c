"""The cluster's time for every combination of right, wrong and unknown clocks."""

from __future__ import annotations

import time

import pytest
from raftstorage.node.peers.clock import CONFIRMATION_TTL_SECONDS, READING_TTL_SECONDS, ClockReport, ClusterClock

NOW, HOUR = 1_800_000_000.0, 3600.0


class Clocks:
    """Node 1's view of voters whose clocks have the given errors. None is a peer that has not sent its time."""

    def __init__(self, own: float, *peers: float | None) -> None:
        self.own, self.elapsed = own, 0.0
        self.clock = ClusterClock(
            1, lambda: set(range(1, len(peers) + 2)), lambda: NOW + self.own + self.elapsed, lambda: self.elapsed
        )
        for node, error in enumerate(peers, 2):
            if error is not None:
                self.clock.record(node, NOW + error)


@pytest.mark.parametrize(
    ("errors", "expected_error", "state"),
    [
        ((HOUR,), HOUR, "unknown"),
        ((0, 0), 0, "confirmed"),
        ((HOUR, 0), HOUR, "disputed"),
        ((59, 0, 0), 59, "confirmed"),
        ((61, 0, 0), 0, "confirmed"),
        ((-61, 0, 0), 0, "confirmed"),
        ((10 * 8760 * HOUR, 1, 2), 2, "confirmed"),
        ((0, HOUR, 0), 0, "confirmed"),
        ((0, 0, None), 0, "confirmed"),
        ((HOUR, 0, None), HOUR, "disputed"),
        ((HOUR, None, None), HOUR, "unknown"),
        ((HOUR, 0, 300), 300, "disputed"),
        ((0, -HOUR, HOUR), 0, "disputed"),
        ((HOUR, 0, 0, 0), 0, "confirmed"),
        ((HOUR, HOUR, 0, 0), HOUR, "disputed"),
        ((HOUR, HOUR, 0, 0, 0), 0, "confirmed"),
        ((HOUR, 0, 0, None, None), 0, "disputed"),
        ((0, 0, None, None, None), 0, "unknown"),
        ((HOUR, 0, 0, None, None, None, None), HOUR, "disputed"),
    ],
)
def test_the_median_of_a_majority_overrules_a_clock(
    errors: tuple[float, ...], expected_error: float, state: str
) -> None:
    clock = Clocks(*errors).clock
    assert clock.now() == NOW + expected_error
    assert clock.report() == ClockReport(expected_error - errors[0], state == "confirmed", state == "disputed")


def test_a_local_jump_is_overruled_immediately_and_time_keeps_running() -> None:
    clocks = Clocks(0, 0, 0)
    clocks.own, clocks.elapsed = HOUR, 5
    assert clocks.clock.now() == NOW + 5


def test_old_readings_confirm_nothing_but_still_overrule_for_a_day() -> None:
    clocks = Clocks(HOUR, 0, 0)
    clocks.elapsed = CONFIRMATION_TTL_SECONDS + 1
    assert clocks.clock.report()[:2] == (-HOUR, False)
    clocks.elapsed = READING_TTL_SECONDS + 1
    assert clocks.clock.report() == ClockReport()


def test_only_voters_count() -> None:
    clock = Clocks(0, None, None).clock
    for learner in (4, 5):
        clock.record(learner, NOW + HOUR)
    assert clock.report() == ClockReport()


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="imitates a suspend as Linux shows it")
@pytest.mark.parametrize("seconds", [120, 8 * HOUR, 72 * HOUR])
def test_readings_from_before_a_suspend_do_not_overrule_the_clock(
    seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept, read = 0.0, time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + slept * (clock == time.CLOCK_BOOTTIME))
    clock = ClusterClock(1, lambda: {1, 2, 3}, lambda: NOW + slept)
    for node in (2, 3):
        clock.record(node, NOW)
    slept = seconds
    assert clock.now() == NOW + seconds
    assert not clock.report().is_confirmed
