"""The cost of guaranteeing that a transaction sees every commit acknowledged before it began.

    python -m tests.bench.begins [--rounds 9] [--threads 1] [--seconds 0.5]

Clients with each `consistency` setting run alternately against three nodes. Each result is the median over the
rounds, in microseconds per transaction.

With `--seconds 0.3` on two cores, a transaction that reads a cached object takes 54 microseconds with `snapshot`,
360 with `latest`, and 367 with `linearizable`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median

from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.client.objects import Database
from raftstorage.ops.local import LocalCluster

from tests.bench.harness import measure_alternately, rate, run

CONSISTENCIES = ("snapshot", "latest", "linearizable")


def read(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["counter"]["number"]


def write(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["counter"]["number"] += 1


def time_transactions(work: Callable[[Database], None], threads: int, seconds: float, db: Database) -> float:
    db.storage.hear_all()  # catch up with the last commit of another client
    return 1e6 * threads / rate(lambda _: work(db), seconds, threads)


def main(rounds: int = 9, threads: int = 1, seconds: float = 0.5) -> None:
    with LocalCluster() as cluster, ExitStack() as stack:
        databases = {
            name: stack.enter_context(open_database(cluster.addresses, consistency=name)) for name in CONSISTENCIES
        }
        with databases["latest"].transaction() as connection:
            connection.root["counter"] = PersistentMapping(number=0)
        for work, count in ((read, threads), (write, 1)):
            taken = measure_alternately(databases, partial(time_transactions, work, count, seconds), rounds)
            for name, times in taken.items():
                more = median(one - other for one, other in zip(times, taken["snapshot"], strict=True))
                print(f"{work.__name__}, {count} threads, {name}: {median(times):,.0f} us ({more:+,.0f})")


if __name__ == "__main__":
    run(main)
