"""The peak memory of dumps, groups, `distinct` and `delete`, for a collection and for a tenth of it.

    python -m tests.bench.collection_memory [--members 200000]

Each job runs in a new process. The figure is its peak resident memory, which includes the embedded node.
"""

from __future__ import annotations

import os
import random
import resource
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from multiprocessing import get_context
from typing import Any

from persistent import Persistent
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, dump_csv, nocase, one_of

from tests.bench.harness import heading, row, run


@dataclass(eq=False)
class Order(Persistent):  # type: ignore[misc]
    number: int
    email: str
    status: str
    day: date
    total: Decimal


JOBS: dict[str, Callable[[Any], object]] = {
    "Dump as CSV": lambda orders: dump_csv(orders, os.devnull),
    "Sum in four groups": lambda orders: orders.find().group_by("status").sum("total"),
    "Four distinct values": lambda orders: orders.find().distinct("status"),
    "Delete half, and commit": lambda orders: orders.find(status=one_of("paid", "lost")).delete(),
}


def fill(address: str, members: int) -> None:
    rng = random.Random(1)
    with open_database(address) as db, db.transaction() as connection:
        orders = connection.root["orders"] = Collection(
            Order, key="number", unique=[nocase("email")], indexes=["total", ("status", "day")]
        )
        for number in range(members):
            status, day = (
                rng.choice(["new", "paid", "sent", "lost"]),
                date(2024, 1, 1) + timedelta(rng.randrange(700)),
            )
            orders.add(
                Order(number, f"User{number}@example.org", status, day, Decimal(rng.randrange(99999)) / 100)
            )


def measure_peak_mib(address: str, job: str) -> float:
    with open_database(address) as db, db.transaction() as connection:
        JOBS[job](connection.root["orders"])
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def main(members: int = 200_000) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool,
    ):
        sizes = {f"embedded:{directory}/{size}": size for size in (members // 10, members)}
        for address, size in sizes.items():
            pool.submit(fill, address, size).result()
        heading("Peak MiB", *(f"{size:,} members" for size in sizes.values()), "Ratio")
        for job in JOBS:
            small, large = (pool.submit(measure_peak_mib, address, job).result() for address in sizes)
            row(job, small, large, f"{large / small:.2f}")


if __name__ == "__main__":
    run(main)
