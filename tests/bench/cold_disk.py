"""A database that is not in memory, on an emulated cloud volume, beside a small writer.

    python -m tests.bench.cold_disk DIRECTORY EVENT... [--cache rebooted] [--system raft]... [--before PYTHON]

Requires Linux and a C compiler. The first run builds a site in DIRECTORY. Each run of an event starts servers on a
fresh copy. The events are listed in cold_client.py. The systems are raft (three nodes with TLS), single (one
node), zeo, relstorage and embedded, which has neither the emulation nor the small writer. `--rate` sets the
volumes' MB/s, and `--large-blobs` selects a site whose blobs have 2 MB instead of 15 kB.

`--load` adds a client that loads a cached object without a pause. `--pages` adds a client that loads pages, as
described in cold_pages.py. With `--seconds`, it watches each phase of a job for that long, and then ends the job.
The event `idle` gives a page's time without a job.

- rebooted: empty caches that can hold the whole site.

- scaled: empty caches that can hold about an eighth of it, like 2 GiB for 20 million objects.

- evicted: no emulation, but the tables are evicted from the real page cache.

- warm: no emulation.

`--before` also measures the release in that interpreter, and `--client` runs only the event in another release.
Stalls, elections and the small writer's times are the worst of the rounds. The other results are medians.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from enum import StrEnum
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any, NamedTuple

import psutil
from ZODB.utils import load_current, p64

from tests.bench import cold_client
from tests.bench.cold_pages import PAGE_COLUMNS, PageClient
from tests.bench.cold_servers import NODE_COUNTS, ColdCluster, Servers, Testbed
from tests.bench.harness import heading, measure_alternately, row, run
from tests.bench.program import Program

WRITER_PAUSE_SECONDS = 0.05
COLUMNS = {
    "ms": median,
    "Nodes' CPU ms": median,
    "Emulated reads": median,
    "Real kB": median,
    "Busy client's loads/s": median,
    "Elections": max,
    "Stall ms": max,
    "Commit p99 ms": max,
    "Longest commit ms": max,
}


class Cache(StrEnum):
    REBOOTED = "rebooted"
    SCALED = "scaled"
    EVICTED = "evicted"
    WARM = "warm"


class Side(NamedTuple):
    system: str
    server_python: str
    client_python: str


class Conditions(NamedTuple):
    """The volumes, and the clients that run beside an event."""

    cache: Cache
    latency_ms: float
    mb_per_second: int
    has_load: bool
    has_pages: bool
    phase_seconds: float


def copy_file(source: str, target: str) -> None:
    """Link an immutable file. Sync a copy, so that its write-back does not delay the first commits."""
    if source.endswith((".sst", ".blob", ".kept")):
        os.link(source, target)
    else:
        with Path(shutil.copy2(source, target)).open("rb") as file:
            os.fsync(file.fileno())


def set_page_cache(data: Path, cache: Cache) -> None:
    for path in data.rglob("*.sst"):
        with path.open("rb") as file:
            if cache is Cache.EVICTED:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            else:
                file.read()


def time_small_commits(storage: Any, stopped: Event) -> dict[str, float]:
    data, serial = load_current(storage, p64(1))
    times: list[float] = []
    while not (times and stopped.wait(WRITER_PAUSE_SECONDS)):
        begun = time.monotonic()
        serial = cold_client.commit_records(storage, [(p64(1), data, serial)])
        times.append(1000 * (time.monotonic() - begun))
    return {"Commit p99 ms": sorted(times)[int(0.99 * (len(times) - 1))], "Longest commit ms": max(times)}


def read_counters(cluster: ColdCluster) -> dict[str, float]:
    cluster.wait_until_idle()
    return {
        "Nodes' CPU ms": 1000 * cluster.sum_cpu_seconds(),
        "Real kB": sum(psutil.Process(cluster.pid(i)).io_counters().read_bytes for i in cluster.members) / 1000,
        "Elections": cluster.status(cluster.leader(30), 10).term,
    }


def copy_servers(stack: ExitStack, testbed: Testbed, event: str, cache: Cache, side: Side) -> Servers:
    """Start servers on a fresh copy of the site."""
    template = testbed.prepare(side.system, is_packed=event.startswith("pack"))
    data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=testbed.directory)))
    shutil.copytree(template, data, symlinks=True, dirs_exist_ok=True, copy_function=copy_file)
    cache_mib = 2 if cache is Cache.SCALED else 64
    return stack.enter_context(testbed.serve(side.system, data, side.server_python, cache_mib))


def prepare_client(stack: ExitStack, event: str, target: cold_client.Target, side: Side) -> Program:
    """Return a process that runs the event after a line of input."""
    program = Program(Path(cold_client.__file__), event, json.dumps(target), python=side.client_python)
    stack.enter_context(program).read_line()
    return program


def turn_on_volumes(servers: Servers, event: str, conditions: Conditions) -> None:
    cache_bytes = 1 << 40
    if conditions.cache is Cache.SCALED:
        cache_bytes = servers.target.objects * (50 if event.startswith("pack") else 100)
    if conditions.cache in (Cache.REBOOTED, Cache.SCALED):
        for volume in servers.volumes:
            volume.turn_on(conditions.latency_ms, cache_bytes, conditions.mb_per_second)


def measure_event(testbed: Testbed, event: str, conditions: Conditions, side: Side) -> dict[str, float]:
    with ExitStack() as stack:
        target, volumes, cluster = servers = copy_servers(stack, testbed, event, conditions.cache, side)
        program = prepare_client(stack, event, target, side)
        loader = prepare_client(stack, "busy-client", target, side) if conditions.has_load else None
        pages = stack.enter_context(closing(PageClient(servers))) if conditions.has_pages else None
        before = read_counters(cluster) if cluster else {}
        set_page_cache(Path(target.scratch), conditions.cache)
        storage = None if side.system == "embedded" else stack.enter_context(closing(target.connect()))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        stopped = Event()
        stack.callback(stopped.set)
        writer = None if storage is None else threads.submit(time_small_commits, storage, stopped)
        turn_on_volumes(servers, event, conditions)
        since = time.monotonic()
        if loader:
            loader.write_line()
        program.write_line()
        result = threads.submit(program.read_line)
        figures = pages.time_pages(event, result.done, conditions.phase_seconds) if pages else {}
        is_cut_short = pages is not None and not result.done()
        if is_cut_short:
            program.kill()
        else:
            figures["ms"] = 1000 * float(result.result())
        stopped.set()
        if loader:
            loader.write_line()
            figures["Busy client's loads/s"] = int(loader.read_line()) / float(loader.read_line())
        if writer:
            figures |= writer.result()
        if cluster:
            figures["Stall ms"] = 1000 * cluster.find_longest_stall(since)
        if not is_cut_short:
            after = read_counters(cluster) if cluster else {}
            figures |= {name: value - before[name] for name, value in after.items()}
            figures["Emulated reads"] = sum(each.count_reads() for each in volumes)
        return figures


def summarize(runs: list[dict[str, float]], columns: Mapping[str, Callable[..., float]]) -> list[float | str]:
    """Return a cell for each column. A cell is empty unless every run has its figure."""
    return [
        pick(each[key] for each in runs) if all(key in each for each in runs) else ""
        for key, pick in columns.items()
    ]


def main(
    directory: Path,
    events: list[str],
    cache: Cache = Cache.REBOOTED,
    system: list[str] | None = None,
    before: str = "",
    client: str = sys.executable,
    rounds: int = 3,
    objects: int = 100_000,
    large_blobs: bool = False,
    latency_ms: float = 1,
    rate: list[int] | None = None,
    load: bool = False,
    pages: bool = False,
    seconds: float = math.inf,
) -> None:
    if pages and not set(system or ()) <= NODE_COUNTS.keys():
        raise SystemExit(f"--pages needs RaftStorage's nodes: use --system {' or '.join(NODE_COUNTS)}")
    site = directory.resolve() / f"{objects}{'-large-blobs' if large_blobs else ''}"
    testbed = Testbed(site, objects, before or sys.executable, has_large_blobs=large_blobs)
    sides = {name: Side(name, sys.executable, client) for name in system or ["raft"]}
    if before:
        sides |= {
            f"{name}, before": Side(name, before, before)
            for name in sides
            if name in ("raft", "single", "embedded")
        }
    columns = COLUMNS | (dict.fromkeys(PAGE_COLUMNS, median) if pages else {})
    heading("Event", *columns)
    for mb_per_second, event in itertools.product(rate or [125], events):
        conditions = Conditions(cache, latency_ms, mb_per_second, load, pages, seconds)
        measure = partial(measure_event, testbed, event, conditions)
        for name, runs in measure_alternately(sides, measure, rounds).items():
            row(f"{event}, {mb_per_second} MB/s: {name}", *summarize(runs, columns))


if __name__ == "__main__":
    run(main)
