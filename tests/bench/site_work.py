"""A Plone site's daily work on RaftStorage, ZEO, RelStorage and an earlier release, in one run.

    python -m tests.bench.site_work DIRECTORY [--baseline PATH] [--rounds 3] [--seconds 6] [--only TEXT]

Plone, ZEO, RelStorage, psutil and PostgreSQL must be installed. The site is built in DIRECTORY unless it is
already there, and is copied to temporary servers. PATH is a directory that holds the package `raftstorage` of an
earlier release. --only selects the rows whose name contains a text, and --no-peers skips ZEO and RelStorage.

The storages take turns. Each cell has the median of the rounds, and the lowest and highest round. After the
editors, the site's trees and catalog are checked. The exit status is 1 if that check fails.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest import mock

from tests.bench import site_worker as worker
from tests.bench.delay import calibrate, measure_round_trip
from tests.bench.harness import heading, measure_alternately, row, run
from tests.bench.plone_editors import Result, add_page, close_storages
from tests.bench.site_worker import RELSTORAGE, ZEO, Server

OURS, BASELINE = "RaftStorage", "Baseline"
PROCESSES, ROUND_TRIP_SECONDS = 2, 0.0005
SAVES, FAILED, ATTEMPTS, LOADS = (
    "saves per second",
    "failed requests",
    "attempts per save",
    "blocking loads per save",
)


class Side(NamedTuple):
    """A server, and the Zope processes that use it."""

    server: Server
    workers: list[ProcessPoolExecutor]


#: Runs one round, and returns its figures by unit.
Measure = Callable[[Side], dict[str, Any]]


def measure_in_worker(unit: str, function: Callable[..., float], *arguments: int) -> Measure:
    return lambda side: {unit: side.workers[0].submit(function, side.server, *arguments).result()}


def measure_editors(edit: Callable[..., object], seconds: float, editors: int, side: Side) -> dict[str, Any]:
    for each in side.workers:  # in turn, because warming the caches saves pages
        each.submit(worker.select_server, side.server, editors).result()
    jobs = [
        each.submit(worker.run_editors, side.server.name, edit, range(at * editors, (at + 1) * editors), seconds)
        for at, each in enumerate(side.workers)
    ]
    results, loads = zip(*(job.result() for job in jobs), strict=True)
    result = Result([editor for each in results for editor in each.editors], [], [])
    requests = len(result.requests)
    return {
        SAVES: result.saves_per_second,
        FAILED: (result.failed, requests),
        ATTEMPTS: result.attempts_per_save,
        LOADS: sum(loads) / (requests - result.failed),
    }


def start_workers(stack: ExitStack, directory: Path, release: Path | None) -> list[ProcessPoolExecutor]:
    """Start the Zope processes. They and their servers import RaftStorage from `release`, unless that is None."""
    path = [*([str(release)] if release else []), *sys.path]
    workers = [
        stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))) for _ in range(PROCESSES)
    ]
    with mock.patch.object(sys, "path", path), mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(path)):
        is_built, jobs = (directory / "Data.fs").exists(), []
        for each in workers:
            jobs.append(each.submit(worker.start_plone, directory))
            if not is_built:
                jobs[0].result()  # the first process builds the site
    for job in jobs:
        if (found := job.result()) != release and release is not None:
            raise SystemExit(f"cannot use the baseline: RaftStorage was imported from {found}, not from {release}")
    return workers


@contextmanager
def start_servers(
    workers: dict[str, list[Any]], directory: Path, delay: float | None
) -> Iterator[dict[str, Side]]:
    processes = {each for team in workers.values() for each in team}
    try:
        jobs = {
            name: team[at % PROCESSES].submit(worker.start_server, name, directory, delay)
            for at, (name, team) in enumerate(workers.items())
        }
        yield {name: Side(job.result(), workers[name]) for name, job in jobs.items()}
    finally:
        for step in (close_storages, worker.stop_servers):
            for job in [each.submit(step) for each in processes]:
                job.result()


def format_cell(rounds: list[Any]) -> str:
    if isinstance(rounds[0], tuple):
        return "{} of {}".format(*map(sum, zip(*rounds, strict=True)))
    middle = median(rounds)
    digits = 0 if middle >= 100 else 1 if middle >= 10 else 2
    return f"{middle:,.{digits}f} ({min(rounds):,.{digits}f} to {max(rounds):,.{digits}f})"


def report(rows: dict[str, Measure], sides: dict[str, Side], rounds: int) -> None:
    for name, measure in rows.items():
        found = list(measure_alternately(sides, measure, rounds).values())
        for at, unit in enumerate(found[0][0]):
            cells = (format_cell([each[unit] for each in side]) for side in found)
            row("" if at else name, unit, *cells)


def main(
    directory: Path,
    baseline: Path | None = None,
    rounds: int = 3,
    seconds: float = 6,
    only: str = "",
    peers: bool = True,
) -> None:
    def select(rows: dict[str, Measure]) -> dict[str, Measure]:
        return {name: measure for name, measure in rows.items() if only in name}

    plain = select({  # these run first, because Plone's connections would receive their invalidations
        "Committing one small object": measure_in_worker("CPU µs", worker.measure_commits, 200),
        "Loading one object": measure_in_worker("CPU µs", worker.measure_loads, 1500),
    })  # fmt: skip
    create, edit = (partial(measure_editors, each, seconds) for each in (add_page, worker.edit_page))
    editors = select({
        "Creating pages, 2 processes of 4 editors": partial(create, 4),
        "Editing different pages, 2 processes of 2 editors": partial(edit, 2),
    })  # fmt: skip
    distant = select({"Creating pages, 2 processes of 1 editor, 0.5 ms links": partial(create, 1)})
    began, load, delay = time.monotonic(), os.getloadavg()[0], calibrate(ROUND_TRIP_SECONDS)
    notes = [f"Round trip of the delayed links: {1000 * measure_round_trip(delay):.2f} ms."]
    with ExitStack() as stack:
        workers = dict.fromkeys(
            (OURS, ZEO, RELSTORAGE) if peers else (OURS,), start_workers(stack, directory, None)
        )
        if baseline is not None:
            workers[BASELINE] = start_workers(stack, directory, baseline.absolute())
        heading("Work", "Unit", *workers)
        if plain or editors:
            with start_servers(workers, directory, None) as sides:
                report(plain, sides, rounds + 2)
                report(editors, sides, rounds)
                if editors:
                    check = workers[OURS][0].submit(worker.check_site, sides[OURS].server)
                    notes.append(check.exception() or check.result())  # a failure must not lose the other rows
        if distant:
            with start_servers(workers, directory, delay) as sides:
                report(distant, sides, rounds)
    notes.append(
        f"{os.cpu_count()} cores, load average {load:.1f} before, {time.monotonic() - began:.0f} s in all."
    )
    print("", *notes, sep="\n")
    raise SystemExit(any(isinstance(each, BaseException) for each in notes))


if __name__ == "__main__":
    run(main)
