"""Tests of the token bucket that limits transfer rates."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.snapshots.rate_limit import RateLimiter


def test_burst_passes_immediately_and_the_rest_at_the_rate() -> None:
    bucket = RateLimiter(100, 50)
    assert bucket.take(50, now=0) == 0
    assert bucket.take(100, now=0) == 1.0
    assert bucket.take(100, now=0) == 2.0
    assert bucket.take(0, now=2) == 0
    assert bucket.take(10, now=2) == pytest.approx(0.1)


def test_idle_time_earns_at_most_the_burst() -> None:
    bucket = RateLimiter(100, 50)
    bucket.take(50, now=0)
    assert bucket.take(50, now=1000) == 0
    assert bucket.take(50, now=1000) == 0.5


def test_zero_rate_means_no_limit() -> None:
    bucket = RateLimiter(0, 0)
    assert [bucket.take(1 << 40, now=0) for _ in range(3)] == [0, 0, 0]


def test_clock_going_backwards_earns_no_tokens() -> None:
    bucket = RateLimiter(100, 50)
    bucket.take(50, now=10)
    assert bucket.take(100, now=0) == 1.0
    assert bucket.take(100, now=10) == 2.0


@pytest.mark.parametrize(("rate", "burst"), [(-1, 0), (1, -1)])
def test_invalid_arguments_are_rejected(rate: float, burst: float) -> None:
    with pytest.raises(ValueError):
        RateLimiter(rate, burst)


@given(
    st.integers(1, 1000),
    st.integers(0, 1000),
    st.lists(st.tuples(st.integers(0, 500), st.integers(0, 100)), min_size=1),
)
def test_throughput_never_exceeds_rate_plus_burst(rate: int, burst: int, takes: list[tuple[int, int]]) -> None:
    """A caller that waits as instructed never sends more than the rate allows, plus the burst and one request."""
    bucket = RateLimiter(rate, burst)
    now = 0.0
    sent = 0
    for amount, pause in takes:
        now += pause / 10
        now += bucket.take(amount, now)
        sent += amount
        assert sent <= burst + rate * now + 1e-6 * sent + 1e-6
