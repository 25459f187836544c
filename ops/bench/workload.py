"""The benchmark's client processes, and the commit, load and blob jobs that they run.

Each client is a new process that opens its own ZODB database. It uses only what an application would:
connections, persistent objects and transactions. A barrier makes all clients start at the same time.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import queue
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any, Literal

import transaction
from raftstorage.ops.bench.postgresql import open_relstorage
from raftstorage.ops.bench_objects import Thing
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.addresses import split_address

MEGABYTE = 1 << 20
BLOB_BYTES = 8 * MEGABYTE
#: The number of blobs that each client reads repeatedly.
BLOB_COUNT = 8

PAYLOAD_BYTES = 200
OBJECTS_TO_LOAD = 10_000
MAX_CLIENTS = 8
_OBJECTS_IN_COMMIT = 100
#: Operations before the timing starts. The first ones open connections and prepare statements.
_WARM_UP_COMMITS, _WARM_UP_LOADS = 2, 100
_START_TIMEOUT_SECONDS = 60.0
#: Modules that are imported once for all clients, because importing them takes longer than a short measurement.
#: Missing modules are skipped.
_PRELOADED_MODULES = [
    __name__,
    "raftstorage.ops.cli",
    "raftstorage.client.storage",
    "ZEO.ClientStorage",
    "psycopg2",
    "relstorage.adapters.postgresql",
    "relstorage.storage",
]


def write_blobs(connection: Any, seconds: float, start: Callable[[], object]) -> tuple[int, float, float]:
    """Commit blobs one by one for `seconds`. Returns the megabytes written, the start time and the end time."""
    from ZODB.blob import Blob

    manager = connection.transaction_manager
    data = os.urandom(BLOB_BYTES)
    blob = Blob(b"")
    connection.add(blob)
    manager.commit()
    done = 0
    start()
    begun = now = time.monotonic()
    while now < begun + seconds:
        manager.begin()
        with blob.open("w") as file:
            file.write(data)
        manager.commit()
        done += BLOB_BYTES
        now = time.monotonic()
    return done // MEGABYTE, begun, now


def read_blobs(
    connection: Any, directory: Path, seconds: float, number: int, start: Callable[[], object]
) -> tuple[int, float, float]:
    """Read blobs for `seconds`, emptying the blob cache `directory` before each pass.

    Returns the megabytes read, the start time and the end time.
    """
    blobs = [connection.root()[f"blob-{(number + each) % BLOB_COUNT}"] for each in range(BLOB_COUNT)]
    done = 0
    start()
    begun = now = time.monotonic()
    while now < begun + seconds:
        for path in directory.rglob("*.blob"):
            path.unlink()
        for blob in blobs:
            with blob.open() as file:
                while piece := file.read(MEGABYTE):
                    done += len(piece)
            now = time.monotonic()
            if now >= begun + seconds:
                break
    connection.transaction_manager.abort()
    return done // MEGABYTE, begun, now


@dataclass(frozen=True, slots=True)
class Target:
    """A database to benchmark.

    `kind` is "raftstorage", "zeo" or "relstorage". `address` holds the cluster's addresses, the ZEO server's
    address or PostgreSQL's connection string. Clients create their blob caches in `directory`, on the same disk as
    the database.
    """

    kind: str
    address: str
    directory: Path


@dataclass(frozen=True, slots=True)
class Job:
    """An operation that each of `clients` processes repeats for `seconds`.

    `work` selects the operation: commit `objects` changed objects, load an uncached object, or write or read
    blobs. Blob jobs are measured in megabytes.
    """

    work: Literal["commit", "load", "write blobs", "read blobs"]
    objects: int = 0
    clients: int = 1
    seconds: float = 0.0


@contextlib.contextmanager
def open_database(target: Target, blob_dir: str | None = None) -> Iterator[Any]:
    """Open a ZODB.DB on `target`."""
    import ZODB

    storage: Any
    if target.kind == "zeo":
        from ZEO.ClientStorage import ClientStorage as ZeoStorage

        storage = ZeoStorage(split_address(target.address), wait=True, wait_timeout=30, blob_dir=blob_dir)
    elif target.kind == "relstorage":
        storage = open_relstorage(target.address, blob_dir)
    else:
        from raftstorage.client import ClientStorage

        storage = ClientStorage(target.address, blob_dir=blob_dir, read_ahead=0)  # measure single, cold loads
    with contextlib.closing(ZODB.DB(storage, cache_size=4 * OBJECTS_TO_LOAD)) as db:
        yield db


def populate(target: Target) -> None:
    """Create the objects and blobs that the jobs modify and load."""
    from ZODB.blob import Blob

    with open_database(target) as db:
        with db.transaction() as connection:
            for client in range(MAX_CLIENTS):
                things = [Thing(os.urandom(PAYLOAD_BYTES)) for _ in range(_OBJECTS_IN_COMMIT)]
                for thing in things:
                    connection.add(thing)
                connection.root()[f"client-{client}"] = things
        oids: list[bytes] = []
        for _ in range(0, OBJECTS_TO_LOAD, 1000):
            with db.transaction() as connection:
                things = [Thing(os.urandom(PAYLOAD_BYTES)) for _ in range(1000)]
                for thing in things:
                    connection.add(thing)
                oids += [thing._p_oid for thing in things]
                connection.root()[f"load-{len(oids)}"] = things
        with db.transaction() as connection:
            connection.root()["oids"] = oids
    with tempfile.TemporaryDirectory(dir=target.directory) as blob_dir, open_database(target, blob_dir) as db:
        for number in range(BLOB_COUNT):
            with db.transaction() as connection:
                connection.root()[f"blob-{number}"] = Blob(os.urandom(BLOB_BYTES))


def measure(target: Target, job: Job) -> float:
    """Run a job, and return the combined rate of all clients per second. Raises CommandError if a client fails."""
    os.environ["PYTHONSAFEPATH"] = "1"  # the same as `-P`, for the commands that `multiprocessing` builds
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED_MODULES)
    barrier = context.Barrier(job.clients)
    results: multiprocessing.Queue[tuple[int, float, float, str]] = context.Queue()
    processes = [
        context.Process(target=_run_client, args=(target, job, number, barrier, results), daemon=True)
        for number in range(job.clients)
    ]
    try:
        for process in processes:
            process.start()
        done = []
        for _ in processes:
            try:
                done.append(results.get(timeout=_START_TIMEOUT_SECONDS + 4 * job.seconds + 30))
            except queue.Empty:
                raise CommandError(f"a {target.kind} client did not report its result in time") from None
            if done[-1][3]:
                raise CommandError(f"a {target.kind} client failed: {done[-1][3]}")
    finally:
        for process in processes:
            process.join(5.0 if process.is_alive() else None)
            if process.is_alive():
                process.kill()
                process.join()
    first, last = min(d[1] for d in done), max(d[2] for d in done)
    return sum(d[0] for d in done) / (last - first)


def _run_client(
    target: Target,
    job: Job,
    number: int,
    barrier: Barrier,
    results: multiprocessing.Queue[tuple[int, float, float, str]],
) -> None:
    """Run a job in a client process, and put (count, start time, end time, error) on `results`."""
    try:
        with contextlib.ExitStack() as stack:
            blob_dir = None
            if job.work in ("write blobs", "read blobs"):
                blob_dir = stack.enter_context(tempfile.TemporaryDirectory(dir=target.directory))
            db = stack.enter_context(open_database(target, blob_dir))
            manager = transaction.TransactionManager(explicit=True)
            manager.begin()
            connection = stack.enter_context(contextlib.closing(db.open(manager)))
            start = partial(barrier.wait, _START_TIMEOUT_SECONDS)
            if blob_dir is None:
                done = (_run_load_job if job.work == "load" else _run_commit_job)(connection, job, number, barrier)
            elif job.work == "write blobs":
                done = write_blobs(connection, job.seconds, start)
            else:
                done = read_blobs(connection, Path(blob_dir), job.seconds, number, start)
        results.put((*done, ""))
    except Exception as error:
        barrier.abort()
        results.put((0, 0.0, 0.0, traceback.format_exception_only(error)[-1].strip()))


def _run_commit_job(connection: Any, job: Job, number: int, barrier: Barrier) -> tuple[int, float, float]:
    manager = connection.transaction_manager
    things = connection.root()[f"client-{number}"][: job.objects]
    manager.abort()

    def commit() -> None:
        payload = os.urandom(PAYLOAD_BYTES)
        manager.begin()
        for thing in things:
            thing.payload = payload
        manager.commit()

    for _ in range(_WARM_UP_COMMITS):
        commit()
    count = 0
    barrier.wait(_START_TIMEOUT_SECONDS)
    begun = now = time.monotonic()
    while now < begun + job.seconds:
        commit()
        count += 1
        now = time.monotonic()
    return count, begun, now


def _run_load_job(connection: Any, job: Job, number: int, barrier: Barrier) -> tuple[int, float, float]:
    """Load each object once, so that no client cache can serve it. Each client starts at a different offset."""
    oids = connection.root()["oids"]
    objects = [connection.get(oid) for oid in oids[:_WARM_UP_LOADS]]
    oids = oids[_WARM_UP_LOADS:]
    shift = number * len(oids) // job.clients
    count = 0
    barrier.wait(_START_TIMEOUT_SECONDS)
    begun = now = time.monotonic()
    for oid in oids[shift:] + oids[:shift]:
        thing = connection.get(oid)
        thing._p_activate()
        objects.append(thing)
        count += 1
        now = time.monotonic()
        if now >= begun + job.seconds:
            break
    connection.transaction_manager.abort()
    return count, begun, now
