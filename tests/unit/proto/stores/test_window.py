"""The window of requests: its bounds, its order, and what happens after a failure."""

import threading
from itertools import count, islice
from types import SimpleNamespace

import pytest
from raftstorage.proto.stores import window as window_module
from raftstorage.proto.stores.window import (
    MAX_ITEM_BYTES,
    MAX_WINDOW_BYTES,
    MAX_WINDOW_ITEMS,
    MAX_WINDOW_REQUESTS,
    MIN_TRANSFER_BYTES,
    RequestWindow,
)

TIMEOUT_SECONDS = 60


def test_a_full_window_of_calls_overlaps_and_results_keep_their_order():
    barrier = threading.Barrier(MAX_WINDOW_REQUESTS, timeout=TIMEOUT_SECONDS)

    def square(number):
        barrier.wait()
        return number * number

    numbers = range(3 * MAX_WINDOW_REQUESTS)
    with RequestWindow() as window:
        assert list(window.map(square, numbers)) == [(number, number * number) for number in numbers]


@pytest.mark.parametrize(
    ("size", "needs_call", "admitted"),
    [
        (1, lambda _: True, MAX_WINDOW_REQUESTS),
        (MAX_WINDOW_BYTES // 10 + 1, lambda _: True, 10),
        (100 * MAX_WINDOW_BYTES, lambda _: True, MAX_WINDOW_BYTES // MAX_ITEM_BYTES),
        (1, lambda number: number % 10 == 0, 10 * (MAX_WINDOW_REQUESTS - 1) + 1),
        (0, lambda number: number == 0, MAX_WINDOW_ITEMS),
        (1, lambda _: False, 1),
    ],
)
def test_the_window_reads_ahead_as_far_as_its_bounds(monkeypatch, size, needs_call, admitted):
    monkeypatch.setattr(window_module, "MIN_TRANSFER_BYTES", MAX_WINDOW_BYTES)
    source = count()
    with RequestWindow() as window:
        next(window.map_where(needs_call, str, source, lambda _: size))
    assert next(source) == admitted


def model_link(monkeypatch, sizes, bytes_per_second):
    """Send items over a mock link that is 30 ms long, on a mock clock. Return each call's start and end."""
    clock, calls = SimpleNamespace(now=0.0), []
    monkeypatch.setattr(window_module, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def send():
        free_at = 0.0
        for number, size in enumerate(sizes):
            free_at = max(free_at, clock.now) + size / bytes_per_second
            calls.append((clock.now, free_at + 0.03))
            yield number

    class Window(RequestWindow):
        def _wait(self, call):
            super()._wait(call)
            clock.now = max(clock.now, calls[call.item][1])

    with Window() as window:
        assert len(list(window.map(str, send(), sizes.__getitem__))) == len(sizes)
    return calls


@pytest.mark.parametrize("bytes_per_second", [500_000, 2_000_000, 20_000_000])
@pytest.mark.parametrize("earlier", [[], [100] * 300, [1 << 30]])
def test_transfers_do_not_delay_each_other_beyond_a_timeout(monkeypatch, bytes_per_second, earlier):
    calls = model_link(monkeypatch, [*earlier, *[500_000] * 200], bytes_per_second)
    # A download abandons a replica after 10 s without a response.
    assert max(end - start for start, end in islice(calls, len(earlier), None)) < 10


@pytest.mark.parametrize("size", [30_000, MIN_TRANSFER_BYTES, 100 << 20])
def test_the_window_soon_fills_a_fast_link(monkeypatch, size):
    calls = model_link(monkeypatch, [size] * 300, bytes_per_second=50_000_000)
    assert calls[-1][1] < 0.2 + 1.01 * 300 * size / 50_000_000


def test_items_without_a_call_keep_their_turn():
    with RequestWindow() as window:
        found = list(window.map_where(lambda number: number % 2, str, range(5)))
    assert found == [(0, None), (1, "1"), (2, None), (3, "3"), (4, None)]


def test_the_first_error_in_order_is_raised_after_the_earlier_results():
    later_failed, received, source = threading.Event(), [], count()

    def call(number):
        if number == 5:
            later_failed.set()
            raise KeyError(number)
        if number == 3:
            assert later_failed.wait(TIMEOUT_SECONDS)
            raise ValueError(number)

    with pytest.raises(ValueError, match="3"), RequestWindow() as window:
        received.extend(number for number, _ in window.map(call, source))
    assert received == [0, 1, 2]
    assert next(source) <= 3 + MAX_WINDOW_REQUESTS


def test_an_error_of_the_source_follows_the_results_before_it():
    def source():
        yield from range(3)
        raise OSError("unreadable")

    received = []
    with pytest.raises(OSError, match="unreadable"), RequestWindow() as window:
        received.extend(result for _, result in window.map(str, source()))
    assert received == ["0", "1", "2"]


def test_no_call_outlives_a_job_that_fails():
    release, ended, results = threading.Event(), [], []

    def call(number):
        if number:
            assert release.wait(TIMEOUT_SECONDS)
        ended.append(number)

    def job():
        with RequestWindow(on_wait=lambda: ended and release.set()) as window:
            results.append(window.map(call, range(4)))
            next(results[0])
            raise OSError("full")

    with pytest.raises(OSError, match="full"):
        job()
    assert sorted(ended) == [0, 1, 2, 3]
    assert [number for number, _ in results[0]] == [1, 2, 3]


@pytest.mark.parametrize("error", [KeyboardInterrupt, RuntimeError])
def test_a_job_can_be_stopped_while_the_store_hangs(error):
    release, ended = threading.Event(), []

    def stop():
        raise error

    with pytest.raises(error), RequestWindow(on_wait=stop) as window:
        list(window.map(lambda _: ended.append(release.wait(TIMEOUT_SECONDS)), range(4)))
    assert not ended
    release.set()


def test_a_result_that_the_end_of_the_block_has_waited_for_can_still_be_taken():
    is_leaving, may_return = False, threading.Event()
    with RequestWindow(on_wait=lambda: is_leaving and may_return.set()) as requests:
        results = requests.map(lambda is_slow: is_slow and may_return.wait(), [False, True])
        assert next(results) == (False, False)
        is_leaving = True
    assert list(results) == [(True, True)]
