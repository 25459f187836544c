"""Tids, the ids of transactions: eight bytes, big-endian, in the format of ZODB's TimeStamp. Pure."""

from __future__ import annotations

import calendar
import time
from functools import lru_cache

#: Below every tid. As an oid: the root's.
Z64 = bytes(8)
_SECOND_UNIT = 60.0 / (1 << 32)


def timestamp_tid(now: float) -> bytes:
    """`now` (Unix seconds) as ZODB's TimeStamp: minutes of a calendar with 31-day months, then 2**-32 minutes.

    A clock before 1970 counts as 1970, one after LAST_GIVEN as that: it must not use all tids up.
    """
    if not 0.0 <= now <= _LAST_SECOND:
        now = min(max(now, 0.0), _LAST_SECOND)
    return _begin(now // 60) + int(now % 60 / _SECOND_UNIT).to_bytes(4)


@lru_cache(maxsize=1)
def _begin(minute: float) -> bytes:
    """Of all tids of a minute since 1970."""
    return _minutes(*time.gmtime(minute * 60)[:5])


def seconds_of(tid: bytes) -> float:
    """The inverse of `timestamp_tid`."""
    minutes = int.from_bytes(tid[:4])
    months, days = divmod(minutes // (24 * 60), 31)
    day = calendar.timegm((1900 + months // 12, months % 12 + 1, 1, 0, 0, 0)) + days * 86_400
    return day + minutes % (24 * 60) * 60 + int.from_bytes(tid[4:]) * _SECOND_UNIT


def after(tid: bytes) -> bytes:
    """The next tid. Above the last one there is none: see LAST_GIVEN."""
    return (int.from_bytes(tid) + 1).to_bytes(8)


def preceding(tid: bytes) -> bytes:
    """The tid before; Z64 for Z64."""
    return max(0, int.from_bytes(tid) - 1).to_bytes(8)


def _minutes(year: int, month: int, day: int, hour: int, minute: int) -> bytes:
    return ((((year - 1900) * 12 + month - 1) * 31 + day - 1) * 24 * 60 + hour * 60 + minute).to_bytes(4)


#: The last tid that a client may bring along (restore): the start of the year 3000. Every later tid is above it,
#: so one near the end of the range would leave none for later transactions, for good.
LAST_GIVEN = _minutes(3000, 1, 1, 0, 0) + bytes(4)
_LAST_SECOND = float(calendar.timegm((3000, 1, 1, 0, 0, 0)))
