"""Replication lag and traffic of a secondary site behind a WAN link with high latency and low bandwidth.

    python -m tests.bench.second_site [--rate 200] [--seconds 30] [--trip 0.1] [--megabits 50] [--changes 0]

Each transaction changes one object of 300 bytes. Each site has one node, and the writer is at the primary site.
`--trip` is the round-trip time in seconds. `--changes N` instead measures N times how long an application waits
during a switchover to a site of three nodes.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.storage.commit.restore import restore_all
from raftstorage.proto.tids import tid_to_seconds, timestamp_tid
from ZODB.BaseStorage import DataRecord, TransactionRecord
from ZODB.utils import p64

from tests.e2e.sites.helpers import TwoSiteWriter, following, promote
from tests.support.commands import COMMAND, ForkedCluster, ForkedProcess
from tests.support.wan_link import RemoteCluster

OBJECTS = 1000


class Paced:
    """A source storage for a restore that yields each transaction on schedule, so one thread can commit all."""

    def __init__(self, rate: float, enough: threading.Event) -> None:
        self._rate = rate
        self._enough = enough

    def iterator(self) -> Iterator[Any]:
        due = time.monotonic()
        for number in count():
            if self._enough.wait(max(0.0, due - time.monotonic())):
                return
            due += 1 / self._rate
            yield Transaction(timestamp_tid(time.time()), " ", b"", b"", b"", p64(number % OBJECTS))


class Transaction(TransactionRecord):
    def __init__(self, *head: Any) -> None:
        *head, self._oid = head
        super().__init__(*head)

    def __iter__(self) -> Iterator[Any]:
        yield DataRecord(self._oid, self.tid, os.urandom(300), None)


def measure(rate: float, seconds: float, round_trip: float, megabits: float, directory: Path) -> None:
    with (
        RemoteCluster(1, directory / "site", round_trip / 2, megabits * 1e6 / 8) as site,
        ForkedCluster(1, directory / "here") as primary,
    ):
        enough, writing = threading.Event(), Cluster(site.addresses, name="")
        writing.open(timeout=10.0)
        writer = threading.Thread(target=restore_all, args=(writing, Paced(rate, enough), None, 60.0))
        writer.start()
        site.line.is_far = True
        follower = ForkedProcess(
            COMMAND, ["follow", site.addresses, "--to", primary.addresses], directory / "errors"
        )
        follower.stdout.readline()
        time.sleep(3.0)
        behind, seen = [], Cluster(primary.addresses, name="", read_only=True)
        seen.open(timeout=10.0)
        seen.invalidations.sink = lambda tid, oids: behind.append(time.time() - tid_to_seconds(tid))
        first, crossed = primary.status(0).last_tid, site.line.back
        time.sleep(seconds)
        last, crossed = primary.status(0).last_tid, site.line.back - crossed
        enough.set()
        writer.join()
        writing.close()
        seen.close()
        follower.kill()
        follower.wait()
        site.line.is_far = False
        storage = ClientStorage(site.addresses)
        transactions = size = 0
        for each in storage.iterator(first, last):
            transactions += 1
            size += sum(len(record.data) for record in each)
        storage.close()
        print(
            f"{transactions / seconds:.0f} transactions a second: behind {statistics.median(behind):.2f} s "
            f"(median), {statistics.quantiles(behind, n=100)[98]:.2f} s (99 %), {max(behind):.2f} s (most); "
            f"{crossed / size:.2f} bytes crossed the line for each byte of records, "
            f"{crossed / transactions:.0f} for a transaction",
            flush=True,
        )


def change(round_trip: float, megabits: float, directory: Path) -> None:
    with (
        RemoteCluster(1, directory / "site", round_trip / 2, megabits * 1e6 / 8) as site,
        ForkedCluster(3, directory / "here") as primary,
        TwoSiteWriter([site.addresses, primary.addresses]) as failover_writer,
    ):
        time.sleep(2.0)
        site.line.is_far = True
        with following(site, primary, directory / "errors"):
            time.sleep(3.0)
            failover_writer.longest = 0.0
            if promote(primary).returncode:
                raise RuntimeError("promote failed")
            time.sleep(2.0)
        print(f"longest time between two commits: {failover_writer.longest:.2f} s", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=float, default=200.0)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--trip", type=float, default=0.1)
    parser.add_argument("--megabits", type=float, default=50.0)
    parser.add_argument("--changes", type=int, default=0)
    options = parser.parse_args()
    for _ in range(options.changes):
        with tempfile.TemporaryDirectory() as directory:
            change(options.trip, options.megabits, Path(directory))
    if options.changes:
        return 0
    with tempfile.TemporaryDirectory() as directory:
        measure(options.rate, options.seconds, options.trip, options.megabits, Path(directory))
    return 0


if __name__ == "__main__":
    sys.exit(main())
