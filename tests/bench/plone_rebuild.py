"""Rebuilds a Plone site's catalog beside two editors and a reader, on three nodes and on ZEO.

    python -m tests.bench.plone_site DIRECTORY --documents 2200
    python -m tests.bench.plone_rebuild DIRECTORY [--rounds 3] [--pause 2]

Requires what `site_work` does. Each of the four users has a Zope process. An editor changes a page every --pause
seconds, with Zope's four attempts, and the reader requests a page four times a second. The figures cover the
requests that overlap the rebuild's commit, and the five seconds after it. Each cell has the median of the rounds.

The exit status is 1 if a save fails on RaftStorage, or the rebuild fails more often than on ZEO.
"""

from __future__ import annotations

import itertools
import multiprocessing
import random
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import transaction
from raftstorage.client import ReservationMiddleware
from ZODB.POSException import ConflictError

from tests.bench import plone_editors
from tests.bench import plone_site as site
from tests.bench import site_worker as worker
from tests.bench.harness import format_figure, heading, measure_alternately, row, run
from tests.bench.site_worker import ZEO, Server

OURS = "RaftStorage"
EDITORS = 2
READER_PAUSE_SECONDS = 0.25
AFTERMATH_SECONDS = 5.0
FAILED_REBUILDS, FAILED_SAVES = "Failed rebuilds", "Failed saves"


class Period(NamedTuple):
    began_at: float
    ended_at: float
    has_failed: bool

    @property
    def seconds(self) -> float:
        return self.ended_at - self.began_at


def repeat_request(request: Callable[[], bool], pause_seconds: float, done: Any) -> list[Period]:
    periods = []
    while not done.wait(random.uniform(0.5, 1.5) * pause_seconds):
        began_at = time.monotonic()
        has_succeeded = request()
        periods.append(Period(began_at, time.monotonic(), not has_succeeded))
    return periods


def run_editor(folder: int, pause_seconds: float, done: Any) -> list[Period]:
    from ZPublisher.WSGIPublisher import publish_module

    application = ReservationMiddleware(publish_module)
    return repeat_request(lambda: worker.edit_page(folder, application).is_saved, pause_seconds, done)


def run_reader(done: Any) -> list[Period]:
    numbers = itertools.cycle(range(20))
    return repeat_request(lambda: bool(site.request(site.document_url(next(numbers)))), READER_PAUSE_SECONDS, done)


def rebuild_catalog() -> tuple[Period, int]:
    """Clear and rebuild the catalog. Return the period of the commit, and its number of records."""
    import Zope2
    from Products.CMFCore.indexing import processQueue

    db = Zope2.bobo_application._db
    with closing(db.open()) as connection, site.act_as_administrator(connection.root()["Application"]) as app:
        site.enter_site(app).portal_catalog.clearFindAndRebuild()
        processQueue()  # otherwise the indexing would count as part of the commit
        transaction.savepoint(optimistic=True)
        records = len(connection._savepoint_storage.index)
        began_at = time.monotonic()
        try:
            transaction.commit()
        except ConflictError as error:
            print(f"The rebuild has failed: {error}")
            transaction.abort()
            return Period(began_at, time.monotonic(), has_failed=True), records
        return Period(began_at, time.monotonic(), has_failed=False), records


def measure_round(workers: list[ProcessPoolExecutor], server: Server, pause: float, done: Any) -> dict[str, float]:
    for each in workers:
        each.submit(worker.select_server, server, 1).result()
    manager, reader, *editors = workers
    done.clear()
    editing = [each.submit(run_editor, folder, pause, done) for folder, each in enumerate(editors)]
    reading = reader.submit(run_reader, done)
    commit, records = manager.submit(rebuild_catalog).result()
    time.sleep(AFTERMATH_SECONDS)
    done.set()
    saves = [period for job in editing for period in job.result()]
    pages = [each.seconds for each in reading.result() if each.ended_at >= commit.began_at]
    return {
        "Records": records,
        FAILED_REBUILDS: commit.has_failed,
        FAILED_SAVES: sum(each.has_failed for each in saves),
        "Commit, s": commit.seconds,
        "Longest save, s": max(each.seconds for each in saves if each.ended_at >= commit.began_at),
        "Median page, ms": 1000 * median(pages),
        "Longest page, ms": 1000 * max(pages),
    }


def main(directory: Path, rounds: int = 3, pause: float = 2.0) -> None:
    context = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        done = stack.enter_context(context.Manager()).Event()
        workers = [stack.enter_context(ProcessPoolExecutor(1, context)) for _ in range(2 + EDITORS)]
        workers[0].submit(worker.start_plone, directory).result()  # builds the site if it is missing
        for job in [each.submit(worker.start_plone, directory) for each in workers[1:]]:
            job.result()
        stack.callback(lambda: workers[0].submit(worker.stop_servers).result())
        for each in workers:
            stack.callback(lambda each=each: each.submit(plone_editors.close_storages).result())
        servers = {
            name: workers[0].submit(worker.start_server, name, directory, None).result() for name in (OURS, ZEO)
        }
        results = measure_alternately(servers, lambda server: measure_round(workers, server, pause, done), rounds)
    heading("A catalog rebuild", *results)
    totals = {}
    for name in results[OURS][0]:
        combine = sum if name in (FAILED_REBUILDS, FAILED_SAVES) else median
        totals[name] = {system: combine(each[name] for each in found) for system, found in results.items()}
        row(name, *map(format_figure, totals[name].values()))
    if totals[FAILED_SAVES][OURS] or totals[FAILED_REBUILDS][OURS] > totals[FAILED_REBUILDS][ZEO]:
        raise SystemExit(1)


if __name__ == "__main__":
    run(main)
