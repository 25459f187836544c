"""Pages of query results, and the cursors that lead from one page to another.

A cursor is a checksum followed by JSON, in URL-safe Base64. The JSON has a direction, the index keys of the sort
attributes, and a member id. The checksum also covers the collection and the sort order. It detects mistakes, and
is not a signature: decoding accepts only well-formed keys, so a crafted cursor can do no more than choose a
position among the results of the query.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import time, timedelta
from decimal import Decimal
from itertools import islice
from typing import Any, Generic, TypeVar

from raftstorage.client.collections.declared import is_nocase
from raftstorage.client.collections.errors import InvalidCursor
from raftstorage.client.collections.query.ordering import Order, Position, SortField
from raftstorage.client.collections.query.planner import Plan, QueryContext
from raftstorage.client.collections.sort_keys import (
    BYTES,
    DATETIME,
    DURATION,
    ENUM,
    IDENTIFIER,
    NAN,
    NONE,
    NUMBER,
    OBJECT,
    TEXT,
    TIME,
    TUPLE,
    Key,
)

Member = TypeVar("Member")

#: Longer cursors are refused without being decoded. Web servers accept much less than this in a URL.
MAX_CURSOR_CHARACTERS = 65_536
#: Maximum nesting of tuples in a cursor's keys.
MAX_KEY_DEPTH = 20
_MAX_MEMBER_ID = 2**63 - 2
_CHECKSUM_BYTES = 4
_MICROSECOND = timedelta(microseconds=1)


@dataclass(frozen=True)
class Page(Generic[Member]):
    """One page of the results of a query, returned by `Query.page`. Iterating over it yields its items.

    Attributes:
        items: The members on this page.
        next: The cursor of the next page, or None on the last page.
        previous: The cursor of the previous page, or None on the first page.
    """

    items: list[Member]
    next: str | None
    previous: str | None

    def __iter__(self) -> Iterator[Member]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)


def read_page(
    scope: QueryContext, plan: Plan, by: Sequence[SortField], *, reverse: bool, size: int, cursor: str | None
) -> Page[Any]:
    """Implement `Query.page`."""
    if type(size) is not int or not 0 < size < _MAX_MEMBER_ID:
        raise ValueError(f"the size of a page must be a positive integer, not {size!r}")
    fields = [(*each, is_nocase(scope.indexes.get(each.name), each.name)) for each in by]
    context = scope.collection._p_oid + ascii(fields or reverse).encode()
    is_backward, start = (False, None) if cursor in (None, "") else _decode(cursor, context, len(by))
    if is_backward:
        by, reverse = [SortField(name, not descending) for name, descending in by], not reverse
    order = Order(scope, plan(scope), by, reverse=reverse, limit=size + 1)
    if start is not None:
        order.start_after(start)
    oids = [number.to_bytes(8) for number in islice(order.member_ids(), size + 1)]
    scope.prefetch(oids[:size])
    items = [scope.load(oid) for oid in oids[:size]]
    scope.verify_hits(oids[:size])

    onward = _encode(is_backward, order.position_of(items[-1]), context) if len(oids) > size else None
    back = None
    if start is not None:
        # The way back from an empty page must include the member at `start`, so it begins one id further on.
        beyond = (*start[:-1], min(max(start[-1] + (-1 if order.is_descending else 1), 0), _MAX_MEMBER_ID))
        back = _encode(not is_backward, order.position_of(items[0]) if items else beyond, context)
    return Page(items[::-1], back, onward) if is_backward else Page(items, onward, back)


def _encode(is_backward: bool, position: Position, context: bytes) -> str:
    fields = [int(is_backward), position[-1], *map(_key_to_json, position[:-1])]
    body = json.dumps(fields, separators=(",", ":")).encode()
    cursor = _to_base64(_checksum(context, body) + body)
    if len(cursor) > MAX_CURSOR_CHARACTERS:
        raise ValueError(
            f"cannot create a cursor: the sort values of member 0x{position[-1]:016x} need more than "
            f"{MAX_CURSOR_CHARACTERS:,} characters. Sort by shorter attributes"
        )
    return cursor


def _decode(cursor: object, context: bytes, key_count: int) -> tuple[bool, Position]:
    """Return the direction and the position in a cursor, or raise InvalidCursor."""
    if isinstance(cursor, str) and len(cursor) <= MAX_CURSOR_CHARACTERS and re.fullmatch(r"[\w-]+", cursor):
        try:
            data = base64.urlsafe_b64decode(cursor + "==")
            checksum, body = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
            is_intact = checksum == _checksum(context, body) and _to_base64(data) == cursor
            match json.loads(body) if is_intact else None:
                case [0 | 1 as direction, int(member_id), *keys] if (
                    0 <= member_id <= _MAX_MEMBER_ID and len(keys) == key_count
                ):
                    return bool(direction), (*(_key_from_json(key, MAX_KEY_DEPTH) for key in keys), member_id)
        except (ValueError, ArithmeticError, RecursionError):
            pass
    raise InvalidCursor(
        "invalid cursor: it was altered, or belongs to another collection or sort order. Pass the `next` or "
        "`previous` of a page of the same query, or None for the first page"
    )


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _checksum(context: bytes, body: bytes) -> bytes:
    return zlib.crc32(context + body).to_bytes(_CHECKSUM_BYTES)


def _key_to_json(key: Key) -> list[Any]:
    kind, value = key
    if kind == TUPLE:
        value = list(map(_key_to_json, value))
    elif kind == ENUM:
        value = _key_to_json(value)
    elif kind == DURATION:
        value //= _MICROSECOND
    elif isinstance(value, bytes):
        value = value.hex()
    elif isinstance(value, Decimal | time):
        value = str(value)
    return [kind, value]


def _key_from_json(data: Any, depth: int) -> Key:
    """Return a key that can be compared with every stored key, or raise ValueError."""
    match data if depth else None:
        case [int(kind), 0] if (kind, 0) in (NONE, NAN):
            return kind, 0
        case [int(kind), int(number)] if kind in (NUMBER, DATETIME, DURATION):
            return kind, number * _MICROSECOND if kind == DURATION else number
        case [int(kind), float(real)] if kind == NUMBER and real == real:
            return kind, real
        case [int(kind), str(text)] if kind == TEXT:
            return kind, text
        case [int(kind), str(text)] if kind == NUMBER and not Decimal(text).is_nan():
            return kind, Decimal(text)
        case [int(kind), str(text)] if kind in (BYTES, IDENTIFIER, OBJECT):
            return kind, bytes.fromhex(text)
        case [int(kind), str(text)] if kind == TIME:
            return kind, time.fromisoformat(text).replace(tzinfo=None)
        case [int(kind), list(items)] if kind == TUPLE:
            return kind, tuple(_key_from_json(item, depth - 1) for item in items)
        case [int(kind), inner] if kind == ENUM:
            return kind, _key_from_json(inner, depth - 1)
    raise ValueError("not an index key")
