"""Gives a `datetime` or `time` with a zone its offset, without which SQL reads the time as UTC.

The codec does that only for UTC and for a `timezone` without a name. The zones arrive as the codec's JSON, because
no class of a record is ever imported.
"""

from __future__ import annotations

import io
import pickletools
import re
from base64 import b64decode
from datetime import UTC, date, datetime, time, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

from raftstorage.proto.records import PICKLES_PER_RECORD

#: SQLite reads no larger offset, and none with seconds.
MAX_OFFSET = timedelta(hours=14)

_TIMEZONE = b"cdatetime\ntimezone\n"
_RENAMED_TIMEZONE = b"cdatetime\nTIMEZONE\n"
_INTEGER = rb"(K.|M..|J....)"
#: The pickled days, seconds and microseconds of a `timedelta` that could be an offset.
_OFFSET_ARGUMENTS = re.compile(rb"(?=(K\x00|J\xff{4})" + 2 * _INTEGER + rb"\x87)", re.DOTALL)


def protect_offsets(record: bytes) -> bytes:
    """Rename the class `timezone` if the codec might cut an offset's seconds, or write one that SQLite rejects.

    The codec then leaves the record's times to this module. `restore_timezone` undoes this in the JSON.
    """
    if _TIMEZONE not in record or all(map(_is_readable, _list_possible_offsets(record))):
        return record
    source = io.BytesIO(record)
    renamed = bytearray(record)
    for _ in range(PICKLES_PER_RECORD):
        for _, _, start in pickletools.genops(source):
            if record[start : source.tell()] == _TIMEZONE:
                renamed[start : source.tell()] = _RENAMED_TIMEZONE
    return bytes(renamed)


def restore_timezone(text: str) -> str:
    """Undo `protect_offsets` in the codec's JSON. Inside a string, the quotes would be escaped."""
    return text.replace('"@cls":["datetime","TIMEZONE"]', '"@cls":["datetime","timezone"]')


def _list_possible_offsets(record: bytes) -> list[timedelta]:
    """Return every offset in a record, and whatever looks like one. Nothing is parsed."""

    def read_integer(pickled: bytes) -> int:
        return int.from_bytes(pickled[1:], "little", signed=pickled.startswith(b"J"))

    return [timedelta(*map(read_integer, each)) for each in set(_OFFSET_ARGUMENTS.findall(record))]


def _is_readable(offset: timedelta) -> bool:
    return not offset % timedelta(minutes=1) and abs(offset) <= MAX_OFFSET


def read_local_time(value: dict[str, Any]) -> tuple[datetime | time, Any] | None:
    """Return the local time and the zone of a time that lacks its offset, or None for any other value."""
    try:
        match value:
            case {"@dt": str(text), "@tz": zone} if len(value) == 2:
                local = datetime.fromisoformat(text)
                return None if local.tzinfo else (local, zone)
            case {
                "@reduce": {"callable": {"@cls": ["datetime", "datetime"]}, "args": {"@t": [{"@b": state}, zone]}}
            }:
                return datetime(b64decode(state)), zone  # type: ignore[arg-type, call-arg]  # as pickle calls it
            case {"@time": str(text), "@tz": zone} if len(value) == 2:
                time_of_day = time.fromisoformat(text)
                return None if time_of_day.tzinfo else (time_of_day, zone)
            case {"@reduce": {"callable": {"@cls": ["datetime", "time"]}, "args": {"@t": [{"@b": state}, zone]}}}:
                return time(b64decode(state)), zone  # type: ignore[arg-type]
    except (TypeError, ValueError):  # an application's dict has these keys
        pass
    return None


def format_with_offset(local: datetime | time, zone: Any) -> str | None:
    """Return the time in ISO 8601, or None if its offset is unknown."""
    try:
        offset = _find_offset(local if isinstance(local, datetime) else None, zone)
        if offset is None:
            return None
        moment = local if isinstance(local, datetime) else datetime.combine(date(2000, 1, 1), local)
        moment = moment.replace(tzinfo=timezone(offset))
        if not _is_readable(offset):
            moment = moment.astimezone(UTC)
    except (
        LookupError,
        OSError,
        OverflowError,
        TypeError,
        ValueError,
    ):  # this machine lacks the zone, for example
        return None
    return moment.isoformat() if isinstance(local, datetime) else moment.timetz().isoformat()


def _find_offset(local: datetime | None, zone: Any) -> timedelta | None:
    """Return the zone's offset at `local`. Without `local`, only a zone with a fixed offset has one."""
    match zone:
        case {"pytz": [_, int(seconds), _, _]} if local:
            return timedelta(seconds=seconds)
        case {"pytz": [str(name)]} | {"zoneinfo": str(name)}:
            return ZoneInfo(name).utcoffset(local)
        case {"@reduce": {"callable": {"@cls": [str(module), str(name)]}, "args": {"@t": arguments}}}:
            return _find_offset_of_call(local, f"{module}.{name}", arguments)
        case {"@cls": ["dateutil.tz.tz", "tzoffset"], "@s": {"_offset": {"@td": parts}}}:
            return timedelta(*parts)
        case {"@cls": ["dateutil.tz.tz", "tzfile"], "@s": {"@state": {"_filename": str(file)}}} if local:
            # Unlike later releases, dateutil 2 counts a skipped hour as daylight saving time.
            return max(_open_zone_file(file).utcoffset(local.replace(fold=fold)) or timedelta() for fold in (0, 1))
    return None


def _find_offset_of_call(local: datetime | None, function: str, arguments: Any) -> timedelta | None:
    match function, arguments:
        case "pytz.FixedOffset", [int(minutes)]:
            return timedelta(minutes=minutes)
        case ("datetime.timezone", [{"@td": parts}, *_]) | ("dateutil.tz.tz.tzoffset", [_, {"@td": parts}]):
            return timedelta(*parts)
        case "dateutil.tz.tz.tzutc", []:
            return timedelta()
        case "dateutil.tz._tzfile._unpickle", [_, _, str(file), _]:
            return _open_zone_file(file).utcoffset(local)
    return None


def _open_zone_file(file: str) -> ZoneInfo:
    """Return the zone that a path of the writer's machine names."""
    return ZoneInfo(file.rpartition("zoneinfo/")[2])
