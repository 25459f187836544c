"""The list of slow tests, and the pytest plugin that writes it together with a record of every test's time.

The record has a line for each test function. Its time is the elapsed time of all its cases with their fixtures, so
it includes waits and the work of node processes. A shared fixture counts for the tests that set it up and end it.

A quick run leaves out the *slow* functions. These are the functions without the mark `integration`
whose cases are the slowest, until they make up SLOW_SHARE of the time of all such tests. A share,
unlike a limit in seconds, selects the same tests on a fast and on a slow machine. This choice uses CPU times,
which depend little on the machine's load.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import pytest

SLOW_LIST, RECORD = Path("tests", "slow.txt"), Path("build", "durations.txt")
SLOW_SHARE = 0.7
_HEADER = "# The tests that a quick run leaves out. `tests/run --record-durations` writes this file.\n"


def get_function(test_id: str) -> str:
    """Return a test's id without its parameters."""
    return test_id.partition("[")[0]


def read_slow_functions(root: Path) -> set[str]:
    return {line for line in (root / SLOW_LIST).read_text().splitlines() if not line.startswith("#")}


def _group_by_function(seconds_by_test: Mapping[str, float]) -> dict[str, list[float]]:
    cases = defaultdict(list)
    for test_id, seconds in seconds_by_test.items():
        cases[get_function(test_id)].append(seconds)
    return cases


def _choose_slow_functions(cpu_seconds: Mapping[str, float]) -> set[str]:
    cases = _group_by_function(cpu_seconds)
    remaining, slow = SLOW_SHARE * sum(cpu_seconds.values()), set()
    for function in sorted(cases, key=lambda each: sum(cases[each]) / len(cases[each]), reverse=True):
        if remaining <= 0:
            break
        remaining -= sum(cases[function])
        slow.add(function)
    return slow


def write_record(root: Path, elapsed_seconds: Mapping[str, float], cpu_seconds: Mapping[str, float]) -> None:
    """Write the slow functions, and the seconds and the number of cases of all functions, slowest first.

    Both mappings have test ids as keys. `cpu_seconds` has only the tests without the mark `integration`.
    """
    slow = sorted(_choose_slow_functions(cpu_seconds))
    (root / SLOW_LIST).write_text(_HEADER + "".join(f"{function}\n" for function in slow))
    functions = sorted(_group_by_function(elapsed_seconds).items(), key=lambda item: -sum(item[1]))
    (root / RECORD).parent.mkdir(exist_ok=True)
    (root / RECORD).write_text("".join(f"{sum(cases):6.1f} {len(cases):3} {name}\n" for name, cases in functions))


class Recorder:
    """Measures the tests in each worker, and writes the record in the main process.

    Only the call of a test counts as its CPU time. A shared fixture costs the same without the test that happens
    to set it up.
    """

    def __init__(self) -> None:
        self._elapsed_seconds: defaultdict[str, float] = defaultdict(float)
        self._cpu_seconds: dict[str, float] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item):
        started = time.process_time()
        try:
            return (yield)
        finally:
            if not item.get_closest_marker("integration"):
                item.user_properties.append(("cpu_seconds", time.process_time() - started))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._elapsed_seconds[report.nodeid] += report.duration
        if (seconds := dict(report.user_properties).get("cpu_seconds")) is not None:
            self._cpu_seconds[report.nodeid] = seconds

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        has_run_all = exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) and not session.shouldfail
        if has_run_all and not hasattr(session.config, "workerinput"):
            write_record(session.config.rootpath, self._elapsed_seconds, self._cpu_seconds)


def pytest_configure(config: pytest.Config) -> None:
    option = config.option
    if option.file_or_dir or option.keyword or option.quick or option.thorough:
        raise pytest.UsageError(
            f"--record-durations replaces {SLOW_LIST}, so it needs the usual set of tests. "
            "Omit paths, -k, --quick and --thorough"
        )
    config.pluginmanager.register(Recorder())
