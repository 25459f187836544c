"""Verification of a drill: compares the clients' reports with the database, and measures availability gaps."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from raftstorage.ops.drills.objects import slot_name


@dataclass(frozen=True, slots=True)
class Ack:
    """A commit that was acknowledged to a writer. `count` is the writer's commit count after this commit."""

    writer: int
    uid: str
    tid: str  # hexadecimal
    begun: float
    acknowledged: float
    count: int = 0

    @property
    def client(self) -> int:
        return self.writer


@dataclass(frozen=True, slots=True)
class Read:
    """A read transaction. `seen` maps each writer's slot name to the commit count that the reader observed.

    `is_fallback` means that no leader answered the read barrier of "latest", so the client used its last state.
    """

    client: int
    begun: float
    acknowledged: float
    seen: Mapping[str, int]
    is_fallback: bool = False


#: A completed client transaction. Its times are in seconds on a clock that all processes share.
Operation = Ack | Read


@dataclass(frozen=True, slots=True)
class Gap:
    """The downtime that one fault caused, in seconds.

    `client` is the longest time that any single client waited between two responses. `service` is the longest time
    in which no client got a response.
    """

    client: float
    service: float


@dataclass(frozen=True, slots=True)
class Report:
    """The result of verifying a drill's commits. If `ok` is false, the command fails."""

    kills: int
    writers: int
    seconds: float
    acknowledged: int
    committed: int  # unique ids in the database
    lost: tuple[str, ...]  # acknowledged, but not in the database
    duplicated: tuple[str, ...]  # stored by more than one transaction
    misplaced: tuple[str, ...]  # stored under a different tid than was acknowledged
    retries: int  # commit attempts that were retried after an error
    gaps: tuple[Gap, ...]
    lost_with_site: tuple[Ack, ...] = ()  # not yet replicated when their site was destroyed; excluded from `lost`
    is_checked: bool = True  # false if the commits could not be read back

    @property
    def ok(self) -> bool:
        return self.is_checked and not (self.lost or self.duplicated or self.misplaced) and self.acknowledged > 0

    def as_json(self) -> dict[str, Any]:
        counts = {
            "commits_in_database": self.committed,
            "commits_lost": len(self.lost),
            "commits_doubled": len(self.duplicated),
            "commits_at_wrong_tid": len(self.misplaced),
        }
        return {
            "ok": self.ok,
            "kills": self.kills,
            "writers": self.writers,
            "seconds": round(self.seconds, 3),
            "commits_acknowledged": self.acknowledged,
            **(counts if self.is_checked else dict.fromkeys(counts)),
            "commits_retried": self.retries,
            "lost": list(self.lost[:100]),
            "doubled": list(self.duplicated[:100]),
            "write_gap_seconds": gaps_as_json([gap.client for gap in self.gaps]),
            "service_gap_seconds": gaps_as_json([gap.service for gap in self.gaps]),
        }

    def describe_problems(self) -> list[str]:
        """Describe the first ten lost, duplicated and misplaced commits."""
        problems = {"lost": self.lost, "duplicated": self.duplicated, "wrong tid": self.misplaced}
        return [f"{title}: {uid}" for title, uids in problems.items() for uid in uids[:10]]


def gaps_as_json(seconds: Sequence[float]) -> dict[str, Any]:
    return {
        "p50": round(percentile(seconds, 50), 4),
        "max": round(max(seconds, default=0.0), 4),
        "each": [round(gap, 4) for gap in seconds],
    }


def percentile(values: Iterable[float], percent: float) -> float:
    """Return the nearest-rank percentile, or 0.0 if there are no values."""
    ordered = sorted(values)
    if not ordered:
        return 0.0
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def longest_gap(times: Sequence[float], start: float, end: float) -> float:
    """Return the longest interval between consecutive `times` (sorted) that overlaps `start` to `end`.

    The first interval starts at the last time before `start`, or at `start` if there is no such time. The last
    interval is cut off at `end`.
    """
    inside = [t for t in times if start <= t <= end]
    before = max((t for t in times if t < start), default=start)
    return max(b - a for a, b in pairwise([before, *inside, end]))


def measure_gaps(operations: Sequence[Operation], kills: Sequence[float], end: float) -> tuple[Gap, ...]:
    """Return the longest gap that clients saw after each fault in `kills`, up to the next fault or `end`.

    A client that had no response before a fault had not started yet, and is ignored for that fault.
    """
    ordered = sorted(each.acknowledged for each in operations)
    by_client: dict[int, list[float]] = {}
    for each in sorted(operations, key=lambda answer: answer.acknowledged):
        by_client.setdefault(each.client, []).append(each.acknowledged)
    result = []
    for start, stop in pairwise([*kills, end]):
        seen = [longest_gap(times, start, stop) for times in by_client.values() if times[0] < start]
        result.append(Gap(max(seen, default=stop - start), longest_gap(ordered, start, stop)))
    return tuple(result)


def find_stale_reads(reads: Iterable[Read], acks: Sequence[Ack]) -> list[str]:
    """Describe each read that missed a commit acknowledged before the read started."""
    known: dict[str, tuple[list[float], list[int]]] = {}
    for writer in {ack.writer for ack in acks}:
        own = sorted((ack.acknowledged, ack.count) for ack in acks if ack.writer == writer)
        known[slot_name(writer)] = [at for at, _ in own], list(accumulate((count for _, count in own), max))
    found = []
    for read in reads:
        for name, (times, counts) in known.items():
            before = bisect_left(times, read.begun)
            if before and read.seen.get(name, 0) < counts[before - 1]:
                found.append(
                    f"reader {read.client} saw {read.seen.get(name, 0)} commits of {name}, but "
                    f"{counts[before - 1]} were acknowledged before the read started"
                )
    return found


def analyse(
    acks: Sequence[Ack],
    kills: Sequence[float],
    committed: Mapping[str, Sequence[str]] | None,
    *,
    end: float,
    seconds: float,
    writers: int,
    retries: int = 0,
    lost_with_site: Collection[Ack] = (),
) -> Report:
    """Compare the acknowledged commits with `committed`, which maps each stored unique id to its hex tids.

    `committed` is None if the database could not be read.
    """
    checked = () if committed is None else acks
    stored = committed or {}
    return Report(
        kills=len(kills),
        writers=writers,
        seconds=seconds,
        acknowledged=len({ack.uid for ack in acks}),
        committed=len(stored),
        lost=tuple(sorted({ack.uid for ack in checked if ack.uid not in stored and ack not in lost_with_site})),
        duplicated=tuple(sorted(uid for uid, tids in stored.items() if len(tids) > 1)),
        misplaced=tuple(sorted({ack.uid for ack in acks if ack.uid in stored and ack.tid not in stored[ack.uid]})),
        retries=retries,
        gaps=measure_gaps(acks, kills, end),
        lost_with_site=tuple(ack for ack in checked if ack in lost_with_site),
        is_checked=committed is not None,
    )
