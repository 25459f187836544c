"""Finds the objects that a transaction has changed again since a lookup or a query last examined them.

A persistent object reports only its first change, and never a change to a plain list. Computing the index keys of
all changed objects for each query would be slow, so a watcher compares their attributes with copies instead.
Resetting `_p_changed` would avoid even that, but applications rely on the flag.

A commit or savepoint uses no watcher, and examines every object once more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, ValuesView
from datetime import date, datetime
from decimal import Decimal
from itertools import compress, islice, repeat
from operator import ne
from typing import Any

from persistent.list import PersistentList
from persistent.mapping import PersistentMapping

#: Up to this number of changed objects, all are examined each time, and no copies are made.
MAX_UNWATCHED_OBJECTS = 50
#: Containers that are nested more deeply, as in a cycle, are compared by identity.
MAX_COPY_DEPTH = 4

#: The types whose equal values have equal index keys.
_VALUE_TYPES = frozenset({str, int, float, bool, type(None), bytes, date, datetime, Decimal})

#: Changed objects. New entries are only ever appended.
ChangeLog = Sequence[Any] | ValuesView[Any]


class ChangeWatcher:
    """One reader's position in a log of changed objects, and copies of the attributes that it has examined.

    Args:
        attribute: The only attribute that matters to the reader, or None if all do.
    """

    def __init__(self, attribute: str | None = None) -> None:
        self._attribute = attribute
        self._position = 0
        self._summary: dict[Any, Any] = {}
        # Each table is keyed by the identity of the objects, and has the same order.
        self._objects: dict[int, Any] = {}
        self._attributes: dict[int, dict[str, Any]] = {}
        self._copies: dict[int, Any] = {}

    def find_changed(self, log: Any) -> list[Any]:
        """Return the objects that differ from their copies, followed by the new entries of a `ChangeLog`."""
        added = list(islice(reversed(log), len(log) - self._position))
        try:
            return [*self._compare(), *reversed(added)]
        except Exception:  # A new value, such as a numpy array, may refuse to be compared.
            return list(log)

    def _compare(self) -> Iterable[Any]:
        if self._attribute is None:
            current: Iterable[Any] = map(vars, self._objects.values())
        else:
            current = map(dict.get, self._attributes.values(), repeat(self._attribute))
        return compress(self._objects.values(), map(ne, self._copies.values(), current))

    def advance(self, log: ChangeLog, examined: Iterable[Any]) -> None:
        """Record that the reader has reached the end of the log, and copy the objects that matter to it."""
        if len(log) <= MAX_UNWATCHED_OBJECTS:
            return
        for obj in examined:
            if (attributes := getattr(obj, "__dict__", None)) is not None:
                key, copy = id(obj), _copy(attributes.get(self._attribute) if self._attribute else attributes)
                self._objects[key], self._attributes[key], self._copies[key] = obj, attributes, copy
        self._position = len(log)

    def expire(self, obj: Any) -> None:
        """Report an object as changed even if it equals its copy, because the reader has seen another state."""
        if id(obj) in self._copies:
            self._copies[id(obj)] = object()

    def summarize(
        self,
        log: ChangeLog,
        update: Callable[[dict[Any, Any], Any], None],
        matters: Callable[[Any], bool] = lambda obj: True,
    ) -> dict[Any, Any]:
        """Return the reader's dictionary, after calling `update` with it for each changed object that matters."""
        changed = list(filter(matters, self.find_changed(log)))
        for obj in changed:
            update(self._summary, obj)
        self.advance(log, changed)
        return self._summary


class _Identity:
    """Equals only the given object. Two persistent objects have different index keys even if they are equal."""

    __slots__ = ("_value",)

    def __init__(self, value: Any) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return other is self._value

    def __hash__(self) -> int:
        return id(self._value)


def _copy(value: Any, depth: int = MAX_COPY_DEPTH) -> Any:
    """Return an object that equals `value` until that is changed. Objects that have an oid are not followed."""
    cls: Any = type(value)
    if cls in _VALUE_TYPES or cls.__eq__ is object.__eq__:
        return value
    is_plain = cls is dict or cls is list  # the next test is slow, because its classes have an abstract base
    if not is_plain and issubclass(cls, (PersistentList, PersistentMapping)) and value._p_oid is None:
        return _copy(value.data, depth)
    if depth and issubclass(cls, dict):
        return {key: each if type(each) in _VALUE_TYPES else _copy(each, depth - 1) for key, each in value.items()}
    if depth and issubclass(cls, list):
        return [_copy(each, depth - 1) for each in value]
    return set(value) if issubclass(cls, set) else _Identity(value)
