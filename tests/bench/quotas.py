"""Measures what quotas cost a three-node cluster, and how a tenant at its quota affects its neighbour.

With `--baseline CHECKOUT`, a commit without a quota is also compared with the release in that checkout's `.venv`.
"""

from __future__ import annotations

import multiprocessing
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

import ZODB
from raftstorage.client import ClientStorage, QuotaExceeded
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster

from tests.bench.databases import COMMITS, commit, compare_commits, create, idle_rates, storages
from tests.bench.harness import heading, measure_alternately, ratio, row, run
from tests.e2e.released import Release
from tests.e2e.upgrades.processes import MixedCluster


def write_forever(location: str, is_refused: Any, may_write: Any) -> None:
    """Commit 20 KB at a time without a pause, even after the quota is reached."""
    with closing(ZODB.DB(ClientStorage(location))) as db:
        connection = db.open()
        while may_write.wait():
            try:
                with connection.transaction_manager:
                    connection.root()["data"] = bytes(20_000)
            except QuotaExceeded:
                connection.transaction_manager.abort()
                is_refused.set()


def compare_neighbour(cluster: LocalCluster, rounds: int) -> float:
    """Return the neighbour's median commit latency while a tenant is refused, relative to an idle tenant."""
    processes = multiprocessing.get_context("spawn")
    is_refused, may_write = processes.Event(), processes.Event()
    tenant = processes.Process(target=write_forever, args=(f"{cluster.addresses}/full", is_refused, may_write))
    may_write.set()
    tenant.start()
    try:
        assert is_refused.wait(120), "the tenant did not reach its quota"
        with storages(cluster, ["unlimited"]) as (neighbour,):

            def time_commit() -> float:
                begun = time.perf_counter()
                commit(neighbour)
                return time.perf_counter() - begun

            def measure(switch_tenant: Any) -> float:
                switch_tenant()
                return median(time_commit() for _ in range(COMMITS))

            sides = {"refused": may_write.set, "idle": may_write.clear}
            return ratio(*measure_alternately(sides, measure, rounds).values())
    finally:
        tenant.kill()
        tenant.join()


def main(rounds: int = 5, baseline: Path | None = None) -> None:
    heading("Measurement", "Ratio")
    with LocalCluster(3) as cluster:
        for name, quota in (("full", 1 << 20), ("limited", 1 << 40), ("unlimited", 0)):
            Catalog(cluster.addresses, False).create([name], quota=quota)
        (idle_rate,), unlimited = idle_rates(cluster), (cluster, ["unlimited"])
        found = compare_commits({"limited": (cluster, ["limited"]), "unlimited": unlimited}, idle_rate, rounds)
        row("Commit with and without a quota: leader CPU", f"{found:.2f}")
        row("Commit beside a refused and an idle tenant: latency", f"{compare_neighbour(cluster, rounds):.2f}")
        if baseline is not None:
            with MixedCluster(Release.of(baseline)) as other:
                create(other, ["unlimited"])
                found = compare_commits({"new": unlimited, "old": (other, ["unlimited"])}, idle_rate, rounds)
            row("Commit without a quota, here and in the baseline: leader CPU", f"{found:.2f}")


if __name__ == "__main__":
    run(main)
