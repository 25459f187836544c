"""Tracks the persistent objects in members' indexed attributes, and enforces foreign keys (`protects`)."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client.collections.declared import EACH, SCALAR_TYPES, TEXTS, AnyIndex, is_multivalued
from raftstorage.client.collections.errors import StillReferred
from raftstorage.client.collections.index_set import IndexedCollection, IndexSet
from raftstorage.client.collections.index_trees import Uniques, as_keys, leaf_of
from raftstorage.client.collections.sort_keys import OBJECT, references_in
from raftstorage.client.objects.error_context import format_object
from raftstorage.client.objects.indexes.audit import PastMemberships
from raftstorage.client.objects.records.index_state import (
    PART_OF,
    WANTED_BY,
    IndexEntries,
    get_index_state,
    load_entries,
    set_index_state,
)
from raftstorage.client.zodb import POSException


def track_references(
    collection: IndexedCollection[Any], value: Any, member: Any, name: str, index: AnyIndex
) -> None:
    """Register the persistent container and the referenced objects in the value of an indexed attribute."""
    is_container = index.kind in (EACH, TEXTS) and is_multivalued(value)
    if not is_container and type(value) is PersistentList and value._p_oid is None:
        raise TypeError(f'cannot index .{name}: it is a PersistentList. Declare it as each("{name}")')
    if is_container and isinstance(value, Persistent):
        _require_local(collection, name, value)
        _link_container(collection, value, member)
    if index.kind == TEXTS and (is_container or isinstance(value, tuple)):  # text can be nested at any depth
        for item in value:
            if type(item) not in SCALAR_TYPES:
                track_references(collection, item, member, name, index)
        return
    for item in value if is_container or (index.kind == EACH and isinstance(value, tuple)) else (value,):
        for referred in references_in(item) if type(item) not in SCALAR_TYPES else ():
            if index.protects and referred is not item:  # a removal looks only for keys that are one reference
                raise TypeError(f"cannot protect an object in a tuple in .{name}: make it an item of each()")
            _register_reference(collection, name, index, referred)


def _require_local(collection: IndexedCollection[Any], name: str, value: Any) -> None:
    if value._p_oid is not None and value._p_jar is not collection._p_jar:
        raise TypeError(f"cannot index .{name}: {value!r} belongs to another database or connection")


def _link_container(collection: IndexedCollection[Any], container: Any, member: Any) -> None:
    """Record `member` in a persistent list or mapping, so that changing the container reindexes the member."""
    member_id = int.from_bytes(member._p_oid)
    if container._p_oid is None:
        # If the container is a default created at load time, this also marks its member as changed.
        container._p_changed = True
        collection._p_jar.adopt(container, implicitly=False)
        set_index_state(container, PART_OF, {member_id: None})
        return
    members = get_index_state(container).get(PART_OF, ())
    if member_id not in members:
        container._p_changed = True
        if type(members) is not dict:  # use a dict for fast lookups: many members may share one list
            members = dict.fromkeys(members)
        members[member_id] = None
        set_index_state(container, PART_OF, members)


def _register_reference(collection: IndexedCollection[Any], name: str, index: AnyIndex, value: Any) -> None:
    """Give an object that an index refers to an id, by adding the object to the database.

    If the index protects the object, also record the protection on the object, and conflict with any
    concurrent transaction that removes the object.
    """
    if value._p_oid is None:
        collection._p_jar.add(value)
    _require_local(collection, name, value)
    if index.protects:
        if not hasattr(value, "__dict__"):
            raise TypeError(f"cannot protect the {type(value).__name__} in .{name}: it has no __dict__")
        protectors = get_index_state(value).get(WANTED_BY, [])
        if (protector := (int.from_bytes(collection._p_oid), name)) not in protectors:
            set_index_state(value, WANTED_BY, [*protectors, protector])
            value._p_changed = True
        collection._p_jar.readCurrent(value)


def require_unreferenced(index_set: IndexSet, member: Any, ignored: Container[int] = ()) -> None:
    """Raise StillReferred if a protecting index refers to `member`, unless the referrer's id is in `ignored`.

    A concurrent transaction that adds such a reference will conflict with this transaction.
    """
    try:
        member._p_activate()
    except POSException.POSKeyError:  # an undo has deleted the member
        return
    for collection, name in get_index_state(member).get(WANTED_BY, ()):
        other = index_set.jar.indexing.collection(collection)
        if other is None:
            continue
        protecting = other.index_set()
        tree = protecting.trees.get(name)
        if tree is None or not protecting.indexes[name].protects:
            index_set.jar.readCurrent(other)  # conflict if the foreign key is declared again
            continue
        ends = (OBJECT, member._p_oid), (OBJECT, member._p_oid, 1 << 64)
        referrers = tree.values(*ends) if isinstance(tree, Uniques) else (entry[-1] for entry in tree.keys(*ends))
        if any(referrer not in ignored for referrer in referrers):
            named = format_object(type(member), member._p_oid)
            raise StillReferred(f"cannot remove {named}: members of {other!r} refer to it through .{name}")
        for end in ends:
            index_set.jar.read_set.add_exclusive(leaf_of(tree, end))


def require_referents(
    index_set: IndexSet, oid: bytes, old: IndexEntries, new: IndexEntries, past: PastMemberships
) -> None:
    """Raise StillReferred if a member's restored reference is to an object that has left a collection since."""
    jar = index_set.jar
    for name, index in index_set.indexes.items():
        restored = {*as_keys(new.get(name, ()))} - {*as_keys(old.get(name, ()))} if index.protects else ()
        for referred in (value for kind, value in restored if kind == OBJECT):
            lost = past(oid, referred) - load_entries(jar, referred).keys()
            for collection in jar.indexing.find_collections(lost).values():
                raise StillReferred(
                    f"object 0x{referred.hex()} has since been removed from {collection!r}, and member "
                    f"0x{oid.hex()} of {index_set.collection!r} would refer to it through .{name}. Add the "
                    "object again first"
                )
