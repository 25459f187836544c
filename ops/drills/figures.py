"""An outcome's figures, as the terminal and the page tell them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from raftstorage.ops.drills.outcome import Outcome
from raftstorage.ops.drills.report import percentile
from raftstorage.ops.drills.site import Fault
from rich.console import Console
from rich.table import Table


@dataclass(frozen=True, slots=True)
class Figure:
    """`good`: None if it is neither good nor bad."""

    name: str
    value: str
    good: bool | None = None


def figures(outcome: Outcome) -> Iterator[Figure]:
    drill, commits = outcome.drill, outcome.commits
    often = "once" if commits.kills == 1 else f"{commits.kills} times"
    yield Figure(f"{drill.subject.removeprefix('the ')} {drill.fault.value}", often)
    yield Figure("writers", str(commits.writers))
    yield Figure("commits acknowledged", f"{commits.acknowledged:,} in {commits.seconds:.1f} s")
    if drill.fault is Fault.BURN:
        last = f", of its last {outcome.burnt_seconds:.2f} s" if commits.burnt else ""
        yield Figure("commits that only the lost site had", f"{len(commits.burnt):,}{last}")
    for name, uids in (
        ("commits lost", commits.lost),
        ("commits doubled", commits.doubled),
        ("commits at another tid than acknowledged", commits.misplaced),
    ):
        yield Figure(name, str(len(uids)), not uids)
    yield Figure("commits retried by writers", str(commits.retries))
    yield from _gap("write gap of the slowest client", [gap.client for gap in commits.gaps], outcome.limits.gap)
    yield from _gap("no commit by anyone", [gap.service for gap in commits.gaps])
    yield Figure("reads", f"{len(outcome.reads):,}")
    yield Figure("reads stale or wrong", str(len(outcome.wrong)), not outcome.wrong)
    yield from _gap(
        "read gap of the slowest client", [gap.client for gap in outcome.read_gaps], outcome.limits.read_gap
    )


def _gap(name: str, seconds: list[float], most: float | None = None) -> Iterator[Figure]:
    longest = max(seconds, default=0.0)
    yield Figure(f"{name}, p50", f"{percentile(seconds, 50):.2f} s")
    yield Figure(f"{name}, max", f"{longest:.2f} s", None if most is None else longest <= most)


def details(outcome: Outcome) -> Iterator[str]:
    """What was lost, doubled or wrong: the first ten of each."""
    commits = outcome.commits
    for title, uids in (
        ("lost", commits.lost),
        ("doubled", commits.doubled),
        ("at another tid", commits.misplaced),
    ):
        yield from (f"{title}: {uid}" for uid in uids[:10])
    yield from outcome.wrong[:10]


def show(outcome: Outcome, console: Console) -> None:
    """Prints the outcome for a person."""
    table = Table(title=f"drill {outcome.drill.name}", show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for figure in figures(outcome):
        colour = "" if figure.good is None else "[bold green]" if figure.good else "[bold red]"
        table.add_row(figure.name, colour + figure.value)
    console.print(table)
    for text in details(outcome):
        console.print(text, style="red", markup=False)
    for text in outcome.failures:
        console.print(f"did not hold: {text}", style="bold red", markup=False, highlight=False)
    if outcome.ok:
        console.print("[bold green]held[/]")
