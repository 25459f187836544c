"""Stops a thread at the lines of the client, so that a test can raise an exception or let other threads run."""

from __future__ import annotations

import linecache
import sys
import threading
from collections import Counter
from concurrent.futures import Future
from contextlib import contextmanager
from typing import NamedTuple

#: A step that takes longer than this counts as a hang.
HANG_SECONDS = 60.0
#: How long a paused thread lets the other thread run, which may be blocked by a lock of the paused thread.
#: The value changes which schedules are explored, but not whether a schedule passes.
SWITCH_SECONDS = 0.02


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt, or the exception of a request's time limit."""


class Point(NamedTuple):
    """The `visit`-th execution of a line."""

    module: str
    function: str
    line: int
    visit: int
    file: str

    @property
    def can_raise(self):
        """CPython runs no signal handler where a `with` block is left, or a `try` or `finally` block begins."""
        above, text = (linecache.getline(self.file, self.line - up).lstrip() for up in (1, 0))
        return not (text.startswith(("with ", "try:")) or above.startswith("finally:"))


class Tracer:
    """Calls `on_line` with a `Point` before each line of `package` that a thread executes, until `is_done`."""

    def __init__(self, on_line, package="raftstorage.client"):
        self._on_line, self._package = on_line, package
        self._visits = Counter()
        self.is_done = False

    @contextmanager
    def tracing(self, enabled=True):
        """Trace the calling thread."""
        previous = sys.gettrace()
        sys.settrace(self._trace if enabled and not self.is_done else None)
        try:
            yield
        finally:
            sys.settrace(previous)

    def _trace(self, frame, event, _):
        module = frame.f_globals.get("__name__", "")
        if self.is_done or not module.startswith(self._package):
            return None
        if event == "line":
            location = module.removeprefix(f"{self._package}."), frame.f_code.co_qualname, frame.f_lineno
            self._visits[location] += 1
            self._on_line(Point(*location, self._visits[location], frame.f_code.co_filename))
        return self._trace


class Breakpoint(Tracer):
    """Calls `action` before the line `target`, and records the `points` up to there."""

    def __init__(self, target=None, action=None):
        super().__init__(self._record)
        self.points = []
        self._target, self._action = target, action

    def _record(self, point):
        self.points.append(point)
        if point == self._target:
            self.is_done = True
            self._action()


def start_thread(function):
    """Run `function` in a daemon thread, so that a hang fails the test instead of blocking the process's exit."""
    future = Future()

    def run():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
