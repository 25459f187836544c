"""The clients whose pauses `pauses.py` measures: `python -m tests.campaigns.hosts.operations`.

The program reads one command per line, and prints one line of JSON for each:

    fill    commit what a node that is down will have to catch up with
    start   open a new client for each of the OPERATIONS, in a process of its own, and repeat the operation
    stop    wait for the operations in progress, and print a `Sample` of each since `start`

No client can learn of a fault from another client or an earlier run. The readers use a database without commits,
in which only a request shows that a node is gone.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import transaction
import ZODB
from BTrees.IOBTree import IOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.routing.balancer import ReplicaTable
from ZODB.blob import Blob
from ZODB.utils import z64

QUIET_DATABASE = "quiet"
BLOB_CACHES = Path("blobs-operations").absolute()
OBJECTS, PAGE_LOADS = 300, 30
BLOB_BYTES = {"small": 10_000, "large": 4 << 20}
UPLOAD_BYTES = 300_000  # too large to be carried in the vote
BACKLOG_OBJECTS, BACKLOG_BLOBS = 5000, 4
END_OF_TIME = b"\x7f" * 8
UNCACHED = {"cache_size": 0, "read_ahead": 0}


class Operation(NamedTuple):
    """`prepare` takes a connection, and returns the function to repeat `rate` times per second."""

    prepare: Callable
    rate: float
    needs_leader: bool
    options: dict


class Sample(NamedTuple):
    """One run of an operation. `reads` counts its read requests by the host that was asked first."""

    start: float
    seconds: float
    error: str
    reads: dict[str, int]

    @property
    def requests(self) -> int:
        return sum(self.reads.values())


OPERATIONS: dict[str, Operation] = {}


def operation(rate: float, *, needs_leader: bool = False, **options):
    """Register an operation. At its rate, a reader must get to each of four replicas within two seconds."""

    def register(function):
        OPERATIONS[function.__name__.replace("_", " ")] = Operation(function, rate, needs_leader, options)
        return function

    return register


def prepare_loads(connection, count):
    storage, oids = connection.db().storage, connection.root()["oids"]
    return lambda: [storage.loadBefore(oid, END_OF_TIME) for oid in random.sample(oids, count)]


@operation(80, **UNCACHED)
def load(connection):
    return prepare_loads(connection, 1)


@operation(3, **UNCACHED)
def page(connection):
    return prepare_loads(connection, PAGE_LOADS)


@operation(2, warm_start=False)
def read_ahead(connection):
    def walk():
        connection.cacheMinimize()
        connection.db().storage.cache.clear()
        for each in connection.root()["tree"].values():
            each._p_activate()

    return walk


@operation(3)
def scan(connection):
    return lambda: list(connection.db().storage.iterator())


@operation(5)
def history(connection):
    return lambda: connection.db().storage.history(z64, 10)


def prepare_download(connection, size):
    (blob := connection.root()[size])._p_activate()
    return lambda: Path(connection.db().storage.loadBlob(blob._p_oid, blob._p_serial)).unlink()


@operation(5)
def small_blob(connection):
    return prepare_download(connection, "small")


@operation(2.5)
def large_blob(connection):
    return prepare_download(connection, "large")


@operation(10, needs_leader=True, consistency="linearizable")
def begin(connection):
    return connection.transaction_manager.begin


def prepare_commit(connection, create_object):
    def run():
        connection.add(create_object())
        connection.transaction_manager.commit()

    return run


@operation(10, needs_leader=True, consistency="snapshot")
def commit(connection):
    return prepare_commit(connection, PersistentMapping)


@operation(5, needs_leader=True, consistency="snapshot")
def upload(connection):
    data = os.urandom(UPLOAD_BYTES)
    return prepare_commit(connection, lambda: Blob(data))


@contextmanager
def connect(*, is_quiet: bool, **options) -> Iterator:
    addresses = os.environ["HOSTS_ADDRESSES"] + f"/{QUIET_DATABASE}" * is_quiet
    with (
        tempfile.TemporaryDirectory(dir=BLOB_CACHES) as blobs,
        closing(ZODB.DB(ClientStorage(addresses, tls="certs/app", blob_dir=blobs, **options))) as db,
    ):
        yield db.open(transaction.TransactionManager())


def create_objects() -> None:
    with connect(is_quiet=True) as connection:
        root = connection.root()
        root["tree"] = IOBTree({number: PersistentMapping(number=number) for number in range(OBJECTS)})
        root.update({name: Blob(os.urandom(size)) for name, size in BLOB_BYTES.items()})
        connection.transaction_manager.commit()
        root["oids"] = [each._p_oid for each in root["tree"].values()]
        connection.transaction_manager.commit()


def commit_backlog() -> None:
    with connect(is_quiet=False) as connection:
        for number in range(BACKLOG_OBJECTS + BACKLOG_BLOBS):
            is_blob = number >= BACKLOG_OBJECTS
            connection.add(Blob(os.urandom(BLOB_BYTES["large"])) if is_blob else PersistentMapping(number=number))
            if is_blob or number % 200 == 199:
                connection.transaction_manager.commit()


def count_reads() -> Counter[str]:
    """Return a counter of this process's reads from now on, by the host that the balancer chooses first."""
    reads, choose, choose_sticky = Counter(), ReplicaTable.choose_reader, ReplicaTable.choose_sticky_reader

    def count(replica):
        if replica:
            reads[replica.address.partition(":")[0]] += 1
        return replica

    def choose_and_count(table, at_least, exclude=(), **options):
        replica = choose(table, at_least, exclude, **options)
        return replica if exclude else count(replica)

    def choose_sticky_and_count(table, at_least):
        total, replica = reads.total(), choose_sticky(table, at_least)
        return count(replica) if reads.total() == total else replica  # `choose_reader` may have counted it

    ReplicaTable.choose_reader, ReplicaTable.choose_sticky_reader = choose_and_count, choose_sticky_and_count
    return reads


def repeat(name: str, pipe) -> None:
    """Repeat an operation until `pipe` has a message, and then send the samples."""
    prepare, rate, needs_leader, options = OPERATIONS[name]
    samples, reads = [], count_reads()
    with connect(is_quiet=not needs_leader, **options) as connection:
        run = prepare(connection)
        run()
        pipe.send(None)
        began = time.monotonic()
        while not pipe.poll(max(0.0, began + random.uniform(0.8, 1.2) / rate - time.monotonic())):
            began, error = time.monotonic(), ""
            reads.clear()
            try:
                run()
            except Exception as caught:
                error = f"{type(caught).__name__}: {caught}"
                connection.transaction_manager.abort()
            samples.append(Sample(began, time.monotonic() - began, error, dict(reads)))
        pipe.send(samples)
        signal.pause()  # closing would take CPU time from the operations that are still in progress


def call_in_child(function: Callable[[], None]) -> None:
    """Keep this process free of threads and connections, so that it can fork."""
    (process := multiprocessing.get_context("fork").Process(target=function)).start()
    process.join()
    if process.exitcode:
        raise SystemExit(f"{function.__name__} failed")


def main() -> None:
    logging.disable(logging.WARNING)
    BLOB_CACHES.mkdir()
    call_in_child(create_objects)
    clients = {}
    for command in map(str.strip, sys.stdin):
        result = {}
        if command == "fill":
            call_in_child(commit_backlog)
        elif command == "start":
            for name in OPERATIONS:
                ours, theirs = multiprocessing.Pipe()
                clients[name] = (
                    ours,
                    multiprocessing.get_context("fork").Process(target=repeat, args=(name, theirs)),
                )
                clients[name][1].start()
                theirs.close()
            for pipe, _ in clients.values():
                pipe.recv()
        else:
            for pipe, _ in clients.values():
                pipe.send(None)
            result = {name: pipe.recv() for name, (pipe, _) in clients.items()}
            for _, process in clients.values():
                process.kill()
                process.join()
            for cache in BLOB_CACHES.iterdir():
                shutil.rmtree(cache)
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
