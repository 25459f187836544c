"""The running results of aggregates. Each adds sorted, non-empty batches, and keeps only what it needs."""

from __future__ import annotations

import decimal
import math
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from numbers import Integral
from operator import itemgetter
from typing import Any

from raftstorage.client.collections.query.columns import Entry, split_by_key, without_none
from raftstorage.client.collections.sort_keys import DURATION, NUMBER, Key

#: A sum of Decimals that needs more digits than this raises `decimal.Inexact` instead of being rounded.
MAX_SUM_DIGITS = 10_000
_EXACT = decimal.Context(MAX_SUM_DIGITS, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, traps=[decimal.Inexact])
#: A sum combines its terms when it has more than this number.
MAX_PENDING_TERMS = 1000


class Tally:
    """The different keys.

    Attributes:
        counts: The number of entries with each key.
        first: The entry with the lowest member id for each key.
    """

    def __init__(self) -> None:
        self.counts: dict[Key, int] = {}
        self.first: dict[Key, Entry] = {}

    def add(self, entries: list[Entry]) -> None:
        for span in split_by_key(entries):
            entry = entries[span.start]
            key = entry[:2]
            self.counts[key] = self.counts.get(key, 0) + len(span)
            if entry[2] < self.first.setdefault(key, entry)[2]:
                self.first[key] = entry

    def sorted_entries(self) -> list[Entry]:
        return sorted(self.first.values())


class Extreme:
    """The first or the last entry that is not None."""

    def __init__(self, *, is_max: bool) -> None:
        self.entry: Entry | None = None
        self._is_max = is_max

    def add(self, entries: list[Entry]) -> None:
        if entries := without_none(entries):
            found = entries[-1 if self._is_max else 0]
            if self.entry is None or (found > self.entry) == self._is_max:
                self.entry = found


class KeysInsufficient(Exception):
    """A sum cannot be computed from index keys, but needs the members' own values.

    The key of a NaN does not record whether the NaN is a float or a Decimal. A key can also have an outdated type:
    replacing a float with an equal Decimal, as a migration may do, does not update the index.
    """


class Total:
    """The exact sum of the attribute `name`.

    Attributes:
        count: The number of values that are not None.
        sample: One of their entries.
    """

    def __init__(self, name: str) -> None:
        self.count = 0
        self.sample: Entry | None = None
        self._name = name
        self._terms: list[Any] = []
        self._max_terms = MAX_PENDING_TERMS
        self._types: set[type] = set()  # the types of the members' own values, if the members were loaded

    def add(self, entries: list[Entry]) -> None:
        if not (entries := without_none(entries)):
            return
        self.count += len(entries)
        self.sample = self.sample or entries[0]
        if is_loaded := len(entries[0]) > 3:
            self._types.update(map(type, map(itemgetter(3), entries)))
        if entries[0][0] == entries[-1][0] and entries[0][0] in (NUMBER, DURATION):
            self._terms += map(itemgetter(1), entries)
        elif is_loaded and all(issubclass(each, Integral | float | Decimal | timedelta) for each in self._types):
            self._terms += map(itemgetter(3), entries)
        else:
            raise self._type_error()
        if len(self._terms) > self._max_terms:
            total = self._sum_terms()
            self._terms = _shorten_floats(self._terms) if isinstance(total, float | Fraction) else [total]
            self._max_terms = max(MAX_PENDING_TERMS, 2 * len(self._terms))

    def result(self, value_type: Any, *, is_average: bool) -> Any:
        """Return the sum or the average of at least one value. `value_type` is the type that members hold."""
        total = self._sum_terms()
        if not self._types and {value_type, type(total)} == {Decimal, float}:
            raise KeysInsufficient
        if value_type is Decimal and type(total) is int:
            total = Decimal(total)
        result = total / self.count if is_average else total
        return _round_to_float(result) if isinstance(result, Fraction) else result

    def _sum_terms(self) -> Any:
        try:
            return _sum(self._terms)
        except TypeError:
            raise self._type_error() from None
        except decimal.Inexact:
            raise decimal.Inexact(
                f"cannot add up {self._name} exactly: the sum needs more than {MAX_SUM_DIGITS:,} digits. Use "
                "min() and max() to find the members with extreme values"
            ) from None

    def _type_error(self) -> Exception:
        if not self._types:
            return KeysInsufficient()
        types = " and ".join(sorted(each.__name__ for each in self._types))
        return TypeError(
            f"cannot add up {self._name}: it holds {types} values. The values must be all numbers or all "
            "timedeltas, and must not mix float and Decimal"
        )


def _shorten_floats(terms: list[Any]) -> list[Any]:
    """Return a few floats with exactly the same sum as `terms`, or `terms` if their sum is not finite."""
    with suppress(OverflowError, ValueError):
        parts = [math.fsum(terms)]
        if math.isfinite(parts[0]):
            while remainder := math.fsum(terms + [-part for part in parts]):
                parts.append(remainder)
            return parts
    return terms


def _sum(values: list[Any]) -> Any:
    """Add numbers or timedeltas, so that the result does not depend on their order.

    If a partial sum of floats would overflow, the result is an exact Fraction, which the caller must round.
    """
    with decimal.localcontext(_EXACT):
        total = sum(values, timedelta() if isinstance(values[0], timedelta) else 0)
    if not isinstance(total, float):
        return total
    if not math.isfinite(total) and (non_finite := [value for value in values if not math.isfinite(value)]):
        return sum(non_finite)
    try:
        return math.fsum(values)
    except OverflowError:
        return sum(map(Fraction, values))


def _round_to_float(value: Fraction) -> float:
    try:
        return float(value)
    except OverflowError:
        return math.inf if value > 0 else -math.inf
