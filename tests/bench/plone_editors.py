"""Editors, readers and slow writers use one Plone site through Zope's publisher, on RaftStorage and on ZEO.

    python -m tests.bench.plone_editors DIRECTORY [--seconds 15] [--requests 500] [--only TEXT] [--shared]

Plone and ZEO must be installed. The site is built in DIRECTORY unless it is already there, and is copied to three
temporary nodes and a ZEO server. Editors add pages through the REST API, in their own folders or with --shared in
one folder. Editors and readers share each process's threads, behind a first-come queue as in waitress. A slow
writer has a process of its own, and sleeps before each commit. Zope makes up to four attempts.

A load with a slow writer runs until that writer has finished. Eight editors without the middleware make --requests
requests in all, and the other loads run for --seconds. --only selects the loads whose name contains a text.

The exit status is 3 if a target is missed.
"""

from __future__ import annotations

import gc
import itertools
import logging
import multiprocessing
import random
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import ZODB.blob
from raftstorage.client import ClientStorage, ReservationMiddleware
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.local import LocalCluster
from ZEO.ClientStorage import ClientStorage as ZeoStorage
from ZODB.DemoStorage import DemoStorage
from ZODB.POSException import ConflictError

from tests.bench import plone_site as site
from tests.bench.harness import MISSED_TARGET_STATUS, heading, row, run

ZEO, PLAIN, MIDDLEWARE = "ZEO", "RaftStorage", "RaftStorage with the middleware"
PAGE = site.document_url(1).replace("/site", "/site/++api++")
SLOW_WRITER_FOLDER = 9
READER_PAUSE_SECONDS = 0.5


class Load(NamedTuple):
    """`threads`, `editors` and `readers` are per process. `pause_seconds` is an editor's average pause."""

    name: str
    variants: tuple[str, ...]
    processes: int
    threads: int
    editors: int
    readers: int = 0
    pause_seconds: float = 0.0
    slow_seconds: float = 0.0
    slow_transactions: int = 0


EIGHT = Load("8 editors, 1 process", (ZEO, MIDDLEWARE, PLAIN), 1, 8, 8)
SPLIT = Load("8 editors, 2 processes", (PLAIN, MIDDLEWARE, ZEO), 2, 4, 4)
TWO = Load("2 editors", (ZEO, MIDDLEWARE), 1, 2, 2)
CROWD = Load("A writer of 1 s against 8 processes", (PLAIN, ZEO), 8, 1, 1, slow_seconds=1, slow_transactions=1)
READERS = Load("2 threads, 2 editors, 2 readers, a writer of 5 s", (ZEO, PLAIN, MIDDLEWARE), 1, 2, 2, 2, 1, 5, 1)


class Request(NamedTuple):
    is_saved: bool
    attempts: int
    began_at: float
    ended_at: float


class Result(NamedTuple):
    """The requests of each editor, the duration of each read, and the requests of the slow writer."""

    editors: list[list[Request]]
    reads: list[float]
    slow: list[Request]

    @property
    def requests(self):
        return [each for editor in self.editors for each in editor]

    @property
    def failed(self):
        return sum(not each.is_saved for each in self.requests)

    @property
    def attempts_per_save(self):
        return sum(each.attempts for each in self.requests) / (len(self.requests) - self.failed)

    @property
    def saves_per_second(self):
        """The rate while all editors were running."""
        start = min(each.began_at for each in self.requests)
        end = min(editor[-1].ended_at for editor in self.editors)
        return sum(each.is_saved and each.ended_at <= end for each in self.requests) / (end - start)


# ---- in the worker processes ------------------------------------------------------------------------------------

_current_request = threading.local()
_databases = {}  # by storage name: the database, and the number of its connections that have a warm cache
_resources = ExitStack()


def add_page(folder, application=None, slow_seconds=0.0):
    rng = random.Random()
    document = site.make_document(rng, f"d{rng.getrandbits(48)}")
    return save(site.folder_url(folder), document, "POST", application, slow_seconds)


def save(url, body, method, application=None, slow_seconds=0.0):
    began = time.monotonic()
    errors = _current_request.errors = []
    _current_request.slow_seconds = slow_seconds
    try:
        site.request(url, body, method, application)
    except (RuntimeError, ConflictError):
        if not errors or not issubclass(errors[-1], ConflictError):
            raise
        return Request(False, len(errors), began, time.monotonic())
    finally:
        _current_request.slow_seconds = 0.0
    return Request(True, len(errors) + 1, began, time.monotonic())


def select_storage(name, open_storage, threads, blob_dir):
    """Serve from a storage, and give each of `threads` a connection with a warm cache."""
    import Zope2

    def warm_up():
        if name not in _databases:
            _databases[name] = _resources.enter_context(site.serve_from(open_storage(blob_dir=blob_dir))), 0
        db, warmed = _databases[name]
        Zope2.bobo_application._db = db
        db.setPoolSize(2 * threads + 8)
        with ExitStack() as busy:
            for number in range(threads):
                if number >= warmed:
                    add_page(number), site.request(PAGE)
                busy.enter_context(db.transaction())  # the next request must use another connection
        _databases[name] = db, max(warmed, threads)

    with ThreadPoolExecutor(1) as pool:  # the storage must not take the main thread for a part of Zope's pool
        pool.submit(warm_up).result()
    gc.freeze()  # otherwise one full collection takes longer than a request


def close_storages():
    _resources.close()
    _databases.clear()


def run_users(load, variant, folders, limit, done, edit=add_page):
    """Run an editor for each of `folders`, and the readers, until `done` is set or for `limit` requests each."""
    from ZPublisher.WSGIPublisher import publish_module

    application = ReservationMiddleware(publish_module) if variant == MIDDLEWARE else None

    def repeat(work, pause_seconds):
        outcomes = []
        for _ in itertools.islice(itertools.count(), limit):
            began = time.monotonic()
            outcomes.append((threads.submit(work).result(), began, time.monotonic()))
            if done.wait(random.uniform(0, 2 * pause_seconds)):
                break
        return outcomes

    read = partial(site.request, PAGE, application=application)
    with ThreadPoolExecutor(load.threads) as threads, ThreadPoolExecutor(load.editors + load.readers) as users:
        editors = [users.submit(repeat, partial(edit, each, application), load.pause_seconds) for each in folders]
        readers = [users.submit(repeat, read, READER_PAUSE_SECONDS) for _ in range(load.readers)]
        return Result(
            [[request._replace(began_at=began) for request, began, _ in each.result()] for each in editors],
            [ended - began for each in readers for _, began, ended in each.result()],
            [],
        )


# ---- in the main process ----------------------------------------------------------------------------------------


def start_plone(directory):
    """Start Plone and load its code, so that the workers inherit both."""
    from zope.component import provideHandler
    from ZPublisher.interfaces import IPubBeforeCommit, IPubFailure

    site.start_plone(directory)
    if not (directory / "Data.fs").exists():
        site.build_site(directory)
    provideHandler(lambda event: _current_request.errors.append(event.exc_info[0]), [IPubFailure])
    provideHandler(lambda event: time.sleep(getattr(_current_request, "slow_seconds", 0)), [IPubBeforeCommit])
    logging.getLogger("Zope.SiteErrorLog").disabled = True
    with site.serve_from(DemoStorage(base=site.open_site_file(directory))):
        add_page(0), site.request(PAGE)
    gc.collect(), gc.freeze()


def start_servers(stack, directory, work):
    """Start the servers with a copy of the site, and return the function that opens each kind of storage."""
    addresses = stack.enter_context(LocalCluster()).addresses
    host, _, port = stack.enter_context(zeo_server(work)).partition(":")
    openers = {
        PLAIN: partial(ClientStorage, addresses, consistency="latest"),
        ZEO: partial(ZeoStorage, (host, int(port)), cache_size=64 << 20),
    }
    for name, open_storage in openers.items():
        target = open_storage(blob_dir=f"{work}/{name}-cache")
        with closing(target), closing(site.open_site_file(directory)) as source:
            if name == ZEO:
                ZODB.blob.copyTransactionsFromTo(source, target)
            else:
                target.copyTransactionsFrom(source)
    return openers


def run_load(load, variant, workers, done, seconds, limit, is_shared):
    """Run one load. If it has a slow writer, that uses the last of `workers`."""
    folders = (0 if is_shared else number for number in itertools.count())
    jobs = [
        worker.submit(run_users, load, variant, list(itertools.islice(folders, load.editors)), limit, done)
        for worker in workers[: load.processes]
    ]
    try:
        time.sleep(0 if limit else 1 if load.slow_seconds else seconds)
        write = partial(workers[-1].submit, add_page, SLOW_WRITER_FOLDER, slow_seconds=load.slow_seconds)
        slow = [write().result() for _ in range(load.slow_transactions)]
    finally:
        if not limit:
            done.set()
    results = [job.result() for job in jobs]
    return Result([e for each in results for e in each.editors], [r for each in results for r in each.reads], slow)


def report_load(label, result):
    seconds = sorted(each.ended_at - each.began_at for each in result.requests)
    row(
        label,
        f"{result.failed} of {len(seconds)}",
        f"{result.attempts_per_save:.2f}",
        f"{result.saves_per_second:.2f}",
        f"{median(seconds):.2f}",
        f"{seconds[len(seconds) * 95 // 100]:.2f}",
        f"{max(result.reads):.2f}" if result.reads else "",
        ", ".join(f"{'saved at' if each.is_saved else 'failed after'} {each.attempts}" for each in result.slow),
    )


def report_targets(results):
    """Print each target whose loads have run, and return whether all of them are met."""

    def speedup(load, other):
        return results[load, MIDDLEWARE].saves_per_second / results[load, other].saves_per_second

    def failed(variant):
        return results[EIGHT, variant].failed + results[SPLIT, variant].failed

    at_most = {
        "8 editors with the middleware: failed requests": (lambda: failed(MIDDLEWARE), 0),
        "8 editors with the middleware: attempts per save": (
            lambda: results[EIGHT, MIDDLEWARE].attempts_per_save,
            1.25,
        ),
        "8 editors without it: failed requests": (lambda: failed(PLAIN), 0),
        "A writer of 1 s: attempts": (
            lambda: max(each.attempts for each in results[CROWD, PLAIN].slow),
            3,
        ),
        "Longest read with the middleware, s": (lambda: max(results[READERS, MIDDLEWARE].reads), 1.5),
        "Longest read without it, s": (lambda: max(results[READERS, PLAIN].reads), 1.5),
    }
    at_least = {
        "8 editors with the middleware: saves to those without it": (lambda: speedup(EIGHT, PLAIN), 1.7),
        "8 editors with the middleware: saves to ZEO's": (lambda: speedup(EIGHT, ZEO), 2),
        "2 editors with the middleware: saves to ZEO's": (lambda: speedup(TWO, ZEO), 1),
    }
    print()
    heading("Target", "Measured", "Limit", "Met")
    are_met = []
    for name, (measure, limit) in (at_most | at_least).items():
        try:
            value = measure()
        except KeyError:  # --only has skipped the load
            continue
        are_met.append(value <= limit if name in at_most else value >= limit)
        bound = f"at {'most' if name in at_most else 'least'} {limit}"
        row(name, f"{value:.3g}", bound, "yes" if are_met[-1] else "no")
    return all(are_met)


def main(directory: Path, seconds: float = 15, requests: int = 500, only: str = "", shared: bool = False) -> None:
    loads = [each for each in (EIGHT, SPLIT, TWO, READERS, CROWD) if only in each.name]
    context, results = multiprocessing.get_context("fork"), {}
    start_plone(directory)
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        manager = stack.enter_context(context.Manager())
        workers = [ProcessPoolExecutor(1, context) for _ in range(max(each.processes for each in loads) + 1)]
        for worker in workers:  # fork before this process opens a storage
            stack.enter_context(worker).submit(int).result()
        openers = start_servers(stack, directory, work)
        for worker in workers:
            stack.callback(lambda worker=worker: worker.submit(close_storages).result())
        columns = "Failed", "Attempts per save", "Saves per second", "Median, s", "95%, s", "Longest read, s"
        heading("Load and storage", *columns, "Slow writer's attempts")
        for load in loads:
            for variant in load.variants:
                name = ZEO if variant == ZEO else PLAIN
                for number in (*range(load.processes), *([-1] if load.slow_seconds else [])):
                    threads, blobs = 1 if number < 0 else load.threads, f"{work}/{name}-{number}"
                    workers[number].submit(select_storage, name, openers[name], threads, blobs).result()
                limit = -(-requests // 16) if variant == PLAIN and load in (EIGHT, SPLIT) else None
                result = run_load(load, variant, workers, manager.Event(), seconds, limit, shared)
                results[load, variant] = result
                report_load(f"{load.name}: {variant}", result)
    raise SystemExit(0 if report_targets(results) else MISSED_TARGET_STATUS)


if __name__ == "__main__":
    run(main)
