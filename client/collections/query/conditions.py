"""Query conditions, such as `between(1990, 1999)`, `one_of("red", "green")` and `not_(None)`.

Each condition translates to ranges of index keys. A date covers its whole day, so `between(date(2024, 1, 1),
date(2024, 1, 31))` includes the evening of January 31.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence, Set
from copy import copy
from datetime import date, datetime
from enum import Flag
from types import FunctionType
from typing import Any

from persistent import Persistent
from raftstorage.client.collections.declared import nocase
from raftstorage.client.collections.scan import Range
from raftstorage.client.collections.sort_keys import (
    DATETIME,
    ENUM,
    MAX_KEY,
    MICROSECONDS_PER_DAY,
    NAN,
    NONE,
    OBJECT,
    TEXT,
    TUPLE,
    Key,
    ignore_case,
    references_in,
    search_key,
)
from raftstorage.client.collections.text.collation import base_letters
from raftstorage.client.objects.records.kinds import is_collection

ALL_KEYS = Range((0,), MAX_KEY)
#: Maximum number of values shown in the repr of a condition.
MAX_REPR_VALUES = 5


class Condition:
    """A condition on one attribute, expressed as ranges of index keys.

    `name` and `values` record how the condition was written, for its repr.

    Attributes:
        ranges: The matching key ranges, sorted and neither overlapping nor adjacent.
        is_negated: Whether the condition matches the keys outside of `ranges` instead.
        subquery: A query whose results are the values to match. It is evaluated when the outer query runs.
        checks_types: Whether a value of a type that the attribute cannot hold raises an error.
        prefix: The argument of `starts_with`.
    """

    def __init__(
        self,
        name: str,
        values: Sequence[Any],
        ranges: Iterable[Range],
        *,
        subquery: Any = None,
        checks_types: bool = True,
        prefix: str | None = None,
    ) -> None:
        self._written_ranges = list(ranges)
        self.ranges = merge_ranges(self._written_ranges)
        self.is_negated = False
        self.prefix = prefix
        self.subquery = subquery
        self.checks_types = checks_types
        self._name = name
        self._values = values

    def nocase_ranges(self) -> tuple[Range, ...]:
        """Return the matching key ranges for an attribute that was declared with `nocase`."""
        if self.prefix is not None:
            return (_prefix_range(base_letters(self.prefix)),)
        return merge_ranges(Range(ignore_case(low), ignore_case(high)) for low, high in self._written_ranges)

    def referenced_objects(self) -> Iterator[Any]:
        """Yield the persistent objects among the values. A subquery is represented by its collection."""
        if self.subquery is not None:
            yield self.subquery._collection
        for value in self._values:
            yield from value.referenced_objects() if isinstance(value, Condition) else references_in(value)

    def negated(self) -> Condition:
        negated = copy(self)
        negated.is_negated, negated._name, negated._values = not self.is_negated, "not_", (self,)
        return negated

    def __repr__(self) -> str:
        some = ", ".join(
            [*map(repr, self._values[:MAX_REPR_VALUES]), *["..."][: len(self._values) > MAX_REPR_VALUES]]
        )
        return f"{self._name}({some})" if self._name else some


def between(low: Any, high: Any) -> Condition:
    """Return a condition for `find` that matches values from `low` to `high`, both inclusive.

    Args:
        low: The lower bound.
        high: The upper bound. A date includes its whole day.

    Raises:
        TypeError: The bounds cannot be compared with each other, or cannot be indexed.
    """
    first, last = _value_range(low), _value_range(high)
    if first.low[0] != last.low[0]:
        raise TypeError(f"cannot search between {low!r} and {high!r}: the values are not comparable")
    _require_ordered(first, low)
    return Condition("between", (low, high), [Range(first.low, last.high)])


def above(value: Any) -> Condition:
    """Return a condition for `find` that matches values greater than `value`.

    Args:
        value: The exclusive lower bound. For a date, matches start on the next day.

    Raises:
        TypeError: The value has no order (None, NaN, an Enum member or a persistent object), or cannot be indexed.
    """
    span = _require_ordered(_value_range(value), value)
    return Condition("above", (value,), [Range(span.high, (span.low[0] + 1,))])


def at_least(value: Any) -> Condition:
    """Return a condition for `find` that matches values greater than or equal to `value`.

    Args:
        value: The inclusive lower bound.

    Raises:
        TypeError: The value has no order (see `above`), or cannot be indexed.
    """
    span = _require_ordered(_value_range(value), value)
    return Condition("at_least", (value,), [Range(span.low, (span.low[0] + 1,))])


def below(value: Any) -> Condition:
    """Return a condition for `find` that matches values less than `value`, but not None.

    Args:
        value: The exclusive upper bound.

    Raises:
        TypeError: The value has no order (see `above`), or cannot be indexed.
    """
    span = _require_ordered(_value_range(value), value)
    return Condition("below", (value,), [Range((span.low[0],), span.low)])


def at_most(value: Any) -> Condition:
    """Return a condition for `find` that matches values less than or equal to `value`, but not None.

    Args:
        value: The inclusive upper bound. A date includes its whole day.

    Raises:
        TypeError: The value has no order (see `above`), or cannot be indexed.
    """
    span = _require_ordered(_value_range(value), value)
    return Condition("at_most", (value,), [Range((span.low[0],), span.high)])


def one_of(*values: Any) -> Condition:
    """Return a condition for `find` that matches any of several values, like SQL's `IN`.

    A single argument that is both a container and a valid value, such as a tuple, matches itself or any of its
    elements. A persistent mapping or folder matches only itself.

    Args:
        *values: The values, as in `one_of("red", "green")`; one iterable of values, as in `one_of(colours)`; or
            one query, as in `one_of(authors.find(country="FR"))`.

    Raises:
        TypeError: A value cannot be indexed.
        ValueError: A value is a persistent object that is not in a database yet.
    """
    if len(values) == 1 and hasattr(type(values[0]), "order_by"):
        return Condition("one_of", values, [], subquery=values[0])
    if len(values) != 1 or not _is_value_list(values[0]):
        return Condition("one_of", values, map(_value_range, values))
    (container,) = values
    elements = tuple(container)
    spans = list(map(_value_range, elements))
    if isinstance(container, tuple | Flag) or getattr(container, "_p_oid", None) is not None:
        spans.append(_value_range(container))
    return Condition("one_of", elements, spans, checks_types=bool(elements))


def _is_value_list(argument: Any) -> bool:
    """Return whether the only argument of `one_of` is a container of the values to match."""
    if not isinstance(argument, Persistent):
        return isinstance(argument, Iterable) and not isinstance(argument, str | bytes | bytearray)
    cls = type(argument)
    is_btrees_set = hasattr(cls, "minKey") and not hasattr(cls, "items")
    return isinstance(argument, Sequence | Set) or is_btrees_set or is_collection(argument)


def starts_with(text: str) -> Condition:
    """Return a condition for `find` that matches strings that start with a prefix.

    The comparison is case-sensitive. For an attribute declared with `nocase`, it ignores case and accents.

    Args:
        text: The prefix.

    Raises:
        TypeError: `text` is not a string.
    """
    if not isinstance(text, str):
        raise TypeError(f"starts_with() requires a string, not {text!r}")
    return Condition("starts_with", (text,), [_prefix_range(text)], prefix=text)


def not_(value: Any) -> Condition:
    """Return the negation of a value or a condition for `find`, as in `not_(None)` or `not_(between(1, 5))`.

    Args:
        value: The value to exclude, or the condition whose matches to exclude.

    Raises:
        TypeError: The value cannot be indexed.
        ValueError: The value is a persistent object that is not in a database yet.
    """
    return as_condition(value).negated()


def as_condition(value: Any) -> Condition:
    """Convert the `value` of `find(name=value)` to a condition. A plain value becomes an equality test."""
    if isinstance(value, Condition):
        return value
    if isinstance(value, nocase):
        raise TypeError(
            f"cannot search for {value!r}: nocase is not a condition. Declare the attribute's index with nocase, "
            "and search for the plain string"
        )
    if isinstance(value, FunctionType):
        raise TypeError(f"{value.__name__} is a function: call it, as in {value.__name__}(5)")
    return Condition("", (value,), [_value_range(value)])


def contains_key(ranges: Sequence[Range], key: Key) -> bool:
    """Return whether one of the sorted `ranges` contains `key`."""
    position = bisect_right(ranges, key, key=lambda each: each.low)
    return position > 0 and key < ranges[position - 1].high


def merge_ranges(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Sort ranges, drop the empty ones, and merge those that overlap or are adjacent."""
    found: list[Range] = []
    for key_range in sorted(ranges):
        if key_range.low >= key_range.high:
            continue
        if found and key_range.low <= found[-1].high:
            found[-1] = Range(found[-1].low, max(found[-1].high, key_range.high))
        else:
            found.append(key_range)
    return tuple(found)


def intersect_ranges(left: Sequence[Range], right: Sequence[Range]) -> tuple[Range, ...]:
    """Return the intersection of two sorted sequences of ranges."""
    found, i, j = [], 0, 0
    while i < len(left) and j < len(right):
        low, high = max(left[i].low, right[j].low), min(left[i].high, right[j].high)
        if low < high:
            found.append(Range(low, high))
        if left[i].high < right[j].high:
            i += 1
        else:
            j += 1
    return tuple(found)


def _value_range(value: Any) -> Range:
    """Return the range of index keys that match `value`, including keys that have a member id appended."""
    if isinstance(value, Condition):
        raise TypeError(f"expected a value, but got the condition {value!r}")
    for referred in references_in(value):
        if referred._p_oid is None:
            raise ValueError(
                f"cannot search for this {type(referred).__name__}: it is not in a database yet. "
                "Commit, or call connection.add(...), first"
            )
    if isinstance(value, list | set | frozenset):
        raise TypeError(f"a {type(value).__name__} is not searchable: to match any of its items, use one_of(...)")
    key = search_key(value)
    return Range(key, _end_of_day(value, key) or (*key, math.inf))


def _end_of_day(value: Any, key: Key) -> Key | None:
    """Return the first key after the day of a date, or of a tuple that ends in a date. Otherwise return None."""
    if isinstance(value, tuple) and value:
        end = _end_of_day(value[-1], key[1][-1])
        return None if end is None else (TUPLE, (*key[1][:-1], end))
    if isinstance(value, date) and not isinstance(value, datetime):
        return DATETIME, key[1] + MICROSECONDS_PER_DAY
    return None


def _require_ordered(span: Range, value: Any) -> Range:
    if span.low in (NONE, NAN) or span.low[0] in (OBJECT, ENUM):
        raise TypeError(f"cannot use {value!r} as the bound of a range: it has no order")
    return span


def _prefix_range(prefix: str) -> Range:
    """Return the range of the keys of all strings that start with `prefix`."""
    prefix = str.__str__(prefix)  # `str(prefix)` would return the name of an Enum member
    text = prefix.rstrip("\U0010ffff")
    return Range((TEXT, prefix), (TEXT, text[:-1] + chr(ord(text[-1]) + 1)) if text else (TEXT + 1,))
