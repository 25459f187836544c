"""Compares the values in the states of a conflict exactly, without calling their `__eq__`.

Two values are identical if they have the same types, contents, order and persistent references, and share mutable
parts in the same way. The order of a set and the sharing of immutable parts do not count, because both can differ
each time that a process stores the same value.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable
from copyreg import dispatch_table
from io import BytesIO
from types import BuiltinFunctionType, FunctionType, NoneType
from typing import Any, NamedTuple

from raftstorage.client.zodb.records.pickles import PROTOCOL, Pickler

#: A pickler's memo: the objects in a value by id, each with its position in the pickle. Numbers are left out.
Parts = dict[int, tuple[int, Any]]

#: The types whose identity a pickle does not show.
_SCALAR_TYPES = frozenset({NoneType, bool, int, float})
#: The types that are pickled by name.
_GLOBAL_TYPES = (type, FunctionType, BuiltinFunctionType)


class ReferenceFormat(NamedTuple):
    """The class that stands for a persistent object in a state, and the function that returns its reference."""

    placeholder_class: type
    persistent_id: Callable[[Any], Any]


class Comparer:
    """Compares values by their pickles. Nothing loads these pickles."""

    def __init__(self, references: ReferenceFormat) -> None:
        cls, persistent_id = references
        self._placeholder_class = cls
        names: dict[int, tuple[object, str]] = {}  # holds each placeholder, so that its id is not reused

        def reduce_reference(each: object) -> object:
            # A string hides whether the value also holds the bytes of the oid, as five.intid's key references do.
            if id(each) not in names:
                names[id(each)] = each, repr(persistent_id(each))
            return cls, (names[id(each)][1],)

        self._reducers: dict[type, Any] = {**dispatch_table, cls: reduce_reference}
        self._file = BytesIO()
        self._pickler = pickle.Pickler(self._file, PROTOCOL)
        self._pickler.dispatch_table = self._reducers

    def is_identical(self, one: object, other: object) -> bool:
        # A canonical pickle needs a Python call for every part of the value, so try the plain pickles first.
        return self.dump(one) == self.dump(other) or self._dump_canonical(one) == self._dump_canonical(other)

    def dump(self, value: object) -> bytes:
        """Return a value's pickle. Values with equal pickles are identical, but the converse does not hold."""
        self._file.seek(0)
        self._file.truncate()
        self._pickler.clear_memo()
        self._pickler.dump(value)
        return self._file.getvalue()

    def dump_each(self, values: Iterable[object]) -> tuple[list[bytes], list[Parts]]:
        """Return the pickle and the parts of each value."""
        pickles, parts = [], []
        memo: Any = self._pickler.memo
        for value in values:
            pickles.append(self.dump(value))
            parts.append(memo.copy())
        return pickles, parts

    def is_mutable(self, part: object) -> bool:
        """Return whether a record holds a copy of an object that can change.

        By Python's convention, an object cannot change if its hash depends on its value. A record refers to a
        persistent object, a global such as `Missing.Value`, or a singleton such as a time zone, instead of
        copying it.
        """
        cls: Any = type(part)
        if cls in (dict, list, set):
            return True
        if cls.__hash__ not in (None, object.__hash__) or cls is self._placeholder_class:
            return False
        if cls is NoneType or issubclass(cls, _GLOBAL_TYPES) or isinstance(reduced := self._reduce(part), str):
            return False
        load, arguments, *state = reduced
        return bool(state) or load(*arguments) is not part  # loading the record has made the same call

    def has_reference(self, parts: Parts) -> bool:
        return any(type(part) is self._placeholder_class for _, part in parts.values())

    def _reduce(self, value: Any) -> Any:
        reduce = self._reducers.get(type(value))
        return reduce(value) if reduce else value.__reduce_ex__(PROTOCOL)

    def _dump_canonical(self, value: object) -> bytes:
        """Pickle a value independently of the order of its sets and of the identity of its immutable parts.

        Each occurrence of an immutable part is described again. Mutable parts stay in the pickle's memo, which
        therefore shows their sharing and allows cycles.
        """
        sets: dict[int, tuple[int, object]] = {}  # holds each set, so that its id is not reused

        def describe(part: Any) -> object:
            cls = type(part)
            if cls in _SCALAR_TYPES:
                return None
            if cls in (str, bytes):
                return repr(part)
            if cls is tuple:
                return [tuple, *part]
            if cls is set:
                if id(part) in sets:
                    return sets[id(part)][0]
                sets[id(part)] = len(sets), part
            if cls in (set, frozenset):
                return [cls, *sorted(part, key=self.dump)]
            if issubclass(cls, _GLOBAL_TYPES) or self.is_mutable(part):
                return None
            return [object, self._reduce(part)]

        file = BytesIO()
        pickler = Pickler(file, describe)
        pickler.dispatch_table = self._reducers
        pickler.dump(value)
        return file.getvalue()
