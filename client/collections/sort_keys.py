"""Index keys: a total order over all values that can be indexed.

Each value becomes a pair of a kind number and a plain value. Any two keys can be compared, even by a program that
does not have the application's classes:

    None < NaN < numbers < strings < bytes < dates and datetimes < times < durations < UUIDs < objects < others

Keys never contain instances of an application's classes. Numbers of all types compare as in Python. Dates and
datetimes share one kind: a date is treated as its midnight, and a naive datetime as UTC.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from persistent import Persistent
from raftstorage.client.collections.text.collation import collation_key

#: The form in which an index stores a value: its kind and a plain value.
Key = tuple[int, Any]

NONE: Key = (0, 0)
NAN: Key = (1, 0)
NUMBER, TEXT, BYTES, DATETIME, TIME, DURATION, IDENTIFIER, OBJECT, TUPLE, ENUM = range(2, 12)
#: The kind of the keys in a composite index. The plain value is a tuple with the key of each attribute.
COMPOSITE = 12
#: Dates and datetimes are indexed as microseconds.
MICROSECONDS_PER_DAY = 24 * 60 * 60 * 1_000_000
#: Sorts after every real key.
MAX_KEY: Key = (99, 0)


def sort_key(value: Any) -> Key:
    """Return the index key of a value, or raise TypeError if it cannot be indexed.

    Common types are tested first.
    """
    kind = type(value)
    if kind is str:
        return TEXT, value
    if kind is int:
        return NUMBER, value
    if value is None:
        return NONE
    if kind is tuple:
        return TUPLE, tuple(map(sort_key, value))
    if isinstance(value, date):
        return DATETIME, _to_microseconds(value)
    if isinstance(value, float):
        return NAN if value != value else (NUMBER, float(value))
    if isinstance(value, Decimal):
        return NAN if value.is_nan() else (NUMBER, value if kind is Decimal else Decimal(value))
    oid = getattr(value, "_p_oid", b"")
    if type(oid) is bytes and oid:
        return OBJECT, oid
    if isinstance(value, str):  # a subclass, such as StrEnum
        return TEXT, str.__str__(value)
    if isinstance(value, int):  # a subclass, such as bool
        return NUMBER, int(value)
    if isinstance(value, bytes | bytearray):
        return BYTES, bytes(value)
    if isinstance(value, time):
        return TIME, time(value.hour, value.minute, value.second, value.microsecond)
    if isinstance(value, timedelta):
        return DURATION, timedelta(value.days, value.seconds, value.microseconds)
    if isinstance(value, UUID):
        return IDENTIFIER, value.bytes
    if isinstance(value, Enum):
        return ENUM, sort_key(value.value)
    if isinstance(value, tuple):  # a named tuple
        return TUPLE, tuple(map(sort_key, value))
    try:
        return NUMBER, operator.index(value)  # integer-like types, such as numpy's
    except TypeError:
        raise TypeError(
            f"a {type(value).__name__} is not searchable: indexes support None, numbers, strings, "
            "bytes, dates, times, UUIDs, Enum members, persistent objects, and tuples of these"
        ) from None


def search_key(value: Any) -> Key:
    """Return the key to search for `value`. A datetime's `fold` is honoured, unlike in stored keys."""
    if isinstance(value, tuple):
        return TUPLE, tuple(map(search_key, value))
    if isinstance(value, datetime) and value.fold and value.tzinfo is not None:
        value = value.astimezone(UTC)
    return sort_key(value)


def ignore_case(key: Any) -> Any:
    """Return the `nocase` form of a key, or of a bound of a key range. Only strings are affected."""
    return (TEXT, collation_key(key[1]), *key[2:]) if key[0] == TEXT and len(key) > 1 else key


def has_none(key: Key) -> bool:
    """Return whether a key is None, or is composite and contains None. Unique constraints ignore such keys."""
    return not key[0] or (key[0] == COMPOSITE and NONE in key[1])


def references_in(value: Any) -> Iterator[Any]:
    """Yield the persistent objects that the key of `value` refers to by id."""
    if isinstance(value, tuple):
        for item in value:
            yield from references_in(item)
    elif isinstance(value, Persistent):
        yield value


def _to_microseconds(value: date) -> int:
    """Convert a date or datetime to microseconds, because integers are faster to store and compare."""
    if not isinstance(value, datetime):
        return value.toordinal() * MICROSECONDS_PER_DAY
    if value.tzinfo is not None:  # records do not store `fold`, which marks the repeated hour when DST ends
        value = value.replace(fold=0).astimezone(UTC)
    seconds = (value.hour * 60 + value.minute) * 60 + value.second
    return value.toordinal() * MICROSECONDS_PER_DAY + seconds * 1_000_000 + value.microsecond


def display_value(key: Key) -> Any:
    """Return a readable form of an index key, for messages."""
    kind, value = key[:2]
    if kind == COMPOSITE:
        return tuple(map(display_value, value))
    return datetime.min + timedelta(microseconds=value - MICROSECONDS_PER_DAY) if kind == DATETIME else value
