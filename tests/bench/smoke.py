"""Runs every benchmark once at a tiny size, with its other options at their defaults. The figures mean nothing.

    python -m tests.bench.smoke DIRECTORY PLONE [NAME]...

PLONE is the interpreter of an environment with Plone (docs/internals/benchmarks.md). DIRECTORY gets the data and
the output of each benchmark, so a complete run needs a new one. The exit status is 1 if a benchmark has failed.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Annotated

import typer

from tests.bench.harness import MISSED_TARGET_STATUS, run

#: The arguments of each benchmark, in an order in which a benchmark finds the data of an earlier one.
#: A dash and a word distinguish a second run of the same benchmark.
BENCHMARKS = {
    "backup_traffic": "--passes 2 --warm-up 1 --days 1",
    "calls": "--count 5",
    "cold_disk": "{directory}/cold idle --objects 2000 --rounds 1",
    "console": "{directory}/console.png --seconds 6",
    "copies": "{directory}/copies {python} --objects 200 --rounds 1",
    "deployed": "--rounds 1 --seconds 0",
    "distant_store": "--blobs 20 --objects 200 --rounds 1 --directory {directory}",
    "embedded": "--rounds 1 --seconds 0.05 --objects 500 --directory {directory}",
    "features": "--objects 200",
    "jobs": "--objects 200 --rounds 1",
    "leader": "--rounds 1 --seconds 0.1 --directory {directory}",
    "old_site_source": "{directory}/source 200",
    "old_site": "{directory}/old --objects 2000 --blobs 100",
    "old_site-packed": "{directory}/packed --objects 2000 --blobs 100 --nodes 1 --step import --step pack",
    "erasure": "{directory}/packed/work-2000-100-blobs/cluster",
    "restore_in_place": "--objects 1000",
    "restores": "{directory}/restores --rounds 1 --scale 0.002",
    "retries": "--seconds 0.2 --rounds 1",
    "shared_blob_cache": "",
    "shop": "--books 500 --rounds 1",
    "streams": "--count 20",
    "walks": "--values 200 --rounds 1 --seconds 1",
}
PLONE_BENCHMARKS = {
    "plone_site": "{directory}/plone",
    "plone": "{directory}/plone --rounds 1",
    "plone_requests": "{directory}/plone --rounds 1",
    "plone_editors": "{directory}/plone --seconds 1 --requests 8",
    "plone_scatter": "{directory}/scatter --documents 50",
    "site_work": "{directory}/plone --rounds 1 --seconds 1",
    "cores": "{directory}/plone --rounds 1 --seconds 0.3 --requests 1",
}


def run_benchmark(name: str, directory: Path, plone: Path) -> bool:
    """Run a benchmark, print its outcome, and return whether it has passed."""
    python = plone if name in PLONE_BENCHMARKS else sys.executable
    words = (BENCHMARKS | PLONE_BENCHMARKS)[name].split()
    arguments = [each.format(directory=directory, python=python) for each in words]
    log, started = directory / f"{name}.log", time.monotonic()
    with log.open("w") as output:
        command = [python, "-m", f"tests.bench.{name.partition('-')[0]}", *arguments]
        status = subprocess.run(command, stdout=output, stderr=subprocess.STDOUT).returncode
    has_passed = status in (0, MISSED_TARGET_STATUS)  # no target applies at this size
    outcome = "passed" if has_passed else f"failed with status {status}; see {log}"
    print(f"{name}: {outcome} ({time.monotonic() - started:.0f} s)", flush=True)
    return has_passed


def main(directory: Path, plone: Path, names: Annotated[list[str] | None, typer.Argument()] = None) -> None:
    known = BENCHMARKS | PLONE_BENCHMARKS
    if unknown := set(names or ()) - set(known):
        raise typer.BadParameter(f"unknown names {sorted(unknown)}; choose from {list(known)}")
    directory.mkdir(parents=True, exist_ok=True)
    outcomes = [run_benchmark(name, directory.absolute(), plone.absolute()) for name in names or known]
    raise SystemExit(not all(outcomes))


if __name__ == "__main__":
    run(main)
