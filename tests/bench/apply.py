"""Measures the CPU time to apply a small commit, with and without the engine's fast path.

Run `python -m tests.bench.apply`. There is no log or network. Each figure is the median of alternating rounds.
"""

from __future__ import annotations

import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.rocksdb import open_store

from tests.bench.harness import heading, measure_alternately, row
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.engine.catalog_commands import apply, enable_databases
from tests.unit.node.engine.commands import change, entry, p64

ROUNDS, COMMITS = 9, 1024


def time_commits(batch_size: int, databases: Databases) -> float:
    """Return the CPU microseconds per commit that updates one object, with `batch_size` commits per batch."""
    last = int.from_bytes(databases.default.last_tid)
    commands = [commit(tid + 1, change(0, base=tid, size=200))[0] for tid in range(last, last + COMMITS)]
    entries = [entry(*pair) for pair in enumerate(commands, databases.applied_index + 1)]
    begin = time.thread_time()
    for at in range(0, COMMITS, batch_size):
        applied = databases.apply(entries[at : at + batch_size])
    seconds = time.thread_time() - begin
    assert applied[-1][1].tid == p64(last + COMMITS)
    return seconds / COMMITS * 1e6


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        sides = {
            name: stack.enter_context(closing(enable_databases(Databases(open_store(Path(directory, name))))))
            for name in ("with", "without")
        }
        sides["without"].default.commits._try_fast_commit = lambda *arguments: None
        for databases in sides.values():
            apply(databases, *commit(1, change(0, size=200)))
        heading("Commits per batch", "With the fast path, us", "Without, us")
        for size in (1, 8, 64):
            found = measure_alternately(sides, partial(time_commits, size), ROUNDS)
            row(size, *(f"{median(each):.1f}" for each in found.values()))


if __name__ == "__main__":
    main()
