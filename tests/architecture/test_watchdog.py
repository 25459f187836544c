"""A hung test run ends with the name and the stack of the test."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.watchdog import EXIT_STATUS

pytestmark = pytest.mark.integration

HEADER = """
import contextlib, threading
from conftest import hung
def time_out():
    threading.Event().wait()
def hang_here():
    hung.set()
    threading.Event().wait()
"""
#: Shortens the grace period. The watchdog starts when the test hangs, however busy the machine is.
CONFTEST = """
import threading
from tests.support import watchdog
from tests.support.watchdog import pytest_configure
hung, watch = threading.Event(), watchdog.Watchdog._watch
watchdog.Watchdog._watch = lambda self: hung.wait() and watch(self)
watchdog.GRACE_SECONDS = 0.2
"""
HANGS = {
    "swallowed timeout": "def test_it():\n  with contextlib.suppress(BaseException): time_out()\n  hang_here()",
    "teardown": "def test_it(request):\n  request.addfinalizer(hang_here)\n  time_out()",
    "exit": "def test_it():\n"
    "  threading.Thread(target=lambda: threading.main_thread().join() or hang_here()).start()",
}


@pytest.mark.parametrize("hang", HANGS)
def test_a_hung_run_ends(hang, tmp_path):
    (tmp_path / "test_hung.py").write_text(HEADER + HANGS[hang])
    (tmp_path / "conftest.py").write_text(CONFTEST)
    options = ["--timeout", "60" if hang == "exit" else "1", "--rootdir", tmp_path]
    command = [sys.executable, "-m", "pytest", *options, tmp_path / "test_hung.py"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=120)
    assert done.returncode == EXIT_STATUS, done.stdout
    assert ("the exit of the test process" if hang == "exit" else "test_hung.py::test_it") in done.stderr
    assert "in hang_here" in done.stderr
