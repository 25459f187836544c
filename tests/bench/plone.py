"""The first requests of a new Plone worker, compared with ZEO and RelStorage.

    python -m tests.bench.plone DIRECTORY [--rounds 5] [--round-trip-ms 0.5]

Plone, ZEO, RelStorage and PostgreSQL must be installed. The site is built in DIRECTORY unless it is already there,
and is copied to temporary servers. Every link has the given round-trip time, including those between servers.

Each worker is a new storage with empty caches in this process, so code and templates are warm. Every round uses
other pages and search words. "cold" is RaftStorage without a warm list. For "warm", other workers have run before,
and the first request arrives two seconds after opening. The results are medians.
"""

from __future__ import annotations

import gc
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.ops.bench.postgresql import open_relstorage
from raftstorage.ops.bench.zeo import zeo_server
from ZEO.asyncio.client import ClientRunner
from ZEO.ClientStorage import ClientStorage as ZeoStorage

from tests.bench import plone_site as site
from tests.bench.delay import calibrate, delayed, delayed_cluster, delayed_postgresql, measure_round_trip
from tests.bench.harness import heading, row, run
from tests.bench.load_meter import Figures, LoadMeter

#: The time from opening the database to the first request.
START_UP_SECONDS = 2.0
EARLIER_WORKERS = 2


def start_servers(stack: ExitStack, directory: Path, delay: float) -> dict[str, Callable[[], Any]]:
    """Start all servers with a copy of the site, and return the function that opens each kind of storage."""
    work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    addresses = stack.enter_context(delayed_cluster(delay)).addresses
    host, _, port = stack.enter_context(delayed(stack.enter_context(zeo_server(work)), delay)).partition(":")
    dsn = stack.enter_context(delayed_postgresql(delay))
    ours = partial(ClientStorage, addresses, blob_dir=work / "blobs")
    openers: dict[str, Callable[[], Any]] = {
        "ZEO": partial(ZeoStorage, (host, int(port)), blob_dir=f"{work}/zeo-blobs", cache_size=64 << 20),
        "RelStorage": partial(open_relstorage, dsn, f"{work}/relstorage-blobs"),
        "cold": partial(ours, warm_start=False),
    }
    for open_storage in openers.values():
        with closing(open_storage()) as target:
            site.copy_site(directory, target)
    return openers | {"warm": ours}


def plan_requests(seed: int, worker: str) -> Iterator[tuple[str, str, object]]:
    """Yield the label, URL and body of each request of one worker."""
    rng = random.Random(seed)
    first, other, edited = rng.sample(range(site.DOCUMENTS), 3)
    yield "first page", site.document_url(first), None
    yield "another page", site.document_url(other), None
    yield "search", f"/site/@@search?SearchableText={site.WORDS[rng.randrange(100, 400)]}", None
    for number, label in enumerate(("first create", "later create", "later create")):
        yield label, site.folder_url(edited), site.make_document(rng, f"{worker}-{seed}-{number}")


def run_worker(meter: LoadMeter, name: str, storage: Any, seed: int) -> list[tuple[str, Figures]]:
    with site.serve_from(storage) as db:
        with db.transaction() as connection:  # the pool's only connection
            meter.time_storage(connection)
        if name == "warm":
            time.sleep(START_UP_SECONDS)
        gc.collect()
        return [
            (label, meter.measure(partial(site.request, url, body)))
            for label, url, body in plan_requests(seed, name)
        ]


def main(directory: Path, rounds: int = 5, round_trip_ms: float = 0.5) -> None:
    from relstorage.adapters.postgresql.mover import PostgreSQLObjectMover

    delay = calibrate(round_trip_ms / 1000)
    print(f"measured round-trip time: {1000 * measure_round_trip(delay):.2f} ms", flush=True)
    meter = LoadMeter()
    meter.count_as_blocking(ClientRunner, "load_before")
    meter.count_as_blocking(PostgreSQLObjectMover, "load_current")
    site.start_plone(directory)
    if not (directory / "Data.fs").exists():
        site.build_site(directory)
    results: dict[str, dict[str, list[Figures]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        openers = start_servers(stack, directory, delay)
        gc.freeze()  # otherwise one full collection takes longer than a request
        for seed in range(rounds, rounds + EARLIER_WORKERS):
            run_worker(meter, "earlier", openers["warm"](), seed)
        for seed in range(rounds):
            for name in list(openers)[:: -1 if seed % 2 else 1]:
                for label, figures in run_worker(meter, name, openers[name](), seed):
                    results[label][name].append(figures)
    pairs = [(ours, other) for ours in ("cold", "warm") for other in ("ZEO", "RelStorage")]
    heading("request", *openers, *(" / ".join(pair) for pair in pairs))
    for label, by_name in results.items():
        for figure in ("blocking loads", "storage ms", "request ms"):
            found = {name: median(each[figure] for each in by_name[name]) for name in openers}
            ratios = (f"{found[ours] / found[other]:.2f}" if found[other] else "" for ours, other in pairs)
            row(f"{label}: {figure}", *found.values(), *ratios)


if __name__ == "__main__":
    run(main)
