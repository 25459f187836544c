"""Turns a transaction's changed objects into records, for a savepoint or for the commit.

New objects are discovered by pickling the objects that refer to them, so the work has this order:

1. Apply the changes of the registered members to the indexes.
2. Pickle the application's objects. A collection that is discovered here indexes its members.
3. Repeat both steps for objects that were registered meanwhile, or whose index state is newer than their record.
4. Pickle the index nodes, which no longer change.

A BTree node pickles its only leaf inline if the leaf has no oid. Below the root, another node refers to that leaf
too, and may give it an oid later. The first node is then pickled again, or the tree would have two copies of the
leaf: one for lookups, and one for iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any

from raftstorage.client.objects.error_context import foreign_object_error, format_object
from raftstorage.client.objects.indexes.update import IndexingConnection
from raftstorage.client.objects.records.btrees import find_inline_leaf
from raftstorage.client.objects.records.field_defaults import release_defaults
from raftstorage.client.objects.records.kinds import is_collection, is_index_node
from raftstorage.client.zodb import POSException, blob
from raftstorage.client.zodb.wrappers.inline_values import HAS_INLINE_VALUES, detach_inline_values


class ChangeSerializer:
    """Serializes the objects that were changed or added since the last savepoint.

    Args:
        registered: The transaction's changed and added objects. The list grows during the run.
        new: The transaction's new objects that have no record yet.
        store: Receives each object, its record and its blob file. A later record replaces an earlier one. A blob
            owns its file until `release_blob_file` is called.
        stored: The oids that `store` has received, if `store` does not mark the objects as saved.
    """

    def __init__(
        self,
        connection: IndexingConnection,
        registered: list[Any],
        new: Container[bytes],
        store: Callable[[Any, bytes, str | None], None],
        stored: Container[bytes] = (),
    ) -> None:
        self._connection = connection
        self._registered = registered
        self._new = new
        self._store = store
        self._stored = stored
        self._modified = connection.index_state.modified
        self._inline_parents: dict[int, Any] = {}  # BTree nodes, by the identity of the leaf in their record

    def run(self) -> None:
        try:
            self._serialize_all()
        except BaseException:
            for parent in self._inline_parents.values():  # the next run may give their leaves an oid
                parent._p_changed = True
            raise

    def _serialize_all(self) -> None:
        connection, registered = self._connection, self._registered
        discovered = connection.writer.new_objects
        discovered.clear()
        index_nodes: list[Any] = []
        indexed = position = 0
        while True:
            if connection.index_state.by_oid and indexed < len(registered):
                indexed = connection.indexing.update_from(registered, indexed)
            if discovered:
                obj = discovered.pop()
            elif position < len(registered):
                obj = registered[position]
                position += 1
            elif self._modified:
                registered.extend(self._modified.values())
                continue
            elif index_nodes:
                self._serialize(index_nodes.pop())
                continue
            else:
                return
            if is_index_node(obj) and obj._p_oid not in self._modified:
                index_nodes.append(obj)
            else:
                self._serialize(obj)

    def _serialize(self, obj: Any) -> None:
        """Store the record of an object, unless the object is unchanged or its record is up to date."""
        connection, oid = self._connection, obj._p_oid
        if obj._p_jar is not connection:
            raise foreign_object_error(obj, connection)
        if oid not in self._modified and (oid in self._stored or not (oid in self._new or obj._p_changed)):
            return
        if is_collection(obj):
            connection.indexing.update_from([obj], 0)  # adds the members of a collection that was just discovered
            connection.indexing.forbid_replay()  # only this transaction knows a new declaration
        if not connection.snapshot.features.can_edit_pending and oid in connection.index_state.by_oid:
            connection.read_set.add_exclusive(obj)  # another storage would let `_p_resolveConflict` merge entries
        self._write(obj)
        if (parent := self._inline_parents.get(id(obj))) is not None:
            self._write(parent)

    def _write(self, obj: Any) -> None:
        connection, oid = self._connection, obj._p_oid
        if HAS_INLINE_VALUES:
            detach_inline_values(obj)
        record = connection.index_state.serialize(obj)
        if (leaf := find_inline_leaf(obj)) is not None:
            self._inline_parents[id(leaf)] = obj
        release_defaults(obj)
        if connection.strict_checker is not None:
            connection.strict_checker.record_store(obj)
        file = None
        if issubclass(type(obj), blob.Blob) and (file := self._find_blob_file(obj)) is None:
            obj._p_changed = False  # a blob has no state except its data, which is unchanged
        else:
            connection.cache[oid] = obj
            connection.cache.update_object_size_estimation(oid, len(record))
            obj._p_estimated_size = len(record)
            self._store(obj, record, file)
        self._modified.pop(oid, None)

    def _find_blob_file(self, obj: Any) -> str | None:
        if not self._connection.snapshot.features.has_blobs:
            storage = self._connection.snapshot.storage.getName()
            raise POSException.Unsupported(
                f"cannot store a blob: {storage} was opened without a blob directory. Open it with a blob_dir"
            )
        if obj.opened():
            raise ValueError(
                f"{format_object(blob.Blob, obj._p_oid)} cannot be stored while it has an open file: close the "
                "file first"
            )
        if obj._p_blob_uncommitted is None and obj._p_blob_committed is None:  # a new blob that was never opened
            obj._create_uncommitted_file()
        file: str | None = obj._p_blob_uncommitted
        if file is None and obj._p_oid in self._new:  # its data was in a savepoint that has been discarded
            raise POSException.StateLoadError(
                f"{format_object(blob.Blob, None)} lost its data when its transaction was aborted or rolled "
                "back: create a new blob"
            )
        return file


def release_blob_file(obj: Any) -> None:
    """Make a blob give up its file without deleting it. On its next use, the blob looks up the new location."""
    if obj._p_changed is not None:
        obj._uncommitted()
        obj._p_invalidate()
