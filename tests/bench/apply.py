"""Measures the CPU time to apply a small commit or restored transaction, with and without the engine's fast path.

Run `python -m tests.bench.apply`. There is no log or network. Each figure is the median of alternating rounds.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import storage_pb2 as pb

from tests.bench.harness import heading, measure_alternately, row
from tests.support.engine_commands import change, entry, in_fragments, p64
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.engine.catalog_commands import apply, enable_databases

ROUNDS, COMMITS = 9, 1024
RESTORED_OBJECTS = 8


def update_object(tid: int) -> bytes:
    return commit(tid, change(0, base=tid - 1, size=200))[0]


def restore_objects(tid: int) -> bytes:
    oids = range(tid * RESTORED_OBJECTS, (tid + 1) * RESTORED_OBJECTS)
    transaction = pb.Transaction(tid=p64(tid), records=[{"oid": p64(oid), "data": bytes(200)} for oid in oids])
    return in_fragments(tid.to_bytes(16), tid, transaction)[0]


def time_commits(create_command: Callable[[int], bytes], batch_size: int, databases: Databases) -> float:
    """Return the CPU microseconds per commit, with `batch_size` commits per batch."""
    last = int.from_bytes(databases.default.last_tid)
    commands = map(create_command, range(last + 1, last + 1 + COMMITS))
    entries = [entry(*pair) for pair in enumerate(commands, databases.applied_index + 1)]
    begin = time.thread_time()
    for at in range(0, COMMITS, batch_size):
        applied = databases.apply(entries[at : at + batch_size])
    seconds = time.thread_time() - begin
    assert applied[-1][1].tid == p64(last + COMMITS)
    return seconds / COMMITS * 1e6


def measure(name: str, first_command: bytes, create_command: Callable[[int], bytes]) -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        sides = {
            side: stack.enter_context(closing(Databases(open_store(Path(directory, side)))))
            for side in ("with", "without")
        }
        sides["without"].default.commits._try_fast_commit = lambda *arguments: None
        for databases in sides.values():
            apply(enable_databases(databases, VERSIONS.level), first_command)
        for size in (1, 8, 64):
            found = measure_alternately(sides, partial(time_commits, create_command, size), ROUNDS)
            row(name, size, *(f"{median(each):.1f}" for each in found.values()))


def main() -> None:
    heading("Work", "Commits per batch", "With the fast path, us", "Without, us")
    measure("Update one object", commit(1, change(0, size=200))[0], update_object)
    measure(f"Restore {RESTORED_OBJECTS} objects", restore_objects(1), restore_objects)


if __name__ == "__main__":
    main()
