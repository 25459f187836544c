"""Writes the changes of members to a collection's indexes, its member tree and its size counters."""

from __future__ import annotations

import random
from collections.abc import Collection as Sized
from typing import Any

from raftstorage.client.collections.attributes import require_stored_attributes
from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.index_trees import Entries, Uniques, as_keys, remove_key, tree_keys, unique_key
from raftstorage.client.collections.indexing.references import require_unreferenced
from raftstorage.client.collections.indexing.unique import check_unique, claimed_keys
from raftstorage.client.collections.text.tokenizer import word_weights
from raftstorage.client.objects.indexes.update import IndexDelta
from raftstorage.client.objects.records.index_state import IndexEntries, entries_of, set_entries
from raftstorage.proto.tids import Z64


def update_indexes(index_set: IndexSet, changes: Sized[IndexDelta], *, checks_references: bool) -> None:
    """Apply members' changes to the indexes. After NotUnique or StillReferred, nothing has changed."""
    for member, _, after in changes:
        if after is None and checks_references:
            require_unreferenced(index_set, member)
    check_unique(index_set, [claimed_keys(index_set, *change) for change in changes])
    index_set.jar.indexing.materialize_cursors(index_set.collection_id)
    index_set.jar.readCurrent(index_set.collection)  # conflict with a concurrent change of the declaration
    for member, before, after in changes:  # Remove old entries first, to free unique values for other members.
        if before is not None:
            _remove_entries(index_set, int.from_bytes(member._p_oid), before, after)
    size = 0
    insertions: dict[str, list[Any]] = {name: [] for name in index_set.trees}
    for member, before, after in changes:
        member_id = int.from_bytes(member._p_oid)
        if after is None:
            size -= index_set.members.pop(member_id, None) is not None
            continue
        if before is None:
            size += index_set.members.insert(member_id, member)
        # The member's index state is stale: the collection was reverted to an earlier state.
        elif member_id not in index_set.members:
            _remove_entries(index_set, member_id, after, None)
            continue
        _collect_missing_entries(index_set, member_id, before, after, insertions)
    for name, entries in insertions.items():
        index_set.trees[name].update(sorted(entries))  # sorted, so that each leaf is looked up only once
    if size:
        random.choice(index_set.counts).change(size)


def insert_unique_entries(index_set: IndexSet, member: Any, after: IndexEntries) -> None:
    """Insert a new member into the member tree and the unique indexes now, so that key lookups find it.

    The other indexes are updated later, because updating them in bulk is faster.
    """
    member_id = int.from_bytes(member._p_oid)
    index_set.jar.indexing.materialize_cursors(index_set.collection_id)
    # An object that an in-place restore has dropped still has its entries, so its records do not show this change.
    if member._p_serial != Z64 and index_set.collection_id in entries_of(member):
        index_set.jar.indexing.forbid_replay()
    early = {name: after[name] for name, index in index_set.indexes.items() if index.is_unique}
    for name, key in early.items():
        index_set.trees[name][unique_key(key, member_id)] = member_id
    if index_set.members.insert(member_id, member):
        random.choice(index_set.counts).change(1)
    index_set.jar.indexing.defer(index_set.collection_id, (member, early, after))


def repair_member(index_set: IndexSet, member: Any) -> None:
    """Add a member's missing index entries. Raises NotUnique if a unique value belongs to another member."""
    member_id = int.from_bytes(member._p_oid)
    require_stored_attributes(
        index_set, member, (index for index in index_set.indexes.values() if not index.is_ready)
    )
    entries = entries_of(member)
    has_defaults = bool(index_set.collection.defaults(member))
    before = entries.get(index_set.collection_id, {})
    after = index_set.collection.indexed_values(member, is_complete=True)
    check_unique(index_set, [(member_id, after)])
    index_set.jar.indexing.forbid_replay()
    _remove_entries(index_set, member_id, before, after)
    insertions: dict[str, list[Any]] = {name: [] for name in index_set.trees}
    _collect_missing_entries(index_set, member_id, dict.fromkeys(after), after, insertions)
    for name, found in insertions.items():
        index_set.trees[name].update(found)
    # A transaction that is already open cannot see the new entries, and would not remove them. Storing the member
    # makes that transaction conflict.
    is_filling = not all(index.is_ready for index in index_set.indexes.values())
    if before != after or has_defaults or is_filling:
        set_entries(member, {**entries, index_set.collection_id: after})
        member._p_changed = True
    elif any(insertions.values()):  # conflict with a concurrent change of the member
        index_set.jar.read_set.add_exclusive(member)


def _remove_entries(index_set: IndexSet, member_id: int, before: IndexEntries, after: IndexEntries | None) -> None:
    for name, tree in index_set.trees.items():
        if name in before and before[name] != (new := () if after is None else after.get(name, ())):
            for key in tree_keys(tree, member_id, before[name]) - tree_keys(tree, member_id, new):
                remove_key(tree, key, member_id)


def _collect_missing_entries(
    index_set: IndexSet,
    member_id: int,
    before: IndexEntries | None,
    after: IndexEntries,
    insertions: dict[str, list[Any]],
) -> None:
    """Append a member's missing entries to `insertions`, by index name.

    Words are looked up in the text index only if `before` shows that the member was indexed there.
    """
    for name, tree in index_set.trees.items():
        new = after.get(name)
        if new is None or (before is not None and before.get(name) == new):
            continue
        kind = type(tree)
        if kind is Entries:
            insertions[name] += [(*key, member_id) for key in as_keys(new)]
        elif issubclass(kind, Uniques):
            if tree.get(key := unique_key(new, member_id)) != member_id:
                insertions[name].append((key, member_id))
        else:
            insertions[name] += [
                ((word, member_id), weight)
                for word, weight in word_weights(new, tree.tokenize).items()
                if not before or name not in before or tree.get((word, member_id)) != weight
            ]
