"""Command line of the simulator: `python -m tests.simulation --seeds N --from S`. Exits with 0 if all seeds
pass.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from tests.simulation.availability import OUTAGE_SCENARIO
from tests.simulation.blob_workload import CARRIED_SCENARIO
from tests.simulation.campaign import Campaign
from tests.simulation.contenders import RESERVATION_SCENARIO
from tests.simulation.corruption.scenario import CORRUPTION_SCENARIO
from tests.simulation.counters import COUNTER_SCENARIO
from tests.simulation.crash_points import CRASH_POINTS, PACK_POINTS
from tests.simulation.evidence import EVIDENCE_SCENARIO
from tests.simulation.faults import KINDS, SCENARIOS
from tests.simulation.hosting import DATABASES_SCENARIO, FLOOD_SCENARIO
from tests.simulation.merges import MERGE_SCENARIO
from tests.simulation.mutants.catalog import BY_NAME
from tests.simulation.replacement import REPLACEMENT_SCENARIO
from tests.simulation.restores import RESTORE_SCENARIO
from tests.simulation.reverts import REVERT_SCENARIO
from tests.simulation.shrink import describe_run, shrink
from tests.simulation.simulation import Plan, Result, Simulation
from tests.simulation.witnesses import GROWTH_SCENARIO, WITNESS_SCENARIO
from tests.simulation.workload import THREADS_SCENARIO
from tests.simulation.zones import ZONE_SCENARIO

console = Console()


def main(
    seeds: Annotated[int, typer.Option(min=1, help="How many seeds to run.")] = 1000,
    start: Annotated[int, typer.Option("--from", min=0, help="The first seed.")] = 0,
    jobs: Annotated[int, typer.Option(min=1, help="Number of worker processes.")] = os.cpu_count() or 1,
    stop_after: Annotated[int, typer.Option(min=1, help="Stop after this many seeds have failed.")] = 3,
    mutant: Annotated[str, typer.Option(help="Apply this mutant (a deliberate bug); the run should fail.")] = "",
    only: Annotated[
        list[str] | None, typer.Option(help="Inject only this kind of fault; may be repeated.")
    ] = None,
    trace: Annotated[bool, typer.Option(help="Print full traces, and run the seeds sequentially.")] = False,
) -> None:
    """Run one simulated cluster per seed, inject faults, and check every guarantee."""
    if mutant and mutant not in BY_NAME:
        raise typer.BadParameter(f"choose from: {', '.join(BY_NAME)}", param_hint="--mutant")
    plans = (
        RESTORE_SCENARIO,
        REVERT_SCENARIO,
        DATABASES_SCENARIO,
        FLOOD_SCENARIO,
        WITNESS_SCENARIO,
        GROWTH_SCENARIO,
        RESERVATION_SCENARIO,
        MERGE_SCENARIO,
        COUNTER_SCENARIO,
        THREADS_SCENARIO,
    )
    kinds = sorted(
        [
            *KINDS,
            *SCENARIOS,
            *plans,
            OUTAGE_SCENARIO,
            REPLACEMENT_SCENARIO,
            CARRIED_SCENARIO,
            ZONE_SCENARIO,
            CORRUPTION_SCENARIO,
            EVIDENCE_SCENARIO,
        ]
    )
    if only and not set(only) <= set(kinds):
        raise typer.BadParameter(f"choose from: {', '.join(kinds)}", param_hint="--only")
    numbers = range(start, start + seeds)
    only = only or []
    with BY_NAME[mutant]() if mutant else nullcontext():
        if trace:
            held = not [seed for seed in numbers if _run_with_trace(seed, only)]
        else:
            held = _run(numbers, jobs, stop_after, mutant, only)
    raise typer.Exit(not held)


def _run_with_trace(seed: int, only: Sequence[str]) -> bool:
    result = Simulation(Plan.draw(seed, only), lambda line: console.out(line, highlight=False)).run()
    console.out(f"==> seed {seed} {result.failure or 'passed'}", highlight=False)
    return bool(result.failure)


def _run(numbers: range, jobs: int, stop_after: int, mutant: str, only: Sequence[str]) -> bool:
    failed: dict[int, Result] = {}
    totals: Counter[str] = Counter()
    crashes: Counter[str] = Counter()
    began = time.monotonic()
    bar = Progress(
        TextColumn("seeds"), BarColumn(), MofNCompleteColumn(), TextColumn("{task.fields[rate]}"),
        TimeRemainingColumn(), TextColumn("[red]{task.fields[bad]}"), console=console,
    )  # fmt: skip
    done = 0
    with Campaign(jobs) as campaign, bar, suppress(KeyboardInterrupt):  # report partial results
        task = bar.add_task("", total=len(numbers), rate="", bad="")
        for done, (seed, result) in enumerate(campaign.run(numbers, mutant, only), 1):
            if result.failure:
                failed[seed] = result
                console.print(f"[red]seed {seed}:[/red] {result.failure}", highlight=False)
            totals.update(result.totals())
            crashes += result.crashes
            rate = done / (time.monotonic() - began)
            bar.update(task, advance=1, rate=f"{rate:.1f}/s", bad=f"{len(failed)} failed" if failed else "")
            if len(failed) >= stop_after:
                break
    for seed, result in failed.items():
        console.rule(f"seed {seed}, shrunk")
        for line in describe_run(shrink(Plan.draw(seed, only), result.failure)):
            console.out(line, highlight=False)
    points = (*CRASH_POINTS, *PACK_POINTS)
    never = [point for point in points if not crashes[point]]
    console.print(
        f"{done} seeds from {numbers.start} in {time.monotonic() - began:.0f} s: {len(failed)} failed; "
        + ", ".join(f"{count:,} {name}" for name, count in totals.items())
        + f"; {crashes.total():,} crashes at {len(points) - len(never)} of {len(points)} points"
        + (f" (never {', '.join(never)})" if never else ""),
        highlight=False,
    )
    return done == len(numbers) and not failed


if __name__ == "__main__":
    typer.run(main)
