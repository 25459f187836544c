"""Reads the values in a record so that they can be compared, without importing or running any class."""

from __future__ import annotations

import copyreg
import pickle
from io import BytesIO
from typing import Any, Self

_SET_CLASSES = {"set": set, "frozenset": frozenset}


class Instance:
    """Stands in for every class and instance in a pickle. `parts` has its arguments, followed by its contents."""

    parts: list[Any]

    def __new__(cls, *arguments: Any, **keywords: Any) -> Self:
        instance = super().__new__(cls)
        instance.parts = [*arguments, *keywords.items()]
        return instance

    def __call__(self, *arguments: Any) -> Instance:
        return Instance(self, *arguments)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.parts.append((key, value))

    def append(self, value: Any) -> None:
        self.parts.append(value)

    __setstate__ = add = append


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return _SET_CLASSES.get(name, Instance) if module in ("builtins", "__builtin__") else Instance

    def persistent_load(self, reference: Any) -> Any:
        return Instance(reference[0] if type(reference) is tuple else reference)  # a tuple also has the class


def read_pickles(data: bytes, count: int) -> list[Any]:
    """Return the values of the first `count` pickles. Corrupt data can raise almost any exception."""
    unpickler = _Unpickler(BytesIO(data), encoding="latin-1")
    try:
        return [unpickler.load() for _ in range(count)]
    finally:
        copyreg.clear_extension_cache()  # this process-wide cache must not keep `Instance`


def read_attributes(record: bytes) -> dict[str, Any]:
    """Return the `__dict__` of a record's object. The state of an object with slots is a pair."""
    state = read_pickles(record, 2)[1]
    if type(state) is tuple and len(state) == 2:
        state = state[0]
    return state if type(state) is dict else {}


def describe_value(value: Any) -> str:
    """Return a text that is the same for equal values, whatever their classes are called."""
    if isinstance(value, Instance):
        return f"instance{describe_value(value.parts)}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(describe_value, value))}]"
    if isinstance(value, set | frozenset | dict):
        items = value.items() if isinstance(value, dict) else value
        return f"{{{', '.join(sorted(map(describe_value, items)))}}}"
    return repr(value)
