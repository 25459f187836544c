"""Compares searches and indexes with the members' class, where a mismatch would silently find nothing.

A search for a value whose type contradicts the attribute's annotation is rejected, unless the index does contain
values of that type.
"""

from __future__ import annotations

import builtins
import logging
import math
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
from raftstorage.client.collections.declared import EACH, REQUIRED, SORTED, TEXTS, default_of
from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.introspection import read_annotations
from raftstorage.client.collections.sort_keys import (
    BYTES,
    COMPOSITE,
    DATETIME,
    DURATION,
    ENUM,
    IDENTIFIER,
    NONE,
    NUMBER,
    OBJECT,
    TEXT,
    TIME,
    TUPLE,
)
from raftstorage.client.objects.records.field_defaults import default_factories, is_in_step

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
    kind = declared and next((kind for cls, kind in _KINDS.items() if issubclass(declared, cls)), None)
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
    cls = find_member_class(index_set)
    return None if cls is None else _annotated_type(cls, name)


def find_member_class(index_set: IndexSet) -> Any:
    classes = getattr(index_set.jar.db(), "classes", None)  # ZODB's database has none
    return classes and classes.find(*index_set.member_class.rsplit(".", 1))


def find_new_defaults(index_set: IndexSet, cls: Any, *, are_missed: bool = True) -> dict[str, str]:
    """Return the indexed attributes that members may lack, and whose class default is not the index's default.

    The keys are those of `_stored_defaults`. With `are_missed`, a subclass's default is omitted if the index
    proves that no member lacks it, and a field with a factory is included only if an index may lack its value.
    """
    found, classes, stored = {}, [cls] if cls else [], index_set.collection._stored_defaults
    for each in classes:  # the list grows
        classes += type.__subclasses__(each)
        for label, index in index_set.indexes.items():
            for name, old in zip(index.attributes, index.defaults, strict=True):
                if name in default_factories(each) and name not in stored and not hasattr(each, name):
                    if not are_missed or _may_lack_field(index_set, label, name, each):
                        found[name] = name
                    continue
                if not hasattr(each, name) or name in stored or (default := default_of(each, name)) == old:
                    continue
                is_inherited = hasattr(cls, name) and default_of(cls, name) is default
                key = name if is_inherited else f"{each.__qualname__}.{name}"
                if key in stored or (index.kind in (EACH, TEXTS) and not default):
                    continue
                is_provable = are_missed and key != name == label and index.kind == SORTED and index.is_ready
                if not is_provable or _has_default_entry(index_set, name):
                    found[key] = name
    return found


def _may_lack_field(index_set: IndexSet, label: str, name: str, cls: Any) -> bool:
    """Return whether an index may have recorded None for a field that members get from its factory."""
    index = index_set.indexes[label]
    if index.kind in (EACH, TEXTS):  # Such an index has no entry for None, or for an empty value.
        return not _has_empty_default(cls, name)
    # For a later attribute, only reading the whole index could show None.
    return index.kind != REQUIRED and (name != index.attributes[0] or _has_default_entry(index_set, label))


@lru_cache(1000)
def _has_empty_default(cls: Any, name: str) -> bool:
    try:
        return not default_factories(cls)[name]()
    except Exception:  # the factory may need a context, such as a request
        return False


def _has_default_entry(index_set: IndexSet, name: str) -> bool:
    """Return whether an index has an entry with the key of the members that lack its first attribute."""
    if len((index := index_set.indexes[name]).attributes) > 1:
        return bool(index_set.trees[name].keys((COMPOSITE, (NONE,)), (COMPOSITE, ((*NONE, math.inf),))))
    lacking = index.indexed_value({})
    return bool(index_set.trees[name].keys(lacking, (*lacking, math.inf)))


def without_outdated_indexes(index_set: IndexSet) -> IndexSet:
    """Return the set with the indexes on new class defaults marked as not ready, so that queries scan."""
    if not (found := find_new_defaults(index_set, find_member_class(index_set))):
        return index_set
    names = {*found.values()}
    if not is_in_step():  # the step may be the one that calls rebuild()
        _warn_once(
            f"queries of {index_set.collection!r} scan for {min(names)}, which has a new default: call rebuild()"
        )
    outdated = {name: each for name, each in index_set.indexes.items() if names & {*each.attributes}}
    return index_set._replace(
        indexes={**index_set.indexes, **{name: each._replace(is_ready=False) for name, each in outdated.items()}}
    )


_warn_once = lru_cache(1000)(logging.getLogger(__name__).warning)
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
