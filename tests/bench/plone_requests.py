"""The time of real Plone requests on the systems of `deployed.py`, and the effect of the thread switch interval.

    python -m tests.bench.plone_requests DIRECTORY [--system NAME]... [--rounds 9]

Requires what `deployed.py` does, and Plone. The site is built in DIRECTORY if it is missing, and is copied
to each system. One Plone process serves the systems in turns, with warm caches. In the second table, the first
system serves the requests while another thread renders pages. The results are the medians of the rounds.
"""

from __future__ import annotations

import gc
import itertools
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import mean, median
from unittest import mock

import ZODB

from tests.bench import plone_site as site
from tests.bench.deployed_client import measure_rate, open_storage
from tests.bench.deployed_servers import PGJSONB, SYSTEMS, Testbed
from tests.bench.harness import Side, format_figure, heading, measure_alternately, row, run
from tests.support.worker import Worker

SWITCH_INTERVALS = {"Switch interval of 5 ms": 0.005, "1 ms": 0.001}
#: A turn repeats each kind of request for this long.
TURN_SECONDS = 0.1

_edits = itertools.count()
REQUESTS: dict[str, Callable[[], object]] = {
    "Icon": partial(site.request, "/site/++plone++bootstrap-icons/alarm.svg"),
    "Page": partial(site.request, site.document_url(0)),
    "Edit": lambda: site.request(site.document_url(1), {"description": f"edit{next(_edits)}"}, "PATCH"),
}


def time_requests(testbed: Testbed, db: ZODB.DB) -> dict[str, float]:
    """Return the mean milliseconds of each kind of request."""
    testbed.wait_for_idle_backups()
    with mock.patch("Zope2.bobo_application._db", db):
        for request in REQUESTS.values():  # the systems share Plone's caches in this process
            request()
        return {kind: 1000 / measure_rate(request, TURN_SECONDS) for kind, request in REQUESTS.items()}


def time_contended_requests(testbed: Testbed, db: ZODB.DB, switch_interval: float) -> dict[str, float]:
    """Like `time_requests`, but while another thread renders pages."""
    page_seconds = []

    def render(_number: int) -> None:
        started = time.thread_time()
        REQUESTS["Page"]()
        page_seconds.append(time.thread_time() - started)

    sys.setswitchinterval(switch_interval)
    with mock.patch("Zope2.bobo_application._db", db), Worker(render):
        times = time_requests(testbed, db)
    return times | {"CPU time of the other thread's page": 1000 * mean(page_seconds)}


def print_table(
    title: str, sides: Mapping[str, Side], measure: Callable[[Side], dict[str, float]], rounds: int
) -> None:
    columns = [turns[1:] for turns in measure_alternately(sides, measure, 1 + rounds).values()]
    heading(title, *sides)
    for kind in columns[0][0]:
        row(kind, *(format_figure(median(turn[kind] for turn in turns)) for turns in columns))
    print()


def main(
    directory: Path, system: list[str] | None = None, rounds: int = 9, round_trip_ms: float = 1, sync_ms: float = 2
) -> None:
    site.start_plone(directory)
    if not (directory / "Data.fs").exists():
        site.build_site(directory)
    with ExitStack() as stack:
        testbed, databases = Testbed(stack, round_trip_ms, sync_ms), {}
        for name in system or [name for name in SYSTEMS if name != PGJSONB]:
            open_target = partial(open_storage, testbed.start_system(name), testbed.create_directory())
            with closing(open_target()) as target:
                site.copy_site(directory, target)
            databases[name] = stack.enter_context(site.serve_from(open_target()))
        testbed.finish_loading()
        gc.freeze()  # otherwise one full collection takes longer than a request
        print_table("Milliseconds", databases, partial(time_requests, testbed), rounds)
        measure = partial(time_contended_requests, testbed, next(iter(databases.values())))
        print_table("Milliseconds beside a rendering thread", SWITCH_INTERVALS, measure, rounds)


if __name__ == "__main__":
    run(main)
