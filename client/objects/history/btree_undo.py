"""Refuses an undo that would hide keys of a BTree.

Deleting the first key of a leaf moves the boundary between two leaves, which an interior node stores. Undoing the
deletion moves the boundary back. A key that was inserted in between is then in the wrong leaf, where lookups miss
it, although the two transactions have no record in common.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from raftstorage.client.zodb import POSException

from ..interfaces import DatabaseContext
from ..records.btrees import is_tree
from ..records.graph import decode_record, load_record
from ..records.kinds import is_tree_record

#: A deeper tree is corrupt, and may contain a cycle.
MAX_TREE_DEPTH = 64


def require_ordered_trees(database: DatabaseContext, storage: Any, metadata: Any, oids: Collection[bytes]) -> None:
    """Raise UndoError if the pending records of `oids` restore a boundary that a later key has crossed.

    The storage transaction `metadata` will conflict with concurrent changes of the nodes that were examined.
    """

    def load_pending(oid: bytes) -> bytes | None:
        return decode_record(storage, storage.get_pending_record(oid, metadata))

    trees = [oid for oid in oids if is_tree_record(load_pending(oid), database.classes)]
    if not trees:
        return
    with database.at(storage.lastTransaction()) as view:

        def load_undone(oid: bytes) -> tuple[bytes, bytes]:
            if oid in oids and (record := load_pending(oid)):
                return record, view.snapshot.before
            record, serial = view.snapshot.load(oid)
            storage.checkCurrentSerialInTransaction(oid, serial, metadata)
            return record, serial

        view.load = load_undone
        for oid in trees:
            # Keys whose class is missing cannot be compared, and an undo may be needed to repair a damaged tree.
            with suppress(TypeError, ValueError, AttributeError, LookupError, POSException.StateLoadError):
                current = _read_boundaries(view, load_record(view.snapshot, oid))
                for pair, key in _read_boundaries(view, load_undone(oid)[0]).items():
                    if (pair not in current or current[pair] != key) and _is_crossed(key, *map(view.get, pair)):
                        raise POSException.UndoError(
                            "a later transaction added a key that lookups in this BTree would no longer find. "
                            "Undo that transaction too",
                            oid,
                        )
            view.cache.incrgc()


def _read_boundaries(view: Any, record: bytes | None) -> dict[tuple[bytes, bytes], Any]:
    """Return the keys of an interior node, by the oids of the two children that each key separates."""
    state = view.reader.load_state(record) if record else None
    items = state[0] if state else ()  # children alternate with keys
    return {(items[at - 1]._p_oid, items[at + 1]._p_oid): items[at] for at in range(1, len(items), 2)}


def _is_crossed(boundary: Any, left: Any, right: Any) -> bool:
    return bool(not _find_leaf(left, -1).maxKey() < boundary or _find_leaf(right, 0).minKey() < boundary)


def _find_leaf(node: Any, position: int) -> Any:
    """Return the first (`position` 0) or the last (-1) leaf below a node."""
    for _ in range(MAX_TREE_DEPTH):
        if not is_tree(node):
            return node
        node = node.__getstate__()[0][position]
    raise ValueError("corrupt BTree: depth limit exceeded (possible cycle)")
