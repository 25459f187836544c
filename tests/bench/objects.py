"""The speed of the native object database compared with ZODB's `DB`, on the same kinds of storage.

    python -m tests.bench.objects [--rounds 15] [--only embedded] [--work walk]

Both run alternately, so that machine noise affects both. Times are medians, and ratios compare those. "cpu" is
the CPU time of this process, without waits for disks and other processes. "At most" is the ratio that a database
would reach on small commits if it added no time to its storage's. `--only` is memory, file, embedded or cluster.
`--work` selects workloads by part of their name.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_ours
from raftstorage.ops.local import LocalCluster
from ZODB.FileStorage import FileStorage
from ZODB.MappingStorage import MappingStorage
from ZODB.utils import maxtid, z64

from tests.bench.harness import measure_alternately, ratio, run
from tests.support.commits import commit

CACHE = 100_000
NODES = 1000


class Node(Persistent):  # type: ignore[misc]
    def __init__(self, name: str) -> None:
        self.name = name
        self.more = {"text": "x" * 50, "numbers": [1, 2, 3]}
        self.children: list[Node] = []


class Side(NamedTuple):
    db: Any
    ours: bool

    def connect(self, manager: Any) -> Any:
        return self.db.connect(manager) if self.ours else self.db.open(manager)


@contextmanager
def cold(side: Side) -> Iterator[Any]:
    """Return a connection with an empty cache."""
    manager = transaction.TransactionManager()
    connection = side.connect(manager)
    (connection.cache if side.ours else connection._cache).minimize()
    yield connection
    manager.abort()
    connection.close()


def fill(side: Side) -> None:
    with side.db.transaction() as connection:
        root = connection.root()
        nodes = [Node(str(number)) for number in range(NODES)]
        for number, node in enumerate(nodes[1:], 1):
            nodes[(number - 1) // 4].children.append(node)
        root["graph"] = nodes[0]
        root["counter"] = Node("0")
        root["tree"] = OOBTree({f"{number:05}": Node(str(number)) for number in range(NODES)})


def small_commit(side: Side) -> int:
    for number in range(20):
        with side.db.transaction() as connection:
            connection.root()["counter"].name = str(number)
    return 20


def bare_commit(storage: Any) -> int:
    """Make small commits directly on the storage, without a database."""
    oid, serial, record = storage.new_oid(), z64, storage.loadBefore(z64, maxtid)[0]
    for _ in range(20):
        serial = commit(storage, {oid: (serial, record)})
    return 20


def large_commit(side: Side) -> int:
    with side.db.transaction() as connection:
        connection.root()["new"] = [Node(str(number)) for number in range(300)]
    return 300


def walk(side: Side) -> int:
    with cold(side) as connection:
        todo = [connection.root()["graph"]]
        for node in todo:
            todo.extend(node.children)
        assert len(todo) == NODES
    return NODES


def tree(side: Side) -> int:
    with cold(side) as connection:
        return sum(1 for node in connection.root()["tree"].values() if node.name)


def read_cached(side: Side) -> int:
    """Run transactions that read one cached object."""
    for _ in range(100):
        with side.db.transaction() as connection:
            assert connection.root()["counter"].name
    return 100


WORK: dict[str, Callable[[Side], int]] = {
    "small commit": small_commit,
    "new objects": large_commit,
    "cold graph": walk,
    "cold BTree": tree,
    "short look": read_cached,
}


def storages(stack: ExitStack, kind: str) -> Iterator[Any]:
    """Create two empty storages."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    for number in range(2):
        if kind == "memory":
            yield MappingStorage()
        elif kind == "file":
            yield FileStorage(str(directory / f"{number}.fs"))
        elif kind == "embedded":
            yield ClientStorage(f"embedded:{directory / str(number)}")
        else:
            cluster = stack.enter_context(LocalCluster(nodes=3, directory=directory / str(number)))
            yield ClientStorage(cluster.addresses)


class Timing(NamedTuple):
    """A duration in microseconds."""

    wall: float
    cpu: float


def time_call(work: Callable[[], int]) -> Timing:
    wall, cpu = time.perf_counter(), time.process_time()
    count = work()
    return Timing((time.perf_counter() - wall) / count * 1e6, (time.process_time() - cpu) / count * 1e6)


def measure(kind: str, rounds: int, chosen: str) -> None:
    with ExitStack() as stack:
        one, two = storages(stack, kind)
        zodb = Side(ZODB.DB(one, cache_size=CACHE), ours=False)
        ours = Side(open_ours(two, cache_objects=CACHE), ours=True)
        for side in (zodb, ours):
            stack.callback(side.db.close)
            fill(side)
        for name, work in WORK.items():
            if chosen not in name:
                continue
            sides = {"ZODB": partial(work, zodb), "ours": partial(work, ours)}
            if work is small_commit:
                sides["bare"] = partial(bare_commit, two)
            seen = measure_alternately(sides, time_call, rounds + 1)
            wall, cpu = (
                # the first rounds are warm-up
                {side: [each[by] for each in found[1:]] for side, found in seen.items()}
                for by in range(len(Timing._fields))
            )
            theirs, mine, *bare = (median(each) for each in wall.values())
            faster, computing = (ratio(each["ZODB"], each["ours"]) for each in (wall, cpu))
            figures = f"ZODB {theirs:8.1f} us, ours {mine:8.1f} us: {faster:5.2f} times as fast"
            bound = f"; at most {theirs / bare[0]:5.2f}" if bare else ""
            print(f"{kind:9} {name:13} {figures}; cpu {computing:5.2f}{bound}", flush=True)


def main(rounds: int = 15, only: str = "", work: str = "") -> None:
    for kind in ("memory", "file", "embedded", "cluster"):
        if only in kind:
            measure(kind, rounds, work)


if __name__ == "__main__":
    run(main)
