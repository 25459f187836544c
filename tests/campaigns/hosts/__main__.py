"""The partial-failure campaign: `python -m tests.campaigns.hosts [SCENARIO...]`."""

from __future__ import annotations

import fnmatch
import shutil
import signal
import sys
import tempfile
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Annotated

import typer

from tests.campaigns.hosts import entrance_scenarios, failover, pauses, pods, slow_links  # noqa: F401 - add scenarios
from tests.campaigns.hosts.lab import Lab, Layout, Outcome, Runs, find_program
from tests.campaigns.hosts.network import find_skip_reason
from tests.campaigns.hosts.scenarios import SCENARIOS

#: Scenarios that share a cluster. Its lists grow with each commit, and so do the commits.
MAX_SCENARIOS_PER_CLUSTER = 6
#: A node runs one verification at a time, so the runs of `verify` on all ways in must not arrive faster than the
#: node finishes them. For the same reason, each of those scenarios starts with an empty database. The value
#: suits two cores, which the nodes share with the clients and the commands of all ways in.
COMMAND_INTERVAL_SECONDS = 14.0


def format_row(outcome: Outcome) -> str:
    seconds = ["" if each is None else f"{each:.1f} s" for each in (outcome.pause, outcome.etcd_pause)]
    alerts = ", ".join(name.removeprefix("RaftStorage") for name in outcome.alerts)
    verdict = "; ".join(outcome.shortfalls) or "ok"
    return f"| {' | '.join([outcome.name, *seconds, outcome.health, alerts, verdict])} |"


def run_cluster(
    directory: Path, layout: Layout, names: list[str], runs: Runs, node_pythons: list[str], stop: threading.Event
) -> list[Outcome]:
    """Run scenarios on a new cluster, print a row for each, and return their outcomes."""
    directory.mkdir()
    outcomes = []
    with Lab(directory, layout, runs=runs, node_pythons=node_pythons) as lab:
        try:
            lab.start()
            for name in names:
                if not stop.is_set():
                    lab.begin(name)
                    SCENARIOS[name].run(lab)
                    outcomes += [lab.outcome, *lab.outcome.cells]
                    print("\n".join(map(format_row, [lab.outcome, *lab.outcome.cells])), flush=True)
            lab.finish()
        except Exception:
            lab.expect(False, traceback.format_exc())
        print(format_row(lab.outcome), flush=True)
        return [*outcomes, lab.outcome]


def print_spreads(outcomes: list[Outcome]) -> None:
    """Print the median and the range of each scenario's pauses."""

    def format_spread(seconds: list[float | None]) -> str:
        known = [each for each in seconds if each is not None]
        return f"{median(known):.1f} s ({min(known):.1f} to {max(known):.1f}, {len(known)} runs)" if known else ""

    print("\n| Scenario | Pause | etcd |\n|---|--:|--:|")
    for name in dict.fromkeys(each.name for each in outcomes if each.pause is not None):
        same = [each for each in outcomes if each.name == name]
        ours, etcd = format_spread([e.pause for e in same]), format_spread([e.etcd_pause for e in same])
        print(f"| {name} | {ours} | {etcd} |")


def main(
    names: Annotated[
        list[str] | None, typer.Argument(help="The scenarios to run, or patterns. Default: all.")
    ] = None,
    show: Annotated[bool, typer.Option("--list", help="Only list the scenarios.")] = False,
    jobs: Annotated[int, typer.Option(min=1, help="Clusters that run at the same time.")] = 1,
    runs: Annotated[
        int | None,
        typer.Option(
            min=1,
            help=f"Runs of each command in `ways-*` (default: {entrance_scenarios.DEFAULT_RUNS}), and of each "
            f"fault in `failover-*` ({failover.DEFAULT_RUNS}) and `pauses*` ({pauses.DEFAULT_RUNS}).",
        ),
    ] = None,
    interval: Annotated[
        float, typer.Option(help="Seconds between the runs of a command in `ways-*`. More cores allow less.")
    ] = COMMAND_INTERVAL_SECONDS,
    repeat: Annotated[
        int, typer.Option(min=1, help="Runs of each scenario. Prints the spread of the pauses.")
    ] = 1,
    node_python: Annotated[
        list[str] | None,
        typer.Option(help="The nodes' interpreter, such as one with another release. Repeat it to mix releases."),
    ] = None,
) -> None:
    """Inject partial failures into clusters on separate hosts, and print the pauses of writes and the alerts.

    Exit status: 0 every scenario met the rule, 1 one did not, 2 this machine cannot run the campaign.
    """
    if unknown := {each for each in names or () if not fnmatch.filter(SCENARIOS, each)}:
        raise typer.BadParameter(f"unknown scenarios: {', '.join(sorted(unknown))}. See --list")
    if show:
        for name, each in SCENARIOS.items():
            print(f"{name:26}{each.run.__doc__}")
        return
    names = [name for pattern in names or ["*"] for name in fnmatch.filter(SCENARIOS, pattern)] * repeat
    missing = sorted(
        {each for name in names for each in SCENARIOS[name].layout.balancers if not shutil.which(each)}
    )
    if reason := find_skip_reason() or (missing and f"these commands are missing: {', '.join(missing)}"):
        print(f"cannot run: {reason}", file=sys.stderr)
        raise typer.Exit(2)
    for program in ("prometheus", "etcd"):
        if not find_program(program):
            print(f"{program} is not installed, so its column stays empty", file=sys.stderr)
    clusters: list[tuple[Layout, list[str]]] = []
    for name in names:
        layout = SCENARIOS[name].layout
        limit = 1 if layout.has_entrances or layout.measures_pauses else MAX_SCENARIOS_PER_CLUSTER
        shared = [names for each, names in clusters if each == layout and len(names) < limit]
        shared[0].append(name) if shared else clusters.append((layout, [name]))
    directory, stop = Path(tempfile.mkdtemp(prefix="raftstorage-hosts-")), threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):  # the clusters must remove their mounts and namespaces
        signal.signal(number, lambda *_: stop.set())
    print(
        f"logs: {directory}\n\n| Scenario | Pause | etcd | Status | Pending or firing alerts | Verdict |\n"
        "|---|--:|--:|---|---|---|"
    )

    def run(number: int) -> list[Outcome]:
        layout, names = clusters[number]
        if stop.is_set():
            return []
        own = directory / f"{number}-{names[0]}"
        return run_cluster(own, layout, names, Runs(runs, interval), node_python or [], stop)

    with ThreadPoolExecutor(jobs) as pool:
        outcomes = [each for found in pool.map(run, range(len(clusters))) for each in found]
    if repeat > 1:
        print_spreads(outcomes)
    raise typer.Exit(stop.is_set() or any(each.shortfalls for each in outcomes))


if __name__ == "__main__":
    typer.run(main)
