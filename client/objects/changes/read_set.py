"""The read set of a transaction, which implements `Connection.readCurrent`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from persistent import Persistent
from raftstorage.client.objects.records.btrees import is_tree
from raftstorage.client.storage.guards import is_btree_node
from raftstorage.client.zodb.stack import is_called_by_python_btree
from raftstorage.proto.tids import Z64


class ReadSet:
    """The objects that other transactions must not change before this transaction commits.

    A BTree stores its contents in nodes that have their own records. `readCurrent` on a BTree covers the nodes
    that the transaction reads: those that are already loaded, and any that it loads later.

    Attributes:
        serials: The expected serial of each object, by oid.
    """

    def __init__(self) -> None:
        self.serials: dict[bytes, bytes] = {}
        # Oids passed to `readCurrent` by the application. Conflicts on these objects must not be resolved.
        self.explicit: set[bytes] = set()
        self.pending_nodes: set[bytes] = set()  # oids of BTree nodes to add when they are loaded
        # Oids that no other transaction may change, even if this transaction changes them too.
        self.exclusive: set[bytes] = set()

    def clear(self) -> None:
        self.serials.clear()
        self.explicit.clear()
        self.pending_nodes.clear()
        self.exclusive.clear()

    def add_exclusive(self, obj: Persistent) -> None:
        """Add a loaded collection, member or index node. Unlike `add`, this does not follow BTree nodes."""
        if obj._p_serial is not None:
            self.add_exclusive_revision(obj._p_oid, obj._p_serial)

    def add_exclusive_revision(self, oid: bytes, serial: bytes) -> None:
        """Like `add_exclusive`, for an object that is not loaded."""
        if serial != Z64:
            self.serials[oid] = serial
            self.exclusive.add(oid)

    def add(self, obj: Persistent) -> None:
        """Add a loaded object. For a BTree, add its loaded nodes too, and remember the unloaded nodes."""
        if not is_btree_node(obj):
            self._add_explicit(obj)
            return
        # A BTree that is being modified calls `readCurrent` for each node on the path to the change.
        # The C implementation makes the node sticky meanwhile. Only the stack identifies the Python one.
        if obj._p_status == "sticky" or is_called_by_python_btree(obj):
            if obj._p_serial != Z64:
                self.serials[obj._p_oid] = obj._p_serial
            return
        seen = set()
        stack: list[Any] = [obj]
        while stack:
            node = stack.pop()
            if id(node) in seen:
                continue
            seen.add(id(node))
            oid = node._p_oid
            if node._p_changed is None:
                self.pending_nodes.add(oid)
                continue
            self.pending_nodes.discard(oid)
            self._add_explicit(node)
            stack.extend(_linked_nodes(node))

    def _add_explicit(self, obj: Persistent) -> None:
        if obj._p_serial != Z64:
            self.serials[obj._p_oid] = obj._p_serial
            self.explicit.add(obj._p_oid)


def _linked_nodes(node: Any) -> Iterator[Any]:
    """Yield the BTree nodes that `node` refers to."""
    state = node.__getstate__()
    if state and len(state) > 1:
        if is_tree(node):  # In an interior node, children alternate with keys. A leaf has no children.
            yield from state[0][::2]
        yield state[1]  # the first leaf of an interior node, or the next leaf
