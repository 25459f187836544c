"""Event loop stalls appear in the metrics and in the log."""

from __future__ import annotations

import logging
import re
import time
from collections import Counter

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.process.stalls import LOG_INTERVAL_SECONDS, MAX_LAG_WINDOW_SECONDS, StallMonitor, timed_work
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.node.transactions.coordinator import Coordinator

from tests.support.in_process import start_nodes
from tests.unit.node.databases import Hosting, write


def test_every_reader_sees_the_maximum_lag() -> None:
    metrics = NodeMetrics()
    for seconds in (0.001, 0.3, 0.06, 0.049):
        metrics.lagged(seconds)
    get = metrics.registry.get_sample_value
    assert metrics.connected_sessions() == 0  # other requests do not count as a scrape
    assert [get("raftstorage_node_loop_lag_max_seconds") for _ in range(2)] == [0.3, 0.3]
    assert get("raftstorage_node_loop_stalls_total") == 2


def test_the_maximum_lag_expires_after_its_window() -> None:
    stalls = StallMonitor()
    found = []
    for second in range(1000, 1400):
        stalls.record_lag(0.7 if second == 1059 else 0.01, float(second))
        found.append(stalls.max_lag())
    reported = [second for second, longest in enumerate(found, 1000) if longest == 0.7]
    assert reported == list(range(1059, reported[-1] + 1))
    assert MAX_LAG_WINDOW_SECONDS <= len(reported) <= 2 * MAX_LAG_WINDOW_SECONDS
    stalls.record_lag(0.02, 2000.0)
    assert stalls.max_lag() == 0.02


def test_logging_of_long_stalls_is_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    stalls = StallMonitor()
    with caplog.at_level(logging.WARNING):
        stalls.record_lag(0.19, 100.0)
        assert caplog.messages == []
        stalls.record_lag(0.25, 101.0)
        stalls.record_lag(0.9, 102.0)
        stalls.record_lag(0.3, 103.0)
        assert "the event loop stalled for 250 ms" in caplog.text
        assert len(caplog.messages) == 1
        stalls.record_lag(0.0, 101.0 + LOG_INTERVAL_SECONDS)
        assert "stalled for 900 ms" in caplog.messages[1]
        assert [record.stalls for record in caplog.records] == [1, 2]  # type: ignore[attr-defined]
        stalls.record_lag(0.0, 101.0 + 5 * LOG_INTERVAL_SECONDS)
        assert len(caplog.messages) == 2


@pytest.mark.parametrize(
    ("earlier", "outer", "inner", "cpu", "expected"),
    [
        (0, 1, 3, 4, ["3000 ms on inner", "used 4000 ms of CPU time, and the process 5000 ms", "computing"]),
        (0, 3, 1, 1, ["4000 ms on outer", "waiting"]),
        (3, 1, 0, 0, ["3000 ms on earlier"]),
        (1.5, 2.5, 0, 0, ["2500 ms on outer"]),
        (0, 0, 0, 0, ["No single request", "waiting"]),
    ],
)
def test_a_stall_is_logged_with_its_slowest_work(monkeypatch, caplog, earlier, outer, inner, cpu, expected):
    mock_clocks = Counter()
    for name in ("perf_counter", "thread_time", "process_time"):
        monkeypatch.setattr(f"raftstorage.node.process.stalls.{name}", lambda name=name: mock_clocks[name])
    stalls = StallMonitor()
    with timed_work("the previous stall"):
        mock_clocks.update(perf_counter=9, thread_time=9, process_time=9)
    stalls.record_lag(9, 100)
    with timed_work("earlier"):
        mock_clocks.update(perf_counter=earlier)
    with timed_work("outer"):
        mock_clocks.update(perf_counter=outer)
        with timed_work("inner"):
            mock_clocks.update(perf_counter=inner, thread_time=cpu, process_time=cpu + 1)
    stalls.record_lag(4, 104)
    stalls.record_lag(0.3, 100 + LOG_INTERVAL_SECONDS)
    assert all(each in caplog.messages[1] for each in expected), caplog.messages[1]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("owner", "method", "expected"),
    [
        (Databases, "stage", r"applying log entry \d+ \(commit\)"),
        (ReadScheduler, "read", r"a request \(history\)"),
        (Coordinator, "tick", "the periodic check"),
    ],
)
def test_a_node_names_the_work_that_blocked_it(tmp_path, monkeypatch, caplog, wait_for, owner, method, expected):
    original, delays = getattr(owner, method), []

    def mock_slow_disk(*args, **options):
        if delays:
            time.sleep(delays.pop())
        return original(*args, **options)

    def is_logged():
        delays[:] = [0.4]
        write(db, key=1)
        db.history(bytes(8))
        return re.search(f"ms on {expected}.*mostly waiting", caplog.text)

    monkeypatch.setattr("raftstorage.node.process.stalls.LOG_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(owner, method, mock_slow_disk)
    with start_nodes(tmp_path, 2) as nodes, Hosting(nodes) as hosting:
        db = hosting.database("1")
        wait_for(is_logged, "the log line")
