"""Shared code of the benchmarks: alternating measurements, rates, Markdown tables and option parsing."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from statistics import median
from typing import TypeVar

import typer

from tests.support.worker import Worker

Side = TypeVar("Side")
Figure = TypeVar("Figure")

#: The exit status of a benchmark that has run to its end, but has missed a target.
MISSED_TARGET_STATUS = 3


def measure_alternately(
    sides: Mapping[str, Side], measure: Callable[[Side], Figure], rounds: int
) -> dict[str, list[Figure]]:
    """Return the result of `measure` for each side in each round.

    The sides alternate, so that other load on the machine affects all of them. Their order is reversed in every
    second round, because the last side is slowed by background work that the others left.
    """
    found: dict[str, list[Figure]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in list(sides)[:: -1 if number % 2 else 1]:
            found[name].append(measure(sides[name]))
    return found


def ratio(ones: Sequence[float], others: Sequence[float]) -> float:
    """Return the ratio of the medians, so that it follows from the medians that a report prints beside it."""
    return median(ones) / median(others)


def percentile(values: Sequence[float], percent: int) -> float:
    """Return the smallest of `values` that at least `percent` percent of them do not exceed."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def rate(work: Callable[[int], object], seconds: float, threads: int = 1) -> float:
    """Return the total calls per second that the given number of threads achieve."""
    begun = time.perf_counter()
    with ExitStack() as stack:
        workers = [stack.enter_context(Worker(work)) for _ in range(threads)]
        time.sleep(seconds)
    return sum(worker.count for worker in workers) / (time.perf_counter() - begun)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process so far, including all threads and system time. Requires Linux."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock id that clock_getcpuclockid(3) returns


def format_figure(value: float) -> str:
    """Return `value` as an integer, or with one decimal if it is small."""
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}"


def row(*cells: object) -> None:
    """Print a Markdown table row, with numbers rounded to integers."""
    formatted = (f"{cell:,.0f}" if isinstance(cell, float) else str(cell) for cell in cells)
    print(f"| {' | '.join(formatted)} |", flush=True)


def heading(first: str, *others: str) -> None:
    """Print the header of a Markdown table whose columns after the first are numeric."""
    row(first, *others)
    print(f"|---{'|--:' * len(others)}|", flush=True)


def run(main: Callable[..., object]) -> None:
    """Call `main` with the command-line options as its arguments. --help shows the module's docstring."""
    main.__doc__ = sys.modules["__main__"].__doc__
    typer.run(main)
