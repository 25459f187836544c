"""Checks that a member's class stores what indexes depend on: the indexed attributes, and the index state."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from inspect import getattr_static
from types import MemberDescriptorType
from typing import Any

from persistent import Persistent
from raftstorage.client.collections.declared import AnyIndex, is_computed, is_same_entry
from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.objects.records.field_defaults import with_missing_fields
from raftstorage.client.objects.records.index_state import INDEXED, entries_of, state_of
from raftstorage.client.zodb import Broken


def is_slot(cls: type, name: str) -> bool:
    return isinstance(getattr(cls, name, None), MemberDescriptorType)


def require_stored(cls: type, name: str) -> None:
    """Raise ValueError if the class provides the attribute from somewhere other than `__dict__`."""
    kind = "computed" if is_computed(cls, name) or name.startswith("_p_") else is_slot(cls, name) and "a slot"
    if kind:
        raise ValueError(
            f"cannot query by {cls.__name__}.{name}: it is {kind}, and queries compare the stored attributes in "
            "__dict__. Filter by it in a loop instead"
        )


def require_stored_attributes(index_set: IndexSet, member: Any, indexes: Iterable[AnyIndex]) -> None:
    """Raise TypeError if the member provides an indexed attribute from outside its `__dict__`.

    Raises AttributeError if the member lacks a field of any index, and only a migration step can supply it.
    """
    names = (name for index in index_set.indexes.values() for name in index.attributes)
    with_missing_fields(type(member), names, state_of(member))
    if (problem := describe_unstored(member, indexes)) is not None:
        raise TypeError(
            f"cannot index a member of {index_set.collection!r}: {problem}. Store it as a plain attribute"
        )


def require_current_entries(index_set: IndexSet, member: Any, searched: set[str]) -> None:
    """Raise LookupError if an unchanged member lacks the values that the indexes on `searched` have recorded."""
    recorded = {} if isinstance(member, Broken) else entries_of(member).get(index_set.collection_id, {})
    for name, index in index_set.indexes.items():
        if name in recorded and index.is_ready and (name in searched or searched & {*index.attributes}):
            try:
                value = index.indexed_value(member.__dict__)
            except TypeError:  # this program lacks the class of the value
                continue
            if value != recorded[name] and not is_same_entry(index, recorded[name], value):
                raise LookupError(
                    f"the index {name} of {index_set.collection!r} does not match member 0x{member._p_oid.hex()}, "
                    "which was changed without the index or is converted as it loads. If you have changed a plain "
                    "list in place, set _p_changed = True on the object that holds it. Otherwise call rebuild()"
                )


def describe_unstored(member: Any, indexes: Iterable[AnyIndex]) -> str | None:
    """Describe the first indexed attribute whose value does not come from the member's `__dict__`, if any.

    A descriptor that keeps its value in `__dict__` under its own name, as validating descriptors do, is fine.
    """
    cls: type = type(member)
    for name in [name for index in indexes for name in index.attributes if is_intercepted(cls, name)]:
        stored = (state := state_of(member)).get(name)
        is_elsewhere = name not in state and (is_computed(cls, name) or is_slot(cls, name))
        if is_elsewhere or ((value := getattr(member, name, None)) is not stored and value != stored):
            return f"{cls.__name__}.{name} is a property, a slot or otherwise not in the object's __dict__"
    return None


@lru_cache(1000)
def is_intercepted(cls: type, name: str) -> bool:
    """Return whether reading the attribute may run a descriptor or `__getattr__`."""
    if issubclass(cls, Broken):
        return False
    try:
        return hasattr(type(getattr_static(cls, name)), "__get__")
    except AttributeError:
        return hasattr(cls, "__getattr__")


def require_index_state_stored(member: Any) -> None:
    """Raise TypeError if the class's pickling methods drop the index state, which is needed to detect changes."""
    cls: type = type(member)
    own = _custom_state_methods(cls)
    if not own:
        return
    attributes = state_of(member)
    is_marked = INDEXED in attributes
    attributes.setdefault(INDEXED, None)
    try:
        state = member.__getstate__()
        if type(state) is dict and INDEXED in state:
            if "__setstate__" not in own:
                return
            loaded: Any = cls.__new__(cls, *getattr(member, "__getnewargs__", tuple)())
            loaded.__setstate__(state)
            if INDEXED in loaded.__dict__:
                return
    finally:
        if not is_marked:
            del attributes[INDEXED]
    raise TypeError(
        f"{cls.__name__} cannot be in a collection: its {' or '.join(own)} omits attributes, including the "
        "index state"
    )


@lru_cache(1000)
def _custom_state_methods(cls: type) -> tuple[str, ...]:
    """Return the names of the pickling methods (`__getstate__`, `__setstate__`) that the class overrides."""
    return tuple(
        name for name in ("__getstate__", "__setstate__") if getattr(cls, name) is not getattr(Persistent, name)
    )
