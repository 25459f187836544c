"""Distributes the entries of a column over groups. It keeps one integer per member and grouping attribute."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from operator import itemgetter
from typing import Any, TypeVar

from ..sort_keys import NONE, Key
from .accumulators import Extreme, Tally, Total
from .columns import Column, Entry, Selection, split_by_key

Result = TypeVar("Result", bound=Tally | Extreme | Total)

#: A group's key in each grouping attribute, and the lowest id of its members.
Group = tuple[tuple[Key, ...], int]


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
    """Pass the entries of `column` to an accumulator for each group, and return the groups in ascending order."""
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
