"""Removes the matches of a query from their collection.

A large deletion is flushed in batches, so that the members need not stay in memory. The index entries of a batch
are scattered over all leaves. They are therefore sorted in a temporary file and removed last, which changes each
leaf only once.
"""

from __future__ import annotations

import heapq
import pickle
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from tempfile import TemporaryFile
from typing import IO, Any

from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.index_trees import remove_key, tree_keys
from raftstorage.client.collections.indexing.references import require_unreferenced
from raftstorage.client.collections.query.planner import MAX_BATCH_OBJECTS, QueryContext
from raftstorage.client.collections.unloading import ENTRIES_PER_MEMBER, Unloader
from raftstorage.client.objects.records.index_state import entries_of, set_entries

#: Number of removed members after which the changes are flushed.
FLUSH_INTERVAL_MEMBERS = 5000
#: Number of index entries that are sorted in memory, and number that are read back from the file together.
SORTED_RUN_ENTRIES, CHUNK_ENTRIES = 20_000, 200

#: The name of an index, a key of its tree, and the id of the member that the key belongs to.
Removal = tuple[str, Any, int]


def delete_members(scope: QueryContext, matches: Iterable[int]) -> int:
    """Implement `Query.delete`. After StillReferred, no member has been removed."""
    member_ids = array("q", matches)
    if len(member_ids) <= FLUSH_INTERVAL_MEMBERS or _overrides_discard(type(scope.collection)):
        scope.collection.remove_members(list(_load_members(scope, member_ids)))
        return len(member_ids)
    scope.collection.remove_members(())  # raises if the connection cannot change collections
    index_set, unloader = scope.collection.index_set(), Unloader(scope.jar)
    member_ids = array("q", sorted(member_ids))
    savepoint = scope.jar.changes().savepoint(is_implicit=True)
    with TemporaryFile() as file:
        removals = _sort_in_file(_plan_removals(index_set, _load_members(scope, member_ids), unloader), file)
        try:
            scope.jar._unfinished.tracks_dicts = False
            _detach_members(index_set, _load_members(scope, member_ids), unloader)
            _remove_entries(index_set, removals, unloader)
        except BaseException:
            savepoint.rollback()
            raise
        finally:
            scope.jar._unfinished.tracks_dicts = True
    return len(member_ids)


def _overrides_discard(cls: type) -> bool:
    """Return whether a subclass of `Collection` has its own `discard`, which a batched deletion would bypass."""
    return sum("discard" in vars(base) for base in cls.__mro__) > 1


def _load_members(scope: QueryContext, member_ids: Sequence[int]) -> Iterator[Any]:
    for begin in range(0, len(member_ids), MAX_BATCH_OBJECTS):
        oids = [number.to_bytes(8) for number in member_ids[begin : begin + MAX_BATCH_OBJECTS]]
        scope.prefetch(oids)
        yield from map(scope.load, oids)


def _plan_removals(index_set: IndexSet, members: Iterable[Any], unloader: Unloader) -> Iterator[Removal]:
    """Yield the members' index entries without changing anything. Raises StillReferred."""
    for member in members:
        require_unreferenced(index_set, member)
        member_id = int.from_bytes(member._p_oid)
        for name, value in entries_of(member).get(index_set.collection_id, {}).items():
            if name in index_set.trees:
                yield from ((name, key, member_id) for key in tree_keys(index_set.trees[name], member_id, value))
        unloader.advance(1)


def _detach_members(index_set: IndexSet, members: Iterable[Any], unloader: Unloader) -> None:
    """Remove the members from the collection, but not yet from its indexes."""
    connection, collection = index_set.jar, index_set.collection_id
    for count, member in enumerate(members, 1):
        entries = entries_of(member)
        if entries.pop(collection, None) is not None:
            member._p_changed = True
            set_entries(member, entries)
            connection.indexing.defer(collection, (member, {}, None))
        if count % FLUSH_INTERVAL_MEMBERS == 0:
            connection.flush()
            unloader.advance(FLUSH_INTERVAL_MEMBERS)
    connection.flush()


def _remove_entries(index_set: IndexSet, removals: Iterable[Removal], unloader: Unloader) -> None:
    for count, (name, key, member_id) in enumerate(removals, 1):
        remove_key(index_set.trees[name], key, member_id)
        if count % (FLUSH_INTERVAL_MEMBERS * ENTRIES_PER_MEMBER) == 0:
            index_set.jar.flush()
            unloader.advance(FLUSH_INTERVAL_MEMBERS)


def _sort_in_file(removals: Iterator[Removal], file: IO[bytes]) -> Iterator[Removal]:
    """Write all removals to the file in sorted runs now, and return an iterator that merges the runs."""

    def read_run(start: int, end: int) -> Iterator[Removal]:
        while start < end:
            file.seek(start)
            chunk = pickle.load(file)  # noqa: S301 - this function wrote the file
            start = file.tell()
            yield from chunk

    runs = []
    while run := sorted(islice(removals, SORTED_RUN_ENTRIES)):
        start = file.tell()
        for begin in range(0, len(run), CHUNK_ENTRIES):
            pickle.dump(run[begin : begin + CHUNK_ENTRIES], file)
        runs.append(read_run(start, file.tell()))
    return iter(heapq.merge(*runs))
