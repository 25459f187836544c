"""Parses numbers, dates and times as people and spreadsheets write them.

Two conventions differ between countries: the decimal separator, and whether the day precedes the month. A value
such as 1.234 or 01/02/2024 is accepted only if the caller states the convention, or other values show it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple

#: Longer numbers, dates and durations are refused without being parsed.
MAX_VALUE_CHARACTERS = 1000

_GROUP_SEPARATORS = " '\u2019\u00a0\u2009\u202f"
_NUMBERS = {
    point: re.compile(
        # The integer part may be grouped in threes, or in twos before the last group as in India.
        rf"(?P<sign>[+-]?)(?P<whole>\d*|[1-9]\d{{0,2}}(?P<group>[{_GROUP_SEPARATORS}{other}])"
        rf"(?:(?:\d{{3}}(?P=group))*|(?:\d\d(?P=group))*)\d{{3}})"
        rf"(?:[{point}](?P<fraction>\d*))?(?P<exponent>[eE][+-]?\d{{1,4}})?"
    )
    for point, other in (".,", ",.")
}
_NON_FINITE = re.compile(r"[+-]?(?:nan|inf|infinity)", re.IGNORECASE)
_TRAILING_CLOCK = re.compile(r"(?:T|,? +)(?P<clock>\d\d?:.*)")
_CLOCK = f"(?:{_TRAILING_CLOCK.pattern})?"
_YEAR_FIRST = re.compile(r"(?P<year>\d{4})([-/.])(?P<month>\d\d?)\2(?P<day>\d\d?)" + _CLOCK)
_YEAR_LAST = re.compile(r"(?P<first>\d\d?)(?P<mark>[-/.]) ?(?P<second>\d\d?)(?P=mark) ?(?P<year>\d{4})" + _CLOCK)
_NAMED_MONTH = (
    re.compile(r"(?P<day>\d\d?)\.?[ -](?P<month>[A-Za-z]{3,9})\.?,?[ -](?P<year>\d{4})" + _CLOCK),
    re.compile(r"(?P<month>[A-Za-z]{3,9})\.? (?P<day>\d\d?),? (?P<year>\d{4})" + _CLOCK),
)
_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november",
    "december",
)  # fmt: skip
_TWELVE_HOUR = re.compile(r"(?P<hour>0?[1-9]|1[0-2])(?P<rest>:[\d:.]+)\s*(?P<half>[ap])m", re.IGNORECASE)
_DURATIONS = (
    re.compile(r"(?P<sign>-?)P(?=.*\d)(?:(?P<d>\d+)D)?(?:T(?:(?P<h>\d+)H)?(?:(?P<m>\d+)M)?(?:(?P<s>[\d.]+)S)?)?"),
    re.compile(r"(?P<sign>-?)(?P<h>\d+):(?P<m>[0-5]\d):(?P<s>[0-5]\d(?:\.\d+)?)"),
)


class Notation(NamedTuple):
    """The conventions of a column. None means that the convention is unknown.

    Attributes:
        decimal: The decimal separator.
        is_day_first: Whether 01/02/2024 is in February.
        date_format: A `strptime` format that is tried first.
        is_decimal_assumed: Whether the column shows no separator, or both. `decimal` then cannot choose between
            two readings, because one file may have both localized amounts and coordinates that a program wrote.
    """

    decimal: str | None = None
    is_day_first: bool | None = None
    date_format: str | None = None
    is_decimal_assumed: bool = False


#: The notation of values inside JSON, which no argument changes. It is recognized by its identity.
JSON_NOTATION = Notation(decimal=".")


def find_decimal_separators(cells: Iterable[str]) -> list[str]:
    """Return the decimal separators that some cell requires, in the order of their first use."""
    readings = ([point for point in _NUMBERS if _read_number(cell, point) is not None] for cell in cells)
    return list(dict.fromkeys(points[0] for points in readings if len(points) == 1))


def find_day_orders(cells: Iterable[str]) -> list[bool]:
    """Return the values of `is_day_first` that some cell requires, in the order of their first use."""
    matches = (match for cell in cells if (match := _YEAR_LAST.fullmatch(cell)) and match["mark"] != ".")
    numbers = ((int(match["first"]), int(match["second"])) for match in matches)
    return list(
        dict.fromkeys(first > second for first, second in numbers if min(first, second) <= 12 < max(first, second))
    )


def is_ambiguous_number(text: str) -> bool:
    return len({_read_number(text, point) for point in _NUMBERS} - {None}) > 1


def parse_number(text: str, notation: Notation, *, is_integer: bool) -> Decimal:
    """Return the number in `text`, or raise ValueError with the reason why there is none."""
    if not is_integer and _NON_FINITE.fullmatch(text):
        return Decimal(text)
    points = notation.decimal or ".,"
    found = [number for point in points if (number := _read_number(text, point)) is not None]
    if not found:
        if find_decimal_separators([text]):
            raise ValueError(f"its decimal separator is not {points!r}, which the column or decimal= specifies")
        raise ValueError("it is not a number")
    if is_integer:
        if "e" in text.lower():
            raise ValueError("a spreadsheet has shortened it, so digits may be lost. Format the column as text")
        if not (integers := [number for number in found if number == number.to_integral_value()]):
            raise ValueError("it is not an integer")
        found = found if "." in text else integers  # 2.500 may be a mistaken 2.5
    if notation.is_decimal_assumed and not (is_integer and points == "." and "." not in text):  # 1,000 and 19.99
        parse_number(text, Notation(), is_integer=is_integer)  # raises if the other separator gives another number
    if len(set(found)) > 1:
        raise ValueError(f'it can mean {found[0]} or {found[1]}. Pass decimal="." or decimal=","')
    return found[0]


def _read_number(text: str, point: str) -> Decimal | None:
    if text.startswith("(") and text.endswith(")"):  # a negative amount in accounting
        text = f"-{text[1:-1]}"
    elif text.endswith("-"):
        text = f"-{text[:-1]}"
    match = len(text) <= MAX_VALUE_CHARACTERS and _NUMBERS[point].fullmatch(text.replace("\u2212", "-"))
    if not match or not (match["whole"] or match["fraction"]) or (match["group"] and match["exponent"]):
        return None
    whole = match["whole"].replace(match["group"] or " ", "")
    return Decimal(f"{match['sign']}{whole}.{match['fraction'] or ''}{match['exponent'] or ''}")


def parse_datetime(text: str, notation: Notation) -> datetime:
    """Return the date and time in `text`, or raise ValueError. A date alone means midnight."""
    if notation.date_format is not None:
        with suppress(ValueError):
            return datetime.strptime(text, notation.date_format)
        if timed := _TRAILING_CLOCK.search(text):  # The format may describe only the date.
            with suppress(ValueError):
                midnight = datetime.strptime(text[: timed.start()], notation.date_format)
                return datetime.combine(midnight, parse_time(timed["clock"]))
        if not _YEAR_FIRST.fullmatch(text):
            raise ValueError(f"it does not match date_format={notation.date_format!r}")
    if match := _YEAR_FIRST.fullmatch(text):
        month, day = int(match["month"]), int(match["day"])
    elif match := _YEAR_LAST.fullmatch(text):
        first, second = int(match["first"]), int(match["second"])
        # Every country that writes dates with dots and the year last puts the day first.
        is_day_first = match["mark"] == "." or notation.is_day_first
        if is_day_first is None and first != second and max(first, second) <= 12:
            day_first, month_first = (match["mark"].join([*order, "%Y"]) for order in (("%d", "%m"), ("%m", "%d")))
            advice = _date_advice(notation, f'Pass date_format="{day_first}" or "{month_first}"')
            raise ValueError(f"either the day or the month may come first. {advice}")
        day, month = (first, second) if is_day_first or (is_day_first is None and first > 12) else (second, first)
    else:
        match = next(filter(None, (pattern.fullmatch(text) for pattern in _NAMED_MONTH)), None)
        months = [
            number for number, name in enumerate(_MONTHS, 1) if match and name.startswith(match["month"].lower())
        ]
        if match is None or not months:
            advice = _date_advice(notation, "Write it as YYYY-MM-DD, or pass date_format=")
            raise ValueError(f"it is not a date with a four-digit year. {advice}")
        month, day = months[0], int(match["day"])
    clock = parse_time(match["clock"]) if match["clock"] else time()
    return datetime.combine(date(int(match["year"]), month, day), clock)


def _date_advice(notation: Notation, for_csv: str) -> str:
    return "In JSON, write dates as YYYY-MM-DD" if notation is JSON_NOTATION else for_csv


def parse_time(text: str) -> time:
    if match := _TWELVE_HOUR.fullmatch(text):
        text = f"{int(match['hour']) % 12 + (12 if match['half'] in 'pP' else 0)}{match['rest']}"
    # Python 3.14 reads 24:00 as 00:00, which would move the end of a day to its start.
    if ":" not in text or text.startswith("24"):
        raise ValueError("it is not a time, such as 23:59")
    text = re.sub(r" ?(?:UTC|Z)$", "+00:00", re.sub(r" (?=[+-])", "", text))
    return time.fromisoformat(f"0{text}" if text[1:2] == ":" else text)


def parse_duration(text: str) -> timedelta:
    match = next(filter(None, (pattern.fullmatch(text) for pattern in _DURATIONS)), None)
    if match is None:
        raise ValueError("it is not a duration, such as 1:30:00 or PT1H30M")
    days, hours, minutes = (int(match.groupdict().get(unit) or 0) for unit in "dhm")
    found = timedelta(days, hours=hours, minutes=minutes, microseconds=int(Fraction(match["s"] or 0) * 10**6))
    return -found if match["sign"] else found


def format_duration(value: timedelta) -> str:
    """Return a duration in the notation of ISO 8601."""
    size = abs(value)
    seconds = f"{size.seconds}.{size.microseconds:06}".rstrip("0").removesuffix(".")
    return f"{'-' * (value < timedelta())}P{size.days}DT{seconds}S"
