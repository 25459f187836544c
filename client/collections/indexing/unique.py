"""Enforces a collection's key and its unique constraints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftstorage.client.collections.declared import SCALAR_TYPES
from raftstorage.client.collections.errors import NotUnique
from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.sort_keys import NONE, has_none, references_in
from raftstorage.client.objects.records.index_state import IndexEntries


def check_unique(index_set: IndexSet, changed: Sequence[tuple[int | None, IndexEntries | None]]) -> None:
    """Raise NotUnique if a change would duplicate a value in a unique index.

    `changed` holds pairs of a member id (None for a new member) and the member's new indexed values (None for
    a removal).
    """
    member_ids = {number for number, _ in changed}
    for name, index in index_set.indexes.items():
        if not index.is_unique:
            continue
        seen = set()
        for _, after in changed:
            if after is None or has_none(key := after.get(name, NONE)):
                continue
            holder = index_set.trees[name].get(key)
            if key in seen or (holder is not None and holder not in member_ids):
                raise NotUnique(f"{index_set.collection!r} already has a member with {index.describe(key)}")
            seen.add(key)


def claimed_keys(
    index_set: IndexSet, member: Any, before: IndexEntries | None, after: IndexEntries | None
) -> tuple[int, IndexEntries | None]:
    """Return the pair that `check_unique` needs for a change, without duplicates that predate their constraint."""
    member_id = int.from_bytes(member._p_oid)
    for name, index in index_set.indexes.items():
        if index.is_ready or not index.is_unique or not before or not after or name not in after:
            continue
        if before.get(name) == after[name] and index_set.trees[name].get(after[name]) != member_id:
            after = {**after, name: NONE}
    return member_id, after


def require_unused(index_set: IndexSet, member_id: int | None, keys: IndexEntries) -> None:
    """Raise NotUnique if another member has one of these unique keys, counting pending changes."""
    try:
        check_unique(index_set, [(member_id, keys)])
    except NotUnique:
        indexing = index_set.jar.indexing
        changed = indexing.changed_members(index_set.collection_id)
        holders = [index_set.trees[name].get(keys[name]) for name in keys if index_set.indexes[name].is_unique]
        if not (changed_holders := [holder for holder in holders if holder in changed]):
            raise
        try:
            indexing.record_members(index_set.collection_id, changed_holders)
            indexing.apply()
        # The members just reindexed may have taken values from other members that changed in this transaction,
        # so retry with all changed members.
        except NotUnique:
            indexing.record_members(index_set.collection_id, changed)
            indexing.apply()
        check_unique(index_set, [(member_id, keys)])


def unique_keys_of_new_member(index_set: IndexSet, member: Any) -> IndexEntries:
    """Return the unique keys of a new member. A value that refers to a new object cannot be in use yet."""
    state = index_set.collection.attributes(member)
    return {
        name: index.indexed_value(state)
        for name, index in index_set.indexes.items()
        if index.is_unique and not _refers_to_new_object(state, index.attributes)
    }


def _refers_to_new_object(state: Mapping[str, Any], names: Sequence[str]) -> bool:
    for name in names:
        value = state.get(name)
        if type(value) not in SCALAR_TYPES and any(referred._p_oid is None for referred in references_in(value)):
            return True
    return False
