"""A thread stops waiting for a reservation only if that frees the last thread that could serve a reader."""

import itertools
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import pytest
from raftstorage.client.storage.commit import waiting_threads

#: What the other thread of a pool of two does, and whether it could serve a reader soon.
OTHER_THREAD = {"idle": True, "quick request": True, "slow request": False, "holding": False, "has waited": True}


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(waiting_threads, "time", clock)
    for name in ("_last_use", "_last_request", "_request_starts", "_ranks"):
        monkeypatch.setattr(waiting_threads, name, {})
    return clock


@pytest.mark.parametrize(
    ("state", "has_middleware", "has_background_thread"), [*itertools.product(OTHER_THREAD, *[(False, True)] * 2)]
)
def test_a_waiting_request_stops_if_no_other_thread_can_serve(clock, state, has_middleware, has_background_thread):
    request = waiting_threads.serving_request if has_middleware else nullcontext
    busy_since = {}

    def occupy_other_thread():
        waiting_threads.record_use()
        running.enter_context(request())
        if state == "idle":
            running.close()
        if state == "holding":
            busy_since[threading.current_thread()] = clock.now
        with waiting_threads.waiting(for_vote=False, lost_attempts=0) if state == "has waited" else nullcontext():
            clock.now += 0.1 if state == "quick request" else 5

    with ThreadPoolExecutor(1) as other, ThreadPoolExecutor(1) as background, ExitStack() as running:
        other.submit(occupy_other_thread).result()
        if has_background_thread:
            background.submit(waiting_threads.record_use).result()
        with request(), waiting_threads.waiting(for_vote=False, lost_attempts=0):
            stops = waiting_threads.must_stop_waiting(lambda thread: busy_since.get(thread, math.inf))
    # Only the middleware knows which threads serve requests, and when a request began.
    seems_free = not has_middleware and (has_background_thread or state == "slow request")
    assert stops == (not OTHER_THREAD[state] and not seems_free)


def test_a_background_thread_keeps_waiting_because_it_serves_no_reader(clock):
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other, ExitStack() as running:
        for thread in (one, other):
            thread.submit(running.enter_context, waiting_threads.serving_request()).result()
        clock.now += 5
        with waiting_threads.waiting(for_vote=True, lost_attempts=0):
            assert not waiting_threads.must_stop_waiting(lambda _: math.inf)
