"""Proves that the database has all batches of a rebuild, before an index is marked as ready.

An in-place restore, a revert or a rollback of the cluster can discard batches while the rebuild continues. Each
batch therefore records its number in a BTree of the collection, which is reverted with it. That tree has the
class of an index, so an undo leaves it alone, as it does the batch's entries.
"""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from raftstorage.client.objects.records.index_state import state_of

from ..index_trees import Uniques, leaf_of

#: The attribute of a collection that holds the tree, until a rebuild finishes.
PROGRESS_ATTRIBUTE = "_rebuild_progress"


class RebuildProgress:
    """The progress of one rebuild. The caller increments `batch_number` before the first attempt of each batch."""

    def __init__(self) -> None:
        self.batch_number = 0
        self._id = uuid4().bytes

    def record_batch(self, collection: Any) -> None:
        """Record the current batch, unless an earlier batch is missing."""
        tree, key = _find_tree(collection), self._make_key(collection)
        if tree is not None and tree.get(key, 0) == self.batch_number - 1:
            tree[key] = self.batch_number

    def has_all_batches(self, collection: Any) -> bool:
        """Return whether no batch is missing. If so, the transaction conflicts with a concurrent revert."""
        tree, key = _find_tree(collection), self._make_key(collection)
        if tree is None or tree.get(key) != self.batch_number:
            return False
        collection._p_jar.read_set.add_exclusive(leaf_of(tree, key))
        return True

    def _make_key(self, collection: Any) -> tuple[Any, ...]:
        """Return a key that includes the foreign keys, because declaring one does not replace the index's tree."""
        return self._id, *sorted(name for name, index in collection.index_set().indexes.items() if index.protects)


def start_tracking(collection: Any) -> None:
    """Create the tree if the collection has an index to fill. Concurrent rebuilds share the tree."""
    indexes = collection.index_set().indexes.values()
    if _find_tree(collection) is None and not all(index.is_ready for index in indexes):
        setattr(collection, PROGRESS_ATTRIBUTE, Uniques())


def stop_tracking(collection: Any) -> None:
    if _find_tree(collection) is not None:
        delattr(collection, PROGRESS_ATTRIBUTE)


def _find_tree(collection: Any) -> Any:
    return state_of(collection).get(PROGRESS_ATTRIBUTE)
