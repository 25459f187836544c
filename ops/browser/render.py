"""Conversion of record values into the text and links that the templates display.

The text is not escaped here: the templates escape it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from datetime import time as clock
from decimal import Decimal
from typing import Any
from uuid import UUID

from raftstorage.ops.browser.values import (
    Element,
    Path,
    class_name,
    escape_text,
    find_path,
    format_key,
    format_time,
    format_value,
    get_elements,
    to_python,
)
from raftstorage.ops.inspection.pickle_reader import Global, Instance, Pairs, Reference
from raftstorage.proto.tids import format_tid_time, tid_to_seconds

#: Display limits: characters of a string in a listing, elements of a nested value, and nesting depth.
MAX_TEXT_CHARS, MAX_NESTED_ELEMENTS, MAX_DEPTH = 400, 8, 2
#: A container is shown on one line, in Python syntax, if it fits in this many characters.
_MAX_INLINE_CHARS = 80
#: Longer byte strings are truncated to this length.
_MAX_SHOWN_BYTES = 64
_TIME_UNITS = ((86400 * 365, "year"), (86400 * 30, "month"), (86400, "day"), (3600, "hour"), (60, "minute"))


@dataclass(slots=True)
class RenderedValue:
    """A value that is ready for display in a template.

    Attributes:
        kind: "text", "number", "time", "bytes", "plain", "object" (a link) or "group" (has `children`).
        url: The target of the link.
        summary: A one-line summary of the linked object.
        omitted: The number of elements, characters or bytes that are not shown.
        full_url: The page that shows the complete value, if the value is cut.
        type_name: The value's type, if its text could also stand for another type.
    """

    kind: str
    text: str = ""
    title: str = ""
    url: str = ""
    summary: str = ""
    children: Sequence[tuple[str, RenderedValue]] = field(default_factory=list)
    omitted: int = 0
    full_url: str = ""
    type_name: str = ""


class ValueRenderer:
    """Converts record values to `RenderedValue`s.

    `link_object` returns the URL of a referenced object, and `link_value` that of the page with a complete value.
    `summarize` returns a one-line summary of a referenced object. Paths start at the page's object or value.
    """

    def __init__(
        self,
        link_object: Callable[[Reference, Path], str],
        link_value: Callable[[Path], str],
        summarize: Callable[[Reference], str],
    ) -> None:
        self._link_object = link_object
        self.link_value = link_value
        self._summarize = summarize

    def render(self, value: Any, path: Path, depth: int = 0) -> RenderedValue:
        """Render the value at `path`."""
        value = to_python(value)
        match value:
            case Reference():
                return self._render_reference(value, path)
            case str():
                text = escape_text(value[:MAX_TEXT_CHARS])
                return self._mark_omitted(RenderedValue("text", text), len(value) - MAX_TEXT_CHARS, path)
            case bytes():
                text = repr(value[:_MAX_SHOWN_BYTES])
                return self._mark_omitted(RenderedValue("bytes", text), len(value) - _MAX_SHOWN_BYTES, path)
            case datetime() | clock():
                return RenderedValue("time", format_time(value), title="" if value.tzinfo else "no time zone")
            case date():
                return RenderedValue("time", value.isoformat())
            case Decimal() | UUID() | timedelta():
                return RenderedValue("number", str(value), type_name=type(value).__name__)
            case bool() | None | Global():
                return RenderedValue("plain", format_value(value))
        elements = get_elements(value)
        if elements is None:
            text = format_value(value, MAX_TEXT_CHARS)
            if "…" in text:
                return RenderedValue("plain", text, full_url=self.link_value(path))
            return RenderedValue("number", text)
        return self._render_group(value, elements, path, depth)

    def _mark_omitted(self, shown: RenderedValue, count: int, path: Path) -> RenderedValue:
        return replace(shown, omitted=count, full_url=self.link_value(path)) if count > 0 else shown

    def _render_reference(self, value: Reference, path: Path) -> RenderedValue:
        name = class_name(value.class_name) or "object"
        title = f"{value.class_name or 'an object'} 0x{int(value.oid, 16):x}"
        if value.database:
            return RenderedValue("plain", f"{name} in database {value.database}", title)
        weak = "weak reference to " if value.weak else ""
        return RenderedValue("object", weak + name, title, self._link_object(value, path), self._summarize(value))

    def _render_group(self, value: Any, elements: Sequence[Element], path: Path, depth: int) -> RenderedValue:
        line = format_value(value, _MAX_INLINE_CHARS)
        if "…" not in line and not _has_reference(elements):
            return RenderedValue("plain", line)
        if depth == MAX_DEPTH:
            return RenderedValue("plain", line, full_url=self.link_value(path))
        has_names = not isinstance(to_python(value), tuple | list) or isinstance(value, Pairs)
        shown = [
            (
                format_label(part) if has_names and not part.is_member else "",
                self.render(part.value, (*path, part), depth + 1),
            )
            for part in elements[:MAX_NESTED_ELEMENTS]
        ]
        group = RenderedValue("group", name_type(value), children=shown)
        return self._mark_omitted(group, len(elements) - len(shown), path)


def _has_reference(elements: Sequence[Element]) -> bool:
    """Return True if any of the elements is, or contains, a reference to a persistent object."""
    return find_path(elements, lambda value: isinstance(value, Reference)) is not None


def name_type(value: Any) -> str:
    value = to_python(value)
    if isinstance(value, Instance):
        return class_name(value.maker.path) if isinstance(value.maker, Global) else "?"
    return "dict" if isinstance(value, Pairs) else type(value).__name__


def format_label(part: Element) -> str:
    if part.is_member:
        return format_key(part.value)
    if not part.accessor:
        return str(part.key)  # such as "argument 1"
    is_name = part.accessor == "." and isinstance(part.key, str) and part.key.isidentifier()
    return str(part.key) if is_name else format_key(part.key)


@dataclass(frozen=True, slots=True)
class Timestamp:
    """The time of a transaction, formatted for display. `exact` is precise enough to identify the transaction."""

    tid: str
    text: str
    ago: str
    exact: str


def format_timestamp(tid: bytes) -> Timestamp:
    when = datetime.fromtimestamp(tid_to_seconds(tid), UTC)
    return Timestamp(
        tid.hex(), f"{when:%Y-%m-%d %H:%M:%S}", format_age(time.time() - tid_to_seconds(tid)), format_tid_time(tid)
    )


def format_age(seconds: float) -> str:
    if seconds < 0:
        return "in the future (clock skew)"
    for size, unit in _TIME_UNITS:
        if seconds >= size:
            count = int(seconds // size)
            return f"{count} {unit}{'s' if count > 1 else ''} ago"
    return "just now"
