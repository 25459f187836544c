"""Oids, tids and times as people write them."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Any

from persistent.TimeStamp import TimeStamp
from raftstorage.proto.words.moments import check_known, in_utc

#: The highest tid, and the first year that tids cannot express.
LAST, NO_TIDS = b"\xff" * 8, 9900
#: The part of the help text that all options with a time share.
MOMENT = (
    "a date and perhaps a time, in UTC unless a zone is named (2026-11-25, 2026-11-25T07:30+01:00), a tid, or "
    "seconds since 1970"
)
_TID = re.compile(r"(?:0x)?([0-9a-fA-F]{16})")
_OID = re.compile(r"0x([0-9a-fA-F]{1,16})")
#: A decimal oid. Without leading zeros: those would be of a printed oid that was cut short, which is hexadecimal.
_NUMBER = re.compile(r"0|[1-9][0-9]*")
#: Seconds since 1970. Fewer digits would be long before any database, and are more likely a date or a year.
_SECONDS = re.compile(r"[0-9]{9,10}(?:\.[0-9]+)?")
#: ISO 8601 without fractions of hours and minutes, since 07.30 is mostly meant as half past seven. Zones go up to
#: 14 hours.
_TIME = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d|\d{8}|\d{4}-?W\d\d(?:-?\d)?)"
    r"(?:[T ](?P<hour>\d\d)(?::?(?P<minute>\d\d)(?::?(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?)?"
    r" ?(?P<zone>Z|UTC|[+-](?:0\d|1[0-4])(?::?[0-5]\d)?)?",
    re.ASCII | re.IGNORECASE,
)
_TICKS = Fraction(1 << 32, 60)  # units of a tid's time in a second


def parse_tid(text: str) -> bytes:
    """16 hexadecimal digits, as every command prints it. ValueError."""
    found = _TID.fullmatch(text.strip())
    if found is None:
        raise ValueError(f"not a tid (16 hexadecimal digits): {text!r}")
    return bytes.fromhex(found[1])


def parse_oid(text: str) -> bytes:
    """16 hexadecimal digits, or 0x and some of them, or a decimal number. ValueError."""
    text = text.strip()
    found = _TID.fullmatch(text) or _OID.fullmatch(text)
    if found is not None:
        return int(found[1], 16).to_bytes(8)
    if _NUMBER.fullmatch(text) and len(text) <= 20 and int(text) < 1 << 64:
        return int(text).to_bytes(8)
    raise ValueError(f"not an oid (16 hexadecimal digits, 0x..., or a number without leading zeros): {text!r}")


def parse_moment(text: str, read: Callable[[datetime], datetime] = in_utc) -> bytes:
    """The tid of a time that is written as `MOMENT` says. The inverse of `time_of`. ValueError.

    `read`: what a time means, which may lack a zone: see `moments`.

    Times beyond the range of tids give the highest tid; a TimeStamp would start again at 1900.
    """
    text = text.strip()
    if is_tid(text):
        return parse_tid(text)
    if _SECONDS.fullmatch(text):
        return tid_at(Fraction(text))
    found = _TIME.fullmatch(text)
    try:
        if found is None:
            raise ValueError
        zone = (found["zone"] or "").upper().replace("UTC", "Z")
        clock = ":".join(found[part] or "00" for part in ("hour", "minute", "second"))
        moment = datetime.fromisoformat(f"{found['date'].upper()}T{clock}{zone}")
        in_utc(moment)
    except (ValueError, OverflowError):
        raise ValueError(f"not a time: {text!r}; give {MOMENT}") from None
    return _tid(read(moment), Fraction(f"0.{found['fraction'] or 0}"))


def is_tid(text: str) -> bool:
    """Whether `parse_moment` takes that for a transaction, and no time."""
    return _TID.fullmatch(text.strip()) is not None


def check_moment(storage: Any, text: str) -> None:
    """ValueError: `text`, read by `parse_moment`, is a time when a leader's clock was ahead."""
    if not is_tid(text):
        check_known(storage, parse_moment(text), time.time())


def tid_at(seconds: float | Fraction) -> bytes:
    """The tid of a time in seconds since 1970. ValueError when there is none."""
    try:
        whole, rest = divmod(Fraction(seconds), 1)
        moment = datetime.fromtimestamp(whole, UTC)
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"there is no such time: {seconds} seconds since 1970") from None
    return _tid(moment, rest)


def _tid(moment: datetime, fraction: Fraction) -> bytes:
    """`moment`: to the second, in UTC. ValueError where there are no tids yet."""
    if moment.year < 1900:
        raise ValueError(f"no transaction is as old as {moment.date()}")
    if moment.year >= NO_TIDS:
        return LAST
    minutes: bytes = TimeStamp(moment.year, moment.month, moment.day, moment.hour, moment.minute, 0.0).raw()
    return minutes[:4] + int((moment.second + fraction) * _TICKS).to_bytes(4)


def time_of(tid: bytes) -> str:
    """The tid's time in ISO 8601, UTC, with as many decimals (3, 6 or 9) as identify the tid."""
    minute = TimeStamp(tid[:4] + bytes(4))
    ticks = int.from_bytes(tid[4:])
    for digits in (3, 6, 9):
        parts = -(-ticks * 10**digits // _TICKS)  # rounded up, since `tid_of` rounds down
        if int(parts * _TICKS / 10**digits) == ticks:
            break
    try:
        # In a TimeStamp every month has 31 days.
        moment = datetime(minute.year(), minute.month(), 1, minute.hour(), minute.minute())
        moment += timedelta(days=minute.day() - 1)
    except (ValueError, OverflowError):
        return "?"
    second, fraction = divmod(parts, 10**digits)
    return f"{moment:%Y-%m-%dT%H:%M}:{second:02d}.{fraction:0{digits}d}Z"


#: How the name of a backup begins, where a cluster's addresses may stand.
BACKUP = "backup:"
#: How the name of a copy begins that is a cluster which follows.
SITE_COPY = "site "


def is_backup(site: str) -> bool:
    """Whether a backup is named by its URL or its whole path. A host may be called "backup", too."""
    return site.startswith(BACKUP) and "/" in site
