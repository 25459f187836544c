"""Tests of drift detection: leaks must be reported, and noise must not be."""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Callable, Sequence

import pytest
from raftstorage.ops.drills.soak_metrics import (
    MAX_POINTS,
    MIN_POINTS,
    Point,
    Tolerance,
    downsample,
    evaluate_drift,
    second_half,
    slopes,
)

MIB = float(1 << 20)


def theil_sen(points: Sequence[Point]) -> float:
    """Return the median of all pairwise slopes, per second, or 0.0 for fewer than two points.

    The estimate tolerates outliers in almost a third of the points.
    """
    found = list(slopes(points))
    return statistics.median(found) if found else 0.0


def series(value: Callable[[float], float], seconds: int = 1800, start: int = 0) -> list[Point]:
    return [(float(at), value(at - start)) for at in range(start, start + seconds)]


def noisy(rng: random.Random, value: Callable[[float], float], noise: float) -> Callable[[float], float]:
    return lambda at: value(at) + rng.gauss(0, noise)


# ---- slopes ----------------------------------------------------------------------------------------------------


def test_slope_of_a_straight_line() -> None:
    assert theil_sen([(0, 1), (1, 3), (4, 9)]) == pytest.approx(2)
    assert theil_sen([(0, 1)]) == theil_sen([]) == 0.0
    assert list(slopes([(0, 1), (0, 5), (1, 3)])) == [2, -2]  # two points at the same time have no slope


def test_slope_is_robust_against_25_percent_outliers(rng: random.Random) -> None:
    # late and high outliers, which would skew any non-robust estimator
    outliers = set(rng.sample(range(100, 200), 50))
    points = [(float(at), rng.uniform(5e5, 1e6) if at in outliers else 0.5 * at) for at in range(200)]
    assert theil_sen(points) == pytest.approx(0.5)
    mean = sum(at for at, _ in points) / len(points)
    least_squares = sum((at - mean) * value for at, value in points) / sum((at - mean) ** 2 for at, _ in points)
    assert least_squares > 1000  # which is why that estimator is not used


def test_downsampling_preserves_slope_and_time_span(rng: random.Random) -> None:
    points = series(noisy(rng, lambda at: 3 * at, 50), 5000)
    fewer = downsample(points)
    assert len(fewer) == MAX_POINTS
    assert [at for at, _ in fewer] == sorted({at for at, _ in fewer})
    assert theil_sen(fewer) == pytest.approx(3, rel=0.01)
    assert downsample(points[:10]) == points[:10]


def test_second_half_is_split_by_time() -> None:
    assert second_half([(0, 1), (1, 1), (2, 1), (3, 1), (10, 1), (20, 1)]) == [(10, 1), (20, 1)]
    assert second_half([]) == []


# ---- drift that must be caught ---------------------------------------------------------------------------------

MEMORY = Tolerance(step=16 * MIB, share_per_hour=0.1, per_hour=32 * MIB, min_seconds=600)


@pytest.mark.parametrize("noise", [0, 2 * MIB, 20 * MIB])
def test_a_leak_is_caught(rng: random.Random, noise: float) -> None:
    leak = noisy(rng, lambda at: 200 * MIB + 5 * MIB * at / 60, noise)
    verdict = evaluate_drift([series(leak)], MEMORY)
    assert verdict.drifts
    assert verdict.label == "drifts"
    assert verdict.per_hour == pytest.approx(300 * MIB, rel=0.2)
    assert verdict.change == pytest.approx(75 * MIB, rel=0.2)  # over the 15 minutes that are evaluated
    assert verdict.allowed == pytest.approx(24 * MIB, rel=0.2)


def test_a_leak_is_caught_across_restarts(rng: random.Random) -> None:
    leak = noisy(rng, lambda at: 40 + at / 5, 3)
    lifetimes = [series(leak, 180, start=200 * number) for number in range(10)]
    assert evaluate_drift(lifetimes, Tolerance(step=12, per_hour=40, min_seconds=60)).drifts


def test_a_stepwise_leak_is_caught() -> None:
    # The value grows in occasional steps, and is flat in between.
    assert evaluate_drift([series(lambda at: 100 + 20 * (at // 120))], Tolerance(step=12, per_hour=40)).drifts


def test_a_slowdown_is_caught(rng: random.Random) -> None:
    latency = noisy(rng, lambda at: 0.004 * (1 + at / 1800), 0.0005)
    assert evaluate_drift([series(latency)], Tolerance(share=0.2, share_per_hour=0.1)).drifts
    rate = noisy(rng, lambda at: 300 - at / 10, 20)
    assert evaluate_drift([series(rate)], Tolerance(share=0.2, falling=True)).drifts
    assert not evaluate_drift([series(rate)], Tolerance(share=0.2)).drifts
    assert not evaluate_drift([series(latency)], Tolerance(share=0.2, falling=True)).drifts


# ---- noise that must not be caught -----------------------------------------------------------------------------


def test_noise_is_not_drift(rng: random.Random) -> None:
    for _ in range(20):
        noise = noisy(rng, lambda at: 200 * MIB, 60 * MIB)
        assert not evaluate_drift([series(noise)], MEMORY).drifts


def test_cache_warmup_is_not_drift(rng: random.Random) -> None:
    fills = noisy(rng, lambda at: 300 * MIB * (1 - math.exp(-at / 120)), MIB)
    assert not evaluate_drift([series(fills)], MEMORY).drifts


def test_sawtooth_is_not_drift(rng: random.Random) -> None:
    for period in (70, 200, 410):
        phase = rng.randrange(period)
        sawtooth = series(lambda at, period=period, phase=phase: 1000.0 * ((at + phase) % period))
        assert not evaluate_drift([sawtooth], Tolerance(share=0.2, share_per_hour=0.1)).drifts


def test_occasional_stalls_are_not_drift(rng: random.Random) -> None:
    def stalls(at: float) -> float:
        return 2.0 + at / 500 if rng.random() < 0.2 else 0.01

    assert not evaluate_drift([series(stalls)], Tolerance(share=0.2)).drifts


def test_reset_after_restart_is_not_drift(rng: random.Random) -> None:
    grown = noisy(rng, lambda at: 40 + 30 * min(1, at / 40), 1)
    lifetimes = [series(grown, 180, start=200 * number) for number in range(10)]
    assert not evaluate_drift(lifetimes, Tolerance(step=12, per_hour=40, min_seconds=60)).drifts


def test_growth_within_tolerance_is_not_drift() -> None:
    assert not evaluate_drift([series(lambda at: 100 + at / 3600)], Tolerance(per_hour=1.1)).drifts
    assert evaluate_drift([series(lambda at: 100 + at / 3600)], Tolerance(per_hour=0.9)).drifts
    assert not evaluate_drift([series(lambda at: 100.0 if at < 1300 else 110.0)], Tolerance(step=12)).drifts


# ---- series that cannot be evaluated ---------------------------------------------------------------------------


def test_short_series_is_skipped_with_a_reason() -> None:
    short = evaluate_drift([series(lambda at: at * 1e9, 100)], Tolerance(min_seconds=600))
    assert (short.drifts, short.label) == (False, "not judged")
    assert short.skip_reason == "requires a process lifetime of 600 s, but the longest was 99 s"
    few = evaluate_drift([[(0.0, 0.0), (1000.0, 1e9)]], Tolerance())
    assert few.skip_reason == f"fewer than {MIN_POINTS} samples in the second half"
    assert evaluate_drift([], Tolerance()).label == evaluate_drift([[]], Tolerance()).label == "not judged"


def test_short_lifetimes_are_ignored_if_a_long_one_exists() -> None:
    lifetimes = [series(lambda at: at * 1e9, 100, start=10_000), series(lambda at: 5.0)]
    verdict = evaluate_drift(lifetimes, Tolerance(step=1, min_seconds=600))
    assert (verdict.label, verdict.level) == ("steady", 5.0)
