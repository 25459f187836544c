"""How fast a client with an empty cache traverses objects, compared with ZEO.

    python -m tests.bench.walks [--values 20000] [--rounds 3] [--seconds 10] [--postgresql]

The values are in a list and in a BTree, and are loaded in order. "random" loads them in random order, which
read-ahead cannot predict. Each traversal uses a new client and takes at most `--seconds`. The column `ahead` has
the default read-ahead, and `alone` has none. `--postgresql` also runs one reader on RelStorage, with a server
started for it. Results are the best of all rounds, and the ratios compare those.
"""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from raftstorage.ops.bench.postgresql import PostgresqlUnavailable, open_relstorage, postgresql_server
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.local import LocalCluster
from ZEO.ClientStorage import ClientStorage as ZeoStorage

from tests.bench.harness import heading, measure_alternately, row, run


class Value(Persistent):  # type: ignore[misc]
    """A small persistent object."""


def fill(storage: Any, values: int) -> None:
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        root = connection.root()
        root["list"], root["tree"] = PersistentList(), OOBTree()
        for number in range(values):
            for add in (root["list"].append, lambda value, at=number: root["tree"].__setitem__(f"{at:06}", value)):
                value = Value()
                value.number, value.text = number, "x" * 100
                add(value)
    db.close()


def jump(root: Any) -> Iterator[Any]:
    values = list(root["list"])
    return (values[at] for at in random.Random(1).sample(range(len(values)), len(values) // 10))


WALKS: dict[str, Callable[[Any], Iterable[Any]]] = {
    "list": lambda root: root["list"],
    "BTree": lambda root: root["tree"].values(),
    "random": jump,
}


def speed(walk: Callable[[Any], Iterable[Any]], readers: int, limit: float, make: Callable[[], Any]) -> float:
    """Return the objects per second of all readers together, until they finish or `limit` seconds pass."""

    def read(db: ZODB.DB) -> int:
        with closing(db.open(transaction.TransactionManager())) as connection:
            count, ends = 0, 0.0
            for value in walk(connection.root()):
                count += value.number >= 0
                now = time.perf_counter()
                ends = ends or now + limit
                if now > ends:
                    break
            return count

    with ExitStack() as stack:
        dbs = [stack.enter_context(closing(ZODB.DB(make()))) for _ in range(readers)]
        begun = time.perf_counter()
        with ThreadPoolExecutor(readers) as threads:
            return sum(threads.map(read, dbs)) / (time.perf_counter() - begun)


def main(values: int = 20_000, rounds: int = 3, seconds: float = 10.0, postgresql: bool = False) -> None:
    with ExitStack() as stack:
        makers: dict[str, Callable[[], Any]] = {}
        if postgresql:
            try:
                makers["PostgreSQL"] = partial(open_relstorage, stack.enter_context(postgresql_server()).dsn)
            except PostgresqlUnavailable as missing:
                raise SystemExit(str(missing)) from missing
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        host, _, port = stack.enter_context(zeo_server(Path(directory))).partition(":")
        cluster = stack.enter_context(LocalCluster(nodes=3))
        makers["ZEO"] = lambda: ZeoStorage((host, int(port)), wait=True)
        makers["alone"] = lambda: ClientStorage(cluster.addresses, read_ahead=0)
        for make in makers.values():
            fill(make(), values)
        makers["ahead"] = lambda: ClientStorage(cluster.addresses, warm_start=False)
        heading("walk", "readers", *makers, "ahead / ZEO", "ahead / alone")
        for name, walk in WALKS.items():
            for readers in (1, 8) if name == "list" else (1,):
                sides = {server: make for server, make in makers.items() if readers == 1 or server != "PostgreSQL"}
                walked = measure_alternately(sides, partial(speed, walk, readers, seconds), rounds)
                best = {server: max(found) for server, found in walked.items()}
                ratios = (f"{best['ahead'] / best[other]:.2f}" for other in ("ZEO", "alone"))
                row(name, readers, *(best.get(server, "") for server in makers), *ratios)


if __name__ == "__main__":
    run(main)
