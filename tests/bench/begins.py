"""The cost of guaranteeing that a transaction sees every commit acknowledged before it began.

    python -m tests.bench.begins [--rounds 9] [--threads 1] [--seconds 0.5] [--round-trip-ms 0.5]

Clients with each `consistency` setting run alternately against three nodes. Each result is the median over the
rounds, in microseconds per transaction. With --round-trip-ms, every link has that delay, and the begins per second
of `latest` are compared with those of ZEO with `server-sync`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import ZEO
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.objects import Database
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.local import LocalCluster
from transaction import TransactionManager

from tests.bench.delay import calibrate, delayed, delayed_cluster, measure_round_trip
from tests.bench.harness import measure_alternately, rate, ratio, run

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


def count_begins(threads: int, seconds: float, db: ZODB.DB) -> float:
    connections = {}  # by thread

    def begin(_: int) -> None:
        if (thread := threading.get_ident()) not in connections:
            connections[thread] = db.open(TransactionManager(explicit=True))  # syncs only in `begin`
        connections[thread].transaction_manager.begin().abort()

    found = rate(begin, seconds, threads)
    for connection in connections.values():
        connection.close()
    return found


def compare_with_zeo(rounds: int, threads: int, seconds: float, round_trip: float) -> None:
    delay = calibrate(round_trip)
    print(f"measured round trip: {1000 * measure_round_trip(delay):.2f} ms")
    with TemporaryDirectory() as base, delayed_cluster(delay) as cluster, ExitStack() as stack:
        server = stack.enter_context(zeo_server(Path(base)))
        host, port = stack.enter_context(delayed(server, delay)).split(":")
        storages = {
            "latest": ClientStorage(cluster.addresses, consistency="latest"),
            "ZEO": ZEO.client((host, int(port)), server_sync=True),
        }
        databases = {
            name: stack.enter_context(closing(ZODB.DB(each, pool_size=threads))) for name, each in storages.items()
        }
        rates = measure_alternately(databases, partial(count_begins, threads, seconds), rounds)
    for name, found in rates.items():
        print(f"{name}: {median(found):,.0f} begins per second")
    print(f"latest / ZEO: {ratio(rates['latest'], rates['ZEO']):.2f}")


def main(rounds: int = 9, threads: int = 1, seconds: float = 0.5, round_trip_ms: float = 0.0) -> None:
    if round_trip_ms:
        compare_with_zeo(rounds, threads, seconds, round_trip_ms / 1000)
        return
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
