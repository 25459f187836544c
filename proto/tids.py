"""Arithmetic, parsing and formatting of tids, oids and points in time.

A tid is a transaction id: eight bytes, big-endian, in the format of ZODB's TimeStamp.

In every method and command, a time without a time zone is UTC. "Now" always includes the latest transaction, even
if a clock that ran ahead dated that transaction in the future.
"""

from __future__ import annotations

import calendar
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from functools import lru_cache

from persistent.TimeStamp import TimeStamp
from raftstorage.proto.util.text import parse_duration

#: Less than every tid. As an oid, it identifies the root object.
Z64 = bytes(8)
_SECONDS_PER_TICK = 60.0 / (1 << 32)

#: The tolerated difference between clocks. A transaction dated further in the future came from a wrong clock.
MAX_CLOCK_SKEW_SECONDS = 60.0
#: A requested time that is at most this far in the past is treated as "now".
NOW_TOLERANCE_SECONDS = 5.0

#: The highest tid, and the first year that a tid cannot represent.
MAX_TID, END_YEAR = b"\xff" * 8, 9900
#: Later than every transaction, so a load before this tid returns the current revision. It equals ZODB's `maxtid`.
#: Unlike MAX_TID, it has a successor and fits a signed 64-bit integer.
AFTER_ALL_TIDS = b"\x7f" + b"\xff" * 7
#: Describes the accepted time formats, for the help text of every option that takes a time.
TIME_FORMAT_HELP = (
    "a date with an optional time, in UTC unless a time zone is given (2026-11-25, "
    "2026-11-25T07:30+01:00), a time ago (1h, '2 days ago'), a tid, or seconds since 1970"
)
_TID = re.compile(r"(?:0x)?([0-9a-fA-F]{16})")
_OID = re.compile(r"0x([0-9a-fA-F]{1,16})")
#: A decimal oid. Leading zeros are rejected, because they suggest a truncated hexadecimal oid.
_DECIMAL_OID = re.compile(r"0|[1-9][0-9]*")
#: Seconds since 1970. A shorter number would predate any database, and is more likely a date or a year.
_UNIX_TIME = re.compile(r"[0-9]{9,10}(?:\.[0-9]+)?")
#: A duration with units, which counts back from now.
_RELATIVE_TIME = re.compile(r"((?:[0-9.]+ ?[a-z]+ ?)+?)(?: ago)?", re.ASCII | re.IGNORECASE)
#: ISO 8601, except for fractional hours and minutes, because 07.30 usually means half past seven. Time zone
#: offsets go up to 14 hours.
_ISO_TIME = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d|\d{8}|\d{4}-?W\d\d(?:-?\d)?)"
    r"(?:[T ](?P<hour>\d\d)(?::?(?P<minute>\d\d)(?::?(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?)?"
    r" ?(?P<zone>Z|UTC|[+-](?:0\d|1[0-4])(?::?[0-5]\d)?)?",
    re.ASCII | re.IGNORECASE,
)
_TICKS_PER_SECOND = Fraction(1 << 32, 60)  # a tid counts 2**32 ticks per minute


def timestamp_tid(now: float) -> bytes:
    """Convert a clock reading in Unix seconds to a tid.

    A tid counts minutes in a calendar with 31-day months, followed by units of 2**-32 minutes. The time is clamped
    to the range from 1970 to MAX_CLIENT_TID, so that a wrong clock cannot exhaust the tids.
    """
    if not 0.0 <= now <= _MAX_CLOCK_SECONDS:
        now = min(max(now, 0.0), _MAX_CLOCK_SECONDS)
    return _minute_prefix(now // 60) + int(now % 60 / _SECONDS_PER_TICK).to_bytes(4)


@lru_cache(maxsize=1)
def _minute_prefix(minute: float) -> bytes:
    """Return the first four bytes of every tid in the given minute since 1970."""
    return _encode_minutes(*time.gmtime(minute * 60)[:5])


def tid_to_seconds(tid: bytes) -> float:
    """Convert a tid to Unix seconds. This is the inverse of `timestamp_tid`."""
    minutes = int.from_bytes(tid[:4])
    months, days = divmod(minutes // (24 * 60), 31)
    day = calendar.timegm((1900 + months // 12, months % 12 + 1, 1, 0, 0, 0)) + days * 86_400
    return day + minutes % (24 * 60) * 60 + int.from_bytes(tid[4:]) * _SECONDS_PER_TICK


def next_tid(tid: bytes) -> bytes:
    """Return the tid after `tid`. The highest tid has no successor; see MAX_CLIENT_TID."""
    return (int.from_bytes(tid) + 1).to_bytes(8)


def previous_tid(tid: bytes) -> bytes:
    """Return the tid before `tid`, or Z64 if `tid` is Z64."""
    return ((int.from_bytes(tid) or 1) - 1).to_bytes(8)


def _encode_minutes(year: int, month: int, day: int, hour: int, minute: int) -> bytes:
    return ((((year - 1900) * 12 + month - 1) * 31 + day - 1) * 24 * 60 + hour * 60 + minute).to_bytes(4)


#: The highest tid that a client may supply in a restore: the start of the year 3000. Tids only increase, so a tid
#: near the end of the range would permanently leave none for later transactions.
MAX_CLIENT_TID = _encode_minutes(3000, 1, 1, 0, 0) + bytes(4)
_MAX_CLOCK_SECONDS = float(calendar.timegm((3000, 1, 1, 0, 0, 0)))


def to_utc(when: datetime) -> datetime:
    return when.astimezone(UTC) if when.tzinfo else when.replace(tzinfo=UTC)


def validate_pack_time(when: datetime) -> datetime:
    """Return the pack time `when` in UTC.

    Raises ValueError if `when` has no time zone and would be earlier if read as local time. If the caller meant
    local time, reading it as UTC would remove hours of history that the caller wants to keep.
    """
    as_utc = to_utc(when)
    as_local = when.astimezone(UTC)
    if as_local < as_utc:
        raise ValueError(
            f"{when} has no time zone, and a pack cannot be undone: write {_format_iso(as_utc)} for "
            f"UTC, or {_format_iso(as_local)} if you meant local time, as datetime.now() returns it"
        )
    return as_utc


def days_before(until: float, days: float) -> float:
    """Return the time `days` days before `until`, in Unix seconds.

    Raises ValueError if `days` is negative, because packing to the future would leave no history.
    """
    if days < 0:
        raise ValueError(f"days={days:g}: the number of days of history to keep must be 0 or more")
    return until - days * 86_400


def _format_iso(when: datetime) -> str:
    return when.isoformat().replace("+00:00", "Z")


def parse_tid(text: str) -> bytes:
    """Parse a tid of 16 hexadecimal digits, as the commands print it. Raises ValueError if it is invalid."""
    found = _TID.fullmatch(text.strip())
    if found is None:
        raise ValueError(f"not a tid (16 hexadecimal digits): {text!r}")
    return bytes.fromhex(found[1])


def parse_oid(text: str) -> bytes:
    """Parse an oid: 16 hexadecimal digits, "0x" and up to 16 digits, or a decimal number.

    Raises ValueError if it is invalid.
    """
    text = text.strip()
    found = _TID.fullmatch(text) or _OID.fullmatch(text)
    if found is not None:
        return int(found[1], 16).to_bytes(8)
    if _DECIMAL_OID.fullmatch(text) and len(text) <= 20 and int(text) < 1 << 64:
        return int(text).to_bytes(8)
    raise ValueError(f"not an oid (16 hexadecimal digits, 0x..., or a number without leading zeros): {text!r}")


def parse_point_in_time(text: str, apply_zone: Callable[[datetime], datetime] = to_utc) -> bytes:
    """Parse a time in any format of TIME_FORMAT_HELP into a tid. The inverse of `format_tid_time`.

    `apply_zone` converts the parsed datetime, which may have no time zone, to UTC. A time beyond the range of tids
    returns MAX_TID, whereas a TimeStamp would wrap around to 1900. Raises ValueError if `text` is invalid.
    """
    text = text.strip()
    if is_tid(text):
        return parse_tid(text)
    if _UNIX_TIME.fullmatch(text):
        return seconds_to_tid(Fraction(text))
    if (seconds_ago := _parse_seconds_ago(text)) is not None:
        return seconds_to_tid(time.time() - seconds_ago)
    found = _ISO_TIME.fullmatch(text)
    try:
        if found is None or found["hour"] == "24":  # only Python 3.14 and later would accept 24:00
            raise ValueError
        zone = (found["zone"] or "").upper().replace("UTC", "Z")
        clock = ":".join(found[part] or "00" for part in ("hour", "minute", "second"))
        moment = datetime.fromisoformat(f"{found['date'].upper()}T{clock}{zone}")
        to_utc(moment)
    except (ValueError, OverflowError):
        raise ValueError(f"not a time: {text!r}; give {TIME_FORMAT_HELP}") from None
    return _datetime_to_tid(apply_zone(moment), Fraction(f"0.{found['fraction'] or 0}"))


def _parse_seconds_ago(text: str) -> float | None:
    found = _RELATIVE_TIME.fullmatch(text.strip())
    try:
        return parse_duration(found[1]) if found and not is_tid(text) else None
    except ValueError:
        return None


def is_relative_time(text: str) -> bool:
    """Return whether `text` is a time that counts back from now, such as "1h" or "2 hours ago"."""
    return _parse_seconds_ago(text) is not None


def is_tid(text: str) -> bool:
    """Return whether `parse_point_in_time` reads `text` as a tid rather than as a time."""
    return _TID.fullmatch(text.strip()) is not None


def seconds_to_tid(seconds: float | Fraction) -> bytes:
    """Convert Unix seconds to a tid. Raises ValueError if the time is out of range."""
    try:
        whole, rest = divmod(Fraction(seconds), 1)
        moment = datetime.fromtimestamp(whole, UTC)
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"time out of range: {seconds} seconds since 1970") from None
    return _datetime_to_tid(moment, rest)


def _datetime_to_tid(moment: datetime, fraction: Fraction) -> bytes:
    """Return the tid of `moment`, in whole UTC seconds, plus `fraction` seconds. Raises ValueError before 1900."""
    if moment.year < 1900:
        raise ValueError(f"{moment.date()} is too early: transaction times start in 1900")
    if moment.year >= END_YEAR:
        return MAX_TID
    minutes: bytes = TimeStamp(moment.year, moment.month, moment.day, moment.hour, moment.minute, 0.0).raw()
    return minutes[:4] + int((moment.second + fraction) * _TICKS_PER_SECOND).to_bytes(4)


def format_tid_time(tid: bytes) -> str:
    """Format the time of a tid in ISO 8601 and UTC, with enough decimals (3, 6 or 9) to identify the tid."""
    minute = TimeStamp(tid[:4] + bytes(4))
    ticks = int.from_bytes(tid[4:])
    for digits in (3, 6, 9):
        parts = -(-ticks * 10**digits // _TICKS_PER_SECOND)  # round up, because `parse_point_in_time` rounds down
        if int(parts * _TICKS_PER_SECOND / 10**digits) == ticks:
            break
    try:
        # In a TimeStamp every month has 31 days.
        moment = datetime(minute.year(), minute.month(), 1, minute.hour(), minute.minute())
        moment += timedelta(days=minute.day() - 1)
    except (ValueError, OverflowError):
        return "?"
    second, fraction = divmod(parts, 10**digits)
    return f"{moment:%Y-%m-%dT%H:%M}:{second:02d}.{fraction:0{digits}d}Z"


def split_oids(joined: bytes) -> list[bytes]:
    """Split concatenated oids."""
    return [joined[at : at + 8] for at in range(0, len(joined), 8)]
