"""Checks and repairs a collection's indexes, such as after changes through `ZODB.DB`, and fills new indexes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice, repeat
from typing import Any
from uuid import uuid4

from raftstorage.client.collections.attributes import describe_unstored
from raftstorage.client.collections.declared import is_same_entry
from raftstorage.client.collections.errors import NotUnique
from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.index_trees import (
    Entries,
    Uniques,
    as_keys,
    leaf_of,
    remove_key,
    tree_keys,
    unique_key,
)
from raftstorage.client.collections.indexing.automatic_keys import number_member
from raftstorage.client.collections.sort_keys import display_value
from raftstorage.client.collections.text.tokenizer import word_weights
from raftstorage.client.collections.unloading import Unloader
from raftstorage.client.objects.connection import Connection
from raftstorage.client.objects.error_context import format_object
from raftstorage.client.objects.indexes.audit import find_changed_members
from raftstorage.client.objects.records.index_state import IndexEntries, entries_of, state_of
from raftstorage.client.zodb import POSException
from raftstorage.proto.util.text import format_count

#: Number of members or index entries processed in one transaction.
BATCH_SIZE = 1000
#: Maximum number of problems that `check` reports.
MAX_PROBLEMS = 1000
#: Maximum number of times that a rebuild starts, if its batches keep being reverted.
MAX_REBUILD_ATTEMPTS = 3

#: Calls a function in a transaction, as `Database.run` does.
RunTransaction = Callable[[Callable[[Connection], Any]], Any]
#: The attribute of a collection that holds the tree of `RebuildProgress`, until a rebuild finishes.
PROGRESS_ATTRIBUTE = "_rebuild_progress"


def check(index_set: IndexSet, since: bytes | None) -> list[str]:
    """Return one line for each member with missing index entries, and for each entry that matches no member."""
    return list(islice(_problems(index_set) if since is None else _problems_since(index_set, since), MAX_PROBLEMS))


def _problems_since(index_set: IndexSet, since: bytes) -> Iterator[str]:
    if not hasattr(index_set.jar, "indexing"):
        raise TypeError("check(since) does not work through ZODB.DB: use raftstorage.client.open")
    database, last, written = index_set.jar.db(), since, set()
    with database.changes(since, wait=False) as feed:
        for change in feed:
            last = change.tid
            written.update(change.changed)
    with database.at(since) as before, database.at(last) as after:
        for collection, oid, old, new in find_changed_members(before, after, written):
            if collection._p_oid == index_set.collection._p_oid:
                yield from audit_member(collection.index_set(), oid, old, new)


def audit_member(
    index_set: IndexSet, oid: bytes, old: IndexEntries | None, new: IndexEntries | None
) -> Iterator[str]:
    """Yield the problems of an object whose recorded entries were `old` and are `new`. None means no member."""
    member_id, name = int.from_bytes(oid), f"member 0x{oid.hex()}"
    member = index_set.members.get(member_id)
    # An object that an in-place restore has dropped keeps its entries.
    if (member is None) != (new is None) and (new is None or old is None):
        yield f"{name}: its record and the collection disagree about its membership"
        return
    state = {} if member is None else index_set.collection.attributes(member)
    for each, index in index_set.indexes.items():
        if index.is_ready:
            tree, value = index_set.trees[each], () if member is None else index.indexed_value(state)
            if member is not None and not is_same_entry(index, (new or {}).get(each), value):
                yield f"{name}: index {each} has recorded another value"
            for key in tree_keys(tree, member_id, (old or {}).get(each, ())) - tree_keys(tree, member_id, value):
                if tree.get(key) == member_id if isinstance(tree, Uniques) else key in tree:
                    yield f"index {each} has the entry {key!r}, which matches no member"
    if member is not None:
        yield from describe_missing_entries(index_set, member)


def _problems(index_set: IndexSet) -> Iterator[str]:
    collection, unloader, last = index_set.collection, Unloader(index_set.jar), -1
    if _has_foreign_ids(index_set):
        yield f"{collection!r} was copied by ZODB: its members are indexed under the oids of another database"
        return
    while members := _next_members(index_set, last):
        for _, member in members:
            if index_set.collection_id not in entries_of(member):
                yield (
                    f"{format_object(type(member), member._p_oid)}: has no index state, so its changes are "
                    "not detected"
                )
            if problem := describe_unstored(member, index_set.indexes.values()):
                yield f"{format_object(type(member), member._p_oid)}: {problem}"
            yield from describe_missing_entries(index_set, member)
        last = members[-1][0]
        unloader.advance(len(members))
    for name, tree in index_set.trees.items():
        if index_set.indexes[name].is_ready:
            for entry, _ in _stale_entries(index_set, name, iter(tree.keys())):
                yield f"index {name} has the entry {entry!r}, which matches no member"
    if len(collection) != len(index_set.members):
        yield (
            f"the collection's size counters add up to {len(collection)}, but it has "
            f"{len(index_set.members)} members"
        )


def describe_missing_entries(index_set: IndexSet, member: Any) -> Iterator[str]:
    """Yield one line for each ready index that lacks an entry of a member."""
    member_id, state = int.from_bytes(member._p_oid), index_set.collection.attributes(member)
    for name, index in index_set.indexes.items():
        if index.is_ready and (
            missing := _missing_values(index_set.trees[name], member_id, index.indexed_value(state))
        ):
            yield f"{format_object(type(member), member._p_oid)}: index {name} is missing {missing[0]!r}"


def _next_members(index_set: IndexSet, last: int, size: int = BATCH_SIZE) -> list[tuple[int, Any]]:
    """Return and prefetch the next batch of (id, member) pairs after the id `last`."""
    found = list(islice(index_set.members.items(last, None, excludemin=True), size))
    index_set.jar.prefetch([member_id.to_bytes(8) for member_id, _ in found])
    return found


def _missing_values(tree: Any, member_id: int, expected: Any) -> list[Any]:
    """Return the values of a member that are missing from an index."""
    if isinstance(tree, Entries):
        return [display_value(key) for key in as_keys(expected) if (*key, member_id) not in tree]
    if isinstance(tree, Uniques):
        return [] if tree.get(unique_key(expected, member_id)) == member_id else [display_value(expected)]
    return [
        word
        for word, weight in word_weights(expected, tree.tokenize).items()
        if tree.get((word, member_id)) != weight
    ]


def _stale_entries(index_set: IndexSet, name: str, keys: Iterator[Any]) -> Iterator[tuple[Any, int]]:
    """Yield the keys of an index that match no member, each with its member id."""
    index, tree, members = index_set.indexes[name], index_set.trees[name], index_set.members
    while batch := [(key, tree[key] if index.is_unique else key[-1]) for key in islice(keys, BATCH_SIZE)]:
        index_set.jar.prefetch({member_id.to_bytes(8) for _, member_id in batch if member_id in members})
        for key, member_id in batch:
            member = members.get(member_id)
            value = () if member is None else index.indexed_value(index_set.collection.attributes(member))
            if key not in tree_keys(tree, member_id, value):
                yield key, member_id


def _has_foreign_ids(index_set: IndexSet) -> bool:
    """Return whether the collection was imported by ZODB, which gave its members new oids."""
    return any(member_id.to_bytes(8) != member._p_oid for member_id, member in index_set.members.items())


def rebuild(run: RunTransaction, oid: bytes) -> None:
    """Implement `Collection.rebuild`."""
    if not any(_try_rebuild(run, oid) for _ in range(MAX_REBUILD_ATTEMPTS)):
        raise POSException.ConflictError(
            "cannot finish the rebuild: the collection was repeatedly restored, reverted or redeclared. Wait "
            "until that has ended, and rebuild again",
            oid=oid,
        )


def _try_rebuild(run: RunTransaction, oid: bytes) -> bool:
    """Rebuild the indexes. Returns False if the rebuild must start again, because batches were reverted."""
    trees, progress = run(partial(_begin, oid)), RebuildProgress()
    for name in trees:
        begin: Any = ()
        while begin is not None:
            begin = run(partial(_remove_stale_batch, oid, name, begin, _batch_sizes()))
    duplicates: dict[int, str] = {}
    # Automatic keys are assigned in a second pass, when the index has all keys that members already had.
    for assigns_keys in (False, True):
        last: int | None = -1
        is_complete = True
        while last is not None:
            progress.batch_number += 1
            last, has_skipped = run(
                partial(_repair_batch, oid, last, duplicates, assigns_keys, progress, _batch_sizes())
            )
            is_complete = is_complete and not has_skipped
        if is_complete:
            break
    if not run(partial(_finish, oid, trees, not duplicates, progress)):
        return False
    if duplicates:
        raise NotUnique(
            f"{next(iter(duplicates.values()))}; {format_count(len(duplicates), 'member')} with duplicate values "
            "could not be indexed: change the values, and rebuild again"
        )
    return True


def _batch_sizes() -> Iterator[int]:
    """Return the batch size for each attempt of a transaction. Smaller batches are less likely to conflict."""
    return chain((BATCH_SIZE, BATCH_SIZE // 10, BATCH_SIZE // 100), repeat(1))


def _begin(oid: bytes, connection: Connection) -> dict[str, bytes]:
    """Prepare the rebuild, and return each index tree's oid, to detect indexes that are redeclared later."""
    collection = connection.get(oid)
    if _has_foreign_ids(collection.index_set()):
        collection.reindex()
        connection.flush()
    collection.upgrade_text_index()
    collection._begin_rebuild()
    indexes = collection.index_set().indexes.values()
    if _find_progress_tree(collection) is None and not all(index.is_ready for index in indexes):
        setattr(collection, PROGRESS_ATTRIBUTE, Uniques())  # concurrent rebuilds share the tree
    return {name: tree._p_oid for name, tree in collection.index_set().trees.items()}


def _repair_batch(
    oid: bytes,
    last: int,
    duplicates: dict[int, str],
    assigns_keys: bool,
    progress: RebuildProgress,
    sizes: Iterator[int],
    connection: Connection,
) -> tuple[int | None, bool]:
    """Repair the next batch of members after the id `last`.

    Returns its last id, or None at the end, and whether members were skipped because they need an automatic key.
    """
    collection, size = connection.get(oid), next(sizes)
    members = _next_members(collection.index_set(), last, size)
    progress.record_batch(collection)
    automatic, has_skipped = collection.automatic_key_attribute, False
    for member_id, member in members:
        member._p_activate()
        duplicates.pop(member_id, None)  # recorded by an earlier attempt of this transaction
        if automatic is not None and state_of(member).get(automatic) is None:
            if not assigns_keys:
                has_skipped = True
                continue
            number_member(collection.index_set(), member, automatic)
        try:
            collection.repair_member(member)
        except TypeError as error:
            named = format_object(type(member), member._p_oid)
            raise TypeError(f"{error}. Correct {named} or the declaration, and rebuild again") from error
        except NotUnique as error:
            duplicates[member_id] = str(error)
    connection.flush()
    connection.cache.minimize()
    return members[-1][0] if len(members) == size else None, has_skipped


def _remove_stale_batch(oid: bytes, name: str, begin: Any, sizes: Iterator[int], connection: Connection) -> Any:
    """Remove stale entries from one batch of an index. Returns the next batch's first key, or None."""
    index_set = connection.get(oid).index_set()
    tree = index_set.trees.get(name)
    if tree is None:
        return None
    size = next(sizes)
    batch = list(islice(tree.keys(begin or None), size + 1))
    for entry, member_id in list(_stale_entries(index_set, name, iter(batch[:size]))):
        # Conflict with any concurrent transaction that makes the entry valid again.
        member = index_set.members.get(member_id)
        connection.read_set.add_exclusive(leaf_of(index_set.members, member_id) if member is None else member)
        connection.indexing.forbid_replay()
        remove_key(tree, entry, member_id)
    connection.flush()
    connection.cache.minimize()
    return batch[size] if len(batch) > size else None


def _finish(
    oid: bytes, trees: dict[str, bytes], is_unique: bool, progress: RebuildProgress, connection: Connection
) -> bool:
    """Mark the rebuilt indexes as ready, and correct the size. `is_unique` is False if duplicates were found.

    Returns False, and changes nothing, if an index that would become ready may lack a batch.
    """
    collection = connection.get(oid)
    index_set = collection.index_set()
    has_filled_index = any(
        not index.is_ready and trees.get(name) == index_set.trees[name]._p_oid
        for name, index in index_set.indexes.items()
    )
    if is_unique and has_filled_index and not progress.has_all_batches(collection):
        return False
    collection.finish_rebuild(trees, is_unique=is_unique)
    if _find_progress_tree(collection) is not None:
        delattr(collection, PROGRESS_ATTRIBUTE)
    return True


class RebuildProgress:
    """The progress of one rebuild. The caller increments `batch_number` before the first attempt of each batch.

    It proves that the database has all batches, before an index is marked as ready. An in-place restore, a revert
    or a rollback of the cluster can discard batches while the rebuild continues. Each batch therefore records its
    number in a BTree of the collection, which is reverted with it. That tree has the class of an index, so an undo
    leaves it alone, as it does the batch's entries.
    """

    def __init__(self) -> None:
        self.batch_number = 0
        self._id = uuid4().bytes

    def record_batch(self, collection: Any) -> None:
        """Record the current batch, unless an earlier batch is missing."""
        tree, key = _find_progress_tree(collection), self._make_key(collection)
        if tree is not None and tree.get(key, 0) == self.batch_number - 1:
            tree[key] = self.batch_number

    def has_all_batches(self, collection: Any) -> bool:
        """Return whether no batch is missing. If so, the transaction conflicts with a concurrent revert."""
        tree, key = _find_progress_tree(collection), self._make_key(collection)
        if tree is None or tree.get(key) != self.batch_number:
            return False
        collection._p_jar.read_set.add_exclusive(leaf_of(tree, key))
        return True

    def _make_key(self, collection: Any) -> tuple[Any, ...]:
        """Return a key that includes the foreign keys, because declaring one does not replace the index's tree."""
        return self._id, *sorted(name for name, index in collection.index_set().indexes.items() if index.protects)


def _find_progress_tree(collection: Any) -> Any:
    return state_of(collection).get(PROGRESS_ATTRIBUTE)
