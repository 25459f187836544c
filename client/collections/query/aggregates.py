"""Sums, averages, extremes, distinct values and groups. As in SQL, an aggregate ignores None."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

from ..type_check import declared_type
from .accumulators import Extreme, KeysInsufficient, Tally, Total
from .columns import Column, Selection
from .grouping import Group, Result, accumulate_groups, label_groups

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
