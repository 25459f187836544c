"""A job's share of the time, beside clients on a mock clock."""

from __future__ import annotations

import pytest
from raftstorage.proto.util.pacing import REQUESTS_PER_LOAD, Pacer

SLICE_SECONDS = 0.001


def measure_share(count_until, max_factor, begin=0.0, is_contended=False):
    """Run a job for ten seconds. `count_until(time)` is the number of requests that have arrived by then."""
    now, worked = begin, 0.0
    pacer = Pacer(lambda: int(count_until(now)), max_factor, lambda: is_contended)
    while now < begin + 10:
        now += SLICE_SECONDS
        worked += SLICE_SECONDS
        now += pacer.choose_pause(SLICE_SECONDS)
    return worked / (now - begin)


@pytest.mark.parametrize("max_factor", [1, 3, 4, 5])
@pytest.mark.parametrize(
    ("count_until", "share"),
    [
        pytest.param(lambda time: 0, 1, id="idle"),
        pytest.param(lambda time: 50 * time, 0.9, id="a small writer"),
        pytest.param(lambda time: 50 * int(time), 0.9, id="the same requests in bursts"),
        pytest.param(lambda time: 2000 * time, 0, id="busy"),
        pytest.param(
            lambda time: 32 * int(time / 0.05 + 0.99), 0, id="a busy client that visits replicas in turn"
        ),
    ],
)
def test_a_job_gets_what_the_requests_leave_but_at_least_its_minimum(count_until, share, max_factor):
    assert measure_share(count_until, max_factor) == pytest.approx(max(share, 1 / (1 + max_factor)), abs=0.02)


@pytest.mark.parametrize("max_factor", [1, 3, 4, 5])
@pytest.mark.parametrize("slice_seconds", [0.001, 0.005, 0.01, 0.04])
@pytest.mark.parametrize("gap_seconds", [0.001, 0.003, 0.006])
def test_a_job_gets_only_its_minimum_while_a_page_loads(gap_seconds, slice_seconds, max_factor):
    """The page sends each load `gap_seconds` after the previous response. No load is served during a slice."""
    now, next_load, loads, slices = 0.0, 0.0, 0, 0
    pacer = Pacer(lambda: REQUESTS_PER_LOAD * loads, max_factor)
    while now < 10:
        slices += 1
        now += slice_seconds
        next_load = max(next_load, now)
        now += pacer.choose_pause(slice_seconds)
        while next_load <= now:
            loads += 1
            next_load += gap_seconds
    assert slices * slice_seconds / now == pytest.approx(1 / (1 + max_factor), abs=0.02)


def test_past_requests_do_not_delay_a_job_for_long():
    assert measure_share(lambda time: 10**6 * min(time, 1), 4, begin=1) > 0.999
    assert measure_share(lambda time: 10**6 * min(time, 0.01), 4) > 0.98


def test_a_job_yields_to_threads_that_send_no_requests():
    assert measure_share(lambda time: 0, 3, is_contended=True) == pytest.approx(0.25)
