"""Processes that compete for one object, with and without reservations.

    python -m tests.bench.retries [--processes 8] [--seconds 3] [--rounds 3]

Each process commits through `db.run` without pauses, on three nodes. In the last load, one more transaction takes
a second to change the object that the processes keep changing.
"""

from __future__ import annotations

import multiprocessing
import random
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from statistics import median

from BTrees.Length import Length
from BTrees.LLBTree import LLBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.ops.local import LocalCluster
from ZODB.POSException import ConflictError

from tests.bench.harness import heading, measure_alternately, row, run

MAX_SLOW_ATTEMPTS = 5


def change_one_object(root):
    root["object"]["count"] += 1


def insert_and_count(root):
    root["tree"][random.getrandbits(60)] = 1
    root["length"].change(1)


def run_counted(db, change, **limits):
    """Run one transaction, and return its attempts, its seconds, and whether it committed."""
    attempts, began = [], time.monotonic()
    with suppress(ConflictError):
        db.run(lambda connection: (attempts.append(1), change(connection.root)), **limits)
        return len(attempts), time.monotonic() - began, True
    return len(attempts), time.monotonic() - began, False


def compete(addresses, reservations, change, start, stop):
    with open_database(addresses, reservations=reservations) as db:
        start.wait()
        results = []
        while not stop.is_set():
            until = time.monotonic() + 0.1
            while time.monotonic() < until:
                results.append(run_counted(db, change))
        return results


def main(processes: int = 8, seconds: float = 3, rounds: int = 3) -> None:
    context = multiprocessing.get_context("spawn")

    def measure(change, meanwhile, reservations):
        with open_database(cluster.addresses, reservations=reservations) as db:
            with db.transaction() as connection:
                tree = LLBTree({random.getrandbits(60): 1 for _ in range(1000)})
                connection.root().update(object=PersistentMapping(count=0), tree=tree, length=Length())
            start, stop = manager.Barrier(processes + 1), manager.Event()
            jobs = [
                pool.submit(compete, cluster.addresses, reservations, change, start, stop)
                for _ in range(processes)
            ]
            start.wait()
            began, outcome = time.monotonic(), meanwhile(db)
            stop.set()
            results = [each for job in jobs for each in job.result()]
        return results, sum(each[2] for each in results) / (time.monotonic() - began), outcome

    def run_slowly(db):
        return run_counted(db, lambda root: (change_one_object(root), time.sleep(1)), tries=MAX_SLOW_ATTEMPTS)

    sides = {"with reservations": True, "without": False}
    with LocalCluster() as cluster, context.Manager() as manager, ProcessPoolExecutor(processes, context) as pool:
        heading("Load", "Commits per second", "Most attempts", "Median, ms", "Longest, ms")
        for name, change in {"One object": change_one_object, "A BTree and a Length": insert_and_count}.items():
            found = measure_alternately(sides, partial(measure, change, lambda db: time.sleep(seconds)), rounds)
            for side, runs in found.items():
                attempts, times, _ = zip(*(each for results, _, _ in runs for each in results), strict=True)
                row(
                    f"{name}, {side}",
                    median(each[1] for each in runs),
                    max(attempts),
                    1000 * median(times),
                    1000 * max(times),
                )
        for side, runs in measure_alternately(
            sides, partial(measure, change_one_object, run_slowly), rounds
        ).items():
            outcomes = (
                f"{'committed' if done else 'failed'} in attempt {count}" for _, _, (count, _, done) in runs
            )
            print(f"A transaction of 1 s, {side}: {', '.join(outcomes)}")


if __name__ == "__main__":
    run(main)
