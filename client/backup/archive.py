"""What a backup holds: manifests name the segments, and the newest manifest counts.

A manifest is a small file that is created and never changed, so that two runs that write to one place cannot mix:
the second one finds the number taken, looks anew and goes on from there, or gives up if it is another database's.

Manifests lie beside the folders, and what they name is kept for some hours after the last of them is gone. So a
copy that is made beside a running backup is whole: `cp`, `rsync` and the like read the names that are in a place
first, and then what is in its folders.
"""

from __future__ import annotations

import hashlib
import heapq
import json
import logging
import re
import secrets
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from itertools import groupby
from operator import itemgetter
from typing import Any

from raftstorage.proto.tids import Z64, after, seconds_of, timestamp_tid
from raftstorage.proto.words.moments import CLOCKS_SECONDS, in_utc
from raftstorage.proto.words.names import is_tid, parse_moment

from .segments import Kept, Segment, SegmentWriter, no_zstd
from .stores import BackupError, Exists, File, Missing, Store, Unavailable

log = logging.getLogger(__name__)

FORMAT = 1
#: Manifests are numbered from here downwards: lists of buckets begin with the newest one.
FIRST = 10**12 - 1
#: So many manifests are kept, and all of the last minutes; of the last hours some.
KEPT_MANIFESTS, SOME = 20, 100
MINUTE_SECONDS = 600.0
#: What no manifest names any more is removed after this time: readers and copies may still need it.
GRACE_SECONDS = 6 * 3600.0
#: An idle database is heard of so often.
CHECKED_SECONDS = 60.0
#: A time that is later than that by no more than this was asked for as now: clocks differ, too.
LATER_SECONDS = CHECKED_SECONDS + CLOCKS_SECONDS
#: Another process may have written meanwhile, if the newest manifest was read so long ago.
FRESH_SECONDS = 60.0
MANIFEST, SEGMENTS, BLOBS = "BACKUP-", "segments/", "blobs/"
_MANIFEST = re.compile(rf"{MANIFEST}(\d{{12}})\.json")
_SEGMENT = re.compile(rf"{SEGMENTS}([0-9a-f]{{16}})-[0-9a-f]{{8}}\.zst")
#: The last line of a manifest: the SHA-256 of all before it.
_SUM = re.compile(rb' "sha256": "([0-9a-f]{64})"\n}\n')


_ZONES = "Times are in UTC unless they name a zone"
#: What systems put into directories, in small letters; and hidden files.
_OF_SYSTEMS = {
    "lost+found", "system volume information", "$recycle.bin", "#recycle", "#snapshot", "@eadir", "thumbs.db",
    "desktop.ini",
}  # fmt: skip


class NotEmpty(BackupError, ValueError):
    """A backup cannot begin there."""


class NoSuchMoment(BackupError, ValueError):
    """The backup does not have the database as it was then."""


@dataclass(frozen=True, slots=True)
class Part:
    """A segment: the transactions after `after` up to `last`. As it was at a moment before `whole_from` within
    them the database cannot be had: a pack has removed some of that, or the backup itself (`prune`)."""

    name: str
    after: bytes
    last: bytes
    whole_from: bytes
    size: int
    raw: int
    sha256: str
    records: int
    transactions: int
    blobs: int


@dataclass(frozen=True, slots=True)
class Manifest:
    """`backup`: a name of its own. `history`: of the database, which another database does not have. `checked`:
    the time of the newest word from the database: up to then nothing is missing. `packed`: the newest pack that
    the database had told of. `pruned`: when moments were last forgotten. `packs`: the number of
    the newest pack that the segments tell of. `origin`: what all sites of the database call it; empty: an earlier
    release has written this."""

    backup: str
    number: int = 0
    history: str = ""
    checked: float = 0.0
    parts: Sequence[Part] = ()
    packed: bytes = Z64
    pruned: float = 0.0
    packs: int = 0
    origin: str = ""

    @property
    def last(self) -> bytes:
        """The newest transaction."""
        return max((part.last for part in self.parts), default=Z64)

    @property
    def known_until(self) -> float:
        """Nothing was committed since the newest transaction up to this time."""
        return max(self.checked, seconds_of(self.last))

    def way(self, moment: bytes) -> list[Part]:
        """The segments that make the database as it was then: those with the fewest bytes. NoSuchMoment."""
        moment = min(moment, self.last)
        found = self._whole(moment)
        if found is None:
            raise NoSuchMoment(self._gap(moment))
        return found

    def chain(self, moment: bytes) -> list[Part]:
        """As `way`; if that moment cannot be had, what leads there: with segments behind it makes later ones."""
        return self._whole(moment) or self._way(moment, self.parts) or []

    def _whole(self, moment: bytes) -> list[Part] | None:
        return self._way(moment, [part for part in self.parts if part.whole_from <= moment])

    def _way(self, moment: bytes, parts: Sequence[Part]) -> list[Part] | None:
        known: dict[bytes, tuple[int, list[Part]]] = {Z64: (0, [])}
        ways = []
        for part in sorted(parts, key=lambda part: part.last):
            before = known.get(part.after)
            if before is not None:
                found = before[0] + part.size, [*before[1], part]
                known[part.last] = min(known.get(part.last, found), found, key=lambda way: way[0])
                if part.after < moment < part.last:
                    ways.append(found)
        if moment in known:
            return known[moment][1]
        return min(ways, key=lambda way: way[0])[1] if ways else None

    def available(self, moment: bytes) -> bytes:
        """The newest moment that can be had up to this one; Z64: none."""
        ends = {min(part.last, moment) for part in self.parts if part.after < moment}
        return next(filter(self._whole, sorted(ends, reverse=True)), Z64)

    def without(self, names: Collection[str]) -> Manifest:
        """What is left if these segments are gone: also others lead nowhere then."""
        ends, left = {Z64}, []
        for part in sorted(self.parts, key=lambda part: part.last):
            if part.name not in names and part.after in ends:
                ends.add(part.last)
                left.append(part)
        return replace(self, parts=left)

    def _gap(self, moment: bytes) -> str:
        earlier = self.available(moment)
        begins = {max(part.whole_from, after(part.after)) for part in self.parts} | {
            part.last for part in self.parts
        }
        later = next(filter(self._whole, sorted(each for each in begins if moment < each <= self.last)), Z64)
        near = " and ".join(f"{_when(tid)} ({tid.hex()})" for tid in (earlier, later) if tid != Z64)
        return (
            f"the backup cannot show {_when(moment)}: a pack, or prune, has removed that."
            f"{f' The nearest are {near}' if near else ''}"
        )


class Archive:
    """A backup in `store`. `kept`: pieces that its readers have in memory."""

    def __init__(self, store: Store) -> None:
        no_zstd(store.name)
        self.store = store
        self.kept = Kept()
        self._segments: dict[str, Segment] = {}
        self._tidied = 0.0
        self.manifest = self.newest() or Manifest(secrets.token_hex(16))

    @property
    def exists(self) -> bool:
        """Whether there is a moment to restore."""
        return bool(self.manifest.parts)

    @property
    def begun(self) -> bool:
        """Whether a first run goes on, or was broken off, and no moment is there yet. After a pack the first one
        is the pack's."""
        return not self.manifest.checked and self.manifest.available(self.manifest.last) == Z64

    def newest(self) -> Manifest | None:
        self._looked = time.time()
        for _, file in self._manifests():
            with suppress(Missing):  # removed since: there are newer ones
                return _read(file.name, self.store)
        return None

    def _manifests(self) -> Iterator[tuple[int, File]]:
        """With their numbers, the newest first."""
        for file in self.store.files(MANIFEST):
            if found := _MANIFEST.fullmatch(file.name):
                yield FIRST - int(found[1]), file

    def refresh(self) -> None:
        """Before a run: sees what others have written. BackupError: what this process has written is gone."""
        if self.manifest.number and (self.store.may_go or time.time() - self._looked >= FRESH_SECONDS):
            self.look()

    def look(self) -> None:
        """As `refresh`, however new the manifest is."""
        self._adopt(self._there())

    def _there(self) -> Manifest:
        """The newest one. Unavailable: the backup is gone, perhaps with its disk."""
        newest = self.newest()
        if newest is None:
            raise Unavailable(
                f"{self.store.name}: the backup that was there is gone: mount its disk, or put it back. To begin "
                "a new one, start the command again"
            )
        if newest.number < self.manifest.number:
            raise BackupError(f"{self.store.name}: an older copy of the backup is there now")
        return newest

    def _adopt(self, newest: Manifest) -> None:
        if self.manifest.number and newest.backup != self.manifest.backup:
            raise BackupError(f"{self.store.name}: another backup was begun there: name an empty place")
        self.manifest = newest
        known = {part.name for part in newest.parts}
        self._segments = {name: each for name, each in self._segments.items() if name in known}

    def publish(self, change: Callable[[Manifest], Manifest | None]) -> None:
        """Makes what `change` makes of the newest manifest the next one. None: there is nothing to change."""
        while True:
            new = change(self.manifest)
            if new is None:
                return
            new = replace(new, number=self.manifest.number + 1)
            if self.manifest.number and self.store.may_go:
                self._there()  # else a manifest would name what lies elsewhere
            try:
                self.store.create(_name(new.number), _written(new))
            except Exists:
                newest = self.newest()
                if newest is not None:
                    self._adopt(newest)
            else:
                self._adopt(new)
                return

    def write(self, begin: bytes, fill: Callable[[SegmentWriter], tuple[bytes, bytes]]) -> Part:
        """Writes a segment of what comes after tid `begin`. `fill` returns its `last` and its `whole_from`."""
        name = f"{SEGMENTS}{begin.hex()}-{secrets.token_hex(4)}.zst"
        with self.store.writing(name) as file:
            writer = SegmentWriter(file.write)
            last, whole_from = fill(writer)
            about = {"backup": self.manifest.backup, "name": name, "after": begin.hex(), "last": last.hex()}
            return Part(name, begin, last, whole_from, *writer.close(about))

    def segment(self, part: Part) -> Segment:
        found = self._segments.get(part.name)
        if found is None:
            found = Segment(self.store, part.name, part.size, part.sha256, self.kept)
            told = found.directory
            if (told.get("backup"), told.get("name")) != (self.manifest.backup, part.name):
                raise found.wrong("it is another file, or of another backup")
            self._segments[part.name] = found
        return found

    def spans(self) -> list[tuple[bytes, bytes, bool]]:
        """The moments that can be had, the oldest first: from, to, and whether all between them."""
        latest = whole_from = Z64
        found: list[tuple[bytes, bytes, bool]] = []
        for part in sorted(self.manifest.parts, key=lambda part: (part.last, part.whole_from)):
            whole_from = max(whole_from, part.whole_from) if part.last > latest else whole_from
            if part.last > latest and part.last >= whole_from:
                first = max(whole_from, after(latest))
                if latest == Z64 == whole_from:
                    first = bytes.fromhex(self.segment(part).directory["frames"][0][0])
                latest = part.last
                if found and first == after(found[-1][1]) and first < latest:
                    found[-1] = found[-1][0], latest, True
                else:
                    found.append((first, latest, first < latest))
        return found

    def leave_out_damaged(self) -> list[str]:
        """For a reader: forgets segments whose ends cannot be read, and what needs them. Returns what is wrong."""
        wrong = {}
        for part in self.manifest.parts:
            try:
                self.segment(part)
            except Unavailable:
                raise
            except BackupError as error:
                wrong[part.name] = str(error)
        self.manifest = self.manifest.without(wrong)
        return list(wrong.values())

    def blobs(self) -> Iterator[tuple[bytes, int]]:
        """SHA-256 and size of each blob that a segment names, once, by the first."""
        named = heapq.merge(*(self.segment(part).blobs() for part in self.manifest.parts if part.blobs))
        return (next(same) for _, same in groupby(named, key=itemgetter(0)))

    def begin(self) -> None:
        """Before the first run to a place. NotEmpty: others' files are there."""
        if self.manifest.number:
            return
        others = sorted(
            name for name in self.store.names() if not name.startswith(".") and name.lower() not in _OF_SYSTEMS
        )
        if not others or self.newest() is not None:  # another run has just begun
            return
        if set(others) <= {SEGMENTS.rstrip("/"), BLOBS.rstrip("/")}:
            raise NotEmpty(
                f"{self.store.name} has files of a backup, and no {MANIFEST}*.json, which say what belongs to it: "
                "put them back, or name a new directory"
            )
        raise NotEmpty(f"{self.store.name} is not empty, and no backup (it has {others[0]}): name a new directory")

    def moment(self, at: str | bytes | datetime | None) -> bytes:
        """Up to which transaction the database is wanted that is named by a tid or a time, or either as text; a
        time without a zone is in UTC. None: all. NoSuchMoment: the backup begins later, or may lack some of it."""
        last = self.manifest.last
        if at is None:
            return last
        wanted, is_tid = _tid(at)
        known = last if is_tid else timestamp_tid(self.manifest.known_until + LATER_SECONDS)
        if wanted > known:
            newest = _when(timestamp_tid(self.manifest.known_until))
            raise NoSuchMoment(
                f"the backup is of {newest}, and does not know what came until {_when(wanted)}"
                f"{f' ({wanted.hex()})' if is_tid else ''}: back the database up again, or name no time, and get "
                f"the newest{'' if is_tid else f'. {_ZONES}'}"
            )
        self._want(wanted)
        return min(wanted, last)

    def _want(self, moment: bytes) -> None:
        spans = self.spans()
        if spans and moment < spans[0][0]:
            first = spans[0][0]
            raise NoSuchMoment(
                f"the backup begins later than {_when(moment)}: with {_when(first)} ({first.hex()}). {_ZONES}"
            )

    def replaced(
        self, old: Manifest, gone: Sequence[Part], new: Sequence[Part], pruned: float = 0.0
    ) -> Manifest | None:
        """`old` with segments in place of others. None: another run has replaced them meanwhile. `pruned`: when
        moments were forgotten by that."""
        names = {part.name for part in gone}
        left = [part for part in old.parts if part.name not in names]
        if len(left) + len(names) != len(old.parts):
            return None
        parts = sorted([*left, *new], key=lambda part: part.last)
        return replace(old, parts=parts, pruned=pruned or old.pruned)

    def tidy(self) -> None:
        """Removes what no manifest has named for hours, and what killed runs have left. A bucket may forbid that:
        it does no harm."""
        now = time.time()
        if now - self._tidied < MINUTE_SECONDS:
            return
        self._tidied = now
        try:
            for number, file in self._manifests():
                kept = MINUTE_SECONDS if number % SOME else GRACE_SECONDS
                if number <= self.manifest.number - KEPT_MANIFESTS and file.time < now - kept:
                    self.store.remove(file.name)
            for name in self._unnamed(now - GRACE_SECONDS):
                self.store.remove(name)
            self.store.clean()
        except BackupError as error:
            log.info("what is not needed any more stays: %s", error)

    def _unnamed(self, since: float) -> list[str]:
        """Segments that no manifest names since then. What replaces one is written just before."""
        written = {file.name: file.time for file in self.store.files(SEGMENTS)}
        recent = [part for part in self.manifest.parts if written.get(part.name, since) > since]
        named = {part.name for part in self.manifest.parts}
        found = []
        for name in written.keys() - named:
            match = _SEGMENT.fullmatch(name)
            if match is not None and written[name] < since:
                begin = bytes.fromhex(match[1])
                if not any(part.after <= begin < part.last for part in recent):
                    found.append(name)
        return found


def blob_name(digest: bytes) -> str:
    name = digest.hex()
    return f"{BLOBS}{name[:2]}/{name}"


def _tid(at: str | bytes | datetime) -> tuple[bytes, bool]:
    """And whether it names a transaction, and no time. ValueError."""
    if isinstance(at, datetime):
        return timestamp_tid(in_utc(at).timestamp()), False
    if isinstance(at, str):
        return parse_moment(at), is_tid(at)
    if len(at) != 8:
        raise ValueError(f"a tid has 8 bytes: {at!r}")
    return at, True


def _when(tid: bytes) -> str:
    try:
        return f"{datetime.fromtimestamp(seconds_of(tid), UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (ValueError, OverflowError):
        return "that moment"


# ---- a manifest's file ---------------------------------------------------------------------------------------


def _name(number: int) -> str:
    return f"{MANIFEST}{FIRST - number:012d}.json"


def _written(manifest: Manifest) -> bytes:
    parts = [
        {name: value.hex() if isinstance(value, bytes) else value for name, value in asdict(part).items()}
        for part in manifest.parts
    ]
    told: dict[str, Any] = {"format": FORMAT, "written": datetime.now(UTC).isoformat(timespec="seconds")}
    told |= asdict(manifest) | {"parts": parts, "packed": manifest.packed.hex()}
    data = json.dumps(told, indent=1).encode().removesuffix(b"\n}") + b",\n"
    return data + f' "sha256": "{hashlib.sha256(data).hexdigest()}"\n}}\n'.encode()


def _part(told: dict[str, Any]) -> Part:
    known = {name: told[name] for name in Part.__slots__}
    for name in ("after", "last", "whole_from"):
        known[name] = bytes.fromhex(known[name])
    return Part(**known)


def _read(name: str, store: Store) -> Manifest:
    data = b"".join(store.stream(name))
    end = data.rfind(b' "sha256"')
    total = _SUM.fullmatch(data, max(end, 0))
    if total is None or hashlib.sha256(data[:end]).hexdigest().encode() != total[1]:
        raise BackupError(f"{store.name}/{name} is damaged: remove it, and the one before counts")
    told = {"origin": ""} | json.loads(data)
    if told["format"] > FORMAT:
        raise BackupError(f"{store.name}/{name}: a newer release has made this backup, of format {told['format']}")
    if _name(told["number"]) != name:
        raise BackupError(f"{store.name}/{name} is another file: remove it, and the one before counts")
    parts = [_part(part) for part in told["parts"]]
    known: dict[str, Any] = {each: told[each] for each in Manifest.__slots__}
    known |= {"parts": parts, "packed": bytes.fromhex(told["packed"])}
    return Manifest(**known)
