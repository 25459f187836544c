"""A latency breakdown of one small commit, on three nodes and in an `embedded:` database.

    python -m tests.bench.steps [--count 800] [--directory .]

The client and the nodes timestamp some of their functions with the machine-wide clock. Prints medians in
microseconds. For `embedded:`, only the fastest 10% of the commits count, which other load hardly affects.
"""

from __future__ import annotations

import math
import statistics
import tempfile
import time
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path

import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.direct import DirectStream
from raftstorage.client.cluster.embedded.local_node import LocalNode
from raftstorage.client.storage.commit.tpc import ActiveTransaction
from raftstorage.node.engine.batch import WriteBatch
from raftstorage.node.engine.databases import Databases
from raftstorage.node.wal import Wal

from tests.bench.harness import run
from tests.bench.probe_runner import ProbedCluster
from tests.bench.timing_probe import Stamps, found, stamp


def first(stamps: Stamps, key: str, since: float) -> tuple[float, float]:
    """Return the first call recorded under `key` that ended after `since`."""
    ends = [end for _, end in stamps[key]]
    at = bisect_left(ends, since)
    return stamps[key][at] if at < len(ends) else (float("inf"), float("inf"))


def commit(location: str, count: int) -> list[tuple[float, float]]:
    """Make `count` one-object commits, and return their start and end times."""
    db = ZODB.DB(ClientStorage(location))
    with db.transaction() as connection:
        connection.root()["one"] = PersistentMapping(text="x" * 200)
    connection = db.open()
    one, commits = connection.root()["one"], []
    for number in range(-100, count):  # warm-up
        one["number"] = number
        begun = time.perf_counter()
        connection.transaction_manager.commit()
        if number >= 0:
            commits.append((begun, time.perf_counter()))
    db.close()
    return commits


def show(title: str, rows: Sequence[Sequence[float]], steps: Sequence[str], share: float = 1.0) -> None:
    """Print the median duration of each step, over the fastest `share` of the commits.

    Each row has a commit's start time and the end time of each step.
    """
    whole = [row for row in rows if list(row) == sorted(row) and row[-1] < float("inf")]
    whole = sorted(whole, key=lambda row: row[-1] - row[0])[: math.ceil(share * len(whole))]
    print(f"{title}: {statistics.median(row[-1] - row[0] for row in whole) * 1e6:.0f} µs")
    for at, step in enumerate(steps):
        print(f"{statistics.median(row[at + 1] - row[at] for row in whole) * 1e6:7.0f}  {step}")


def measure_cluster(count: int, directory: str) -> None:
    with ProbedCluster("timing_probe", 3, directory) as cluster:
        leader = cluster.leader(60)
        commits = commit(cluster.addresses, count)
        nodes = [cluster.found(i) for i in cluster.members]
    followers = [each for i, each in enumerate(nodes) if i != leader]
    rows = []
    for begun, ended in commits:
        vote = first(found(), "calls", begun)
        finish = first(found(), "calls", vote[1] + 1e-9)
        handled = first(nodes[leader], "handles", finish[0])
        synced = min(first(each, "syncs", handled[1]) for each in followers)
        applied = first(nodes[leader], "applies", synced[1])
        rows.append((begun, vote[0], vote[1], finish[0], handled[1], *synced, *applied, finish[1], ended))
    show(
        "three nodes",
        rows,
        [
            "ZODB and the client collect and serialize",
            "vote round trip",
            "client",
            "finish to the leader, which proposes it",
            "to the first follower, and to the thread that writes its log",
            "it writes and syncs",
            "to the leader, which counts it",
            "the leader applies",
            "response",
            "client and ZODB",
        ],
    )


def measure_embedded(count: int, directory: str) -> None:
    stamp(Wal, "write_many", "syncs")
    stamp(Databases, "stage", "decides")
    stamp(WriteBatch, "write", "writes")
    found().clear()
    rows = []
    for begun, ended in commit(f"embedded:{directory}", count):
        vote, finish = first(found(), "votes", begun), first(found(), "finishes", begun)
        synced, decided = first(found(), "syncs", finish[0]), first(found(), "decides", finish[0])
        applied = first(found(), "writes", finish[0])
        rows.append((begun, *vote, synced[0], *decided, synced[1], *applied, finish[1], ended))
    show(
        "embedded",
        rows,
        [
            "ZODB and the client collect and serialize",
            "vote",
            "finish, until the node writes",
            "it writes the log",
            "it decides what to apply while the disk writes",
            "the rest of the sync",
            "Raft",
            "it writes to RocksDB",
            "it notifies clients and responds",
            "client and ZODB",
        ],
        share=0.1,
    )


def main(count: int = 800, directory: Path = Path()) -> None:
    stamp(DirectStream, "call", "calls")
    stamp(ActiveTransaction, "vote", "votes")
    stamp(LocalNode, "_call", "finishes")
    with tempfile.TemporaryDirectory(dir=directory) as temp_dir:
        measure_cluster(count, f"{temp_dir}/nodes")
        measure_embedded(count, f"{temp_dir}/embedded")


if __name__ == "__main__":
    run(main)
