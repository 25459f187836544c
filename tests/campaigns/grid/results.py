"""What a run records, and the rules that make a cell bad or worse."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

MAX_STALL_CPU_MILLISECONDS = 250
#: A measure is worse if it exceeds the old side's by this factor, and by its floor.
WORSE_FACTOR = 1.5
#: In a run of at least MIN_COUNTED_COMMITS commits, a count is also worse if it grows by this much per commit.
WORSE_COUNT_PER_COMMIT, MIN_COUNTED_COMMITS = 0.5, 100

#: The outcomes. ALLOWED_UNKNOWN follows a kill or a freeze, if the oracle has found all or nothing.
OK, ALLOWED_UNKNOWN, FAILED, UNFINISHED, WRONG_DATA = "ok", "unknown", "failed", "unfinished", "wrong data"
#: Temporary files have remained, the fault has not hit the operation, or the run or its oracle has raised.
LEFTOVERS, MISSED, ERROR = "leftovers", "missed", "error"
ELECTIONS, STALL_CPU = "elections", "stall CPU ms"
COUNTS = REQUESTS, ROUND_TRIPS = "requests", "round trips"


class Measure(NamedTuple):
    name: str
    #: A smaller increase is noise.
    floor: float
    decimals: int = 0


MEASURES = (
    Measure("seconds", 2, 1),
    Measure(REQUESTS, 100),
    Measure(ROUND_TRIPS, 100),
    Measure("stall ms", 200),
    Measure("wait s", 1, 1),
    Measure("client MB", 40),
    Measure("node MB", 60),
    Measure("TMPDIR MB", 16),
)


@dataclass
class Run:
    """One side's run of a cell."""

    outcome: str
    #: What has failed, or what is wrong with the data.
    detail: str = ""
    #: The MEASURES, ELECTIONS and STALL_CPU.
    figures: dict[str, float] = field(default_factory=dict)
    #: How long the operation has taken from the moment at which it began to send its data.
    sending_seconds: float = 0.0
    #: The commits that the operation's client has had acknowledged.
    commits: int = 0
    #: What the fault has hit.
    hit: str = ""

    def list_faults(self) -> list[str]:
        """Return what makes the run bad."""
        faults = [] if self.outcome in (OK, ALLOWED_UNKNOWN) else [self.outcome]
        if self.figures.get(ELECTIONS):
            faults.append(ELECTIONS)
        if self.figures.get(STALL_CPU, 0) > MAX_STALL_CPU_MILLISECONDS:
            faults.append(STALL_CPU)
        return faults


class Pair(NamedTuple):
    old: Run
    new: Run

    def list_higher_measures(self) -> list[str]:
        if not self.old.outcome == self.new.outcome == OK:
            return []
        limits = {
            name: max(WORSE_FACTOR * self.old.figures[name], self.old.figures[name] + floor)
            for name, floor, _ in MEASURES
        }
        if self.new.commits >= MIN_COUNTED_COMMITS:
            limits |= {name: self.old.figures[name] + WORSE_COUNT_PER_COMMIT * self.new.commits for name in COUNTS}
        return [name for name, limit in limits.items() if self.new.figures[name] > limit]


class Cell(NamedTuple):
    operation: str
    condition: str
    #: The first pair of runs, and the repeat that follows a higher measure.
    pairs: list[Pair]

    @property
    def needs_pair(self) -> bool:
        return not self.pairs or (len(self.pairs) == 1 and bool(self.pairs[0].list_higher_measures()))

    def list_faults(self, side: str) -> list[str]:
        """Return what makes the side "old" or "new" bad, in any of its runs."""
        return list(dict.fromkeys(fault for pair in self.pairs for fault in getattr(pair, side).list_faults()))

    def list_worse_measures(self) -> list[str]:
        first, *repeats = (pair.list_higher_measures() for pair in self.pairs)
        return [name for name in first if repeats and name in repeats[0]]
