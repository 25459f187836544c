"""Defining migration steps, and loading them from an application's modules."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, TypeVar

from persistent import Persistent
from raftstorage.client.objects import Connection

Stored = TypeVar("Stored", bound=Persistent)
Result = TypeVar("Result")


@dataclass(frozen=True)
class Step:
    """One migration step.

    If `each` is a class, `function` is called with every instance of that class. Otherwise `function` is called
    once with a connection. A rename step has no function; its `renamed` maps old names to new names, in the format
    that `open` accepts.
    """

    number: int
    name: str
    function: Callable[[Any], object] | None = None
    each: type | None = None
    renamed: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"step {self.number}, {self.name}"


class Steps:
    """A registry of an application's numbered migration steps, to be passed to `migrate`.

    For example:

        steps = Steps()

        @steps.each(1, Car)
        def price_in_cents(car: Car) -> None:
            car.cents = round(car.price * 100)

    The decorators return the function unchanged, so tests can call it directly.
    """

    def __init__(self) -> None:
        self._steps: dict[int, Step] = {}

    def each(
        self, number: int, cls: type[Stored]
    ) -> Callable[[Callable[[Stored], Result]], Callable[[Stored], Result]]:
        """Register a step that calls the decorated function with every instance of a class.

        The objects are migrated in batches, with many objects per transaction.

        Args:
            number: The step's unique number, 0 or more. Steps run in ascending order.
            cls: A persistent class. Instances of its subclasses are included.

        Raises:
            TypeError: `cls` is not a persistent class, `number` is invalid, or the function is a coroutine or
                generator function.
            ValueError: Another step has the same number.
        """
        if not (isinstance(cls, type) and hasattr(cls, "_p_oid")):
            raise TypeError(f"step {number}: expected a subclass of Persistent, not {cls!r}")

        def add(function: Callable[[Stored], Result]) -> Callable[[Stored], Result]:
            self._add(Step(number, _function_name(number, function), function, each=cls))
            return function

        return add

    def once(self, number: int) -> Callable[[Callable[[Connection], Result]], Callable[[Connection], Result]]:
        """Register a step that calls the decorated function once, with a connection, in its own transaction.

        Args:
            number: The step's unique number, 0 or more. Steps run in ascending order.

        Raises:
            TypeError: `number` is invalid, or the function is a coroutine or generator function.
            ValueError: Another step has the same number.
        """

        def add(function: Callable[[Connection], Result]) -> Callable[[Connection], Result]:
            self._add(Step(number, _function_name(number, function), function))
            return function

        return add

    def renamed(self, number: int, names: Mapping[str, str]) -> None:
        """Register a step that replaces old class and module names with new names in all records.

        After the step has run, the `renamed` argument of `open` is no longer needed for these names.

        Args:
            number: The step's unique number, 0 or more. Steps run in ascending order.
            names: Maps old dotted names to new dotted names, like the `renamed` argument of `open`.

        Raises:
            TypeError: `names` is empty or contains anything but strings, or `number` is invalid.
            ValueError: Another step has the same number.
        """
        if not names or not all(isinstance(name, str) for pair in names.items() for name in pair):
            raise TypeError(
                f'step {number}: expected a mapping like {{"old.module.Name": "new.module.Name"}}, not {names!r}'
            )
        self._add(Step(number, "renamed", renamed=dict(names)))

    def _add(self, step: Step) -> None:
        if type(step.number) is not int or step.number < 0:
            raise TypeError(f"a step number must be an integer of 0 or more, not {step.number!r}")
        other = self._steps.setdefault(step.number, step)
        if other is not step:
            raise ValueError(f"two steps have the number {step.number}: {other.name} and {step.name}")

    def __iter__(self) -> Iterator[Step]:
        """Iterate over the steps in order of their numbers."""
        return iter([self._steps[number] for number in sorted(self._steps)])

    def __len__(self) -> int:
        return len(self._steps)


def _function_name(number: int, function: Callable[..., Any]) -> str:
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(
            f"step {number}: {function.__name__} must be a plain function, not async, and without yield"
        )
    return function.__name__


def load_steps(name: str) -> Steps:
    """Import a module, or a package and all its modules, and return the steps that they define.

    Raises ValueError if the module does not exist or defines no steps. Errors raised while importing a module
    propagate unchanged.
    """
    found: dict[int, Steps] = {}
    for module in _import_modules(name):
        found.update((id(each), each) for each in vars(module).values() if isinstance(each, Steps))
    steps = Steps()
    for each in found.values():
        for step in each:
            steps._add(step)
    if not len(steps):
        raise ValueError(
            f"{name} has no steps: define `steps = Steps()` and decorate functions with, for example, "
            "`@steps.each(1, Car)`"
        )
    return steps


def _import_modules(name: str) -> Iterator[ModuleType]:
    if name.endswith(".py"):
        raise ValueError(f"{name!r} is a file name: use the module name, {name.removesuffix('.py')}")
    if not all(part.isidentifier() for part in name.split(".")):
        raise ValueError(f"{name!r} is not a module name: use a dotted name such as garage.migrations")
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise  # the module exists, but one of its imports is missing
        raise ValueError(
            f"cannot import the migration steps from {name}: {error}. Run this where the application "
            "can be imported"
        ) from None
    yield module
    for _, inner, _ in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
        yield importlib.import_module(inner)
