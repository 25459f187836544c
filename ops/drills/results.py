"""The outcome of a drill: the pass or fail verdict, and the statistics for the terminal and the HTML report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from raftstorage.node.diagnostics.status import NodeStatus, find_current_reply, list_versions
from raftstorage.ops.drills.checker import Ack, Gap, Read, Report, gaps_as_json, percentile
from raftstorage.ops.drills.scenarios import Drill
from raftstorage.ops.drills.target import Fault
from raftstorage.ops.output.terminal import escape_controls
from rich.console import Console
from rich.table import Table
from rich.text import Text

#: Commits that begin up to this long after the start of a site loss count as sent to the old site. At that point
#: the old site is dead, and the secondary has not been promoted yet.
SITE_LOSS_SECONDS = 1.0
#: A client may need this long after a recovery to reconnect and find the leader.
MAX_RECONNECT_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The cluster that a drill ran on. `versions` has the software versions of its nodes at the start."""

    location: str
    cluster_id: str
    versions: tuple[str, ...]

    def __str__(self) -> str:
        return f"cluster {self.cluster_id} at {self.location}, version {' and '.join(self.versions) or 'unknown'}"


def identify_cluster(location: str, statuses: Sequence[NodeStatus]) -> ClusterIdentity:
    return ClusterIdentity(location, find_current_reply(statuses).cluster_id, tuple(list_versions(statuses)))


@dataclass(frozen=True, slots=True)
class Event:
    """A change that `drill watch` observed, such as a new leader. `at` uses the same clock as `Ack`."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class FaultRecord:
    """One fault that was injected into the nodes `names`, or observed. Times use the same clock as `Ack`.

    Attributes:
        healed: When the drill started to remove the fault.
        recovered: When all nodes had caught up.
        leader: The leader after recovery, or "" if the drill ended first.
        last_surviving_tid: The value that `DrillTarget.inject` returned.
    """

    names: tuple[str, ...]
    fault: str
    begun: float
    healed: float
    recovered: float
    leader: str
    last_surviving_tid: bytes | None = None

    def may_have_lost(self, ack: Ack) -> bool:
        """Return True if a site loss can explain the loss of this commit.

        The commit must be later than `last_surviving_tid`, and must not have been made on the new primary site.
        """
        return (
            self.last_surviving_tid is not None
            and ack.tid > self.last_surviving_tid.hex()
            and ack.begun < self.begun + SITE_LOSS_SECONDS
        )

    def explains_fallback(self, read: Read) -> bool:
        """Return True if `read` is a fallback of "latest" during this fault, and so may be stale."""
        is_over = self.has_recovered and read.begun > self.recovered + MAX_RECONNECT_SECONDS
        return read.is_fallback and read.acknowledged >= self.begun and not is_over

    @property
    def has_recovered(self) -> bool:
        return bool(self.leader)

    @property
    def description(self) -> str:
        return f"{', '.join(self.names)} {self.fault}".lstrip()


@dataclass(frozen=True, slots=True)
class Limits:
    """The longest acceptable write gap and read gap, in seconds. None means no limit."""

    gap: float | None = None
    read_gap: float | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of one drill.

    `read_gaps` is measured by readers with snapshot consistency. `wrong_reads`
    describes the reads that were stale or saw a state that never existed. `errors` describes what ended the drill
    early or prevented a check. `failure_code` is the command's exit status if the drill has failed.
    """

    drill: Drill
    commits: Report
    faults: tuple[FaultRecord, ...]
    read_gaps: tuple[Gap, ...]
    wrong_reads: tuple[str, ...]
    limits: Limits
    acks: tuple[Ack, ...]
    reads: tuple[Read, ...]
    begun: float
    latest_reads: tuple[Read, ...] = ()
    clusters: tuple[ClusterIdentity, ...] = ()
    events: tuple[Event, ...] = ()
    errors: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    failure_code: int = 1

    @property
    def fallbacks(self) -> int:
        """The number of reads with "latest" that used the last known state, because no leader responded."""
        return sum(read.is_fallback for read in self.latest_reads)

    @property
    def latest_wait(self) -> float:
        """The duration of the slowest read with "latest", in seconds."""
        return max((read.acknowledged - read.begun for read in self.latest_reads), default=0.0)

    @property
    def all_warnings(self) -> tuple[str, ...]:
        """The remarks that qualify the result without failing the drill."""
        if self.drill.fault is Fault.EXTERNAL and not self.faults:
            return (*self.warnings, "no fault was observed, so this run does not show that failover works")
        if not all(fault.has_recovered for fault in self.faults):
            return (*self.warnings, "the cluster had not fully recovered at the end: run raftstorage status")
        return self.warnings

    @property
    def write_gap(self) -> float:
        """The longest time that any writer waited for a commit, in seconds."""
        return max((gap.client for gap in self.commits.gaps), default=0.0)

    @property
    def read_gap(self) -> float:
        """The longest time that any reader waited for a read, in seconds."""
        return max((gap.client for gap in self.read_gaps), default=0.0)

    @property
    def data_loss_seconds(self) -> float:
        """The data loss window: how long before a site loss the oldest lost commit was acknowledged."""
        lost = self.commits.lost_with_site
        ages = [each.begun - ack.acknowledged for each in self.faults for ack in lost if each.may_have_lost(ack)]
        return max([0.0, *ages])

    @property
    def failures(self) -> tuple[str, ...]:
        """The reasons why the drill failed. Empty if it passed."""
        return tuple(self._failures())

    def _failures(self) -> Iterator[str]:
        commits = self.commits
        yield from self.errors
        if not commits.is_checked:
            yield "the commits were not checked"
        if not commits.acknowledged:
            yield "no commit was acknowledged"
        for found, what in (
            (commits.lost, "commits lost"),
            (commits.duplicated, "commits duplicated"),
            (commits.misplaced, "commits with the wrong tid"),
            (self.wrong_reads, "stale or inconsistent reads"),
        ):
            if found:
                yield f"{what}: {len(found)}"
        for what, gap, limit in (
            ("write", self.write_gap, self.limits.gap),
            ("read", self.read_gap, self.limits.read_gap),
        ):
            if limit is not None and gap > limit:
                yield f"the {what} gap was {gap:.2f} s, above the limit of {limit:g} s"

    @property
    def ok(self) -> bool:
        return not self.failures

    def as_json(self) -> dict[str, Any]:
        commits = self.commits.as_json()
        if self.drill.fault is not Fault.KILL:
            del commits["kills"]
        if self.drill.fault is Fault.LOSE_SITE and self.commits.is_checked:
            commits["commits_lost_with_the_site"] = len(self.commits.lost_with_site)
            commits["seconds_lost_with_the_site"] = round(self.data_loss_seconds, 4)
        return {
            **commits,
            "ok": self.ok,
            "drill": self.drill.name,
            "failures": list(self.failures),
            "warnings": list(self.all_warnings),
            "clusters": [asdict(each) for each in self.clusters],
            "events": [{"at": round(each.at - self.begun, 3), "what": each.text} for each in self.events],
            "reads": len(self.reads),
            "latest_reads": len(self.latest_reads),
            "latest_fallbacks": self.fallbacks,
            "latest_wait_seconds": round(self.latest_wait, 4),
            "stale_reads": len(self.wrong_reads),
            "wrong_reads": list(self.wrong_reads[:100]),
            "read_gap_seconds": gaps_as_json([gap.client for gap in self.read_gaps]),
            "faults": [
                {
                    "what": strike.description,
                    "begun": round(strike.begun - self.begun, 3),
                    "healed": round(strike.healed - self.begun, 3) if strike.has_recovered else None,
                    "whole": round(strike.recovered - self.begun, 3) if strike.has_recovered else None,
                    "leader": strike.leader,
                }
                for strike in self.faults
            ],
        }


@dataclass(frozen=True, slots=True)
class Statistic:
    """One row of the results table. `good` is None if the value has no pass or fail criterion."""

    name: str
    value: str
    good: bool | None = None


def statistics(outcome: Outcome) -> Iterator[Statistic]:
    drill, commits = outcome.drill, outcome.commits
    often = "once" if commits.kills == 1 else f"{commits.kills} times"
    if drill.fault is Fault.EXTERNAL:
        often = str(len(outcome.faults))
    yield Statistic(f"{drill.subject.removeprefix('the ')} {drill.fault.value}", often)
    yield Statistic("writers", str(commits.writers))
    yield Statistic("commits acknowledged", f"{commits.acknowledged:,} in {commits.seconds:.1f} s")
    if drill.fault is Fault.LOSE_SITE and commits.is_checked:
        last = f", from its last {outcome.data_loss_seconds:.2f} s" if commits.lost_with_site else ""
        yield Statistic("commits lost with the site", f"{len(commits.lost_with_site):,}{last}")
    for name, uids in (
        ("commits lost", commits.lost),
        ("commits duplicated", commits.duplicated),
        ("commits with the wrong tid", commits.misplaced),
    ):
        yield Statistic(
            name, str(len(uids)) if commits.is_checked else "not checked", commits.is_checked and not uids
        )
    yield Statistic("commits retried by writers", str(commits.retries))
    yield from _gap_statistics(
        "write gap of the slowest client", [gap.client for gap in commits.gaps], outcome.limits.gap
    )
    yield from _gap_statistics("write gap of the whole cluster", [gap.service for gap in commits.gaps])
    yield Statistic("reads", f"{len(outcome.reads):,}")
    yield Statistic("stale or inconsistent reads", str(len(outcome.wrong_reads)), not outcome.wrong_reads)
    yield from _gap_statistics(
        "read gap of the slowest client", [gap.client for gap in outcome.read_gaps], outcome.limits.read_gap
    )
    yield Statistic('slowest read with "latest"', f"{outcome.latest_wait:.2f} s")
    yield Statistic('fallbacks of "latest"', f"{outcome.fallbacks:,} of {len(outcome.latest_reads):,} reads")


def _gap_statistics(name: str, seconds: list[float], limit: float | None = None) -> Iterator[Statistic]:
    longest = max(seconds, default=0.0)
    yield Statistic(f"{name}, p50", f"{percentile(seconds, 50):.2f} s")
    yield Statistic(f"{name}, max", f"{longest:.2f} s", None if limit is None else longest <= limit)


def failure_details(outcome: Outcome) -> Iterator[str]:
    """Describe the first incorrect commits of each kind, and the first ten incorrect reads."""
    yield from outcome.commits.describe_problems()
    yield from outcome.wrong_reads[:10]


def print_outcome(outcome: Outcome, console: Console) -> None:
    """Print the outcome as a table, followed by the verdict."""
    table = Table(title=f"drill {outcome.drill.name}", show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for figure in statistics(outcome):
        colour = "" if figure.good is None else "bold green" if figure.good else "bold red"
        table.add_row(figure.name, Text(figure.value, colour))
    console.print(table)
    for style, texts in (
        ("", map(str, outcome.clusters)),
        ("yellow", (f"warning: {text}" for text in outcome.all_warnings)),
        ("red", failure_details(outcome)),
        ("bold red", (f"failed: {text}" for text in outcome.failures)),
    ):
        for text in texts:
            console.print(Text(escape_controls(text), style), soft_wrap=True)
    if outcome.ok:
        console.print("passed", style="bold green")
