"""Which database had a name at a time, according to the cuts of a backup set. Performs no I/O.

A cut shows the names at one moment. Consecutive cuts with the same members form a *period*. Between the last cut
of one period and the first cut of the next, nothing shows when the change happened, so both periods fit that time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from raftstorage.proto.tids import MAX_TID, format_tid_time, next_tid, previous_tid, timestamp_tid

from .cuts import Cut, CutEntry
from .manifest import NoSuchMoment


class _Period(NamedTuple):
    """The databases that backup runs saw from the time `first` to the time `last`, both as tids."""

    databases: Sequence[CutEntry]
    first: bytes
    last: bytes


class Histories:
    """The names that the databases of a backup set have had.

    Args:
        cuts: The set's cuts, newest first.
        newer: The databases as the runs after the latest cut have recorded them, if any did not complete.
    """

    def __init__(self, cuts: Sequence[Cut], newer: Sequence[CutEntry] = ()) -> None:
        self._periods: list[_Period] = []
        for _, group in groupby(cuts, key=lambda cut: cut.members):
            same = list(group)
            first = timestamp_tid(min(cut.unchanged_since or cut.time for cut in same))
            last = same[0].plausible_end
            if self._periods:
                following = self._periods[0].first
                if timestamp_tid(same[0].time) > following:  # the clock was set back, so this time proves nothing
                    last = min(first, following)
                first, last = min(first, following), min(last, previous_tid(following))
            self._periods.insert(0, _Period(same[0].databases, first, last))
        if newer:
            self._periods.append(_Period(newer, MAX_TID, MAX_TID))

    def select(self, name: str, at: bytes | None) -> CutEntry:
        """Return the one database that had `name` at the time `at`, or that had it last if `at` is None.

        Raises NoSuchMoment, with the candidates and their time ranges, if several databases fit, or none.
        """
        found = self.find_holders(name, at)
        if len(found) == 1:
            return found[0]
        when = "" if at is None else f" at {format_tid_time(at)}"
        if found:
            problem = f"several databases may have been named {name!r}{when}"
        elif at is None:
            problem = f"the database that was named {name!r} has another name now"
        else:
            problem = f"no database was named {name!r}{when}"
        raise NoSuchMoment(f"cannot select a database: {problem}. {self.describe_candidates(name)}")

    def find_holders(self, name: str, at: bytes | None) -> list[CutEntry]:
        """Return the databases among which `select` has to choose."""
        if at is None:
            current = self._periods[-1].databases if self._periods else ()
            latest = _unique(each for period in self._periods for each in period.databases)
            dropped = [each for each in latest if each.name == name and not self.find_successors(each)]
            return [each for each in current if each.name == name] or dropped
        holders = _unique(each for period in self._fit(at) for each in period.databases if each.name == name)
        # Of two backups of one database, the later backup has recorded when it took over.
        for earlier, later in pairwise(list(holders)):
            if later.is_successor_of(earlier) and earlier in holders:
                holders.remove(earlier if at >= later.since else later)
        return holders

    def _fit(self, at: bytes) -> Iterator[_Period]:
        """Yield the periods whose names may have been valid at this time, oldest first."""
        for number, period in enumerate(self._periods):
            has_begun = not number or at > self._periods[number - 1].last
            has_ended = number + 1 < len(self._periods) and self._periods[number + 1].first <= at
            if has_begun and not has_ended:
                yield period

    def find_successors(self, entry: CutEntry) -> list[CutEntry]:
        """Return the backups in other directories that may have replaced the backup `entry` of a database.

        Cuts of older releases have no origins. A database that took over the name may then be the same database.
        """
        for earlier, later in pairwise(self._periods):
            old = next((each for each in earlier.databases if each.id == entry.id), None)
            if old is not None and all(each.id != old.id for each in later.databases):
                known = {each.id for each in earlier.databases}
                added = (each for each in later.databases if each.id not in known)
                return [
                    each
                    for each in added
                    if each.is_successor_of(old) or (not old.origin and each.name == old.name)
                ]
        return []

    def list_ambiguous_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the inclusive ranges of times, oldest first, at which several databases fit one name."""
        found = []
        for earlier, later in pairwise(self._periods):
            low, high = next_tid(earlier.last), previous_tid(later.first)
            moved = {(each.name, each.id) for each in later.databases} - {
                (each.name, each.id) for each in earlier.databases
            }
            if low <= high and any(len(self.find_holders(name, low)) > 1 for name, _ in moved):
                found.append((low, high))
        return found

    def list_ids(self, name: str) -> list[str]:
        """Return the ids of all databases that have had a name, oldest first."""
        entries = (each for period in self._periods for each in period.databases if each.name == name)
        return [each.id for each in _unique(entries)]

    def describe_candidates(self, name: str) -> str:
        """List each database that has had a name, with all its names and when backup runs saw them."""
        lines = ["Choose another time, or give an id instead of the name. Backup runs saw these names:"]
        for database_id in self.list_ids(name):
            seen = [
                (period, each.name)
                for period in self._periods
                for each in period.databases
                if each.id == database_id
            ]
            spans = []
            for held, group in groupby(seen, key=lambda pair: pair[1]):
                periods = [period for period, _ in group]
                spans.append(f"{held} {_describe_range(periods[0].first, periods[-1].last)}")
            lines.append(f"  {database_id or '1 (the default database)'}: {', '.join(spans)}")
        return "\n".join(lines)


def _unique(entries: Iterable[CutEntry]) -> list[CutEntry]:
    """Return the last entry of each database, in the order in which the databases first appear."""
    return list({each.id: each for each in entries}.values())


def _describe_range(first: bytes, last: bytes) -> str:
    if first == MAX_TID:
        return "after the latest complete run"
    return f"from {format_tid_time(first)} " + (
        "on" if last == MAX_TID else f"to {format_tid_time(max(first, last))}"
    )
