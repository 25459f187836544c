"""Chooses the index that evaluates several conditions together, or that returns an attribute in order.

A composite index on (a, b, c) evaluates equalities on its leading attributes and a range on the next attribute.
Within a single value of a, its entries are sorted by b and then by c.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import reduce
from typing import Any, NamedTuple

from raftstorage.client.collections.declared import AnyIndex
from raftstorage.client.collections.index_trees import Uniques
from raftstorage.client.collections.query.conditions import ALL_KEYS, contains_key, intersect_ranges
from raftstorage.client.collections.query.planner import (
    OBJECT_LOAD_COST,
    FullScan,
    IndexScan,
    Intersection,
    ObjectFilter,
    Plan,
    PlanNode,
    QueryContext,
)
from raftstorage.client.collections.scan import Range, estimate_total, scan_range
from raftstorage.client.collections.sort_keys import COMPOSITE, Key

#: Maximum number of key ranges that `one_of` conditions on several attributes are multiplied into.
MAX_COMBINED_RANGES = 10_000

#: An index entry: the kind and the plain value of a key, and a member id.
Entry = tuple[int, Any, int]


class IndexPath(NamedTuple):
    """The part of one index that a query's conditions select.

    Attributes:
        definition: The index, which may have one attribute or several.
        tree: The index's BTree.
        ranges: The key ranges to read.
        fixed: The keys of the leading attributes that the conditions limit to a single value.
        covered: The conditions that the ranges evaluate.
        others: The remaining conditions.
    """

    definition: AnyIndex
    tree: Any
    ranges: Sequence[Range]
    fixed: tuple[Key, ...]
    covered: list[PlanNode]
    others: list[PlanNode]

    @property
    def is_composite(self) -> bool:
        return len(self.definition.attributes) > 1

    def bound(self, keys: Sequence[Any]) -> Any:
        """Return the position in the tree that corresponds to these keys or bounds of the leading attributes."""
        return (COMPOSITE, tuple(keys)) if self.is_composite else keys[0]

    def entry_batches(self, *, reverse: bool = False) -> Iterator[list[Entry]]:
        is_unique = isinstance(self.tree, Uniques)
        for each in self.ranges[:: -1 if reverse else 1]:
            for batch in scan_range(self.tree, each, reverse=reverse, pairs=is_unique):
                yield [(key[0], key[1], number) for key, number in batch] if is_unique else batch

    def describe_index(self) -> str:
        return f"the index on ({', '.join(self.definition.attributes)})" if self.is_composite else "its index"

    def describe_conditions(self) -> str:
        return " and ".join(node.condition.describe() for node in self.covered if node.condition)


class CompositeScan(IndexScan):
    """Matches the members in some key ranges of a composite index."""

    def __init__(self, scope: QueryContext, path: IndexPath) -> None:
        fallback = ObjectFilter(
            scope,
            path.describe_conditions,
            lambda cls, state: contains_key(path.ranges, path.definition.indexed_value(state)),
        )
        super().__init__(path.tree, path.ranges, fallback, has_duplicates=False)
        self._path = path

    def explain(self) -> str:
        return super().explain().replace("by its index (about", f"by {self._path.describe_index()} (about")


def use_composites(scope: QueryContext, node: PlanNode) -> PlanNode:
    """Return a node with the same matches that uses composite indexes wherever they save work."""
    return intersect(scope, _conditions_of(node)) if scope.composites else node


def plan_with_composites(plan: Plan) -> Plan:
    return lambda scope: use_composites(scope, plan(scope))


def intersect(scope: QueryContext, nodes: list[PlanNode]) -> PlanNode:
    """Return a node for the members that match all of `nodes`, using composite indexes wherever they save work."""
    while paths := [path for index, tree in scope.composites if _saves_work(path := _match(index, tree, nodes))]:
        best = max(paths, key=lambda path: len(path.covered))
        nodes = [CompositeScan(scope, best), *best.others]
    return Intersection(nodes) if len(nodes) > 1 else nodes[0] if nodes else FullScan(scope)


def find_paths(scope: QueryContext, node: PlanNode, name: str) -> list[IndexPath]:
    """Return a path through each index that contains the attribute `name`, starting with its own index."""
    indexes: list[tuple[AnyIndex, Any]] = [each for each in scope.composites if name in each[0].attributes]
    if scope.has_index(name):
        indexes.insert(0, (scope.indexes[name], scope.trees[name]))
    nodes = _conditions_of(node)
    return [_match(index, tree, nodes) for index, tree in indexes]


def is_cheaper_to_load(path: IndexPath, others: PlanNode, limit: float = math.inf) -> bool:
    """Return whether loading the matches of `others` costs less than finding `limit` of them along the path."""
    entries_to_read = estimate_total(path.tree, path.ranges) * min(1, limit / max(others.cost, 1))
    return others.cost * OBJECT_LOAD_COST < entries_to_read


def _conditions_of(node: PlanNode) -> list[PlanNode]:
    return node.children if isinstance(node, Intersection) else [] if isinstance(node, FullScan) else [node]


def _saves_work(path: IndexPath) -> bool:
    """Return whether the path replaces several conditions, or a condition that would load the members."""
    return len(path.covered) > 1 or any(isinstance(node, ObjectFilter) for node in path.covered)


def _match(index: AnyIndex, tree: Any, nodes: list[PlanNode]) -> IndexPath:
    """Apply the conditions on the leading attributes of an index, up to the first that is not an equality."""
    prefixes: list[tuple[Key, ...]] = [()]
    fixed: tuple[Key, ...] = ()
    ranges: Sequence[Range] = [ALL_KEYS]
    covered: list[PlanNode] = []
    bound = IndexPath(index, tree, ranges, fixed, covered, nodes).bound
    for name in index.attributes:
        matching = [node for node in nodes if node.condition and node.condition.name == name]
        if not matching:
            break
        allowed = reduce(intersect_ranges, [node.condition.ranges for node in matching if node.condition])
        if covered and len(prefixes) * len(allowed) > MAX_COMBINED_RANGES:
            break
        covered += matching
        ranges = [Range(bound((*each, low)), bound((*each, high))) for each in prefixes for low, high in allowed]
        is_equality = all(len(low) == 2 and high == (*low, math.inf) for low, high in allowed)
        if not is_equality:
            break
        prefixes = [(*prefix, low) for prefix in prefixes for low, _ in allowed]
        if len(prefixes) == 1:
            fixed = prefixes[0]
    return IndexPath(index, tree, ranges, fixed, covered, [node for node in nodes if node not in covered])
