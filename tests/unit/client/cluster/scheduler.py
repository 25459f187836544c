"""Runs threads as greenlets under a seeded schedule, which can switch before every statement of a module.

Waits have no timeout, so a lost wake-up shows as a thread that never ends.
"""

from __future__ import annotations

import ast
import random
import sys
import types
from collections.abc import Callable, Collection
from pathlib import Path
from unittest import mock

from greenlet import GreenletExit, getcurrent, greenlet


class Interrupt(BaseException):
    """An asynchronous exception, like KeyboardInterrupt."""


class Scheduler:
    """One schedule. The modules from `instrument` use the latest instance."""

    current: Scheduler

    def __init__(self, rng: random.Random) -> None:
        Scheduler.current = self
        self._rng = rng
        self._main = getcurrent()
        self._threads: list[greenlet] = []
        self._conditions: dict[greenlet, Callable[[], object]] = {}
        self._fuses: dict[greenlet, int] = {}
        self._switch_rate = rng.choice([0.02, 0.1, 0.4])
        self._has_ended = False

    def start(self, function: Callable[[], object]) -> greenlet:
        self._threads.append(greenlet(function))
        return self._threads[-1]

    def interrupt_after(self, statements: int | None) -> None:
        """Raise Interrupt in the current thread after this number of statements. None cancels that."""
        self._fuses[getcurrent()] = statements or 0

    def on_statement(self, may_interrupt: bool) -> None:
        thread = getcurrent()
        if thread is self._main:
            return
        if may_interrupt and self._fuses.get(thread):
            self._fuses[thread] -= 1
            if not self._fuses[thread]:
                raise Interrupt
        if self._has_ended or self._rng.random() < self._switch_rate:
            self._switch()

    def wait(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._conditions[getcurrent()] = condition
            self._switch()

    def pause(self) -> None:
        for _ in range(self._rng.choice([0, 0, 1, 5, 40])):
            self._switch()

    def _switch(self) -> None:
        if self._has_ended:
            raise GreenletExit
        self._main.switch()

    def run(self) -> None:
        """Run until every thread has ended or is blocked. An exception in a thread propagates."""
        while ready := [each for each in self._threads if not each.dead and self._conditions.get(each, object)()]:
            thread = self._rng.choice(ready)
            self._conditions.pop(thread, None)
            thread.switch()

    def close(self) -> None:
        self._has_ended = True
        for thread in self._threads:
            thread.throw()


class MockLock:
    """A reentrant lock whose waits the scheduler controls."""

    def __init__(self) -> None:
        self._owners: list[greenlet] = []

    def __enter__(self) -> None:
        thread = getcurrent()
        Scheduler.current.wait(lambda: not self._owners or self._owners[0] is thread)
        self._owners.append(thread)

    def __exit__(self, *_: object) -> None:
        self._owners.pop()


class MockWakeup:
    """A `Wakeup` whose waits the scheduler controls."""

    _is_set = False

    def set(self) -> None:
        self._is_set = True

    def wait(self, timeout: float) -> None:
        Scheduler.current.wait(lambda: self._is_set)
        self._is_set = False


def instrument(
    module: types.ModuleType, *, edit: tuple[str, str] | None = None, uninterrupted: Collection[str] = ()
) -> types.ModuleType:
    """Return a copy of `module` that calls the scheduler before each statement of its functions.

    `edit` replaces a piece of its source. The functions in `uninterrupted` never get an Interrupt.
    """
    text = Path(module.__file__).read_text()
    if edit is not None:
        assert text.count(edit[0]) == 1, f"the edit no longer applies: {edit[0]}"
        text = text.replace(*edit)
    tree = ast.parse(text)
    for function in [each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef)]:
        (call,) = ast.parse(f"on_statement({function.name not in uninterrupted})").body
        for node in list(ast.walk(function)):
            for field in ("body", "orelse", "finalbody"):
                if isinstance(block := getattr(node, field, None), list):
                    block[:] = [each for statement in block for each in (call, statement)]
    copy = types.ModuleType(f"{module.__name__}_instrumented")
    copy.__package__ = module.__package__
    copy.on_statement = lambda may_interrupt: Scheduler.current.on_statement(may_interrupt)
    with mock.patch.dict(sys.modules, {copy.__name__: copy}):  # dataclasses look their module up
        exec(compile(ast.fix_missing_locations(tree), module.__file__, "exec"), vars(copy))  # noqa: S102
    copy.Lock = MockLock
    copy.Wakeup = MockWakeup
    copy.threading = types.SimpleNamespace(RLock=MockLock)
    return copy
