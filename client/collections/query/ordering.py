"""Sorts the results of a query by attributes or by id.

Reading an index in order makes the first results cheap, but a small result set is faster to load and sort in
memory. Members with equal values are sorted by id, in the direction of the first attribute.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cmp_to_key
from itertools import chain, islice
from operator import itemgetter
from typing import Any, NamedTuple

from raftstorage.client.collections.index_trees import Uniques
from raftstorage.client.collections.query.composite import (
    IndexPath,
    find_paths,
    intersect,
    is_cheaper_to_load,
    use_composites,
)
from raftstorage.client.collections.query.conditions import ALL_KEYS, intersect_ranges
from raftstorage.client.collections.query.fields import Field, load_columns
from raftstorage.client.collections.query.planner import (
    ALL_IDS,
    MAX_BATCH_OBJECTS,
    OBJECT_LOAD_COST,
    FullScan,
    PlanNode,
    QueryContext,
    split_batches,
)
from raftstorage.client.collections.scan import Range, scan_range
from raftstorage.client.collections.sort_keys import Key


class SortField(NamedTuple):
    """An attribute to sort by, and whether the order is descending."""

    name: str
    reverse: bool


#: A member's position in the sort order: the keys of its sort attributes, followed by its id.
Position = tuple[Any, ...]
#: Wraps a key to invert its sort order.
_invert: Callable[[Key], Any] = cmp_to_key(lambda one, other: (one < other) - (other < one))


class Order:
    """Produces the matches of a plan node in sorted order.

    `by` lists the sort attributes; if it is empty, members are sorted by id. `limit` is the number of results that
    the caller needs.

    Attributes:
        is_descending: The direction of the first sort attribute, and of the ids.
    """

    def __init__(
        self, scope: QueryContext, node: PlanNode, by: Sequence[SortField], *, reverse: bool, limit: float
    ) -> None:
        self._fields = [Field(scope, name) for name, _ in by]
        for field in self._fields:
            if field.has_items:
                raise ValueError(
                    f"cannot sort by {field.name}: it has an each() index, so a member can have several values"
                )
        self._scope = scope
        self._node = node
        self._by = by
        self._limit = limit
        self.is_descending = by[0].reverse if by else reverse
        self._has_one_direction = all(each.reverse == self.is_descending for each in by)
        self._after: Position | None = None
        self._path: IndexPath | None = None  # the entries to read, if an index provides the order
        self._filter: PlanNode | None = None  # the other conditions, applied to those entries
        self._sorted_attributes = slice(0)  # the attributes of that index that provide the order
        if by:
            scope.searched.add(by[0].name)
            self._choose_index()

    def start_after(self, position: Position) -> None:
        """Produce only the members that sort after `position`."""
        self._after = position
        if (path := self._path) is None:
            return
        start, stop = self._sorted_attributes.start, self._sorted_attributes.stop
        leading, last = (*path.fixed[:start], *position[: stop - start - 1]), position[stop - start - 1]
        if self._is_index_order and not isinstance(path.tree, Uniques):  # Skip the ties without reading them.
            edge = (*path.bound((*leading, last)), position[-1] + (not self.is_descending))
        else:
            edge = path.bound((*leading, (*last, math.inf) if self.is_descending else last))
        remaining = Range(ALL_KEYS.low, edge) if self.is_descending else Range(edge, ALL_KEYS.high)
        self._path = path._replace(ranges=intersect_ranges(path.ranges, [remaining]))

    def position_of(self, member: Any) -> Position:
        cls, state = type(member), self._scope.attributes_of(member)
        columns = [[field.read(cls, state)] for field in self._fields]
        return self._positions_in(columns, [int.from_bytes(member._p_oid)])[0]

    def member_ids(self) -> Iterator[int]:
        if self._path is not None:
            found = self._by_index(self._path)
            # A loop over the results may change referenced objects, so their values must be read before it starts.
            if any("." in name for name, _ in self._by):
                return iter(list(islice(found, None if self._limit == math.inf else int(self._limit))))
            return found
        if self._by:
            return self._sorted(self._matches())
        return self._by_id()

    def explain(self) -> str:
        names = ", ".join(f"{name}{' descending' * reverse}" for name, reverse in self._by)
        if (path := self._path) is None:
            how = f"{names}, by loading the members" if names else "their ids"
            return f"{use_composites(self._scope, self._node).explain()}; sorted by {how}"
        conditions = f"{path.describe_conditions()}, " if path.covered else ""
        rest = "" if self._filter is None else f"; then {self._filter.explain()}"
        return f"{conditions}in the order of {names}, by {path.describe_index()}{rest}"

    def _matches(self) -> Iterator[int]:
        return chain.from_iterable(use_composites(self._scope, self._node).id_batches())

    def _choose_index(self) -> None:
        """Choose between reading an index in the order of the first attribute and sorting matches in memory."""
        paths = find_paths(self._scope, self._node, self._by[0].name)
        candidates = [(path, found) for path in paths if (found := self._attributes_in_order(path)) is not None]
        if not candidates:
            return
        path, attributes = max(candidates, key=lambda each: (len(each[0].covered), each[1].stop - each[1].start))
        if path.others:
            others = intersect(self._scope, path.others)
            if is_cheaper_to_load(path, others, self._limit):
                return
            self._filter = others
        self._path, self._sorted_attributes = path, attributes

    def _attributes_in_order(self, path: IndexPath) -> slice | None:
        """Return the index's attributes that equal the first sort attributes, if the path is sorted by them."""
        attributes = path.definition.attributes
        start = stop = attributes.index(self._by[0].name)
        if start > len(path.fixed):
            return None
        for attribute, field in zip(attributes[start:], self._by, strict=False):
            if field != (attribute, self.is_descending):
                break
            stop += 1
        return slice(start, stop)

    @property
    def _is_index_order(self) -> bool:
        """Whether the index's own order is the whole sort order, including the order of ties."""
        start, stop = self._sorted_attributes.start, self._sorted_attributes.stop
        is_complete = stop - start == len(self._by)
        return is_complete and self._path is not None and stop == len(self._path.definition.attributes)

    def _by_index(self, path: IndexPath) -> Iterator[int]:
        produced: set[int] = set()
        for member_id in self._order_ties(self._entries(path)):
            if member_id is None:  # The matches are far into the index, so sort the remaining ones in memory.
                yield from self._sorted(number for number in self._matches() if number not in produced)
                return
            if self._filter is not None:
                produced.add(member_id)
            yield member_id

    def _order_ties(self, entries: Iterator[tuple[Position, int] | None]) -> Iterator[int | None]:
        """Sort the members that are equal in the attributes that the index provides. None is passed through."""
        count = self._sorted_attributes.stop - self._sorted_attributes.start
        after = None if self._after is None else self._after[:count]
        if self._is_index_order:
            for entry in entries:
                if entry is None or entry[0] != after or self._is_after((*entry[0], entry[1])):
                    yield entry and entry[1]
            return
        keys: Position = ()
        ties: list[int] = []
        for entry in chain(entries, [((), 0)]):  # The empty keys end the last group of ties.
            if entry is None:
                yield None
                return
            if entry[0] != keys:
                if count == len(self._by):
                    ties.sort(reverse=self.is_descending)
                    yield from (number for number in ties if keys != after or self._is_after((*keys, number)))
                elif ties:
                    yield from ties if len(ties) == 1 and keys != after else self._sorted(ties)
                keys, ties = entry[0], []
            ties.append(entry[1])

    def _entries(self, path: IndexPath) -> Iterator[tuple[Position, int] | None]:
        """Yield the sort keys and id of each match in index order, and None if reading on would cost too much."""
        attributes, is_composite = self._sorted_attributes, path.is_composite
        budget = math.inf if self._filter is None else 2 * self._filter.cost * OBJECT_LOAD_COST
        batches = path.entry_batches(reverse=self.is_descending)
        for batch in batches if self._filter is None else split_batches(batches):
            kept = None if self._filter is None else set(self._filter.filter_ids(list(map(itemgetter(2), batch))))
            for kind, value, number in batch:
                if kept is None or number in kept:
                    yield value[attributes] if is_composite else ((kind, value),), number
            budget -= len(batch)
            if budget < 0:
                yield None
                return

    def _by_id(self) -> Iterator[int]:
        if isinstance(self._node, FullScan):
            low, high = ALL_IDS
            if self._after is not None:
                low, high = (low, self._after[0]) if self.is_descending else (self._after[0] + 1, high)
            batches = scan_range(self._scope.members, Range(low, high), reverse=self.is_descending)
            return chain.from_iterable(batches)
        found = sorted(self._matches(), reverse=self.is_descending)
        return (number for number in found if self._is_after((number,)))

    def _sorted(self, member_ids: Iterable[int]) -> Iterator[int]:
        """Load and sort the given members, omitting those that do not sort after the start position."""
        ids = list(member_ids)
        keep_loaded = len(ids) <= max(self._limit, MAX_BATCH_OBJECTS)
        positions = self._positions_in(load_columns(self._scope, self._fields, ids, keep_loaded=keep_loaded), ids)
        remaining = sorted(filter(self._is_after, positions), key=self._comparable, reverse=self.is_descending)
        return map(itemgetter(-1), remaining)

    def _positions_in(self, columns: list[list[Any]], member_ids: list[int]) -> list[Position]:
        keys = []
        for field, column in zip(self._fields, columns, strict=True):
            found = field.values_by_key(column)
            for member_id, of_member in zip(member_ids, found, strict=True):
                if len(of_member) != 1:
                    raise TypeError(
                        f"cannot sort member 0x{member_id:016x} by {field.name}: the attribute is not a single "
                        "sortable value"
                    )
            keys.append(chain.from_iterable(found))
        return list(zip(*keys, member_ids, strict=True))

    def _is_after(self, position: Position) -> bool:
        if self._after is None:
            return True
        position, after = self._comparable(position), self._comparable(self._after)
        return position < after if self.is_descending else position > after

    def _comparable(self, position: Position) -> Position:
        """Invert the keys of the attributes whose direction differs from the first attribute's direction."""
        if self._has_one_direction:
            return position
        keys = zip(position, self._by, strict=False)
        return (*(key if by.reverse == self.is_descending else _invert(key) for key, by in keys), position[-1])
