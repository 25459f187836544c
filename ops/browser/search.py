"""Search of collections through their indexes, and parsing of the conditions and BTree keys that users type.

No application class is imported.
"""

from __future__ import annotations

import ast
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import reduce
from operator import or_
from typing import Any
from uuid import UUID

from raftstorage.client import open as open_database
from raftstorage.client.collections import at_least, at_most, between, starts_with
from raftstorage.client.collections.declared import TEXTS
from raftstorage.client.zodb import POSException
from raftstorage.ops.browser.source import Source
from raftstorage.ops.browser.values import format_key, parse_decimal, to_python
from raftstorage.ops.inspection.allowed_classes import COLLECTION_CLASSES
from raftstorage.proto.tids import parse_oid

#: Matches the repr, in a query explanation, of an object whose class could not be imported.
_BROKEN_OBJECT_PATTERN = re.compile(r"<persistent broken (\S+) instance b['\"].*?['\"]>")

#: Matches an Enum member as the browser displays it, `Status('paid')`, or as code names it, `Status.PAID`.
_ENUM_PATTERN = re.compile(r"[A-Za-z_][\w.]*(?:\((?P<value>.+)\)|\.(?P<name>[A-Z][A-Z0-9_]*))")

#: A search for the label of a referenced object reads every member, up to this many.
MAX_LABEL_SEARCH_MEMBERS = 10_000
#: This many members are read to find out whether an attribute holds references.
_LABEL_SAMPLE_MEMBERS = 50
#: The signature of `Snapshot.referenced_labels`.
ReadLabels = Callable[[Sequence[bytes], str], dict[bytes, str]]

#: The types of keys whose order is known.
SCALARS = (type(None), bool, int, float, str, bytes, date, time, timedelta, Decimal, UUID)


@dataclass(frozen=True, slots=True)
class SearchRequest:
    """A search of a collection.

    Attributes:
        conditions: The condition for each attribute, as the user typed it.
        words: The words for a full-text search.
        order_by: The attribute to sort by. A leading "-" reverses the order.
        offset: The index of the first member to return.
        limit: The maximum number of members to return.
    """

    conditions: dict[str, str]
    words: str = ""
    order_by: str = ""
    offset: int = 0
    limit: int = 50


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search.

    `oids` identifies the matching members on this page. `explanation` describes the query plan. `error` says why
    the search failed, if it did.
    """

    names: Sequence[str]
    has_texts: bool
    of: str
    key: str | None
    oids: Sequence[bytes] = ()
    count: int = 0
    explanation: str = ""
    error: str = ""


class CollectionSearcher:
    """Runs searches on collections. Thread-safe."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._lock = threading.Lock()
        self._db: Any = None

    def find(self, oid: bytes, at: bytes, request: SearchRequest, read_labels: ReadLabels) -> SearchResult:
        """Search the collection `oid` as of transaction `at`."""
        with self._lock:
            if self._db is None:
                self._db = open_database(self._source.storage, allowed=COLLECTION_CLASSES)
        with self._db.at(at) as connection:
            collection = connection.get(oid)
            try:
                kinds = {name: index.kind for name, index in collection.index_set().by_attribute().indexes.items()}
                key = collection.key_attributes[0] if len(collection.key_attributes) == 1 else None
                found: dict[str, Any] = {"of": collection._of, "key": key}
            except AttributeError:
                raise ValueError(
                    "this object has the class Collection, but its state is not a valid collection"
                ) from None
            found["names"] = [name for name, kind in kinds.items() if kind != TEXTS]
            found["has_texts"] = TEXTS in kinds.values()
            try:
                query = collection.find()
                for name, typed_text in request.conditions.items():
                    meant = [collection.find(**{name: each}) for each in _parse_conditions(typed_text, connection)]
                    if not any(meant):
                        labelled = _find_labelled(collection, name, typed_text.strip(), read_labels)
                        meant += [collection.find(**{name: connection.get(each)}) for each in labelled]
                    query &= reduce(or_, [each for each in meant if each] or meant[:1])
                if request.words:
                    query = query.search(request.words)
                if request.order_by or not request.words:
                    query = query.order_by(*[request.order_by] if request.order_by else [])
                return SearchResult(
                    **found,
                    oids=query[request.offset : request.offset + request.limit].ids(),
                    count=query.count(),
                    explanation=_BROKEN_OBJECT_PATTERN.sub(r"that \1", query.explain()),
                )
            except (TypeError, ValueError, AttributeError) as error:
                return SearchResult(**found, error=str(error))


def _find_labelled(collection: Any, attribute: str, label: str, read_labels: ReadLabels) -> list[bytes]:
    """Return the oids of the objects that members refer to in `attribute`, and that the table shows as `label`.

    An index stores only oids, so the members have to be read. Raises ValueError if there are too many members.
    """
    members = collection.find()
    if label.startswith("0x") or not read_labels(members[:_LABEL_SAMPLE_MEMBERS].ids(), attribute):
        return []
    if members.count() > MAX_LABEL_SEARCH_MEMBERS:
        raise ValueError(
            f"cannot search {attribute} by name in more than {MAX_LABEL_SEARCH_MEMBERS:,} members. Enter the id "
            "of the referenced object instead, such as 0x1f, which is shown on that object's page"
        )
    return [oid for oid, text in read_labels(members.ids(), attribute).items() if text == label]


# ---- parsing user input ------------------------------------------------------------------------------------


def _parse_conditions(typed_text: str, connection: Any) -> list[Any]:
    """Return every possible interpretation of a condition such as `1990`, `1990..1999`, `..5` or `Ada*`.

    Raises ValueError for a range without bounds.
    """
    low, is_range, high = typed_text.strip().partition("..")
    if not is_range:
        if typed_text.endswith("*"):
            return [starts_with(low[:-1])]
        spans = _drop_duplicates(_parse_ranges(low, connection).values())
        return [first if first is last else between(first, last) for first, last in spans] + _parse_enums(low)
    lows, highs = (_parse_ranges(each.strip(), connection) if each.strip() else {} for each in (low, high))
    kinds = [kind for kind in lows or highs if kind not in _UNORDERED]
    if lows and highs:
        bounds = _drop_duplicates((lows[kind][0], highs[kind][1]) for kind in kinds if kind in highs)
        return [between(first, last) for first, last in bounds]
    limits = _drop_duplicates(lows[kind][0] if lows else highs[kind][1] for kind in kinds)
    found = [at_least(limit) if lows else at_most(limit) for limit in limits]
    if not found:
        raise ValueError(f"{typed_text!r} is not a valid range")
    return found


def _drop_duplicates(values: Iterable[Any]) -> list[Any]:
    """Return the distinct values in order. The values need not be hashable."""
    found: list[Any] = []
    for value in values:
        if value not in found:
            found.append(value)
    return found


def _parse_enums(typed_text: str) -> list[Any]:
    """Return search values for the Enum members that `paid`, `PAID`, `Status.PAID` or `Status('paid')` can mean.

    An index stores only a member's value, and the class is not imported. A name therefore matches only if the
    value is that name, in upper or lower case.
    """
    match = _ENUM_PATTERN.fullmatch(typed_text)
    text = typed_text if match is None else match["name"] or _unquote(match["value"])
    values: list[Any] = _drop_duplicates([text, text.lower()] if text.isupper() else [text])
    with suppress(ValueError):
        values.append(int(text))
    make_enum: Any = Enum
    members = [make_enum("Enum", {"member": value}).member for value in values]
    # A StrEnum or IntEnum member is indexed as its plain value.
    return members if match is None else members + values


#: Kinds of values that have no ordering, and so cannot bound a range.
_UNORDERED = frozenset({"constant", "object"})
_CONSTANTS = {"None": None, "True": True, "False": False}


def _parse_ranges(typed_text: str, connection: Any) -> dict[str, tuple[Any, Any]]:
    """Return the first and last value that the input can mean, for each kind of value.

    For example, "1990" is a string, a number, and all the days of that year.
    """
    found: dict[str, tuple[Any, Any]] = {"text": (typed_text, typed_text)}
    if (unquoted := _unquote(typed_text)) != typed_text:
        found["quoted text"] = unquoted, unquoted
    digits = typed_text.replace(",", "").replace("_", "")
    with suppress(ValueError):
        found["number"] = (float(digits),) * 2
        found["number"] = (int(digits),) * 2  # a float would round a large integer
    with suppress(ValueError, ArithmeticError):  # Decimal("19.99") is not equal to the float 19.99
        exact = parse_decimal(typed_text.replace(",", ""))
        if exact.is_finite():
            found["decimal"] = exact, exact
    if (days := _parse_date_range(typed_text)) is not None:
        found["time"] = days
    with suppress(ValueError):
        found["id"] = (UUID(typed_text),) * 2
    if typed_text in _CONSTANTS:
        found["constant"] = (_CONSTANTS[typed_text],) * 2
    if typed_text.startswith("0x"):
        with suppress(ValueError, POSException.POSKeyError):
            found["object"] = (connection.get(parse_oid(typed_text)),) * 2
    return found


def _parse_date_range(typed_text: str) -> tuple[date, date] | None:
    """Return the start and end of a year, month, day or timestamp. Returns None for any other input."""
    known = re.fullmatch(r"(\d{4})(?:-(\d\d))?", typed_text)
    with suppress(ValueError):
        if known is None:
            when = datetime.fromisoformat(typed_text)
            return (when.date(), when.date()) if len(typed_text) <= len("2026-12-22") else (when, when)
        year, month = int(known[1]), int(known[2] or 1)
        following = date(year, month, 28) + timedelta(days=4) if known[2] else date(year + 1, 1, 1)
        return date(year, month, 1), following - timedelta(days=following.day)
    return None


def parse_keys(typed_text: str, example: Any) -> list[Any]:
    """Return the keys that user input can mean in a tree with the key `example`, the most likely key first.

    `example` is None if no key shows the type, as in an empty tree. Raises ValueError if no key is possible.
    """
    keys: list[Any] = []
    types = (str, bytes, int, float) if example is None else (type(example),)
    with suppress(ValueError, SyntaxError, MemoryError, RecursionError, TypeError):
        literal = ast.literal_eval(typed_text.strip())  # the form that a page shows
        if literal is None or type(literal) in types:
            keys.append(literal)
    if example is None:
        return keys or [typed_text]
    if isinstance(example, str):
        return [*keys, typed_text] if keys != [None] else [typed_text, None]
    with suppress(ValueError, ArithmeticError):
        keys.append(parse_key(typed_text, example))
    if not keys:
        raise ValueError(f"there is no such key: the keys here have the form {format_key(example)}")
    return keys


def parse_key(typed_text: str, example: Any) -> Any:
    """Parse user input as a key of the same type as `example`. Raises ValueError if that is not possible."""
    example = to_python(example)
    if isinstance(example, str):
        return typed_text
    typed_text = re.sub(r"^\w+\('(.*)'\)$", r"\1", typed_text.strip())  # a page shows Decimal('1.5')
    match example:
        case int():
            return int(typed_text.replace(",", ""), 16 if typed_text.startswith("0x") else 10)
        case float():
            return float(typed_text)
        case bytes():
            return bytes.fromhex(typed_text[2:]) if typed_text.startswith("0x") else typed_text.encode()
        case datetime():
            when = datetime.fromisoformat(typed_text)
            return when.replace(tzinfo=example.tzinfo) if when.tzinfo is None else when
        case date():
            return date.fromisoformat(typed_text)
        case Decimal():
            return parse_decimal(typed_text)
        case UUID():
            return UUID(typed_text)
        case tuple() if example:
            given = [each.strip() for each in typed_text.strip("()").split(",")]
            return tuple(parse_key(_unquote(each), its) for each, its in zip(given, example, strict=False) if each)
    raise ValueError("cannot jump to a key of this type")


def _unquote(word: str) -> str:
    return word[1:-1] if len(word) > 1 and word[0] == word[-1] and word[0] in "'\"" else word


def is_key_less(one: Any, other: Any) -> bool:
    """Return True if the BTree key `one` sorts before `other`.

    One of the two keys was typed by the user, and is therefore small. Raises ValueError if the keys cannot be
    compared.
    """
    one, other = to_python(one), to_python(other)
    if isinstance(one, tuple) and isinstance(other, tuple):
        for mine, its in zip(one, other, strict=False):
            if is_key_less(mine, its):
                return True
            if is_key_less(its, mine):
                return False
        return len(one) < len(other)
    if one is None or other is None:  # None sorts first in a BTree
        return one is None and other is not None
    if not isinstance(one, SCALARS) or not isinstance(other, SCALARS):
        raise ValueError("cannot jump to a key: the browser does not know how this tree's keys are ordered")
    try:
        return bool(one < other)  # type: ignore[operator]
    except (TypeError, ArithmeticError):
        raise ValueError(f"cannot jump to a key: not all keys are of type {type(other).__name__}") from None
