"""Gives a `datetime` with a zone its offset, without which SQL reads the time as UTC.

The codec does that only for UTC and for a `timezone` without a name. The zones arrive as the codec's JSON, because
no class of a record is ever imported.
"""

from __future__ import annotations

from base64 import b64decode
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

#: SQLite reads no larger offset, and none with seconds.
MAX_OFFSET = timedelta(hours=14)


def read_local_time(value: dict[str, Any]) -> tuple[datetime, Any] | None:
    """Return the local time and the zone of a `datetime` that lacks its offset, or None for any other value."""
    try:
        match value:
            case {"@dt": str(text), "@tz": zone} if len(value) == 2:
                local = datetime.fromisoformat(text)
                return None if local.tzinfo else (local, zone)
            case {
                "@reduce": {"callable": {"@cls": ["datetime", "datetime"]}, "args": {"@t": [{"@b": state}, zone]}}
            }:
                return datetime(b64decode(state)), zone  # type: ignore[arg-type, call-arg]  # as pickle calls it
    except (TypeError, ValueError):  # an application's dict has these keys
        pass
    return None


def format_with_offset(local: datetime, zone: Any) -> str | None:
    """Return the time in ISO 8601, or None if its offset is unknown."""
    try:
        offset = _find_offset(local, zone)
        if offset is None:
            return None
        moment = local.replace(tzinfo=timezone(offset))
        if offset % timedelta(minutes=1) or abs(offset) > MAX_OFFSET:
            moment = moment.astimezone(UTC)
    except (
        LookupError,
        OSError,
        OverflowError,
        TypeError,
        ValueError,
    ):  # this machine lacks the zone, for example
        return None
    return moment.isoformat()


def _find_offset(local: datetime, zone: Any) -> timedelta | None:
    match zone:
        case {"pytz": [_, int(seconds), _, _]}:
            return timedelta(seconds=seconds)
        case {"pytz": [str(name)]} | {"zoneinfo": str(name)}:
            return ZoneInfo(name).utcoffset(local)
        case {"@reduce": {"callable": {"@cls": [str(module), str(name)]}, "args": {"@t": arguments}}}:
            return _find_offset_of_call(local, f"{module}.{name}", arguments)
        case {"@cls": ["dateutil.tz.tz", "tzoffset"], "@s": {"_offset": {"@td": parts}}}:
            return timedelta(*parts)
        case {"@cls": ["dateutil.tz.tz", "tzfile"], "@s": {"@state": {"_filename": str(file)}}}:
            # Unlike later releases, dateutil 2 counts a skipped hour as daylight saving time.
            return max(_open_zone_file(file).utcoffset(local.replace(fold=fold)) or timedelta() for fold in (0, 1))
    return None


def _find_offset_of_call(local: datetime, function: str, arguments: Any) -> timedelta | None:
    match function, arguments:
        case "pytz.FixedOffset", [int(minutes)]:
            return timedelta(minutes=minutes)
        case ("datetime.timezone", [{"@td": parts}, _]) | ("dateutil.tz.tz.tzoffset", [_, {"@td": parts}]):
            return timedelta(*parts)
        case "dateutil.tz.tz.tzutc", []:
            return timedelta()
        case "dateutil.tz._tzfile._unpickle", [_, _, str(file), _]:
            return _open_zone_file(file).utcoffset(local)
    return None


def _open_zone_file(file: str) -> ZoneInfo:
    """Return the zone that a path of the writer's machine names."""
    return ZoneInfo(file.rpartition("zoneinfo/")[2])
