"""Refuses an undo that would hide a key of a BTree.

Deleting the first key of a leaf moves the boundary between two leaves, which an interior node stores. Undoing the
deletion moves the boundary back. A key that was inserted in between is then in the wrong leaf, where lookups miss
it, although the two transactions have no record in common.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Protocol

from raftstorage.client.routing.payload import Record
from raftstorage.client.storage.guards import is_transient
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.records.record_view import RecordView, find_imported_class
from raftstorage.client.zodb.wrappers.btree_leaves import is_tree_class
from raftstorage.proto.records import record_class

#: A deeper tree is corrupt, and may contain a cycle.
MAX_TREE_DEPTH = 64


class Storage(Protocol):
    def load(self, oid: bytes) -> tuple[bytes, bytes]: ...
    def checkCurrentSerialInTransaction(self, oid: bytes, serial: bytes, transaction: Any) -> None: ...  # noqa: N802
    def _crs_untransform_record_data(self, data: bytes) -> bytes: ...


class TreeOrderCheck:
    """Checks the `pending` records of the storage transaction `metadata`.

    The transaction will conflict with concurrent changes of the nodes that were examined. Our own connections set
    `find_class` on the metadata. Otherwise, only the classes that the process has imported are used.
    """

    def __init__(self, storage: Storage, metadata: Any, pending: Mapping[bytes, Record]) -> None:
        self._storage = storage
        self._metadata = metadata
        self._pending = pending
        self._find_class = getattr(metadata, "find_class", find_imported_class)
        self._decode = storage._crs_untransform_record_data

    def run(self, undone: Collection[bytes]) -> None:
        """Raise UndoError if one of the `undone` objects restores a boundary that a later key has crossed."""
        for oid in undone:
            try:
                hides_key = self._is_tree(oid) and self._hides_key(oid)
            except Exception as error:
                if is_transient(error):
                    raise
                continue  # the keys cannot be compared here, or the undo is needed to repair a corrupt tree
            if hides_key:
                raise POSException.UndoError(
                    "a later transaction added a key that lookups in this BTree would no longer find. "
                    "Undo that transaction too",
                    oid,
                )

    def _is_tree(self, oid: bytes) -> bool:
        data = self._pending[oid].data
        named = record_class(self._decode(data)) if data else None
        return named is not None and is_tree_class(self._find_class(named.module, named.name))

    def _hides_key(self, oid: bytes) -> bool:
        view = RecordView(self._load_undone, self._find_class)
        try:
            current = _read_boundaries(view, self._decode(self._storage.load(oid)[0]))
        except POSException.POSKeyError:  # the undo brings the node back
            current = {}
        return any(
            (pair not in current or current[pair] != key) and _is_crossed(key, *map(view.get, pair))
            for pair, key in _read_boundaries(view, self._load_undone(oid)).items()
        )

    def _load_undone(self, oid: bytes) -> bytes:
        """Return an object's record as it will be after the undo."""
        if (record := self._pending.get(oid)) is not None and not record.no_data:
            return self._decode(record.data)
        data, serial = self._storage.load(oid)
        self._storage.checkCurrentSerialInTransaction(oid, serial, self._metadata)
        return self._decode(data)


def _read_boundaries(view: RecordView, record: bytes) -> dict[tuple[bytes, bytes], Any]:
    """Return the keys of an interior node, by the oids of the two children that each key separates."""
    state = view.read_state(record)
    items = state[0] if state else ()  # children alternate with keys
    return {(items[at - 1]._p_oid, items[at + 1]._p_oid): items[at] for at in range(1, len(items), 2)}


def _is_crossed(boundary: Any, left: Any, right: Any) -> bool:
    return bool(not _find_leaf(left, -1).maxKey() < boundary or _find_leaf(right, 0).minKey() < boundary)


def _find_leaf(node: Any, position: int) -> Any:
    """Return the first (`position` 0) or the last (-1) leaf below a node."""
    for _ in range(MAX_TREE_DEPTH):
        cls: type = type(node)
        if not is_tree_class(cls):
            return node
        node = node.__getstate__()[0][position]
    raise ValueError("corrupt BTree: depth limit exceeded (possible cycle)")
