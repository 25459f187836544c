"""The client of `cold_disk.py` that loads pages as an application does: one uncached object at a time.

A page is a read barrier and 50 loads of random objects, with 1 ms of work after each. Pages are 0.1 s apart.
`verify` has two phases. Pages during its check of the files get columns of their own.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from contextlib import closing
from functools import cache
from statistics import median

from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf
from ZODB.utils import load_current, z64

from tests.bench.cold_servers import Servers
from tests.bench.harness import percentile
from tests.support.polling import wait_for

PAGE_LOADS = 50
WORK_SECONDS = 0.001
PAGE_GAP_SECONDS = 0.1
#: A job has begun once the volumes have served more reads than the small writer needs.
MAX_IDLE_READS = 60
#: The phases of an event. Only `verify` has the second.
MAIN, FILE_CHECK = "Pages", "Pages in the file check"
PAGE_COLUMNS = [f"{phase}: {unit}" for phase in (MAIN, FILE_CHECK) for unit in ("count", "median ms", "p90 ms")]


@cache
def list_reachable_oids(source: str) -> list[bytes]:
    """Return the objects of a Data.fs that survive a pack, in a random order."""
    found, wanted = set(), [z64]
    with closing(FileStorage(source, read_only=True)) as storage:
        while wanted:
            if (oid := wanted.pop()) not in found:
                found.add(oid)
                wanted += referencesf(load_current(storage, oid)[0])
    return random.Random(1).sample(sorted(found), len(found))


class PageClient:
    def __init__(self, servers: Servers) -> None:
        self._volumes = servers.volumes
        self._cluster = servers.cluster
        self._oids = itertools.cycle(list_reachable_oids(servers.target.source))
        self._storage = servers.target.connect(read_ahead=0, cache_size=1 << 20)
        for _ in range(3):  # opens the streams to all replicas
            self._time_page()

    def close(self) -> None:
        self._storage.close()

    def time_pages(self, event: str, is_done: Callable[[], bool], phase_seconds: float) -> dict[str, float]:
        """Load pages until the event is done, or each of its phases has had pages for `phase_seconds`."""
        if event != "idle":
            wait_for(lambda: is_done() or self._count_reads() > MAX_IDLE_READS, "the job's first reads", 60)
        times: dict[str, list[float]] = {MAIN: [], FILE_CHECK: []} if event == "verify" else {MAIN: []}

        def needs_pages(phase: str | None) -> bool:
            return phase in times and sum(each + PAGE_GAP_SECONDS for each in times[phase]) < phase_seconds

        while not is_done() and any(map(needs_pages, times)):
            phase = self._find_phase()
            if phase == MAIN and times.get(FILE_CHECK):  # `verify` is ending
                phase = None
            if phase is None or needs_pages(phase):
                seconds = self._time_page()
                if phase is not None and phase == self._find_phase() and not is_done():
                    times[phase].append(seconds)
            time.sleep(PAGE_GAP_SECONDS)
        figures = {}
        for phase, found in times.items():
            if found:
                figures[f"{phase}: count"] = len(found)
                figures[f"{phase}: median ms"] = 1000 * median(found)
                figures[f"{phase}: p90 ms"] = 1000 * percentile(found, 90)
        return figures

    def _count_reads(self) -> int:
        return sum(each.count_reads() for each in self._volumes)

    def _find_phase(self) -> str | None:
        """Return the phase of the job, or None while only a minority of the nodes check their files."""
        checks = self._cluster.count_file_checks()
        if not checks:
            return MAIN
        return FILE_CHECK if 2 * checks > len(self._volumes) else None

    def _time_page(self) -> float:
        begun = time.monotonic()
        self._storage.sync()
        for oid in itertools.islice(self._oids, PAGE_LOADS):
            load_current(self._storage, oid)
            time.sleep(WORK_SECONDS)
        return time.monotonic() - begun
