"""Measures the return of the preferred zone's voter: `python -m tests.campaigns.leader_zone [--runs N]`.

The voter must lead within a minute, and no commit may wait for more than 0.25 s. The data is in TMPDIR.
"""

from __future__ import annotations

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from statistics import median
from typing import Annotated, NamedTuple

import typer
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster
from ZODB.utils import z64

from tests.support.commits import commit

MAX_RETURN_SECONDS, MAX_COMMIT_SECONDS = 60.0, 0.25
#: The index of the only node in the preferred zone.
NEAR = 2
COMMIT_PAUSE_SECONDS, POLL_SECONDS = 0.01, 0.25
#: A run mostly waits, so two overlap. With this interval, no cluster starts while another changes its leader.
START_INTERVAL_SECONDS = 25.0


class ZonedCluster(LocalCluster):
    def command(self, i: int) -> list[str]:
        return [*super().command(i), f"--zone={'near' if i == NEAR else 'far'}", "--leader-zone=near"]


class Measurement(NamedTuple):
    """The time from the voter's start until it leads, and the longest commit until a second later."""

    return_seconds: float
    commit_seconds: float


def measure_return(timeout: float = 2 * MAX_RETURN_SECONDS) -> Measurement:
    """Stop the voter of a new cluster, and start it again while a client commits."""
    with ZonedCluster(3) as cluster:
        cluster.stop(NEAR)
        with closing(ClientStorage(cluster.addresses)) as storage, ThreadPoolExecutor(1) as pool:
            commit(storage, {storage.new_oid(): (z64, b"missed by the voter")})
            done = threading.Event()
            writer = pool.submit(_commit_until, storage, done)
            try:
                began = time.monotonic()
                cluster.start(NEAR)
                while cluster.leader() != NEAR and time.monotonic() - began < timeout:
                    time.sleep(POLL_SECONDS)
                return_seconds = time.monotonic() - began
                time.sleep(1)
            finally:
                done.set()
            return Measurement(return_seconds, writer.result())


def _commit_until(storage: ClientStorage, done: threading.Event) -> float:
    """Update one object again and again, and return the duration of the longest commit."""
    oid, serial, longest = storage.new_oid(), z64, 0.0
    for number in itertools.count():
        began = time.monotonic()
        serial = commit(storage, {oid: (serial, b"%d" % number)})  # conflicts if the previous commit was lost
        longest = max(longest, time.monotonic() - began)
        if done.wait(COMMIT_PAUSE_SECONDS):
            break
    return longest


def main(runs: Annotated[int, typer.Option(min=1, help="How many clusters to measure.")] = 5) -> None:
    """Print each run and the medians, and fail if a median misses its target."""
    with ThreadPoolExecutor(runs) as pool:
        futures = []
        for number in range(runs):
            time.sleep(START_INTERVAL_SECONDS if number else 0)
            futures.append(pool.submit(measure_return))
    results = [future.result() for future in futures]
    middle = Measurement(*map(median, zip(*results, strict=True)))
    for name, result in (*enumerate(results, 1), ("median", middle)):
        print(f"{name}: leads after {result.return_seconds:.1f} s, longest commit {result.commit_seconds:.3f} s")
    raise typer.Exit(middle.return_seconds > MAX_RETURN_SECONDS or middle.commit_seconds > MAX_COMMIT_SECONDS)


if __name__ == "__main__":
    typer.run(main)
