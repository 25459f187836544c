"""RaftStorage as the manual deploys it, compared with ZEO, RelStorage, zodb-pgjsonb and another release.

    python -m tests.bench.deployed [--pgjsonb PYTHON] [--baseline PYTHON] [--system NAME]... [--work NAME]...

Requires Linux, a C compiler and PostgreSQL. --pgjsonb is the interpreter of an environment with zodb-pgjsonb,
which is skipped otherwise. --baseline is that of another release, whose nodes and clients are then measured too.
--system and --work select columns and rows by name. --output saves the rates of all rounds as JSON.
With --databases, each client also mounts further databases.

RaftStorage has TLS, "latest" consistency and an encrypted backup to a mock bucket. Every link has the given
round-trip time, including those between servers, and every sync of a server takes --sync-ms longer.

The systems take turns, and a first round warms them up. No turn starts while a backup job computes, so the rates
omit most of that job's CPU time. Rates are medians. A ratio to the baseline is the median of the rounds' ratios,
with their quartiles.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import harmonic_mean, median, quantiles
from typing import Any, NamedTuple

import typer

from tests.bench import deployed_client
from tests.bench.deployed_servers import PGJSONB, RAFTSTORAGE_SYSTEMS, SYSTEMS, Testbed
from tests.bench.harness import format_figure, heading, measure_alternately, row, run
from tests.bench.program import Program

BASELINE_SUFFIX = ", baseline"


def call(clients: Sequence[Program], method: str, *arguments: object) -> list[Any]:
    """Call a method of `deployed_client.Client` in all clients concurrently, and return the results."""
    for client in clients:
        client.write_line(json.dumps([method, *arguments]))
    return [json.loads(client.read_line()) for client in clients]


def sum_rates(method: str, *arguments: int) -> Callable[[Sequence[Program], float], float]:
    """Return a function that measures the total rate of `method` in all clients."""
    return lambda clients, seconds: sum(call(clients, method, seconds, *arguments))


def measure_requests_after_commits(clients: Sequence[Program], seconds: float) -> float:
    (reader, writer), rates, deadline = clients, [], time.monotonic() + seconds
    while not rates or time.monotonic() < deadline:
        call([writer], "change_page")
        rates += call([reader], "measure_requests", 0)
    return harmonic_mean(rates)


def measure_loads_beside_writers(clients: Sequence[Program], seconds: float) -> float:
    reader, *writers = clients
    call([reader], "reopen")
    for writer in writers:
        writer.write_line(json.dumps(["measure_commits", 2 * seconds, 1]))
    (rate,) = call([reader], "measure_chain", seconds)
    for writer in writers:
        writer.read_line()
    return rate


class Work(NamedTuple):
    """A row of the table. Its turns last `length` times --seconds."""

    measure: Callable[[Sequence[Program], float], float]
    processes: int = 1
    length: float = 1


DEFAULT_WORK = {
    "Warm request": Work(sum_rates("measure_requests")),
    "Warm request beside a computing thread": Work(sum_rates("measure_contended_requests")),
    "Request after another process's commit": Work(measure_requests_after_commits, processes=2),
    "Cold load": Work(sum_rates("measure_cold_loads")),
    "Cold load beside 4 writers": Work(measure_loads_beside_writers, processes=5, length=2),
    "Commit of 1 object": Work(sum_rates("measure_commits", 1)),
    "Commit of 1 object, 4 threads": Work(sum_rates("measure_commits", 1, 4), length=2),
    "Commit of 1 object, 8 threads": Work(sum_rates("measure_commits", 1, 8), length=3),
    "Commit of 1 object, 16 threads": Work(sum_rates("measure_commits", 1, 16), length=4),
    "Commit with a shared counter, 8 threads": Work(sum_rates("measure_commits", 1, 8, True), length=3),
    "Commit of 1 object, 8 processes": Work(sum_rates("measure_commits", 1), processes=8, length=2),
    "Commit with a shared counter, 8 processes": Work(sum_rates("measure_commits", 1, 1, True), 8, length=2),
    "Commit of 100 objects": Work(sum_rates("measure_commits", 100)),
    "Upload of 50 kB": Work(sum_rates("measure_uploads", 50_000, 20)),
    "Download of 50 kB": Work(sum_rates("measure_downloads", 50_000, 20)),
    "Upload of 8 MB": Work(sum_rates("measure_uploads", 8_000_000, 1)),
    "Download of 8 MB": Work(sum_rates("measure_downloads", 8_000_000, 1)),
}
WORK = DEFAULT_WORK | {"Begin": Work(sum_rates("measure_begins"))}


class System:
    """A running system with a populated database, and its first client."""

    def __init__(self, testbed: Testbed, name: str, python: str) -> None:
        section = testbed.start_system(name, **({"python": python} if name in RAFTSTORAGE_SYSTEMS else {}))
        program = Path(deployed_client.__file__)
        start = partial(Program, program, section, testbed.create_directory(), python=python)
        self._start_client = lambda number: start(number, testbed.databases)
        self._first = testbed.stack.enter_context(self._start_client(0))
        call([self._first], "populate")

    def start_clients(self, stack: ExitStack, count: int) -> list[Program]:
        """Return `count` clients that have opened the database. `stack` stops all but the first."""
        others = [stack.enter_context(self._start_client(number)) for number in range(1, count)]
        call(others, "measure_requests", 0)
        return [self._first, *others]


def measure_work(
    testbed: Testbed, systems: dict[str, System], work: Work, rounds: int, seconds: float
) -> dict[str, list[float]]:
    def measure(clients: list[Program]) -> float:
        testbed.wait_for_idle_backups()
        return work.measure(clients, seconds * work.length)

    with ExitStack() as stack:
        sides = {name: system.start_clients(stack, work.processes) for name, system in systems.items()}
        return {name: rates[1:] for name, rates in measure_alternately(sides, measure, 1 + rounds).items()}


def format_paired_ratio(ones: Sequence[float], others: Sequence[float]) -> str:
    """Return the median and the quartiles of the rounds' ratios."""
    ratios = [one / other for one, other in zip(ones, others, strict=True)]
    low, middle, high = quantiles(ratios, method="inclusive") if len(ratios) > 1 else ratios * 3
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


def main(
    *,
    system: list[str] | None = None,
    work: list[str] | None = None,
    baseline: Path | None = None,
    pgjsonb: Path | None = None,
    round_trip_ms: float = 1,
    sync_ms: float = 2,
    databases: int = 1,
    rounds: int = 5,
    seconds: float = 0.2,
    output: Path | None = None,
) -> None:
    for chosen, known in ((system, SYSTEMS), (work, WORK)):
        if unknown := set(chosen or ()) - set(known):
            raise typer.BadParameter(f"unknown names {sorted(unknown)}; choose from {list(known)}")
    with ExitStack() as stack:
        testbed, systems, results = Testbed(stack, round_trip_ms, sync_ms, databases), {}, {}
        for name in system or [name for name in SYSTEMS if pgjsonb or name != PGJSONB]:
            python = str(pgjsonb.absolute()) if pgjsonb and name == PGJSONB else sys.executable
            systems[name] = System(testbed, name, python)
            if baseline and name in RAFTSTORAGE_SYSTEMS:
                systems[name + BASELINE_SUFFIX] = System(testbed, name, str(baseline.absolute()))
        testbed.finish_loading()
        paired = [name for name in systems if name + BASELINE_SUFFIX in systems]
        heading("Per second", *systems, *(f"{name} to baseline" for name in paired))
        for label in work or DEFAULT_WORK:
            rates = results[label] = measure_work(testbed, systems, WORK[label], rounds, seconds)
            ratios = (format_paired_ratio(rates[name], rates[name + BASELINE_SUFFIX]) for name in paired)
            row(label, *(format_figure(median(each)) for each in rates.values()), *ratios)
            if output:
                output.write_text(json.dumps(results))


if __name__ == "__main__":
    run(main)
