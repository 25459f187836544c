"""Rejects searches for a value whose type contradicts the attribute's annotation.

Such a search would silently find nothing. It is allowed if the index does contain values of that type.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Callable, Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin
from uuid import UUID

from persistent import Persistent

from .index_set import IndexSet
from .introspection import read_annotations
from .sort_keys import (
    BYTES,
    DATETIME,
    DURATION,
    ENUM,
    IDENTIFIER,
    NUMBER,
    OBJECT,
    TEXT,
    TIME,
    TUPLE,
)

#: The kind of key for each type, in the order in which `sort_key` tests the types.
_KINDS: dict[type, int] = {
    str: TEXT, int: NUMBER, float: NUMBER, Decimal: NUMBER, date: DATETIME, Persistent: OBJECT, bytes: BYTES,
    time: TIME, timedelta: DURATION, UUID: IDENTIFIER, Enum: ENUM, tuple: TUPLE,
}  # fmt: skip
_KIND_NAMES = {
    TEXT: "string", NUMBER: "number", DATETIME: "date", OBJECT: "persistent object", BYTES: "bytes", TIME: "time",
    DURATION: "timedelta", IDENTIFIER: "UUID", ENUM: "Enum member", TUPLE: "tuple",
}  # fmt: skip


def require_searchable_type(index_set: IndexSet, name: str, kinds: Iterable[int]) -> None:
    """Raise TypeError if none of `kinds` matches the attribute's annotation or occurs in its index."""
    declared = declared_type(index_set, name)
    kind = next((kind for cls, kind in _KINDS.items() if declared and issubclass(declared, cls)), None)
    searched_kinds = set(kinds)
    if kind is None or not searched_kinds or kind in searched_kinds or not searched_kinds <= _KIND_NAMES.keys():
        return
    if not _may_hold(index_set, name, searched_kinds):
        given = " or ".join(_KIND_NAMES[each] for each in sorted(searched_kinds))
        raise TypeError(
            f"cannot search .{name} for a value of type {given}: the attribute is declared as "
            f"{declared.__name__}, so nothing would match"
        )


def require_same_database(jar: Any, name: str, objects: Iterable[Any]) -> None:
    """Raise TypeError for an object of a linked database, whose oid would match an unrelated index entry."""
    for obj in objects:
        if obj._p_jar not in (None, jar):
            ours, theirs = jar.db(), obj._p_jar.db()
            if theirs is not ours and theirs in ours.databases.values():
                raise TypeError(
                    f"cannot search .{name} for an object of the database {theirs.database_name!r}: its index "
                    f"holds only objects of {ours.database_name!r}. Look the object up in that database"
                )


def _may_hold(index_set: IndexSet, name: str, kinds: set[int]) -> bool:
    """Return False if an index shows that no member has a value of these kinds in the attribute."""
    if index_set.indexes[name].is_ready:
        return any(True for kind in kinds for _ in index_set.trees[name].keys((kind,), (kind + 1,)))
    for index, tree in index_set.collection.index_set().composites():
        if name in index.attributes:
            position = index.attributes.index(name)
            return any(entry[1][position][0] in kinds for entry in tree)
    return True


def declared_type(index_set: IndexSet, name: str) -> Any:
    """Return the class that the members' class annotates an attribute with, or None if it is unknown."""
    db = getattr(index_set.jar, "db", None)
    classes = None if db is None else getattr(db(), "classes", None)
    if classes is None:  # the collection is open in a ZODB connection
        return None
    return _annotated_type(classes.find(*index_set.member_class.rsplit(".", 1)), name)


_origin: Callable[[Any], Any] = get_origin


@lru_cache(1000)
def _annotated_type(cls: Any, name: str) -> Any:
    """Return an attribute's annotated class, ignoring `| None`. Returns None if unknown or another union."""
    for each in cls.__mro__:
        found = read_annotations(each).get(name)
        if found is None:
            continue
        if isinstance(found, str):
            names = [part.strip() for part in found.split("|") if part.strip() != "None"]
            module = vars(sys.modules.get(each.__module__, builtins))
            found = module.get(names[0], getattr(builtins, names[0], None)) if len(names) == 1 else None
        elif _origin(found) in (Union, UnionType):
            several = [part for part in get_args(found) if part is not NoneType]
            found = several[0] if len(several) == 1 else None
        return found if isinstance(found, type) else None
    return None
