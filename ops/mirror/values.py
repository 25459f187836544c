"""Turns a record into the JSON that docs/guide/sql.md shows, by correcting the JSON of zodb-json-codec.

The rule: each kind of value has the one form that the page shows, or the record's `problem` says what is missing.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from datetime import time
from importlib.metadata import version
from typing import Any, NamedTuple

from raftstorage.ops.mirror.python2 import may_have_strings, rewrite_strings
from raftstorage.ops.mirror.times import format_with_offset, protect_offsets, read_local_time, restore_timezone
from zodb_json_codec import decode_zodb_record_for_pg_json

#: Changes whenever a record gets other JSON than before. Every mirror then rebuilds itself.
RULES_VERSION = 1

#: The start of nearly every record of Python 3, or of a converted database.
_PROTOCOL_3_CLASS = b"\x80\x03c"
#: JSON without these texts needs no correction, and is not parsed. Inside a string, the quotes would be escaped.
_SUSPECT_TEXT = re.compile(r'"@(?:ref":\{|tz":|cls":\["datetime","(?:date)?time"\])')
_BYTES = re.compile(r'\{"@b":"((?:[A-Za-z0-9+/]{4})*+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)"\}')
_EMPTY_BYTES = '{"@b":""}'
_OID_BASE64 = re.compile(r"[A-Za-z0-9+/]{11}=")


class State(NamedTuple):
    """A record's state as JSON, and what that lacks, or an empty string."""

    text: str
    problem: str = ""


def describe_release() -> str:
    """Return the releases of everything that determines the JSON."""
    return f"zodb-json-codec {version('zodb-json-codec')} with rules {RULES_VERSION}"


def convert_record(record: bytes) -> State:
    """Convert an unwrapped record. It can make the codec raise any exception, or end the process."""
    if record.startswith(_PROTOCOL_3_CLASS):
        text = _decode(record)
        if "@b" not in text:  # every wrong form has this key or the next
            return _correct(text) if "@tz" in text else State(text)
        if not may_have_strings(record, has_empty_bytes=_EMPTY_BYTES in text):
            return _correct(text)
    rewrite = rewrite_strings(record)
    state = _correct(_decode(rewrite.record))
    if rewrite.binary_strings.isdisjoint(_list_bytes(state)):
        return state
    return _add_problem(state, "a string of Python 2 is Base64, because it is not ASCII text")


def _list_bytes(state: State) -> set[bytes]:
    return {b64decode(each) for each in _BYTES.findall(state.text)}


def _decode(record: bytes) -> str:
    protected = protect_offsets(record)
    _, _, text, _ = decode_zodb_record_for_pg_json(protected)
    return str(text) if protected is record else restore_timezone(text)


def _correct(text: str) -> State:
    if not _SUSPECT_TEXT.search(text):
        return State(text)
    corrector = _Corrector()
    corrected = json.loads(text, object_hook=corrector.correct)
    return State(json.dumps(corrected, ensure_ascii=False, separators=(",", ":")), corrector.problem)


def _add_problem(state: State, problem: str) -> State:
    return state._replace(problem=f"{state.problem}; {problem}" if state.problem else problem)


class _Corrector:
    """Corrects the JSON objects of one record, from the inside out."""

    def __init__(self) -> None:
        self.problem = ""

    def correct(self, value: dict[str, Any]) -> dict[str, Any]:
        if "@ref" in value and len(value) == 1:
            return {"@ref": _correct_reference(value["@ref"])}
        if "@tz" in value or "@reduce" in value:
            return self._correct_time(value)
        return value

    def _correct_time(self, value: dict[str, Any]) -> dict[str, Any]:
        found = read_local_time(value)
        if found is None:
            return value
        local, zone = found
        text = format_with_offset(local, zone)
        if text is None and isinstance(local, time):
            self.problem = self.problem or "a time of day lacks its offset, which is unknown or needs a date"
            return {"@time": local.isoformat(), "@tz": zone}
        if text is None:
            self.problem = "a time is under @local instead of @dt, because the offset of its zone is unknown"
            return {"@dt": None, "@local": local.isoformat(), "@tz": zone}
        key = "@time" if isinstance(local, time) else "@dt"
        return value | {key: text} if key in value else {key: text}


def _correct_reference(reference: Any) -> Any:
    """Write the oid in hexadecimal. The codec does that only if the reference has a top-level class."""
    match reference:
        case {"@t": [{"@b": str(oid)}, {"@t": [str(module), str(name)]}]} if _OID_BASE64.fullmatch(oid):
            return [b64decode(oid).hex(), f"{module}.{name}"]
        case {"@b": str(oid)} | {"@t": [{"@b": str(oid)}, _]} if _OID_BASE64.fullmatch(oid):
            return b64decode(oid).hex()
    return reference
