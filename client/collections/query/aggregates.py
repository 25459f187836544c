"""Sums, averages, extremes, distinct values and groups. As in SQL, an aggregate ignores None."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, product
from operator import itemgetter
from typing import Any, TypeVar

from raftstorage.client.collections.query.accumulators import Extreme, KeysInsufficient, Tally, Total
from raftstorage.client.collections.query.columns import Column, Entry, Selection, split_by_key
from raftstorage.client.collections.sort_keys import NONE, Key
from raftstorage.client.collections.type_check import declared_type

Result = TypeVar("Result", bound=Tally | Extreme | Total)

#: A group's key in each grouping attribute, and the lowest id of its members.
Group = tuple[tuple[Key, ...], int]
#: The only group of an aggregate without `group_by`.
ALL_MATCHES: Group = ((), 0)


class Groups:
    """The matches of a query, grouped by attributes. It is returned by `Query.group_by`.

    Each aggregate returns a dictionary with one item per group, in ascending order. Its key is the value that the
    group's members hold, which may be None, or a tuple of values if there are several attributes. The arguments
    and errors are those of the `Query` method with the same name, and `default` is the result for a group without
    values.

    Args:
        select: Runs the query.
        names: The attributes to group by.
    """

    def __init__(self, select: Callable[[], Selection], names: Sequence[str]) -> None:
        self._select = select
        self._names = names

    def count(self) -> dict[Any, int]:
        """Return the number of members in each group."""
        selection, by = self._run()
        counts = {
            ((*keys, entry[:2]), entry[2]): tally.counts[entry[:2]]
            for (keys, _), tally in _accumulate(selection, by[:-1], by[-1], Tally, keeps_index=True).items()
            for entry in tally.sorted_entries()
        }
        return label_groups(by, counts)

    def sum(self, name: str, *, default: Any = None) -> dict[Any, Any]:
        """Return the sum of an attribute in each group, as `Query.sum` computes it."""
        return self._add_up(name, default, is_average=False)

    def avg(self, name: str, *, default: Any = None) -> dict[Any, Any]:
        """Return the average of an attribute in each group, as `Query.avg` computes it."""
        return self._add_up(name, default, is_average=True)

    def min(self, name: str, *, default: Any = None) -> dict[Any, Any]:
        """Return the minimum of an attribute in each group, as `Query.min` computes it."""
        return self._find_extremes(name, default, is_max=False)

    def max(self, name: str, *, default: Any = None) -> dict[Any, Any]:
        """Return the maximum of an attribute in each group, as `Query.max` computes it."""
        return self._find_extremes(name, default, is_max=True)

    def distinct(self, name: str) -> dict[Any, list[Any]]:
        """Return the sorted, different values of an attribute in each group, as `Query.distinct` computes them."""
        selection, by = self._run()
        return label_groups(by, find_distinct(selection, by, name))

    def explain(self, aggregate: str | None = None) -> str:
        """Describe which attributes are read from an index, and which by loading the members.

        Args:
            aggregate: The attribute to aggregate, or None for `count`.
        """
        return self._select().explain([*self._names, *([] if aggregate is None else [aggregate])])

    def __repr__(self) -> str:
        return f"<groups by {', '.join(map(str, self._names))}>"

    def _run(self) -> tuple[Selection, list[Column]]:
        selection = self._select()
        return selection, [Column(selection, name) for name in self._names]

    def _add_up(self, name: str, default: Any, *, is_average: bool) -> dict[Any, Any]:
        selection, by = self._run()
        return label_groups(by, add_up(selection, by, name, default, is_average=is_average))

    def _find_extremes(self, name: str, default: Any, *, is_max: bool) -> dict[Any, Any]:
        selection, by = self._run()
        column = Column(selection, name, is_single=True)
        groups = accumulate_groups(selection, by, column, partial(Extreme, is_max=is_max))
        entries = {group: extreme.entry for group, extreme in groups.items() if extreme.entry}
        values = dict(zip(entries, column.original_values(list(entries.values())), strict=True))
        return label_groups(by, {group: values.get(group, default) for group in groups})


def find_extreme(selection: Selection, name: str, default: Any, *, is_max: bool) -> Any:
    """Implement `Query.min` and `Query.max`."""
    column = Column(selection, name, is_single=True)
    entry = column.extreme_entry(is_max=is_max)
    return default if entry is None else column.original_values([entry])[0]


def _accumulate(
    selection: Selection, by: Sequence[Column], column: Column, create: Callable[[], Result], *, keeps_index: bool
) -> dict[Group, Result]:
    """Call `accumulate_groups`, or if `by` is empty, pass all entries to one accumulator.

    In that case, `keeps_index` leaves the index in the object cache for the next query, as `Query.count` does.
    """
    if by:
        return accumulate_groups(selection, by, column, create)
    result = create()
    for _, batch in selection.read([column], keeps_indexes=keeps_index):
        result.add(batch)
    return {ALL_MATCHES: result}


def find_distinct(selection: Selection, by: Sequence[Column], name: str) -> dict[Group, list[Any]]:
    column = Column(selection, name)
    tallies = _accumulate(selection, by, column, Tally, keeps_index=False)
    values = iter(column.original_values([entry for each in tallies.values() for entry in each.sorted_entries()]))
    return {group: list(islice(values, len(tally.first))) for group, tally in tallies.items()}


def add_up(
    selection: Selection, by: Sequence[Column], name: str, default: Any, *, is_average: bool
) -> dict[Group, Any]:
    column = Column(selection, name, is_single=True)

    def compute() -> dict[Group, Any]:
        totals = _accumulate(selection, by, column, partial(Total, name), keeps_index=True)
        value_type = declared_type(selection.scope.index_set, name)
        if value_type is None and (sample := next((each.sample for each in totals.values() if each.sample), None)):
            value_type = type(column.original_values([sample])[0])
        return {
            group: total.result(value_type, is_average=is_average) if total.count else default
            for group, total in totals.items()
        }

    with suppress(KeysInsufficient):
        return compute()
    column.path = None
    return compute()


class _MemberKeys:
    """The keys that each member has in one column. Members with the same keys share one linked list.

    Attributes:
        positions: The position of the head of each member's list, by member id. The empty list is at 0.
    """

    def __init__(self, selection: Selection) -> None:
        self._links: list[tuple[Key, int]] = [(NONE, 0)]  # a key, and the position of the rest of its list
        self.positions = selection.new_table()
        #: For each key, maps the position of a list to the position of that list with the key added.
        self._extended: dict[Key, dict[int, int]] = defaultdict(dict)

    def add(self, entries: list[Entry]) -> None:
        for span in split_by_key(entries):
            key = entries[span.start][:2]
            extended = self._extended[key]
            for member_id in map(itemgetter(2), entries[span.start : span.stop]):
                position = self.positions[member_id]
                if position not in extended:
                    extended[position] = len(self._links)
                    self._links.append((key, position))
                self.positions[member_id] = extended[position]

    def keys_at(self, position: int) -> Iterator[Key]:
        while position:
            key, position = self._links[position]
            yield key


def accumulate_groups(
    selection: Selection, by: Sequence[Column], column: Column, create: Callable[[], Result]
) -> dict[Group, Result]:
    """Pass the entries of `column` to an accumulator for each group, and return the groups in ascending order.

    This keeps one integer per member and grouping attribute.
    """
    tables = {each: _MemberKeys(selection) for each in by}
    results: dict[tuple[Key, ...], Result] = defaultdict(create)
    lowest_ids: dict[tuple[Key, ...], int] = {}
    for source, batch in selection.read([*by, column]):
        if source is not column:
            tables[source].add(batch)
            continue
        member_ids = list(map(itemgetter(2), batch))
        lookups = [map(table.positions.__getitem__, member_ids) for table in tables.values()]
        parts = defaultdict(list)
        for positions, entry in zip(zip(*lookups, strict=True), batch, strict=True):
            parts[positions].append(entry)
        for positions, entries in parts.items():
            lowest = min(map(itemgetter(2), entries))
            choices = (table.keys_at(at) for table, at in zip(tables.values(), positions, strict=True))
            for keys in product(*choices):
                results[keys].add(entries)
                lowest_ids[keys] = min(lowest, lowest_ids.get(keys, lowest))
    return {group: results[group[0]] for group in sorted(lowest_ids.items())}


def label_groups(by: Sequence[Column], values: dict[Group, Any]) -> dict[Any, Any]:
    """Replace each group with the value, or the tuple of values, that its member with the lowest id holds."""
    parts = [
        column.original_values([(*keys[position], member_id) for keys, member_id in values])
        for position, column in enumerate(by)
    ]
    labeled = {}
    for label, value in zip(parts[0] if len(by) == 1 else zip(*parts, strict=True), values.values(), strict=True):
        if label in labeled:
            raise ValueError(
                f"cannot return the groups as a dictionary: two different groups have the label {label!r}. "
                'Group by an attribute that tells them apart, such as "customer.number" instead of "customer"'
            )
        labeled[label] = value
    return labeled
