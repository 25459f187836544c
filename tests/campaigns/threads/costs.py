"""However many threads commit, all commits end, and a commit's cost does not grow with the threads that wait.

`python -m tests.campaigns.threads.costs` runs random rows of a grid of threads, sizes, blobs and shared objects.
"""

from __future__ import annotations

import itertools
import multiprocessing
import random
import socket
import struct
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import typer
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.wakeup import Wakeup
from ZODB.blob import Blob
from ZODB.POSException import ConflictError

from tests.support.commands import ForkedCluster
from tests.support.memory import PeakMemoryMeter

KB, MB = 1000, 1_000_000
PIECE_BYTES = 50 * KB
SECONDS = 120
#: Rows with more data than this in one round are left out.
MAX_ROUND_BYTES = 400 * MB
#: How often an attempt may be sent: once without a vote, and in three votes.
MAX_SENDS = 4
MAX_WAITS = 15  # of an attempt's thread, besides those for its parts and chunks
MAX_PARALLEL_BYTES = 4 << 20  # larger commits run one at a time, according to the manual
MAX_SHARED_BYTES = 90 * MB
MAX_THREAD_BYTES = 400 * KB


class Row(NamedTuple):
    api: str
    threads: int
    size: int
    has_blob: bool
    shared: str
    rounds: int = 1


class Cost(NamedTuple):
    attempts: int
    sent_bytes: int
    waits: int
    grown_bytes: int


def list_rows():
    dimensions = ["ZODB", "open"], [2, 8, 32, 128], [KB, 100 * KB, MB, 12 * MB], [False, True]
    rows = itertools.starmap(Row, itertools.product(*dimensions, ["nothing", "counter", "object"]))
    return [row for row in rows if row.threads * row.size <= MAX_ROUND_BYTES]


def count_sent_bytes() -> int:
    """Return the sum of `tcpi_bytes_acked` over this process's open TCP connections."""
    total = 0
    for path in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as each:
            total += struct.unpack_from("Q", each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 128), 120)[0]
    return total


class Writers:
    """Threads that each commit to their own folder, at the same moment."""

    def __init__(self, db, row, piece):
        self._db, self._row, self._piece = db, row, piece
        self._gate = threading.Barrier(row.threads)
        self.attempts = []
        with db.transaction() as connection:
            folders = [PersistentMapping(rounds=0) for _ in range(row.threads)]
            connection.root().update(folders=folders, counter=Length(), object=PersistentMapping(n=0))

    def run(self):
        with ThreadPoolExecutor(self._row.threads) as threads:
            list(threads.map(self._write, range(self._row.threads)))

    def _write(self, number):
        is_first = True
        for _ in range(self._row.rounds):
            while not self._try_commit(number, waits=is_first):
                is_first = False
            is_first = False

    def _try_commit(self, number, *, waits):
        row = self._row
        self.attempts.append(number)
        try:
            with self._db.transaction() as connection:
                root = connection.root()
                folder, pieces = root["folders"][number], [self._piece] * max(1, row.size // PIECE_BYTES)
                folder["rounds"] += 1
                folder["data"] = make_blob(pieces) if row.has_blob else [PersistentMapping(data=x) for x in pieces]
                if row.shared == "counter":
                    root["counter"].change(1)
                elif row.shared == "object":
                    root["object"]["n"] += 1
                if waits:
                    self._gate.wait(SECONDS)
        except ConflictError:
            if row.shared != "object":
                raise
            return False
        return True

    def check(self):
        row = self._row
        with self._db.transaction() as connection:
            root = connection.root()
            counts = {"nothing": 0, "counter": root["counter"](), "object": root["object"]["n"]}
            assert [folder["rounds"] for folder in root["folders"]] == [row.rounds] * row.threads
        assert counts[row.shared] == sum(counts.values()) == row.threads * row.rounds * (row.shared != "nothing")


def make_blob(pieces):
    blob = Blob()
    with blob.open("w") as file:
        file.writelines(pieces)
    return blob


def measure(address: str, row: Row, seed: int) -> Cost:
    """Run a row in this process, check its result, and return its cost."""
    piece, waits, wait = random.Random(seed).randbytes(min(row.size, PIECE_BYTES)), [], Wakeup.wait
    with tempfile.TemporaryDirectory() as blob_dir:
        storage = ClientStorage(address, blob_dir=blob_dir, cache_size=MB)
        db = ZODB.DB(storage, pool_size=row.threads) if row.api == "ZODB" else open_database(storage)
        with closing(db):
            writers = Writers(db, row, piece)
            memory, sent = PeakMemoryMeter("self"), count_sent_bytes()
            with mock.patch.object(Wakeup, "wait", lambda *args: (waits.append(1), wait(*args))[1]):
                writers.run()
            cost = Cost(len(writers.attempts), count_sent_bytes() - sent, len(waits), memory.peak_growth())
            writers.check()
    return cost


def check_row(address: str, row: Row, seed: int) -> Cost:
    """Run a row in a new process, and check that it ends within the bounds."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        cost = pool.apply_async(measure, (address, row, seed)).get(SECONDS)
    assert cost.sent_bytes <= cost.attempts * MAX_SENDS * (row.size + 2 * KB), (row, cost)
    assert cost.waits <= cost.attempts * (MAX_WAITS + row.size // (50 * KB)), (row, cost)
    # The records of a commit that is not large enough to run alone are in memory while it waits.
    waiting_bytes = 0 if row.has_blob else min(row.size, MAX_PARALLEL_BYTES + MB)
    assert cost.grown_bytes <= MAX_SHARED_BYTES + row.threads * (waiting_bytes + MAX_THREAD_BYTES), (row, cost)
    return cost


def main(rows: int = 30, seed: int = 0) -> None:
    """Check the costs of random rows of the grid."""
    for row in random.Random(seed).sample(list_rows(), rows):
        with tempfile.TemporaryDirectory() as directory, ForkedCluster(1, Path(directory)) as cluster:
            print(row, check_row(cluster.addresses, row, seed), flush=True)


if __name__ == "__main__":
    typer.run(main)
