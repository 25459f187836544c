"""The input of aggregates: one attribute of all matches of a query, as batches of sorted index entries.

The entries come from an index that contains the attribute. Members are loaded if there is no such index, or if the
query matches so few members that loading them costs less than reading the index.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any

from raftstorage.client.collections.declared import is_container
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
    MAX_BATCH_OBJECTS,
    IdBatches,
    PlanNode,
    QueryContext,
    split_batches,
)
from raftstorage.client.collections.scan import Range
from raftstorage.client.collections.sort_keys import NAN, NONE, OBJECT
from raftstorage.client.collections.unloading import Unloader
from raftstorage.proto.util.text import format_count

#: Member ids are looked up in an array, unless they are so sparse that it would exceed this size.
MAX_ARRAY_BYTES_PER_MEMBER = 256

#: The kind and the plain value of a key, and a member id. If the member was loaded, its own value follows.
Entry = tuple[Any, ...]


class ListedMembers(PlanNode):
    """Matches a given list of members, such as the result of a sliced query."""

    def __init__(self, member_ids: list[int]) -> None:
        self._member_ids = member_ids

    @property
    def cost(self) -> float:
        return len(self._member_ids)

    def id_batches(self) -> IdBatches:
        yield self._member_ids

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        listed = set(self._member_ids)
        return [number for number in member_ids if number in listed]

    def explain(self) -> str:
        return f"the {format_count(len(self._member_ids), 'selected member')}"


class Selection:
    """The matches of one execution of a query."""

    def __init__(self, scope: QueryContext, node: PlanNode) -> None:
        self.scope = scope
        self.node = node
        self.unloader = Unloader(scope.jar)

    def id_batches(self) -> IdBatches:
        """Yield the ids of the matches, in batches that can be loaded in one round trip."""
        batches = use_composites(self.scope, self.node).id_batches()
        return split_batches(self.unloader.read_batches(batches), MAX_BATCH_OBJECTS)

    def new_table(self) -> Any:
        """Return a compact table with an unsigned integer for each member id, which is 0 at first."""
        members, table = self.scope.members, array("I", [0])
        size = members.maxKey() + 1 if members else 0
        matches = min(use_composites(self.scope, self.node).cost, self.scope.size)
        return table * size if size * table.itemsize <= matches * MAX_ARRAY_BYTES_PER_MEMBER else defaultdict(int)

    def read(
        self, columns: Sequence[Column], *, keeps_indexes: bool = False
    ) -> Iterator[tuple[Column, list[Entry]]]:
        """Yield the entries of these columns in sorted batches, each with its column. No member is loaded twice.

        A member's entries in the last column follow its entries in all other columns. A container has an entry per
        item, or for None if it is empty. With `keeps_indexes`, the index leaves stay in the object cache.
        """
        for column in columns[:-1]:
            yield from self._read_index(column, keeps_indexes)
        if unindexed := [column for column in columns if column.path is None]:
            for member_ids in self.id_batches():
                loaded = load_columns(self.scope, [column.field for column in unindexed], member_ids)
                for column, values in zip(unindexed, loaded, strict=True):
                    yield column, column.to_entries(member_ids, values)
                self.unloader.advance(len(member_ids))
            for column in unindexed:
                column.field.require_path()
        yield from self._read_index(columns[-1], keeps_indexes)

    def _read_index(self, column: Column, keeps_index: bool) -> Iterator[tuple[Column, list[Entry]]]:
        if column.path is not None:
            for batch in filter(None, column.index_batches(column.path, keeps_index=keeps_index)):
                yield column, batch

    def explain(self, names: Sequence[str]) -> str:
        steps = [use_composites(self.scope, self.node).explain()]
        for name in names:
            path = Column(self, name).path
            steps.append(
                f"{name} " + ("by loading the members" if path is None else f"from {path.describe_index()}")
            )
        return "; ".join(steps)


class Column:
    """One attribute of the matches of a query. With `is_single`, a container raises TypeError.

    Attributes:
        field: The attribute.
        path: The index entries to read, or None if the members must be loaded.
    """

    def __init__(self, selection: Selection, name: str, *, is_single: bool = False) -> None:
        self.field = Field(selection.scope, name, is_batched=True)
        if is_single and self.field.has_items:
            raise _container_error(name)
        self._is_single = is_single
        self._selection = selection
        self._scope = scope = selection.scope
        self._filter: PlanNode | None = None
        paths = find_paths(scope, selection.node, name)
        self.path = path = max(paths, key=lambda each: len(each.covered), default=None)
        if path is not None and path.others:
            self._filter = intersect(scope, path.others)
            if is_cheaper_to_load(path, self._filter):
                self.path = None

    def to_entries(self, member_ids: list[int], loaded: list[Any]) -> list[Entry]:
        """Return the sorted entries of members, given the value of the field's first attribute in each."""
        if self._is_single and any(map(is_container, self.field.values(loaded))):
            raise _container_error(self.field.name)
        return sorted(
            (*key, number, value)
            for number, values in zip(member_ids, self.field.values_by_key(loaded), strict=True)
            for key, value in values.items()
        )

    def index_batches(self, path: IndexPath, *, keeps_index: bool) -> Iterator[list[Entry]]:
        """Yield the entries of all matches in sorted batches, without loading members."""
        batches = self._read(path, keeps_index=keeps_index)
        if not self.field.has_items:
            yield from batches if self._is_index_order(path) else (sorted(batch) for batch in batches)
            return
        has_items = self._selection.new_table()
        for batch in batches:
            for entry in batch:
                has_items[entry[2]] = 1
            yield batch
        for member_ids in self._selection.id_batches():
            yield [(*NONE, number) for number in sorted(member_ids) if not has_items[number]]

    def extreme_entry(self, *, is_max: bool) -> Entry | None:
        """Return the first or the last entry that is not None, reading no more of the index than necessary."""
        path = self.path
        if path is None or not self._is_index_order(path):
            batches = (without_none(batch) for _, batch in self._selection.read([self], keeps_indexes=True))
            ends = (batch[-1 if is_max else 0] for batch in batches if batch)
            return max(ends, default=None) if is_max else min(ends, default=None)
        leading = path.fixed[: path.definition.attributes.index(self.field.name)]
        not_none = Range(path.bound((*leading, NAN)), ALL_KEYS.high)
        path = path._replace(ranges=intersect_ranges(path.ranges, [not_none]))
        return next(chain.from_iterable(self._read(path, keeps_index=True, reverse=is_max)), None)

    def original_values(self, entries: Sequence[Entry]) -> list[Any]:
        """Return the values that the members of these entries hold. Keys omit the type and the spelling."""
        if all(len(entry) > 3 for entry in entries):
            return [entry[3] for entry in entries]
        scope = self._scope
        # An attribute without an index may refer to another database, so an oid does not identify its value.
        by_oid = None if self.path is None else OBJECT
        member_ids = list({number for kind, _, number in entries if kind not in (NONE[0], by_oid)})
        (column,) = load_columns(scope, [self.field], member_ids)
        held = dict(zip(member_ids, self.field.values_by_key(column), strict=True))
        scope.prefetch([value for kind, value, _ in entries if kind == by_oid])
        try:
            return [
                None if not kind else scope.jar.get(value) if kind == by_oid else held[number][kind, value]
                for kind, value, number in entries
            ]
        except KeyError as error:
            raise LookupError(
                f"the index on {self.field.name} of {scope.collection!r} is inconsistent: call rebuild()"
            ) from error

    def _is_index_order(self, path: IndexPath) -> bool:
        """Return whether the path's entries are sorted by this attribute and then by id."""
        attributes = path.definition.attributes
        return attributes[-1] == self.field.name and len(path.fixed) >= len(attributes) - 1

    def _read(self, path: IndexPath, *, keeps_index: bool, reverse: bool = False) -> Iterator[list[Entry]]:
        position = path.definition.attributes.index(self.field.name)
        read: Any = iter if keeps_index else self._selection.unloader.read_batches
        keep = None
        if self._filter is not None:
            keep = _entry_filter(list(chain.from_iterable(read(self._filter.id_batches()))))
        for batch in read(path.entry_batches(reverse=reverse)):
            found = batch if keep is None else keep(batch)
            yield [keys[position] + (number,) for _, keys, number in found] if path.is_composite else found


def _container_error(name: str) -> TypeError:
    return TypeError(
        f"cannot aggregate {name}: it is a container, so a member can have several values. Use distinct() or "
        "group_by() for its items"
    )


def _entry_filter(member_ids: list[int]) -> Callable[[list[Entry]], list[Entry]]:
    """Return a function that keeps the entries of these members."""
    size = max(member_ids, default=0) + 1
    if size > len(member_ids) * MAX_ARRAY_BYTES_PER_MEMBER:
        kept = set(member_ids)
        return lambda entries: [entry for entry in entries if entry[2] in kept]
    flags = bytearray(size)  # Unlike a large set, an array of flags fits in the CPU's cache.
    for member_id in member_ids:
        flags[member_id] = 1
    return lambda entries: [entry for entry in entries if entry[2] < size and flags[entry[2]]]


def without_none(entries: list[Entry]) -> list[Entry]:
    """Return sorted entries without those for None."""
    start = bisect_left(entries, NAN)
    return entries[start:] if start else entries


def split_by_key(entries: list[Entry]) -> list[range]:
    """Return the positions of the entries of each distinct key in a sorted list."""
    found, start = [], 0
    while start < len(entries):
        stop = bisect_left(entries, (*entries[start][:2], math.inf), start)
        found.append(range(start, stop))
        start = stop
    return found
