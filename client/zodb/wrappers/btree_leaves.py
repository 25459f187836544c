"""Keeps ZODB's connections from storing a BTree's leaf twice.

A node pickles its only leaf inline if the leaf has no oid. Below the root, another node refers to that leaf too,
and may give it an oid later. The tree would then have one copy of the leaf for lookups, and another for iteration.
The rule: a node whose only leaf has got an oid is stored again, and then refers to the leaf.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import chain
from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrapping import Method
from ZODB.serialize import ObjectWriter


@lru_cache(1024)
def is_tree_class(cls: type) -> bool:
    """Return whether the instances of `cls` are BTrees, TreeSets or their interior nodes."""
    return hasattr(cls, "max_leaf_size")


def wrap_commit(original: Method) -> Method:
    def store_changes(connection: Any, transaction: Any) -> None:
        original(connection, transaction)
        if connection._creating and find_own_storage(connection._normal_storage) is not None:
            store_parents_of_new_leaves(connection, transaction)

    return store_changes


def store_parents_of_new_leaves(connection: Any, transaction: Any) -> None:
    """Apply the rule to the objects that a connection has just stored, for a commit or a savepoint."""
    created = connection._creating
    for obj in chain(connection._registered_objects, map(connection._cache.get, created)):
        cls: type = type(obj)
        if is_tree_class(cls) and obj._p_changed is not None:
            leaf = getattr(obj, "_firstbucket", None)
            if leaf is not None and leaf._p_oid in created and _is_only_child(obj, leaf):
                record = ObjectWriter(obj).serialize(obj)
                connection._storage.store(obj._p_oid, obj._p_serial, record, "", transaction)


def _is_only_child(node: Any, leaf: Any) -> bool:
    match node.__getstate__():
        case ((child,), _):
            return child is leaf
    return False
