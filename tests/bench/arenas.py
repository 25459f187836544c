"""The peak memory of jobs and nodes on a machine with 16 cores, which any machine can emulate.

    python -m tests.bench.arenas [--blobs 2400] [--node-blobs 48] [--python PATH]

glibc allows eight malloc arenas per core, and obstore starts one thread per core. Each column sets both through
the environment (see SETTINGS).

The jobs read a backup in which one blob in twenty has 3 to 12 MiB, from the mock in `delayed_bucket.py`, with
30 ms added to each request. Three nodes store blobs of that size from concurrent clients, send a snapshot to a
fourth node, and serve the blobs before and after they are offloaded.

Each arena keeps memory that was freed in it, so commands limit themselves to two arenas. `backup verify` of 2,400
blobs then peaks at 190 MiB instead of 892 MiB. Nodes set no limit, and peak at 122 MiB.

A count of 0 skips a table. Requires glibc.
"""

from __future__ import annotations

import hashlib
import os
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import BlobInfo, Revision, SegmentWriter, TransactionHeader
from raftstorage.ops.local import LocalCluster
from raftstorage.proto.tids import Z64

from tests.bench.distant_store import BACKUP, BLOB_RECORD, make_environment, make_tid, measure
from tests.bench.harness import heading, row, run
from tests.bench.program import Program

#: glibc counts the cores only when it has more arenas than MALLOC_ARENA_TEST, so that variable raises the default
#: limit. MALLOC_ARENA_MAX is an operator's limit, which replaces the one that RaftStorage sets.
SETTINGS = {
    "Two arenas": {"MALLOC_ARENA_MAX": "2", "TOKIO_WORKER_THREADS": "2"},
    "16 cores": {"MALLOC_ARENA_TEST": "127", "TOKIO_WORKER_THREADS": "16"},
    "128 arenas": {"MALLOC_ARENA_MAX": "128", "TOKIO_WORKER_THREADS": "16"},
}
LARGE_BYTES, SMALL_BYTES, LARGE_SHARE = (3 << 20, 12 << 20), (2000, 50_000), 0.05
CLIENTS = 8


def write_backup(blobs: int) -> None:
    generator, archive = random.Random(1), Archive(open_store(BACKUP))

    def fill(writer: SegmentWriter) -> tuple[bytes, bytes]:
        for number in range(blobs):
            is_large = generator.random() < LARGE_SHARE
            data = os.urandom(generator.randrange(*LARGE_BYTES if is_large else SMALL_BYTES))
            blob = BlobInfo(hashlib.sha256(data).digest(), len(data), 0)
            archive.store.create(blob_name(blob.digest), data)
            writer.add_transaction(TransactionHeader(make_tid(number)))
            writer.add_revision(Revision(number.to_bytes(8), BLOB_RECORD, b"", blob))
        return make_tid(blobs - 1), Z64

    part = archive.write(Z64, fill)
    archive.publish(lambda old: replace(old, parts=[part], checked=time.time()))


def print_peaks(name: str, peaks: list[int]) -> None:
    row(name, *(peak >> 20 for peak in peaks), f"{peaks[1] / peaks[0]:.2f}")


def compare_jobs(python: str, blobs: int) -> None:
    with Program("tests.bench.delayed_bucket", 0.03) as bucket:
        environment = make_environment(bucket.read_line().strip())
        with patch.dict(os.environ, environment, clear=True):
            write_backup(blobs)
        heading("Peak MiB of a job", *SETTINGS, "Ratio")
        for job in ("verify", "try"):
            runs = (
                measure(python, "backup", job, BACKUP, environment=environment | each)
                for each in SETTINGS.values()
            )
            print_peaks(f"backup {job}", [usage.peak_bytes for usage in runs])


def measure_nodes(python: str, blobs: int, variables: dict[str, str], work: Path) -> list[int]:
    """Return the peak bytes of the leader, of the larger follower, and of the node that received the snapshot."""

    class Cluster(LocalCluster):
        def python(self, i: int) -> str:
            return python

        def environment(self, i: int) -> dict[str, str]:
            return variables

    def read_peak(node: int) -> int:
        return int(Path(f"/proc/{cluster.pid(node)}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10

    def write(number: int) -> None:
        with db.transaction() as connection, connection.root["blobs"][number].open("w") as file:
            file.write(os.urandom(random.Random(number).randrange(*LARGE_BYTES)))

    def read(number: int) -> None:
        with db.transaction() as connection, connection.root["blobs"][number].open() as file:
            file.read(1)  # the client has downloaded the whole blob

    (store := work / "store").mkdir()
    options = {"log_keep_mib": 1, "log_keep_seconds": 1, "blob_store": str(store)}
    with Cluster(3, work / "nodes", start_timeout=120, options=options) as cluster:
        with open_database(cluster.addresses) as db, ThreadPoolExecutor(CLIENTS) as clients:
            with db.transaction() as connection:
                connection.root["blobs"] = [Blob() for _ in range(blobs)]
            list(clients.map(write, range(blobs)))
        leader, new = cluster.leader(60), cluster.grow()
        for is_offloaded in (False, True):
            if is_offloaded:
                measure(python, "blobs", "offload", store, "--after", 0, "--from", cluster.addresses)
            with open_database(cluster.address(leader)) as db, ThreadPoolExecutor(CLIENTS) as clients:
                list(clients.map(read, range(blobs)))
        if not any("created a snapshot" in cluster.log_path(node).read_text() for node in range(3)):
            raise RuntimeError("the new node has received no snapshot: use more blobs")
        return [read_peak(leader), max(map(read_peak, {0, 1, 2} - {leader})), read_peak(new)]


def compare_nodes(python: str, blobs: int, directory: Path) -> None:
    columns = []
    for variables in SETTINGS.values():
        with tempfile.TemporaryDirectory(dir=directory.resolve()) as work:
            columns.append(measure_nodes(python, blobs, variables, Path(work)))
    heading("Peak MiB of a node", *SETTINGS, "Ratio")
    for name, *peaks in zip(("leader", "follower", "new node"), *columns, strict=True):
        print_peaks(name, peaks)


def main(blobs: int = 2400, node_blobs: int = 48, python: str = sys.executable, directory: Path = Path()) -> None:
    if blobs:  # first, because a child's peak includes the memory that this process has when it starts the child
        compare_jobs(python, blobs)
        print()
    if node_blobs:
        compare_nodes(python, node_blobs, directory)


if __name__ == "__main__":
    run(main)
