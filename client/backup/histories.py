"""Which database had a name at a time, according to the cuts of a backup set. Performs no I/O.

A cut shows the names at one moment, and a `NameRecord` for each. Consecutive cuts with the same members form a
*period*, in which no name has changed. Between two periods, the records show when a database got its latest name,
and whether it had others. A name selects a database only at a time at which the database is known to have had it.

Cuts of older releases have no records. Their names are assumed to have changed no more often than the cuts show.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import groupby, pairwise
from typing import NamedTuple

from raftstorage.client.backup.archive import FUTURE_TOLERANCE_SECONDS
from raftstorage.client.backup.cuts import Cut, CutEntry
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.proto.tids import MAX_TID, Z64, format_tid_time, next_tid, previous_tid, timestamp_tid

log = logging.getLogger(__name__)

#: Stands for the names that a database had only between two backup runs.
_UNSEEN_NAME = ""


class Evidence(Enum):
    """How well it is known that a database had a name at a time."""

    PROVEN = auto()
    #: The cuts have no records, or the time is in history that was copied into the database after its creation.
    ASSUMED = auto()
    #: The records show a drop, several renames or a change of site, and not on which side of it the time lies.
    UNKNOWN = auto()


class Holder(NamedTuple):
    """A database that may have had the name `entry.name` at a time."""

    entry: CutEntry
    evidence: Evidence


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
        self._grouped: tuple[bytes, dict[str, list[Holder]]] | None = None  # the latest result of `group_holders`
        for _, group in groupby(cuts, key=lambda cut: cut.members):
            same = list(group)
            first = timestamp_tid(min(cut.unchanged_since or cut.time for cut in same))
            last = same[0].plausible_end
            if self._periods:
                following = self._periods[0].first
                if timestamp_tid(same[0].time) > following:  # the clock stepped back, so this time proves nothing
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
        when = "" if at is None else f" at {format_tid_time(at)}"
        if len(found) > 1:
            problem = f"several databases may have been named {name!r}{when}"
        elif found and found[0].evidence is Evidence.UNKNOWN:
            problem = (
                f"it is unknown which database was named {name!r}{when}, because a database was renamed, dropped "
                "or moved to another site between the backup runs around that time"
            )
        elif found:
            if found[0].evidence is Evidence.ASSUMED:
                log.warning(
                    "warning: the backup has no record of which database was named %s%s. Selected the database "
                    "that the nearest backup runs saw under that name: check its id and its last transaction",
                    name,
                    when,
                )
            return found[0].entry
        elif at is None:
            problem = f"the database that was named {name!r} has another name now"
        else:
            problem = f"no database was named {name!r}{when}"
        raise NoSuchMoment(f"cannot select a database: {problem}. {self.describe_candidates(name)}")

    def find_holders(self, name: str, at: bytes | None) -> list[Holder]:
        """Return the databases among which `select` has to choose."""
        if at is None:
            current = self._periods[-1].databases if self._periods else ()
            latest = _unique(each for period in self._periods for each in period.databases)
            dropped = [each for each in latest if each.name == name and not self.find_successors(each)]
            found = [each for each in current if each.name == name] or dropped
            return [Holder(each, Evidence.PROVEN) for each in found]
        named = self.group_holders(at).get(name, [])
        proven = [each for each in named if each.evidence is Evidence.PROVEN]
        holders = list({each.entry.id: each for each in proven or named}.values())
        # Of two backups of one database, the later backup has recorded when it took over.
        for earlier, later in pairwise(list(holders)):
            if later.entry.is_successor_of(earlier.entry) and earlier in holders:
                holders.remove(earlier if at >= later.entry.since else later)
        return holders

    def group_holders(self, at: bytes) -> dict[str, list[Holder]]:
        """Return the databases that may have had each name at this time."""
        if self._grouped is None or self._grouped[0] != at:
            self._grouped = at, {}
            for holder in self._list_holders(at):
                self._grouped[1].setdefault(holder.entry.name, []).append(holder)
        return self._grouped[1]

    def _list_holders(self, at: bytes) -> Iterable[Holder]:
        earlier = _Period((), Z64, Z64)
        for period in self._periods:
            if at < period.first:
                return _list_between(earlier, period, at)
            earlier = period
            if at <= period.last:
                break
        return (
            Holder(each, Evidence.PROVEN if each.name_record else Evidence.ASSUMED) for each in earlier.databases
        )

    def is_contested(self, entry: CutEntry, at: bytes) -> bool:
        """Return whether another database than that of `entry` may have had its name at this time."""
        holders = self.find_holders(entry.name, at)
        if _UNSEEN_NAME in self.group_holders(at) and all(
            each.evidence is not Evidence.PROVEN for each in holders
        ):
            return True
        return any(each.entry.id != entry.id for each in holders)

    def list_owner_changes(self, entry: CutEntry) -> list[bytes]:
        """Return the times, in order, from which `is_contested` has another result."""
        times = {each.first for each in self._periods}
        for earlier, later in pairwise(self._periods):
            times |= {_find_start(old, new, earlier, later) for old, new in _pair(earlier, later) if new}
            times.add(next_tid(earlier.last))
        states = [(each, self.is_contested(entry, each)) for each in sorted({Z64, *times} - {MAX_TID})]
        return [time for (_, before), (time, after) in pairwise(states) if before != after]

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
        """Return the inclusive ranges of times, oldest first, at which a name `is_contested`."""
        found = []
        for earlier, later in pairwise(self._periods):
            starts = {_find_start(old, new, earlier, later) for old, new in _pair(earlier, later) if new}
            inside = (each for each in starts if earlier.last < each < later.first)
            for low, end in pairwise(sorted({next_tid(earlier.last), later.first, *inside})):
                if earlier.last < low and any(self.is_contested(each, low) for each in later.databases):
                    found.append((low, previous_tid(end)))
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


def _pair(earlier: _Period, later: _Period) -> Iterator[tuple[CutEntry | None, CutEntry | None]]:
    """Yield the entries that each database has in two consecutive periods, or None where it has none."""
    old = {each.id: each for each in earlier.databases}
    kept = {each.id: old.pop(each.id) for each in later.databases if each.id in old}
    for new in later.databases:
        replaced = (key for key, each in old.items() if new.is_successor_of(each))
        yield kept.get(new.id) or old.pop(next(replaced, new.id), None), new
    yield from ((each, None) for each in old.values())


def _count_renames(old: CutEntry | None, new: CutEntry) -> int | None:
    """Return how often a database was renamed between two entries, or None if they are of different sites."""
    before, after = old and old.name_record, new.name_record
    if before and after:
        return after.renames - before.renames if before.database_id == after.database_id else None
    return after.renames if after else 0


def _find_start(old: CutEntry | None, new: CutEntry, earlier: _Period, later: _Period) -> bytes:
    """Return the time, as a tid, from which the records prove the name of `new`. It is an entry of `later`."""
    if new.name_record is None:
        return later.first
    if old and (old.name, old.name_record) == (new.name, new.name_record):
        return Z64
    time = new.name_record.time
    if _count_renames(old, new) is None:  # a site's names count once it is the primary site
        time = max(time, new.promoted / 1000)
    # A time outside the interval between the backup runs is from a wrong clock, or from another site's past.
    is_plausible = (
        time
        and earlier.last < timestamp_tid(time)
        and timestamp_tid(time - FUTURE_TOLERANCE_SECONDS) < later.first
    )
    return timestamp_tid(time) if is_plausible else MAX_TID


def _list_between(earlier: _Period, later: _Period, at: bytes) -> Iterator[Holder]:
    """Yield the holders of all names at a time between two consecutive periods."""
    for old, new in _pair(earlier, later):
        if new is None:
            if old:
                yield Holder(old, Evidence.UNKNOWN if old.name_record else Evidence.ASSUMED)
            continue
        start, renames = _find_start(old, new, earlier, later), _count_renames(old, new)
        if at >= start:
            yield Holder(new, Evidence.PROVEN)
        elif old and old.name_record and renames == 1 and start != MAX_TID:
            yield Holder(old, Evidence.PROVEN)
        else:
            is_recorded = old and old.name_record and new.name_record
            evidence = Evidence.ASSUMED if renames == 0 and not is_recorded else Evidence.UNKNOWN
            yield from (Holder(each, evidence) for each in (old, new) if each)
            if old and (renames or 0) > 1:
                yield Holder(new._replace(name=_UNSEEN_NAME), evidence)


def _unique(entries: Iterable[CutEntry]) -> list[CutEntry]:
    """Return the last entry of each database, in the order in which the databases first appear."""
    return list({each.id: each for each in entries}.values())


def _describe_range(first: bytes, last: bytes) -> str:
    if first == MAX_TID:
        return "after the latest complete run"
    return f"from {format_tid_time(first)} " + (
        "on" if last == MAX_TID else f"to {format_tid_time(max(first, last))}"
    )
