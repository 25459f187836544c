"""The blocking loads in the first requests of a new worker of the manual's shop (docs/examples/shop.py).

    python -m tests.bench.shop [--books 20000] [--rounds 3]

Each worker is a new database object with empty caches. Every round uses other authors and books. "alone" has no
read-ahead, "cold" has no warm list, and "warm" starts after other workers have run. The results are medians.
"""

from __future__ import annotations

import importlib
import os
import random
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from statistics import median
from typing import Any

import raftstorage.client
from raftstorage.ops.local import LocalCluster

from tests.bench.harness import heading, row, run
from tests.bench.load_meter import LoadMeter

WORKERS: dict[str, dict[str, Any]] = {"alone": {"read_ahead": 0}, "cold": {"warm_start": False}, "warm": {}}
SUBJECTS = ("databases", "gardens", "history", "music", "python", "tea")
#: The time from opening the database to the first request.
START_UP_SECONDS = 2.0


def plan_requests(seed: int, books: int) -> dict[str, str]:
    rng = random.Random(seed)
    return {
        "first page": "/",
        "author": f"/?author=Author {rng.randrange(books // 20)}",
        "search": f"/?words={SUBJECTS[seed % len(SUBJECTS)]}",
        "sale": f"/sell/978{rng.randrange(books):010}",
    }


def request(shop: Any, url: str) -> None:
    response = shop.app.test_client().open(url, method="POST" if url.startswith("/sell") else "GET")
    if response.status_code >= 400:
        raise RuntimeError(f"{url} failed with {response.status}")


def main(books: int = 20_000, rounds: int = 3) -> None:
    meter = LoadMeter()
    results: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with LocalCluster(1) as cluster:
        os.environ["DATABASE"] = f"raftstorage://{cluster.addresses}?warm_start=false"
        shop: Any = importlib.import_module("docs.examples.shop")
        random.seed(1)
        with closing(shop.db):
            shop.app.test_cli_runner().invoke(args=["fill", str(books)], catch_exceptions=False)
        earlier = [(rounds, "earlier"), (rounds + 1, "earlier")]
        for seed, name in earlier + [(seed, name) for seed in range(rounds) for name in WORKERS]:
            shop.db = raftstorage.client.open(f"raftstorage://{cluster.addresses}", **WORKERS.get(name, {}))
            with closing(shop.db):
                if name == "warm":
                    time.sleep(START_UP_SECONDS)
                for label, url in plan_requests(seed, books).items():
                    results[label][name].append(meter.measure(partial(request, shop, url))["blocking loads"])
    heading("request", *WORKERS)
    for label, by_name in results.items():
        row(label, *(median(by_name[name]) for name in WORKERS))


if __name__ == "__main__":
    run(main)
