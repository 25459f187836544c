"""Blob throughput of an `embedded:` database compared with FileStorage, and load latency during downloads.

    python -m tests.bench.blobs [--rounds 3] [--seconds 3] [--downloads 8] [--directory .]

The two storages run alternately on one disk. The loads are sequential and uncached. The downloads run concurrently
in the same client, and therefore share its connections.
"""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.bench import workload
from raftstorage.ops.local import LocalCluster
from ZODB.FileStorage import FileStorage
from ZODB.utils import maxtid, z64

from tests.bench.harness import measure_alternately, quantiles, ratio, run
from tests.support.commits import commit_blob
from tests.support.worker import Worker

BLOB_BYTES = 32 << 20


def write_throughput(db: Any, seconds: float) -> float:
    """Return the megabytes per second committed as 8 MB blobs."""
    with closing(db.open()) as connection:
        done, begun, ended = workload.write_blobs(connection, seconds, lambda: None)
    return done / (ended - begun)


def measure_loads_during_downloads(path: Path, seconds: float, downloads: int) -> None:
    with (
        LocalCluster(directory=path / "cluster") as cluster,
        closing(ClientStorage(cluster.addresses, blob_dir=path / "downloaded", cache_size=0)) as storage,
    ):
        ZODB.DB(storage)  # creates the root object, which the loads read
        (path / "blob").write_bytes(os.urandom(BLOB_BYTES))
        oid, tid = commit_blob(storage, path / "blob")

        def download(number: int) -> None:
            with tempfile.TemporaryFile(dir=path) as file:
                storage._blobs._fetch(oid, tid, file.fileno())

        def loads(name: str) -> None:
            with Worker(lambda number: storage.loadBefore(z64, maxtid)) as worker:
                time.sleep(seconds)
            print(f"a load {name}: {quantiles(worker.seconds)}")

        loads("alone")
        with ExitStack() as stack:
            workers = [stack.enter_context(Worker(download)) for _ in range(downloads)]
            time.sleep(1)
            loads(f"beside {downloads} downloads")
        elapsed = [each for worker in workers for each in worker.seconds]
        print(f"downloaded: {len(elapsed) * BLOB_BYTES / sum(elapsed) * downloads / 1e6:.0f} MB/s")


def main(rounds: int = 3, seconds: float = 3.0, downloads: int = 8, directory: Path = Path()) -> None:
    with tempfile.TemporaryDirectory(dir=directory) as name:
        path = Path(name)
        sides = {
            "embedded": ZODB.DB(ClientStorage(f"embedded:{path}/one", blob_dir=path / "cache")),
            "FileStorage": ZODB.DB(FileStorage(f"{path}/Data.fs", blob_dir=f"{path}/blobs")),
        }
        ours, theirs = measure_alternately(sides, lambda db: write_throughput(db, seconds), rounds).values()
        for one, other in zip(ours, theirs, strict=True):
            print(f"written: {one:.0f} MB/s, FileStorage {other:.0f} MB/s, ratio {one / other:.2f}")
        print(f"median of the ratios: {ratio(ours, theirs):.2f}")
        for db in sides.values():
            db.close()
        measure_loads_during_downloads(path, seconds, downloads)


if __name__ == "__main__":
    run(main)
