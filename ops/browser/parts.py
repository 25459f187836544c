"""Recognizes a location that may be only a part of a BTree: a bucket or an interior node, opened by its oid.

No record says whether it is a whole container. A trail does: a step from another object never ends at an inner
node. A split moves keys from a node to new leaves on its right, so those leaves are followed. Whatever that cannot
show, a page must not call a deletion.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftstorage.ops.browser.btrees import MAX_COUNTED_LEAVES, children_of, is_leaf
from raftstorage.ops.browser.snapshot import Snapshot
from raftstorage.ops.browser.source import Revision
from raftstorage.ops.browser.urls import Location

MAY_HAVE_ARRIVED = "If this is a node of a larger BTree, a split may have moved this here from another node."
MAY_HAVE_LEFT = "The key has left this node of a BTree. It was deleted, or it may have moved to another node."


def may_be_part(location: Location, found: Revision | None) -> bool:
    """Return whether the object at `location`, whose record is `found`, may be an inner node of a BTree."""
    if found is None or not location.is_opened_by_oid:
        return False
    return is_leaf(found.record.class_name) or bool(children_of(found.record.state))


def list_split_leaves(
    before: Snapshot, after: Snapshot, old: Sequence[Revision], node: Revision
) -> list[Revision] | None:
    """Return the leaves that a transaction has split off from a node, or None if there are too many.

    `old` has the node and those below it before the transaction, and `node` is its revision afterwards.
    """
    known = {each.oid.hex() for each in old}
    leaves: list[Revision] = []
    while (tree := after.tree(node)) is not None and (following := tree.find_next_leaf()) is not None:
        if following.oid not in known and before.find(following.oid) is not None:
            break
        if len(leaves) == MAX_COUNTED_LEAVES:
            return None
        node = after.load_node(following)
        leaves.append(node)
    return leaves
