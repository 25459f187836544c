"""Cuts: the last tids of all databases of a cluster, read at one position of its log.

A transaction over several databases is one log entry and has one tid, so a cut has all of its parts or none.
That stays true if every tid of the cut is limited to the same point in time.

A secondary site is the exception: it replicates each database independently, in separate log entries. Its cuts
therefore record up to which time all databases had caught up. A database whose primary is in another cluster can
also lack transactions: see `CutEntry.is_partial`.

Cuts are numbered, immutable files next to the default database's manifests. A cut is deleted once a later cut has
the same databases and backups, so the cuts that remain also record when databases were created, renamed and
dropped. Each cut names the previous such cut, so that readers skip the obsolete cuts of a store that keeps them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, count, islice
from typing import Any, NamedTuple

from raftstorage.client.backup.archive import (
    FUTURE_TOLERANCE_SECONDS,
    is_listing_recent,
    may_have_reused_number,
    try_create,
)
from raftstorage.client.backup.damage import report_damage
from raftstorage.client.backup.manifest import (
    FORMAT,
    MAX_MANIFEST_NUMBER,
    CorruptManifest,
    encode_checksummed,
    read_checksummed,
)
from raftstorage.client.backup.name_record import NameRecord, decode_name_record
from raftstorage.client.backup.stores import BackupError, File, Missing, Refused, Store, Unavailable
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import MAX_TID, Z64, next_tid, timestamp_tid

#: The number of most recent cuts that are never deleted.
MIN_RETAINED_CUTS = 20
CUT = "CUT-"
_CUT = re.compile(rf"{CUT}(\d{{12}})\.json")


class CutEntry(NamedTuple):
    """One database in a cut.

    Attributes:
        id: The name of the directory with the database's backup, or "" for the default database.
        name: The database's name at the time of the cut.
        last: The database's last tid, or Z64 if it was empty.
        first: The database had no transaction before this tid. Z64 if that is unknown.
        backup: The id of the database's backup. Empty if an older release wrote the cut.
        is_partial: The database had transactions after `last`, which its site role or an unfinished copy kept
            out of the backup.
        since: If the backup was started again, the time, as a tid, until which the database may have had a history
            that only the earlier backup has. Otherwise Z64.
        origin: `Manifest.origin`, which all sites of the database share. Empty if an older release wrote the cut.
        promoted: `Manifest.promoted`.
        name_record: None if an older release wrote the cut, or ran on a node of the cluster.
    """

    id: str
    name: str
    last: bytes
    first: bytes
    backup: str = ""
    is_partial: bool = False
    since: bytes = Z64
    origin: str = ""
    promoted: int = 0
    name_record: NameRecord | None = None

    def is_successor_of(self, earlier: CutEntry) -> bool:
        """Return whether both entries are of one database, whose id can differ between its sites."""
        return self.id == earlier.id or (bool(self.origin) and self.origin == earlier.origin)

    def is_in_backup(self, backup: str) -> bool:
        """Return whether the entry describes the backup with this id, as far as the cut records that."""
        return self.backup in ("", backup)


@dataclass(frozen=True, slots=True)
class Cut:
    """The state of a cluster's databases at one position of its log.

    Attributes:
        time: The leader's clock just before the databases were listed.
        databases: The databases, the default one first.
        split_after: A transaction after this tid may have been replicated to only some of the databases that it
            changed. MAX_TID if no transaction can be split.
        number: The number of the cut's file, or 0 before it is published.
        previous: The number of the latest earlier cut with other `members`, or 0 if there is none. None if an
            older release wrote this cut.
        unchanged_since: The `time` of the first cut since which the `members` have not changed. 0 if an older
            release wrote this cut.
        slowest: The name of the database whose lag sets `split_after`. Empty if there is none, or if an older
            release wrote this cut.
    """

    time: float
    databases: Sequence[CutEntry]
    split_after: bytes = MAX_TID
    number: int = 0
    previous: int | None = None
    unchanged_since: float = 0.0
    slowest: str = ""

    @property
    def consistent_until(self) -> bytes:
        """The latest time, as a tid, to which all databases can be restored together. Z64 if there is none."""
        return min(timestamp_tid(self.time), self.split_after)

    @property
    def end(self) -> bytes:
        """The latest time, as a tid, that the cut covers. A tid can be ahead of the leader's clock."""
        return max(self.last, timestamp_tid(self.time))

    @property
    def plausible_end(self) -> bytes:
        """Like `end`, without tids that are far ahead of the leader's clock. A writer can choose such a tid."""
        limit = timestamp_tid(self.time + FUTURE_TOLERANCE_SECONDS)
        return max([timestamp_tid(self.time), *(each.last for each in self.databases if each.last <= limit)])

    @property
    def last(self) -> bytes:
        """The latest tid of any database."""
        return max(each.last for each in self.databases)

    @property
    def names(self) -> dict[str, str]:
        """The name of each database, by its id."""
        return {each.id: each.name for each in self.databases}

    @property
    def members(self) -> set[tuple[str, str, str, NameRecord | None]]:
        """What identifies and names each database. A successor with the same members makes a cut obsolete."""
        return {(each.id, each.name, each.backup, each.name_record) for each in self.databases}


class CutFiles:
    """Reads and publishes the cuts in a store. All methods can raise BackupError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._published: Cut | None = None  # the latest cut, unless another run has taken the next number
        self._listed_at = 0.0
        self._known_number = 0  # the latest cut that `publish` has found or written
        self._pinned: list[Cut] | None = None

    def _files(self) -> Iterator[tuple[int, File]]:
        """Yield the number and file of each cut, newest first."""
        for file in self._store.files(CUT):
            if found := _CUT.fullmatch(file.name):
                yield MAX_MANIFEST_NUMBER - int(found[1]), file

    def read_all(self, *, skip_corrupt: bool = False) -> Iterator[Cut]:
        """Yield the recent cuts, and the older cuts that are not obsolete, newest first.

        A corrupt latest cut is an error unless `skip_corrupt` is set, because a restore would silently get an
        older state. Other corrupt cuts are skipped with `report_damage`.
        """
        if self._pinned is not None:
            return iter(self._pinned)
        return self._read_listed((number for number, _ in self._files()), skip_corrupt=skip_corrupt)

    def pin(self, max_cuts: int | None = None) -> bool:
        """Read the latest cuts now for all later calls of `read_all`, and return whether the store has any.

        This saves listings for a reader that selects one state. Whatever writes or deletes must see later cuts.
        """
        listed = (number for number, _ in self._files())
        latest = next(listed, 0)
        try:
            self._pinned = list(islice(self._read_listed(chain([latest], listed), skip_corrupt=False), max_cuts))
        except Unavailable:
            raise
        except BackupError:  # `read_all` reports this if its caller needs that cut
            return True
        return bool(latest)

    def _read_listed(self, listed: Iterator[int], *, skip_corrupt: bool) -> Iterator[Cut]:
        number = next(listed, 0)
        for position in count(1):
            if not number:
                return
            previous = None
            try:
                yield (cut := self._read(number))
                previous, skip_corrupt = cut.previous, True
            except Missing:  # deleted since the listing
                if not skip_corrupt:  # a cleanup has overtaken a slow listing, so the other cuts are outdated too
                    raise Unavailable(
                        f"cannot read {self._store.name}/{_cut_name(number)}: it was deleted after it was listed. "
                        "Try again"
                    ) from None
            except CorruptManifest as error:
                if not skip_corrupt:
                    raise
                report_damage(error, "skipping a cut")
            if previous is None or position < MIN_RETAINED_CUTS:
                previous = next((each for each in listed if each < number), 0)
            number = previous

    def _read(self, number: int) -> Cut:
        name = _cut_name(number)
        cut = read_checksummed(name, self._store, "cut", _decode)
        if cut.number != number:
            raise CorruptManifest(f"{self._store.name}/{name} has the contents of another cut: remove it")
        return cut

    def publish(self, cut: Cut) -> Cut | None:
        """Make `cut` the latest cut, unless a concurrent run has published a later one. Returns the latest cut.

        Returns None if a concurrent run may have overtaken the caller, which must then take a new cut.
        """
        while True:
            latest, self._published = self._published, None
            if latest and is_listing_recent(self._store, self._listed_at) and not _is_ahead(latest, cut):
                number = latest.number
            else:
                self._listed_at = time.time()
                listed = (number for number, _ in self._files())
                number = next(listed, 0)
                latest = next(self._read_listed(chain([number], listed), skip_corrupt=True), None)
                known, self._known_number = self._known_number, number
                if latest and _is_ahead(latest, cut):
                    return latest
                # Tids do not show which databases are current. Nor do times, because a clock can step back. But
                # the caller's next cut will be taken after all that are known now.
                if latest and latest.number > known and latest.time > cut.time and latest.members != cut.members:
                    return None
            linked = _link(latest, cut) if latest else replace(cut, previous=0, unchanged_since=cut.time)
            new = replace(linked, number=number + 1)
            if try_create(self._store, _cut_name(new.number), _encode(new)):
                if may_have_reused_number(new.number, self._listed_at, self._files):
                    return None
                self._published, self._known_number = new, new.number
                return new

    def confirm(self, cut: Cut) -> bool:
        """Return whether the store still has a published cut. If not, the next cut does not build on that cut."""
        with suppress(Refused):  # under some access policies, a store answers 403 for a missing file
            if self._store.stat(_cut_name(cut.number)):
                return True
        self._published = None
        return False

    def find_obsolete(self, min_age: float) -> Iterator[File]:
        """Yield each cut whose successor has the same members, newest first.

        Cuts from the last `min_age` seconds before the latest cut stay, for readers and copies. So does the
        `previous` of each cut that stays: a paused run may have put its successor under the number of a deleted
        cut, where no reader finds it.
        """

        def list_old() -> Iterator[tuple[int, File]]:
            latest_time = 0.0
            for position, (number, file) in enumerate(self._files()):
                latest_time = latest_time or file.time
                if position >= MIN_RETAINED_CUTS and file.time < latest_time - min_age:
                    yield number, file

        def read(listed: tuple[int, File]) -> Cut | Missing | CorruptManifest:
            try:
                return self._read(listed[0])
            except (Missing, CorruptManifest) as error:
                return error

        successor, linked = None, set[int | None]()
        with RequestWindow() as window:
            for (_, file), cut in window.map(read, list_old(), lambda listed: listed[1].size):
                if isinstance(cut, CorruptManifest):
                    report_damage(cut, "skipping a cut")
                if isinstance(cut, Cut):
                    if cut.members == successor and cut.number not in linked:
                        yield file
                    else:
                        linked.add(cut.previous)
                    successor = cut.members
                elif successor is None:  # the first link is unknown, and a later cleanup starts at another cut
                    return


def _link(latest: Cut, cut: Cut) -> Cut:
    """Return `cut` with the fields that follow from its predecessor `latest`."""
    earlier, entries = {each.id: each for each in latest.databases}, []
    # After a forced failover, a backup that is started again is in the directory of the new site's id.
    removed = [earlier[database_id] for database_id in earlier.keys() - cut.names.keys()]
    for entry in cut.databases:
        old = earlier.get(entry.id) or next(filter(entry.is_successor_of, removed), entry)
        since = old.since
        if old.last != Z64 and not old.is_in_backup(entry.backup):
            since = entry.last if entry.last > latest.end else max(timestamp_tid(cut.time), latest.end)
            if entry.promoted > old.promoted:  # `entry.last` may have been replicated before the failover
                since = max(timestamp_tid(entry.promoted / 1000), next_tid(latest.end))
        entries.append(entry._replace(since=since))
    has_same_members = latest.members == cut.members
    return replace(
        cut,
        databases=entries,
        previous=latest.previous if has_same_members and latest.previous is not None else latest.number,
        unchanged_since=min(latest.unchanged_since or latest.time, cut.time) if has_same_members else cut.time,
    )


def _encode(cut: Cut) -> bytes:
    entries = [
        {name: value.hex() if isinstance(value, bytes) else value for name, value in each._asdict().items()}
        for each in cut.databases
    ]
    fields = {"format": FORMAT, "time": cut.time, "split_after": cut.split_after.hex(), "databases": entries}
    links = {"number": cut.number, "previous": cut.previous, "unchanged_since": cut.unchanged_since}
    return encode_checksummed(fields | links | {"slowest": cut.slowest})


def _decode(fields: dict[str, Any]) -> Cut:
    entries = [
        CutEntry(
            each["id"],
            each["name"],
            bytes.fromhex(each["last"]),
            bytes.fromhex(each["first"]),
            each.get("backup", ""),
            each.get("is_partial", False),
            bytes.fromhex(each.get("since", Z64.hex())),
            each.get("origin", ""),
            each.get("promoted", 0),
            decode_name_record(each.get("name_record")),
        )
        for each in fields["databases"]
    ]
    links = fields.get("previous"), fields.get("unchanged_since", 0.0)
    split_after, slowest = bytes.fromhex(fields["split_after"]), fields.get("slowest", "")
    return Cut(fields["time"], entries, split_after, fields["number"], *links, slowest)


def _is_ahead(published: Cut, cut: Cut) -> bool:
    """Return whether `published` has a later state of a database than `cut`.

    A backup that was started again does not count, because its database may have lost transactions.
    """
    entries = {each.id: each for each in cut.databases}
    pairs = ((each, entries[each.id]) for each in published.databases if each.id in entries)
    return any(old.last > new.last and old.is_in_backup(new.backup) for old, new in pairs)


def _cut_name(number: int) -> str:
    return f"{CUT}{MAX_MANIFEST_NUMBER - number:012d}.json"
