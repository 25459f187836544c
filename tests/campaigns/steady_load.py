"""A healthy cluster under full load must stay undisturbed: `python -m tests.campaigns.steady_load --minutes 30`.

Four processes commit and load without a pause, with TLS, and occasionally commit a blob. The command fails if a
node has changed its term, a node has replaced a link, or a client has lost a connection.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import time
import urllib.request
from collections import Counter
from contextlib import closing
from typing import Annotated

import typer
import ZODB
from persistent.mapping import PersistentMapping
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster
from ZODB.blob import Blob

CLIENTS, OBJECTS, COMMITS_PER_BLOB = 4, 200, 2000
NODE_COUNTERS = ("raftstorage_node_term", "raftstorage_node_peer_replaced_total")
CLIENT_COUNTERS = ("raftstorage_client_disconnects_total", "raftstorage_client_failovers_total")


def add_up(families, names) -> Counter:
    total = Counter(dict.fromkeys(names, 0))
    for sample in (each for family in families for each in family.samples if each.name in names):
        total[sample.name] += sample.value
    return total


def read_node_counters(cluster: LocalCluster) -> Counter:
    pages = [urllib.request.urlopen(f"http://{cluster.metrics_address(i)}/metrics") for i in range(len(cluster))]
    families = [each for page in pages for each in text_string_to_metric_families(page.read().decode())]
    return add_up(families, NODE_COUNTERS)


def run_client(addresses: str, tls: str, blobs: str, name: int, seconds: float) -> Counter:
    registry, commits, deadline = CollectorRegistry(), 0, time.monotonic() + seconds
    storage = ClientStorage(addresses, tls=tls, registry=registry, cache_size=1000, blob_dir=f"{blobs}/{name}")
    with closing(ZODB.DB(storage, cache_size=1)) as db:
        while time.monotonic() < deadline:
            with db.transaction() as connection:
                items = connection.root()[name]
                random.choice(items)["text"] = random.choice(items)["text"][:8] + os.urandom(50).hex()
                if commits % COMMITS_PER_BLOB == 0:
                    items[0]["blob"] = Blob(os.urandom(4 << 20))
            commits += 1
        return add_up(registry.collect(), CLIENT_COUNTERS) + Counter(commits=commits)


def main(minutes: Annotated[float, typer.Option(min=0.1, help="Duration of the load.")] = 30.0) -> None:
    with LocalCluster(3, tls=True) as cluster:
        tls = str(cluster.certificates.writer)
        with closing(ZODB.DB(ClientStorage(cluster.addresses, tls=tls))) as db, db.transaction() as connection:
            for name in range(CLIENTS):
                connection.root()[name] = [PersistentMapping(text="") for _ in range(OBJECTS)]
        before = read_node_counters(cluster)
        with multiprocessing.get_context("spawn").Pool(CLIENTS) as pool:
            jobs = [
                (cluster.addresses, tls, f"{cluster.directory}/blobs", name, 60 * minutes)
                for name in range(CLIENTS)
            ]
            events = sum(pool.starmap(run_client, jobs), Counter()) + (read_node_counters(cluster) - before)
        print(f"{events.pop('commits'):,} commits; disturbances: {dict(events) or 'none'}")
        for i in range(len(cluster)) if events else ():
            print(cluster.log_path(i).read_text()[-20_000:])
    raise typer.Exit(bool(events))


if __name__ == "__main__":
    typer.run(main)
