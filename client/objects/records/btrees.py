"""Helpers for BTree nodes, and a workaround for a crash when an interior node fails to load.

BTrees 6.5 assumes that the last node of a tree can be loaded. If the load fails in `keys`, `values` or `items`, a
C assertion aborts the process. An interior node that fails to load is therefore given a placeholder state until
the transaction ends. The placeholder raises the error one step later, where BTrees handles errors.
"""

from __future__ import annotations

from typing import Any

from raftstorage.client.zodb.wrappers.btree_leaves import is_tree_class


def is_tree(value: object) -> bool:
    """Return whether `value` is a BTree or TreeSet, or an interior node of such a tree."""
    cls: type = type(value)
    return is_tree_class(cls)


def find_inline_leaf(obj: Any) -> Any:
    """Return the leaf that is part of the record of a BTree node that was just pickled, or None."""
    leaf = getattr(obj, "_firstbucket", None) if is_tree(obj) else None
    return leaf if leaf is not None and leaf._p_oid is None else None


def has_lost_leaf(obj: Any) -> bool:
    """Return whether `obj` is a BTree whose first leaf is a ghost that no connection can load.

    A tree pickles its only leaf inline, and would store such a leaf as empty.
    """
    leaf = getattr(obj, "_firstbucket", None) if is_tree(obj) else None
    return leaf is not None and leaf._p_jar is None and leaf._p_changed is None


def is_interior_node(obj: Any, cache: Any) -> bool:
    """Return whether `obj` is an interior node of a BTree that is loaded in `cache`."""
    if not is_tree(obj):
        return False
    loaded = [each for _, each in cache.lru_items() if type(each) is type(obj)]
    return any(child is obj for each in loaded for child in ((each.__getstate__() or ((),))[0])[::2])


def defer_load_error(obj: Any, error: BaseException) -> None:
    """Give an interior node that failed to load a single leaf, which raises `error` when it is accessed."""
    leaf = type(obj)._bucket_type()
    leaf._p_jar = _FailingJar(error)
    leaf._p_oid = obj._p_oid
    leaf._p_deactivate()
    obj.__setstate__(((leaf,), leaf))


class _FailingJar:
    """A stand-in `_p_jar` that raises a given error whenever its object is loaded."""

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def setstate(self, obj: Any) -> None:
        raise self._error
