"""Command line of the nemesis: `python -m tests.campaigns.nemesis --minutes M --seed S`, or `--partitions N`."""

from __future__ import annotations

import logging
import random
import traceback
from collections import Counter
from dataclasses import replace
from typing import Annotated

import typer
from rich.console import Console

from tests.campaigns.nemesis.disk import shim_skip_reason
from tests.campaigns.nemesis.nemesis import Plan, Report, partition_leader, run
from tests.support.network import delay_skip_reason, namespaces_skip_reason

#: Each round uses a new cluster, which keeps the histories short enough to check.
ROUND_SECONDS = 100.0
ROUND_PARTITIONS = 30

console = Console()


def main(
    minutes: Annotated[float, typer.Option(min=0.1, help="How long to inject faults.")] = 10.0,
    seed: Annotated[int, typer.Option(help="Seed of the first round. Random by default.")] = -1,
    partitions: Annotated[int, typer.Option(min=0, help="Only partition the leader, this many times.")] = 0,
    nodes: Annotated[int, typer.Option(min=3, help="Nodes per cluster.")] = 3,
    clients: Annotated[int, typer.Option(min=1, help="Client threads.")] = 4,
    longest: Annotated[
        float | None, typer.Option(min=0.1, help="Longest fault in seconds. Default: 30, or 4 with --partitions.")
    ] = None,
    keep_going: Annotated[bool, typer.Option(help="Do not stop at the first round that fails.")] = False,
) -> None:
    """Inject faults into real clusters in network namespaces while clients run, and check the clients' history.

    Exit status: 0 all checks passed, 1 a check failed, 2 this machine cannot run the test.
    """
    for reason in (namespaces_skip_reason(), shim_skip_reason(), delay_skip_reason()):
        if reason:
            console.print(f"skipped: {reason}", style="yellow", highlight=False)
    logging.getLogger("raftstorage").setLevel(logging.ERROR)  # clients warn about every unreachable node
    if namespaces_skip_reason():
        raise typer.Exit(2)
    if seed < 0:
        seed = random.SystemRandom().randrange(1 << 32)
    plan = Plan(seed, ROUND_SECONDS, nodes, clients, longest or (4.0 if partitions else 30.0))
    if partitions:
        full, rest = divmod(partitions, ROUND_PARTITIONS)
        counts = [ROUND_PARTITIONS] * full + ([rest] if rest else [])
    else:
        counts = [0] * max(1, round(minutes * 60 / ROUND_SECONDS))
        plan = replace(plan, seconds=minutes * 60 / len(counts))
    reports, failed = [], 0
    for number, count in enumerate(counts):
        report = _round(replace(plan, seed=seed + number), count)
        if report is not None:
            reports.append(report)
            continue
        failed += 1
        if not keep_going:
            break
    _show(reports, failed)
    raise typer.Exit(bool(failed))


def _round(plan: Plan, count: int) -> Report | None:
    """Run one round on a new cluster. If it fails, print the error and return None."""
    console.rule(f"seed {plan.seed}")

    def log(line: str) -> None:
        console.out(line, highlight=False)

    try:
        return partition_leader(plan, count, log) if count else run(plan, log)
    except Exception as error:
        log(f"seed {plan.seed} fails: {type(error).__name__}")
        log(traceback.format_exc())
        return None


def _show(reports: list[Report], failed: int) -> None:
    """Print the totals of all rounds."""
    if reports:
        injected = sum((report.injected for report in reports), Counter[str]())
        total = Report(reports[0].seed, injected=injected, gaps=[gap for each in reports for gap in each.gaps])
        for each in reports:
            total.before += each.before
            total.during += each.during
            total.seconds += each.seconds
        checks = [each.checked for each in reports if each.checked is not None]
        console.rule("all rounds")
        console.print(str(total).removesuffix("; None"), highlight=False)
        console.print(
            f"checked: {sum(c.acknowledged for c in checks):,} commits acknowledged, none lost, none doubled; "
            f"{sum(c.refused for c in checks):,} refused, {sum(c.unknown for c in checks):,} unknown; "
            f"{sum(c.reads for c in checks):,} reads, {sum(c.linearizable for c in checks):,} of them "
            f"linearizable, none stale; {sum(c.told for c in checks):,} invalidations",
            highlight=False,
        )
    style = "bold red" if failed else "bold green"
    console.print(f"{len(reports)} rounds held, {failed} failed", style=style, highlight=False)


if __name__ == "__main__":
    typer.run(main)
