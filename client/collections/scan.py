"""Range scans over BTrees that load many leaves per round trip.

Each batch is located by its key, so a scan stays correct if the tree changes between batches. The iterators of the
BTrees package load one leaf at a time, need all leaves to go backwards, and fail after a change.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from raftstorage.client.objects.records.btrees import is_tree

#: Maximum number of leaves in one batch.
MAX_BATCH_LEAVES = 64
#: The cost of looking up one key, in keys read sequentially.
KEY_LOOKUP_COST = 5
#: Maximum number of key ranges that one estimate looks up.
MAX_SAMPLED_RANGES = 20


class Range(NamedTuple):
    """The keys from `low` (inclusive) to `high` (exclusive)."""

    low: Any
    high: Any


class _LeafPosition(NamedTuple):
    """The position of a key among the sibling leaves of one internal BTree node.

    Attributes:
        leaves: The sibling leaves.
        bounds: The separator keys between the leaves.
        leaf_index: The index in `leaves` of the leaf that the key belongs in.
        low: The lower bound of the first leaf, or None at the start of the tree.
        high: The upper bound of the last leaf, or None at the end of the tree.
        fraction: The estimated fraction of the tree that precedes the key's leaf.
        estimated_leaves: The estimated number of leaves in the whole tree.
    """

    leaves: tuple[Any, ...]
    bounds: tuple[Any, ...]
    leaf_index: int
    low: Any
    high: Any
    fraction: float
    estimated_leaves: int


def scan_range(tree: Any, key_range: Range, *, reverse: bool = False, pairs: bool = False) -> Iterator[list[Any]]:
    """Yield the keys in a range, in batches of growing size. With `pairs`, yield (key, value) pairs instead."""
    low, high = key_range
    batch_leaves = 1
    while low < high:
        position = locate_leaf(tree, high if reverse else low, below=reverse)
        if position is None:
            found = tree.items if pairs else tree.keys
            yield list(found(low, high, False, True))[:: -1 if reverse else 1]
            return
        end = (
            position.leaf_index + 1
            if reverse
            else min(position.leaf_index + batch_leaves, bisect_left(position.bounds, high) + 1)
        )
        begin = max(end - batch_leaves, bisect_right(position.bounds, low)) if reverse else position.leaf_index
        leaves = position.leaves[begin:end]
        _prefetch(tree, leaves)
        keys: list[Any] = []
        for leaf in leaves:
            keys += (leaf.items if pairs else leaf.keys)(low, high, False, True)
        if reverse:
            keys.reverse()
            bound = position.bounds[begin - 1] if begin else position.low
            high = low if bound is None else bound
        else:
            bound = position.bounds[end - 1] if end < len(position.leaves) else position.high
            low = high if bound is None else bound
        batch_leaves = min(batch_leaves * 2, MAX_BATCH_LEAVES)
        if keys:
            yield keys


def estimate_count(tree: Any, key_range: Range) -> int:
    """Estimate the number of keys in a range, using only the tree's internal nodes."""
    if key_range.low >= key_range.high:
        return 0
    first = locate_leaf(tree, key_range.low)
    last = locate_leaf(tree, key_range.high, below=True)
    if first is None or last is None:
        return sum(1 for _ in tree.keys(*key_range, False, True))
    leaves = (last.fraction - first.fraction) * (first.estimated_leaves + last.estimated_leaves) / 2
    return int((leaves + 0.5) * tree.max_leaf_size * 0.6)


def estimate_total(tree: Any, ranges: Sequence[Range]) -> float:
    """Estimate the number of keys in several ranges, from a sample of the ranges."""
    sample = ranges[:: len(ranges) // MAX_SAMPLED_RANGES + 1]
    return sum(estimate_count(tree, each) for each in sample) * len(ranges) / max(len(sample), 1)


def find_member_ids(tree: Any, prefix: tuple[Any, ...], member_ids: Sequence[int]) -> set[int]:
    """Return the given member ids for which the tree contains the key `(*prefix, member_id)`."""
    among = Range((*prefix, min(member_ids)), (*prefix, max(member_ids) + 1))
    if estimate_count(tree, among) < len(member_ids) * KEY_LOOKUP_COST:
        return {key[-1] for some in scan_range(tree, among) for key in some}.intersection(member_ids)
    leaves: dict[int, Any] = {}
    position = None
    for member_id in sorted(member_ids):
        key = (*prefix, member_id)
        if position is None or (position.high is not None and key >= position.high):
            position = locate_leaf(tree, key)
            if position is None:
                break
        leaf = position.leaves[bisect_right(position.bounds, key)]
        leaves[id(leaf)] = leaf
    _prefetch(tree, list(leaves.values()))
    return {number for number in member_ids if (*prefix, number) in tree}


def locate_leaf(tree: Any, key: Any, *, below: bool = False) -> _LeafPosition | None:
    """Locate the leaf that `key` belongs in, or with `below`, the leaf of the preceding key.

    Returns None if the tree is so small that it has no separate leaves.
    """
    low = high = None
    share, count = 0.0, 1
    while True:
        state = tree.__getstate__()
        if state is None or len(state) == 1:
            return None
        children, bounds = state[0][::2], state[0][1::2]
        child_index = (bisect_left if below else bisect_right)(bounds, key)
        count *= len(children)
        share += child_index / count
        if not is_tree(children[0]):
            return _LeafPosition(children, bounds, child_index, low, high, share, count)
        if child_index:
            low = bounds[child_index - 1]
        if child_index < len(bounds):
            high = bounds[child_index]
        tree = children[child_index]


def _prefetch(tree: Any, leaves: Sequence[Any]) -> None:
    missing = [leaf for leaf in leaves if leaf._p_changed is None]
    if len(missing) > 1:
        tree._p_jar.prefetch(missing)
