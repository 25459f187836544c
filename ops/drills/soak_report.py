"""The report of a soak test: the measured series, their drift tolerances, and the terminal and JSON output."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from raftstorage.ops.drills.checker import Operation, Report, percentile
from raftstorage.ops.drills.soak_metrics import (
    Point,
    Series,
    Tolerance,
    Verdict,
    downsample,
    evaluate_drift,
    second_half,
)
from raftstorage.proto.util.text import format_size
from rich.console import Console
from rich.table import Table
from rich.text import Text

MIB = 1 << 20
_BARS = "▁▂▃▄▅▆▇█"
_SPARKLINE_WIDTH = 20
#: A time interval as (start, end), in seconds on the monotonic clock.
Span = tuple[float, float]
#: Time during packs and time outside packs form separate series. A window is included in a series only if at least
#: this fraction of the window belongs to that series.
_MIN_WINDOW_COVERAGE = 0.2
#: Series are downsampled to this many points in the JSON report.
_MAX_JSON_POINTS = 60


@dataclass(frozen=True, slots=True)
class SeriesKind:
    """The unit and drift tolerance of one kind of series.

    If `resets_on_restart` is true, the series is evaluated separately for each process lifetime. A series without
    a tolerance is displayed but not evaluated.
    """

    unit: str
    tolerance: Tolerance | None
    resets_on_restart: bool = False


#: All kinds of series, with their tolerances. Memory is evaluated only for processes that ran for ten minutes.
#: Until then, RocksDB's memtables and the caches are still filling, by up to 256 MiB per node. After that, memory
#: use rises and falls by one memtable (32 MiB) every few minutes.
SERIES_KINDS = {
    "rss": SeriesKind("B", Tolerance(step=40 * MIB, per_hour=32 * MIB, share_per_hour=0.1, min_seconds=600), True),
    "handles": SeriesKind("", Tolerance(step=12, per_hour=40, min_seconds=60), True),
    "threads": SeriesKind("", Tolerance(step=4, per_hour=6, min_seconds=60), True),
    "loop lag": SeriesKind("s", Tolerance(step=0.02, share=0.5, share_per_hour=0.2, min_seconds=60), True),
    "log": SeriesKind("B", Tolerance(step=192 * MIB, share_per_hour=0.05)),
    "log length": SeriesKind("", Tolerance(step=200_000, share_per_hour=0.05)),
    "database": SeriesKind("B", None),  # grows with every commit, so the size per commit is checked instead
    "database a commit": SeriesKind("B", Tolerance(step=64, share=0.25, share_per_hour=0.1, min_seconds=60)),
    "commits/s": SeriesKind("", Tolerance(share=0.3, share_per_hour=0.1, falling=True)),
    "commit p50": SeriesKind("s", Tolerance(step=0.005, share=0.3, share_per_hour=0.1)),
    "commit p99": SeriesKind("s", Tolerance(step=0.25, share=0.5, share_per_hour=0.2)),
    # A pack reads every object, so it slows down commits for longer as the database grows.
    "commits/s in packs": SeriesKind("", Tolerance(share=0.3, share_per_hour=0.1, falling=True)),
    "commit p50 in packs": SeriesKind("s", Tolerance(step=0.01, share=0.3, share_per_hour=0.1)),
    "commit p99 in packs": SeriesKind("s", Tolerance(step=0.25, share=0.5, share_per_hour=0.2)),
}


@dataclass(frozen=True, slots=True)
class EvaluatedSeries:
    subject: str
    name: str
    verdict: Verdict
    points: Sequence[Point]


@dataclass(frozen=True, slots=True)
class SoakReport:
    """The results of a soak test.

    Attributes:
        commits: The result of verifying the acknowledged commits.
        reads: The number of read transactions.
        event_counts: How often each kind of fault or maintenance event occurred.
        wrong_reads: Descriptions of inconsistent reads.
        unexpected_exits: Descriptions of the nodes that exited without being killed.
    """

    commits: Report
    nodes: int
    reads: int
    reads_retried: int
    event_counts: dict[str, int]
    wrong_reads: tuple[str, ...]
    unexpected_exits: tuple[str, ...]
    series: tuple[EvaluatedSeries, ...]

    @property
    def drifting(self) -> list[EvaluatedSeries]:
        return [each for each in self.series if each.verdict.drifts]

    @property
    def ok(self) -> bool:
        return self.commits.ok and not (self.wrong_reads or self.unexpected_exits or self.drifting)

    def as_json(self) -> dict[str, Any]:
        begun = min((each.points[0][0] for each in self.series if each.points), default=0.0)
        commits = self.commits.as_json()
        del commits["ok"], commits["kills"]
        return {
            "ok": self.ok,
            "nodes": self.nodes,
            "struck": self.event_counts,
            **commits,
            "transactions_read": self.reads,
            "reads_retried": self.reads_retried,
            "wrong_reads": list(self.wrong_reads[:100]),
            "nodes_that_ended": list(self.unexpected_exits),
            "drifting": [f"{each.subject}: {each.name}" for each in self.drifting],
            "series": [
                {
                    "subject": each.subject,
                    "name": each.name,
                    "unit": SERIES_KINDS[each.name].unit,
                    **each.verdict.as_json(),
                    "points": [
                        [round(at - begun, 1), value] for at, value in downsample(each.points, _MAX_JSON_POINTS)
                    ],
                }
                for each in self.series
            ],
        }


def windowed_series(acks: Sequence[Operation], seconds: float, packs: Sequence[Span] = ()) -> list[Series]:
    """Return the throughput and latency series of all writers combined, with one point per window of `seconds`.

    Time during `packs` and time outside them produce separate series.
    """
    begin = min((ack.acknowledged for ack in acks), default=0.0)
    last = max((ack.acknowledged for ack in acks), default=0.0)
    end = begin + int((last - begin) / seconds) * seconds  # drop the last, incomplete window
    spans = [(max(a, begin), min(b, end)) for a, b in packs if a < end and b > begin]
    return [
        *_series_for_spans(acks, seconds, begin, _complement(spans, begin, end), ""),
        *(_series_for_spans(acks, seconds, begin, spans, " in packs") if spans else ()),
    ]


def _complement(spans: Sequence[Span], begin: float, end: float) -> list[Span]:
    """Return the intervals between `begin` and `end` that are outside `spans`, which are sorted and disjoint."""
    edges = [begin, *(edge for span in spans for edge in span), end]
    return [(a, b) for a, b in zip(edges[::2], edges[1::2], strict=True) if a < b]


def _series_for_spans(
    acks: Sequence[Operation], seconds: float, begin: float, spans: Sequence[Span], suffix: str
) -> list[Series]:
    rate, middle, slow = (
        Series("all writers", name + suffix) for name in ("commits/s", "commit p50", "commit p99")
    )
    times: defaultdict[int, float] = defaultdict(float)
    for a, b in spans:
        number = int((a - begin) / seconds)
        while a < b:
            until = min(b, begin + (number + 1) * seconds)
            times[number] += until - a
            a, number = max(until, a), number + 1
    took: defaultdict[int, list[float]] = defaultdict(list)
    starts = [a for a, _ in spans]
    for ack in acks:
        at = bisect_right(starts, ack.acknowledged) - 1
        if at >= 0 and ack.acknowledged < spans[at][1]:
            took[int((ack.acknowledged - begin) / seconds)].append(ack.acknowledged - ack.begun)
    for number in sorted(times):
        if times[number] < _MIN_WINDOW_COVERAGE * seconds:
            continue
        at_time = begin + (number + 0.5) * seconds
        rate.add(at_time, len(took[number]) / times[number])
        if took[number]:
            middle.add(at_time, percentile(took[number], 50))
            slow.add(at_time, percentile(took[number], 99))
    return [rate, middle, slow]


def evaluate_all(series: Iterable[Series]) -> tuple[EvaluatedSeries, ...]:
    """Check each series for drift, using the tolerance of its kind."""
    found = []
    for each in series:
        kind = SERIES_KINDS[each.name]
        points = each.points()
        verdict = Verdict(skip_reason="expected to grow with the stored data")
        if kind.tolerance is not None:
            verdict = evaluate_drift(each.lifetimes if kind.resets_on_restart else [points], kind.tolerance)
        found.append(EvaluatedSeries(each.subject, each.name, verdict, points))
    return tuple(found)


def sparkline(points: Sequence[Point], width: int = _SPARKLINE_WIDTH) -> str:
    """Render a series as a sparkline."""
    values = [value for _, value in downsample(points, width)]
    if not values:
        return ""
    low, high = min(values), max(values)
    step = (high - low) / (len(_BARS) - 1) or 1.0
    return "".join(_BARS[round((value - low) / step)] for value in values)


def _format_value(value: float, unit: str) -> str:
    sign = "-" if value < 0 else ""
    match unit:
        case "B":
            return sign + format_size(round(abs(value)))
        case "s":
            return f"{value * 1000:,.1f} ms"
    return f"{value:,.1f}" if abs(value) < 100 else f"{value:,.0f}"


def _worst_per_kind(evaluated: Iterable[EvaluatedSeries]) -> list[EvaluatedSeries]:
    """For each kind of series, select the process that is closest to its tolerance, or furthest beyond it."""
    best: dict[tuple[str, str], EvaluatedSeries] = {}
    for each in evaluated:
        key = each.subject.split()[0], each.name
        if key not in best or _severity(each) > _severity(best[key]):
            best[key] = each
    return list(best.values())


def _severity(each: EvaluatedSeries) -> tuple[bool, bool, float]:
    verdict = each.verdict
    return verdict.drifts, not verdict.skip_reason, verdict.change / verdict.allowed if verdict.allowed else 0.0


def print_report(report: SoakReport, console: Console) -> None:
    """Print the report. For each kind of series, only the worst node, writer and reader are shown."""
    commits = report.commits
    table = Table(title="drill soak", title_justify="left", box=None, padding=(0, 2, 0, 0))
    for number, heading in enumerate(("process", "series", "", "level", "worse by", "allowed", "verdict")):
        table.add_column(heading, justify="right" if 3 <= number <= 5 else "left", no_wrap=True)
    worst = _worst_per_kind(report.series)
    for each in worst:
        unit, verdict = SERIES_KINDS[each.name].unit, each.verdict
        colour = "red" if verdict.drifts else "yellow" if verdict.skip_reason else "green"
        figures = [_format_value(value, unit) for value in (verdict.level, verdict.change, verdict.allowed)]
        if verdict.skip_reason:
            level = median(value for _, value in second_half(each.points) or [(0, 0.0)])
            figures = [_format_value(level, unit), "", ""]
        table.add_row(each.subject, each.name, sparkline(each.points), *figures, Text(verdict.label, colour))
    console.print(table)
    console.print(
        "Drift is measured over the second half of the run, or of each process's lifetime if a restart "
        "resets the series."
    )
    for why in dict.fromkeys(
        f"{each.name}: {each.verdict.skip_reason}" for each in worst if each.verdict.skip_reason
    ):
        console.print(f"not judged: {why}", style="yellow", highlight=False)
    events = ", ".join(f"{name} {count}" for name, count in report.event_counts.items()) or "none"
    console.print(f"events on {report.nodes} nodes: {events}", highlight=False)
    console.print(
        f"{commits.acknowledged:,} commits acknowledged in {commits.seconds:.0f} s: {len(commits.lost)} "
        f"lost, {len(commits.duplicated)} duplicated, {len(commits.misplaced)} with the wrong tid; "
        f"{commits.retries} retried; {report.reads:,} read transactions, {len(report.wrong_reads)} "
        "inconsistent",
        highlight=False,
    )
    for what in (*report.unexpected_exits, *report.wrong_reads[:10], *commits.describe_problems()):
        console.print(what, style="red")
    for each in report.drifting:
        console.print(f"drifts: {each.subject}, {each.name}", style="red")
    console.print(Text("passed", "bold green") if report.ok else Text("failed", "bold red"))
