"""Building and parsing of the browser's URLs.

A URL encodes a `Location`: an object or a value inside it, the breadcrumb trail that led there, and a point in
time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from flask import request, url_for
from raftstorage.client.cluster.calls.times import resolve_point
from raftstorage.proto.tids import Z64

#: The maximum number of breadcrumbs in a URL, and of characters in each step.
_MAX_CRUMBS, _MAX_STEP_CHARS = 12, 80
#: A key in a URL.
TOKEN_PATTERN = r"-?\d{1,19}|k[0-9a-f]{16}[A-Z2-7]*"  # noqa: S105
_CRUMB = re.compile(rf"([0-9a-f]{{1,16}})((?:\.(?:{TOKEN_PATTERN}))*)(?:~({TOKEN_PATTERN}))? (.*)", re.DOTALL)

#: The path to a nested value: a key's token for each level, starting from the object's state. See `keys.py`.
ElementPath = tuple[str, ...]

#: The number of revisions, objects or references on one page.
PAGE_SIZE = 20
#: The number of collection members or transactions on one page.
LIST_PAGE_SIZE = 50
_SHOWN_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d)(?: UTC)?")
_HEX = re.compile(r"[0-9a-f]{1,16}", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Crumb:
    """One breadcrumb. `step` is the Python syntax that leads here from the previous breadcrumb.

    If the previous breadcrumb is a BTree, `key` is the token of the item that refers to this object.
    """

    oid: bytes
    element_path: ElementPath
    step: str
    key: str = ""

    def __str__(self) -> str:
        tokens = "".join(f".{token}" for token in self.element_path)
        key = f"~{self.key}" if self.key else ""
        return f"{int.from_bytes(self.oid):x}{tokens}{key} {self.step}"

    @property
    def name(self) -> str:
        return f"0x{int.from_bytes(self.oid):x}"


def truncate_step(step: str) -> str:
    text = step.encode(errors="backslashreplace").decode()
    return text if len(text) <= _MAX_STEP_CHARS else f"{text[: _MAX_STEP_CHARS - 1]}…"


def _parse_crumb(text: str) -> Crumb | None:
    found = _CRUMB.fullmatch(text)
    if found is None:
        return None
    inside = tuple(found[2].split(".")[1:])
    return Crumb(int(found[1], 16).to_bytes(8), inside, found[4][:_MAX_STEP_CHARS], found[3] or "")


@dataclass(frozen=True, slots=True)
class Location:
    """The object or nested value that a page shows.

    `crumbs` is the trail from the root (or another object) to this location, including both ends. `at` is the tid
    of a historical snapshot, or None for the current state.
    """

    crumbs: Sequence[Crumb]
    at: bytes | None = None

    @property
    def oid(self) -> bytes:
        return self.crumbs[-1].oid

    @property
    def element_path(self) -> ElementPath:
        return self.crumbs[-1].element_path

    @property
    def is_opened_by_oid(self) -> bool:
        """Whether no step from another object has led to this location's object, which is not the root either."""
        first = self.crumbs[0]
        return first.oid == self.oid and not first.step

    def descend(self, oid: bytes, inside: ElementPath, step: str, key: str = "") -> Location:
        """Return the location one step further. If it is already on the trail, the trail is cut back to it."""
        for number, crumb in enumerate(self.crumbs):
            if (crumb.oid, crumb.element_path) == (oid, inside):
                return replace(self, crumbs=self.crumbs[: number + 1])
        way = [*self.crumbs, Crumb(oid, inside, truncate_step(step), key)]
        return replace(self, crumbs=way[-_MAX_CRUMBS:])

    def at_tid(self, at: bytes | None) -> Location:
        return replace(self, at=at)

    def as_expression(self) -> str:
        """Return the trail as a Python expression, such as `root['books'][3]`."""
        first, *rest = self.crumbs
        return (first.step or first.name) + "".join(crumb.step or f" {crumb.name}" for crumb in rest)

    def containing_object(self) -> Location:
        """Return the location of the persistent object that contains this value."""
        return self if not self.element_path else object_location(self.oid, self.crumbs, self.at)


def object_location(oid: bytes, way: Sequence[Crumb] = (), at: bytes | None = None) -> Location:
    """Return the location of an object. If the trail `way` passes through the object, it is kept up to there."""
    for number, crumb in enumerate(way):
        if (crumb.oid, crumb.element_path) == (oid, ()):
            return Location(way[: number + 1], at)
    return Location([Crumb(oid, (), "root" if oid == Z64 else "")], at)


def requested_location(oid: str, storage: object) -> Location:
    """Return the location that the current request names. Raises ValueError if the oid or time is invalid."""
    if not _HEX.fullmatch(oid):
        raise ValueError(f"invalid oid: {oid[:100]!r}")
    time = request.args.get("at", "").strip()
    target, at = int(oid, 16).to_bytes(8), resolve_point(storage, time) if time else None
    crumbs = map(_parse_crumb, request.args.getlist("way")[:_MAX_CRUMBS])
    way = [crumb for crumb in crumbs if crumb is not None]  # invalid breadcrumbs are ignored
    return Location(way, at) if way and way[-1].oid == target else object_location(target, (), at)


def resolve_until(storage: object, text: str) -> bytes:
    """Return the tid for a typed tid or time. A time as pages show it includes its whole second."""
    shown = _SHOWN_TIME.fullmatch(text)
    return resolve_point(storage, f"{shown[1]}.999999999" if shown else text)


def requested_offset(parameter: str = "first") -> int:
    """Return the index of the first entry that the current request asks for."""
    words = request.args.get(parameter, "")
    return int(words) if words.isdecimal() and len(words) < 10 else 0


def location_url(location: Location, view: str = "object", **query: Any) -> str:
    at = location.at.hex() if location.at else None
    return url_for(
        view, oid=f"{int.from_bytes(location.oid):x}", way=list(map(str, location.crumbs)), at=at, **query
    )


def pagination_urls(count: int, view: str, **values: Any) -> dict[str, str]:
    """Return the URLs of the previous and next pages. `count` is the number of entries from this page onwards."""
    first = requested_offset()
    return {
        "newer": url_for(view, first=max(0, first - PAGE_SIZE), **values) if first else "",
        "older": url_for(view, first=first + PAGE_SIZE, **values) if count > PAGE_SIZE else "",
    }
