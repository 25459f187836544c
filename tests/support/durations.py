"""The record of the slow tests, which a quick run leaves out, and the pytest plugin that writes it.

The record lists the test functions without the mark `integration` whose cases are the slowest, until they make up
SLOW_SHARE of the time of all such tests. A share, unlike a limit in seconds, selects the same tests on a fast
and on a slow machine. The times are CPU times, which depend little on the machine's load.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path

import pytest

RECORD = Path("tests", "durations.txt")
SLOW_SHARE = 0.7
_HEADER = """\
# The slow tests, which `tests/run --quick` leaves out. `tests/run --record-durations` writes this file.
# CPU seconds of all cases, number of cases, test function
"""


def get_function(test_id: str) -> str:
    """Return a test's id without its parameters."""
    return test_id.partition("[")[0]


def read_slow_functions(root: Path) -> set[str]:
    lines = (root / RECORD).read_text().splitlines()
    return {line.split()[-1] for line in lines if line and not line.startswith("#")}


def write_record(root: Path, seconds_by_test: Mapping[str, float]) -> None:
    """Write the slowest functions, sorted by name so that a new record differs little from the previous one."""
    cases = defaultdict(list)
    for test_id, seconds in seconds_by_test.items():
        cases[get_function(test_id)].append(seconds)
    remaining, lines = SLOW_SHARE * sum(seconds_by_test.values()), {}
    for function in sorted(cases, key=lambda each: sum(cases[each]) / len(cases[each]), reverse=True):
        if remaining <= 0:
            break
        remaining -= sum(cases[function])
        lines[function] = f"{sum(cases[function]):5.1f} {len(cases[function]):3} {function}\n"
    (root / RECORD).write_text(_HEADER + "".join(lines[function] for function in sorted(lines)))


class Recorder:
    """Measures the tests in each worker, and writes the record in the main process.

    Only the call of a test counts. A shared fixture costs the same without the test that happens to set it up.
    """

    def __init__(self) -> None:
        self._seconds: Counter[str] = Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item):
        started = time.process_time()
        try:
            return (yield)
        finally:
            if not item.get_closest_marker("integration"):
                item.user_properties.append(("cpu_seconds", time.process_time() - started))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if (seconds := dict(report.user_properties).get("cpu_seconds")) is not None:
            self._seconds[report.nodeid] = seconds

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        has_run_all = exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) and not session.shouldfail
        if has_run_all and not hasattr(session.config, "workerinput"):
            write_record(session.config.rootpath, self._seconds)


def pytest_configure(config: pytest.Config) -> None:
    option = config.option
    if option.file_or_dir or option.keyword or option.quick or option.thorough:
        raise pytest.UsageError(
            f"--record-durations replaces {RECORD}, so it needs the usual set of tests. "
            "Omit paths, -k, --quick and --thorough"
        )
    config.pluginmanager.register(Recorder())
