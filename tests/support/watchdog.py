"""A pytest plugin that ends a hung test process, and prints the test's name and the stacks of all threads.

pytest-timeout raises one exception in a test that takes too long. The process still hangs if the test swallows
that exception, if its teardown hangs too, or if a thread keeps the interpreter from exiting.
"""

from __future__ import annotations

import faulthandler
import os
import queue
import threading

import pytest

#: How long a test may continue after its timeout, and how long the process may take to exit.
GRACE_SECONDS = 60.0
EXIT_STATUS = 70


class Watchdog:
    def __init__(self) -> None:
        self._stderr = os.dup(2)  # pytest redirects the descriptor during a test
        self._limits: queue.SimpleQueue[tuple[str, float | None]] = queue.SimpleQueue()
        threading.Thread(target=self._watch, name="test-watchdog", daemon=True).start()

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self, item: pytest.Item, settings) -> None:
        if not item.config.option.usepdb:
            self._limits.put((item.nodeid, settings.timeout + GRACE_SECONDS))

    def pytest_runtest_logfinish(self) -> None:
        self._limits.put(("", None))

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        # An xdist worker waits for the slowest of the others, and its controller kills it if it then hangs.
        if not hasattr(config, "workerinput"):
            self._limits.put(("the exit of the test process", GRACE_SECONDS))

    def _watch(self) -> None:
        name, seconds = "", None
        try:
            while True:
                name, seconds = self._limits.get(timeout=seconds)
        except queue.Empty:
            os.write(self._stderr, f"\n{name} has not ended after {seconds:g} s. Its threads are:\n".encode())
            faulthandler.dump_traceback(self._stderr)
            os._exit(EXIT_STATUS)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Watchdog())
