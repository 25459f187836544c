"""Merges two concurrent changes of a BTree bucket by BTrees' own rules, but with an exact comparison of items.

BTrees compares values with `<` and `==`. That fails for dicts, so a bucket with a dict value never merges. It also
takes a change from `1` to `True` for no change, and drops it.

The rule here is that an item is unchanged only if it has the same pickle: the same types, contents, order and
references. Each value is replaced by a number that stands for its item's pickle, and BTrees merges the numbers.
If equal items get different pickles, the worst result is a conflict.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable
from copyreg import dispatch_table
from functools import lru_cache, partial
from io import BytesIO
from typing import Any, NamedTuple

from .pickles import PROTOCOL, Pickler

#: Takes the original state, the state that the other transaction committed, and the new state.
Resolver = Callable[[Any, Any, Any], Any]

#: The mappings whose values are objects or floats. BTrees compares integer values exactly.
_MAPPING_CLASS = re.compile(r"BTrees\.[IOLUQ][OF]BTree\.[IOLUQ][OF](Bucket|BTree)(?:Py)?")
#: A subclass that overrides one of these methods has its own rules or its own format.
_STATE_METHODS = ("_p_resolveConflict", "__getstate__", "__setstate__")


class ReferenceFormat(NamedTuple):
    """The class that stands for a persistent object in a state, and the function that returns its reference."""

    placeholder_class: type
    persistent_id: Callable[[Any], Any]


def find_resolver(instance: object, references: ReferenceFormat) -> Resolver | None:
    """Return the function that merges the states of `instance`, or None if its class cannot merge."""
    resolve: Resolver | None = getattr(instance, "_p_resolveConflict", None)
    cls: type = type(instance)
    if resolve is None or (kind := mapping_kind(cls)) is None:
        return resolve
    return partial(_merge_trees if kind == "BTree" else _merge_buckets, resolve, references)


@lru_cache(1024)
def mapping_kind(cls: type) -> str | None:
    """Return "Bucket" or "BTree" if this module merges the states of `cls`, and otherwise None."""
    for base in cls.__mro__:
        if match := _MAPPING_CLASS.fullmatch(f"{base.__module__}.{base.__name__}"):
            return match[1] if all(getattr(cls, name) is getattr(base, name) for name in _STATE_METHODS) else None
    return None


def _merge_trees(resolve: Resolver, references: ReferenceFormat, *states: Any) -> Any:
    """Merge the states of a tree. The state of a tree with one inline bucket is `((bucket_state,),)`."""
    if any(state is not None and len(state) != 1 for state in states):
        return resolve(*states)  # BTrees refuses to merge interior nodes

    def resolve_buckets(*buckets: Any) -> Any:
        return resolve(*(bucket and ((bucket,),) for bucket in buckets))[0][0]

    buckets = (state and state[0][0] for state in states)
    return ((_merge_buckets(resolve_buckets, references, *buckets),),)


def _merge_buckets(resolve: Resolver, references: ReferenceFormat, *states: Any) -> Any:
    """Merge the states of a bucket. A state is None, or `(key, value, key, ...)` and an optional next bucket."""
    dump = _ItemPickler(references).dump
    numbers: dict[bytes, int] = {}
    items: dict[int, tuple[Any, Any]] = {}

    def number_values(state: Any) -> Any:
        numbered: list[Any] = []
        for item in zip(state[0][::2], state[0][1::2], strict=True):
            number = numbers.setdefault(dump(item), len(numbers))
            items[number] = item
            numbered += item[0], number
        return tuple(numbered), *state[1:]

    merged, *next_bucket = resolve(*[state and number_values(state) for state in states])
    # Take the keys from the items too, because BTrees' Python code returns the original key for an equal new key.
    return tuple(part for number in merged[1::2] for part in items[int(number)]), *next_bucket


class _ItemPickler:
    """Pickles items for comparison. Nothing loads these pickles."""

    def __init__(self, references: ReferenceFormat) -> None:
        cls, persistent_id = references
        self._reducers: dict[type, Any] = {**dispatch_table, cls: lambda each: (cls, (persistent_id(each),))}
        self._file = BytesIO()
        self._pickler = pickle.Pickler(self._file, PROTOCOL)
        self._pickler.dispatch_table = self._reducers

    def dump(self, item: object) -> bytes:
        data = self._dump_unsorted(item)
        # Sorting needs a Python call for every part of the item, so skip it unless the pickle may name a set.
        return self._dump_with_sorted_sets(item) if b"set\n" in data else data

    def _dump_unsorted(self, item: object) -> bytes:
        self._file.seek(0)
        self._file.truncate()
        self._pickler.clear_memo()
        self._pickler.dump(item)
        return self._file.getvalue()

    def _dump_with_sorted_sets(self, item: object) -> bytes:
        """Pickle an item independently of the order of its sets, which differs between processes.

        The members of a set stay in the item's pickle, which therefore shows shared members and allows cycles.
        """
        sets: dict[int, tuple[int, object]] = {}  # holds each set, so that its id is not reused

        def describe_set(part: Any) -> object:
            if type(part) not in (set, frozenset):
                return None
            if id(part) in sets:
                return sets[id(part)][0]
            sets[id(part)] = len(sets), part
            return type(part) is set, sorted(part, key=self._dump_unsorted)

        file = BytesIO()
        pickler = Pickler(file, describe_set)
        pickler.dispatch_table = self._reducers
        pickler.dump(item)
        return file.getvalue()
