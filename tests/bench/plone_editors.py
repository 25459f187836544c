"""Editors add pages to one Plone site concurrently, through Zope's publisher. Counts the requests that fail.

    python -m tests.bench.plone_editors DIRECTORY [--requests 128] [--editors 8] [--processes 1,4] [--no-zeo]

Plone and ZEO must be installed. The site is built in DIRECTORY unless it is already there, and is copied to three
temporary nodes and a ZEO server. For each storage and number of processes, the editors make --requests requests
in their own folders, and as many in a shared folder. Each editor is a thread that uses the REST API without
pauses. Zope makes up to four attempts.

Two more threads of the first process each commit five times a second. One changes an unrelated object, and the
other increments the catalog's Length, which every editor changes too.

The exit status is 1 if a request fails on RaftStorage.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import random
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import transaction
import ZODB.blob
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.local import LocalCluster
from ZEO.ClientStorage import ClientStorage as ZeoStorage
from ZODB.POSException import ConflictError

from tests.bench import plone_site as site
from tests.bench.harness import heading, row, run

BYSTANDER_PAUSE_SECONDS = 0.2
BYSTANDERS = {
    "Unrelated": lambda root: root["unrelated"].update(at=time.time()),
    "Length": lambda root: root["Application"].site.portal_catalog._catalog._length.change(1),
}

_current_request = threading.local()


class Request(NamedTuple):
    is_saved: bool
    attempts: int
    seconds: float


class Load(NamedTuple):
    """One process's results of a load."""

    requests: list[Request]
    seconds: float
    bystander_seconds: list[list[float]]


def start_worker(directory):
    from zope.component import provideHandler
    from ZPublisher.interfaces import IPubFailure

    site.start_plone(directory)
    if not (directory / "Data.fs").exists():
        site.build_site(directory)
    provideHandler(lambda event: _current_request.errors.append(event.exc_info[0]), [IPubFailure])
    logging.getLogger("Zope.SiteErrorLog").disabled = True
    gc.freeze()  # otherwise one full collection takes longer than a request


def add_page(folder):
    rng, began = random.Random(), time.monotonic()
    errors = _current_request.errors = []
    try:
        site.request(site.folder_url(folder), site.make_document(rng, f"d{rng.getrandbits(48)}"))
    except (RuntimeError, ConflictError):
        if not errors or not issubclass(errors[-1], ConflictError):
            raise
        return Request(False, len(errors), time.monotonic() - began)
    return Request(True, len(errors) + 1, time.monotonic() - began)


def run_bystander(connection, change, done):
    seconds = []
    while not seconds or not done.wait(BYSTANDER_PAUSE_SECONDS):
        began = time.monotonic()
        connection.transaction_manager.run(lambda: change(connection.root()), tries=100)
        seconds.append(time.monotonic() - began)
    return seconds


def run_load(folders, requests, bystanders, barrier):
    """Run one editor for each of `folders`, and the bystanders until the editors of all processes finish."""
    done = threading.Event()
    with ThreadPoolExecutor(len(folders) + len(bystanders)) as pool:
        barrier.wait()
        began = time.monotonic()
        others = [pool.submit(bystander, done) for bystander in bystanders]
        try:
            by_editor = list(pool.map(lambda folder: [add_page(folder) for _ in range(requests)], folders))
            barrier.wait()
        finally:
            done.set()
        results = [each for editor in by_editor for each in editor]
        return Load(results, time.monotonic() - began, [each.result() for each in others])


def run_editors(open_storage, editors, requests, barrier, warm_up_lock):
    """Run the given editors in this process, and return the results with own folders and with a shared folder."""
    with tempfile.TemporaryDirectory() as blobs, site.serve_from(open_storage(blob_dir=blobs)) as db:
        db.setPoolSize(len(editors) + len(BYSTANDERS))
        bystanders = [
            partial(run_bystander, db.open(transaction.TransactionManager()), change)
            for change in (BYSTANDERS.values() if 0 in editors else ())
        ]
        with warm_up_lock, ExitStack() as warmed:
            for editor in editors:
                add_page(editor)
                warmed.enter_context(db.transaction())  # the next request must use another connection
        return {
            "own": run_load(editors, requests, bystanders, barrier),
            "shared": run_load([0] * len(editors), requests, bystanders, barrier),
        }


def start_servers(stack, directory, with_zeo):
    """Start the servers with a copy of the site, and return the function that opens each kind of storage."""
    work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    addresses = stack.enter_context(LocalCluster()).addresses
    openers = {"RaftStorage": partial(ClientStorage, addresses, consistency="latest")}
    if with_zeo:
        host, _, port = stack.enter_context(zeo_server(work)).partition(":")
        openers["ZEO"] = partial(ZeoStorage, (host, int(port)), cache_size=64 << 20)
    for name, open_storage in openers.items():
        target = open_storage(blob_dir=f"{work}/{name}-cache")
        with closing(site.open_site_file(directory)) as source:
            if name == "ZEO":
                ZODB.blob.copyTransactionsFromTo(source, target)
            else:
                target.copyTransactionsFrom(source)
        with closing(ZODB.DB(target)) as db, db.transaction() as connection:
            connection.root()["unrelated"] = PersistentMapping()
    return openers


def report_load(label, loads):
    """Print the row of one load from the results of its processes, and return the number of failed requests."""
    requests = [each for load in loads for each in load.requests]
    seconds = sorted(each.seconds for each in requests)
    saved = Counter(each.attempts for each in requests if each.is_saved)
    failed = len(requests) - saved.total()
    row(
        label,
        f"{failed} of {len(requests)}",
        " / ".join(str(saved[attempt]) for attempt in range(1, 5)),
        f"{saved.total() / loads[0].seconds:.2f}",
        f"{median(seconds):.2f}",
        f"{seconds[len(seconds) * 95 // 100]:.2f}",
        *(f"{median(each):.2f}, {max(each):.2f}" for load in loads for each in load.bystander_seconds),
    )
    return failed


def main(directory: Path, requests: int = 128, editors: int = 8, processes: str = "1,4", zeo: bool = True) -> None:
    context, failed = multiprocessing.get_context("spawn"), Counter()
    counts = [min(int(count), editors) for count in processes.split(",")]
    per_editor = max(1, requests // editors)
    with ExitStack() as stack:
        workers = [stack.enter_context(ProcessPoolExecutor(1, context)) for _ in range(max(counts))]
        manager = stack.enter_context(context.Manager())  # after an error, closing it ends the workers' waits
        for worker in workers:  # one at a time, because they write to the same directory
            worker.submit(start_worker, directory).result()
        openers = start_servers(stack, directory, zeo)
        columns = "Failed", "Saved in attempt 1 / 2 / 3 / 4", "Saved per second", "Median, s", "95%, s"
        heading("Storage, processes, folders", *columns, *(f"{name}: median, longest, s" for name in BYSTANDERS))
        for count in counts:
            for name, open_storage in openers.items():
                shared = manager.Barrier(count), manager.Lock()
                jobs = [
                    worker.submit(run_editors, open_storage, range(number, editors, count), per_editor, *shared)
                    for number, worker in enumerate(workers[:count])
                ]
                results = [job.result() for job in as_completed(jobs)]
                for folders in results[0]:
                    failed[name] += report_load(f"{name}, {count}, {folders}", [each[folders] for each in results])
    raise SystemExit(1 if failed["RaftStorage"] else 0)


if __name__ == "__main__":
    run(main)
