"""Which tests a quick run has, and how their durations are recorded, in a small project with the real plugins."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import durations

ROOT = Path(__file__).parents[2]
CONFTEST = """
import time, _pytest.timing
def pytest_addoption(parser):
    for name in ("--quick", "--nightly", "--thorough"):
        parser.addoption(name, action="store_true")
time.process_time = lambda: time.mock_seconds
_pytest.timing.perf_counter = lambda: time.mock_seconds + time.mock_waits
time.mock_seconds = time.mock_waits = 0.0
"""
TESTS = """
import time, pytest
def test_cheap(): time.mock_seconds += 1
@pytest.mark.parametrize("case", ["a", "b c"])
def test_slow(case): time.mock_seconds += 10
@pytest.fixture
def cluster():
    time.mock_waits += 200
    yield
    time.mock_waits += 30
@pytest.mark.integration
def test_nodes(cluster): time.mock_seconds += 1000
@pytest.mark.integration
@pytest.mark.quick
def test_failover(): pass
"""
IMPORTING_TESTS = """
@pytest.fixture
def server(): import moto.server
def test_large_in_fixture(server): pass
def test_large_in_call(): import matplotlib
def test_large_and_wrapped():
    try: import relstorage
    except ImportError: raise ValueError from None
def test_misspelled(): import no_such_module
"""


def run_pytest(root: Path, *options: str) -> dict[str, str]:
    """Return the outcome of each test that ran."""
    command = [sys.executable, "-m", "pytest", "-v", "--tb=no", "-r", "N", *options]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, timeout=120)
    lines = (line.partition("::")[2].split() for line in done.stdout.splitlines() if "::" in line)
    return {words[0]: words[1] for words in lines}


@pytest.mark.integration
def test_a_quick_run_leaves_out_only_what_is_slow_large_or_starts_nodes(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_a.py").write_text(TESTS)
    run_pytest(tmp_path, "-p", "tests.support.durations")
    assert (tmp_path / durations.RECORD).read_text().splitlines() == [
        "1230.0   1 test_a.py::test_nodes",
        "  20.0   2 test_a.py::test_slow",
        "   1.0   1 test_a.py::test_cheap",
        "   0.0   1 test_a.py::test_failover",
    ]
    assert durations.read_slow_functions(tmp_path) == {"test_a.py::test_slow"}

    (tmp_path / "test_a.py").write_text(TESTS + "def test_new(): time.mock_seconds += 1000" + IMPORTING_TESTS)
    (tmp_path / "test_b.py").write_text("import gevent")  # an error in the collection would stop the run
    assert run_pytest(tmp_path, "-p", "tests.support.quick") == {
        "test_cheap": "PASSED",
        "test_failover": "PASSED",
        "test_new": "PASSED",
        "test_large_in_fixture": "SKIPPED",
        "test_large_in_call": "SKIPPED",
        "test_large_and_wrapped": "SKIPPED",
        "test_misspelled": "FAILED",
    }


@pytest.mark.parametrize("speed", [0.01, 1, 100])
def test_the_record_names_the_same_functions_on_any_machine(tmp_path: Path, speed: float) -> None:
    (tmp_path / "tests").mkdir()
    seconds = {"slow": 60, "slower[a]": 70, "slower[b]": 80, "fast": 5} | {f"table[{n}]": 1 for n in range(75)}
    scaled = {test: each / speed for test, each in seconds.items()}
    durations.write_record(tmp_path, scaled, scaled)
    assert durations.read_slow_functions(tmp_path) == {"slow", "slower"}
