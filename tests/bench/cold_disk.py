"""A database that is not in memory, on an emulated cloud volume, beside a small writer.

    python -m tests.bench.cold_disk DIRECTORY EVENT... [--cache rebooted] [--system raft]... [--before PYTHON]

Requires Linux and a C compiler. The first run builds a site in DIRECTORY. Each run of an event starts servers on a
fresh copy. The events are listed in cold_client.py. The systems are raft (three nodes with TLS), single (one
node), zeo, relstorage and embedded, which has neither the emulation nor the small writer. `--load` adds a client
that loads without a pause.

- rebooted: empty caches that can hold the whole site.

- scaled: empty caches that can hold about an eighth of it, like 2 GiB for 20 million objects.

- evicted: no emulation, but the tables are evicted from the real page cache.

- warm: no emulation.

`--before` also measures the release in that interpreter, and `--client` runs only the event in another release.
Stalls, elections and the small writer's times are the worst of the rounds. The other results are medians.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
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
from tests.bench.cold_servers import ColdCluster, Testbed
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


def copy_file(source: str, target: str) -> None:
    """Link an immutable file. Sync a copy, so that its write-back does not delay the first commits."""
    if source.endswith((".sst", ".blob")):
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


def measure_event(
    testbed: Testbed, event: str, cache: Cache, latency_ms: float, has_load: bool, side: Side
) -> dict[str, float]:
    is_packed, is_scaled = event.startswith("pack"), cache is Cache.SCALED
    template = testbed.prepare(side.system, is_packed=is_packed)
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=testbed.directory)))
        shutil.copytree(template, data, symlinks=True, dirs_exist_ok=True, copy_function=copy_file)
        servers = testbed.serve(side.system, data, side.server_python, cache_mib=2 if is_scaled else 64)
        target, volumes, cluster = stack.enter_context(servers)
        program = Program(Path(cold_client.__file__), event, json.dumps(target), python=side.client_python)
        stack.enter_context(program).read_line()
        if has_load:
            loader = Program(
                Path(cold_client.__file__), "busy-client", json.dumps(target), python=side.client_python
            )
            stack.enter_context(loader).read_line()
        before = read_counters(cluster) if cluster else {}
        set_page_cache(data, cache)
        stopped, writer = Event(), None
        if side.system != "embedded":
            storage = stack.enter_context(closing(target.connect()))
            writer = stack.enter_context(ThreadPoolExecutor(1)).submit(time_small_commits, storage, stopped)
            stack.callback(stopped.set)
        for volume in volumes if cache in (Cache.REBOOTED, Cache.SCALED) else ():
            volume.turn_on(latency_ms, testbed.objects * (50 if is_packed else 100) if is_scaled else 1 << 40)
        since = time.monotonic()
        if has_load:
            loader.write_line()
        program.write_line()
        figures = {"ms": 1000 * float(program.read_line())}
        stopped.set()
        if has_load:
            loader.write_line()
            figures["Busy client's loads/s"] = int(loader.read_line()) / float(loader.read_line())
        if writer:
            figures |= writer.result()
        if cluster:
            figures |= {name: value - before[name] for name, value in read_counters(cluster).items()}
            figures["Stall ms"] = 1000 * cluster.find_longest_stall(since)
        return figures | {"Emulated reads": sum(each.count_reads() for each in volumes)}


def main(
    directory: Path,
    events: list[str],
    cache: Cache = Cache.REBOOTED,
    system: list[str] | None = None,
    before: str = "",
    client: str = sys.executable,
    rounds: int = 3,
    objects: int = 100_000,
    latency_ms: float = 1,
    load: bool = False,
) -> None:
    testbed = Testbed(directory.resolve() / str(objects), objects, before or sys.executable)
    sides = {name: Side(name, sys.executable, client) for name in system or ["raft"]}
    if before:
        sides |= {
            f"{name}, before": Side(name, before, before)
            for name in sides
            if name in ("raft", "single", "embedded")
        }
    heading("Event", *COLUMNS)
    for event in events:
        measure = partial(measure_event, testbed, event, cache, latency_ms, load)
        for name, runs in measure_alternately(sides, measure, rounds).items():
            cells = (pick(each[key] for each in runs) if key in runs[0] else "" for key, pick in COLUMNS.items())
            row(f"{event}: {name}", *cells)


if __name__ == "__main__":
    run(main)
