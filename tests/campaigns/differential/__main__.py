"""Compares collections with SQLite while several processes write, undo, pack and rebuild on a real node.

    python -m tests.campaigns.differential [--seconds 3600] [--writers 3] [--seed N]

Exits with status 0 if all answers agreed. After a failure, the node's directory and the journal are kept.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import shutil
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.ops.local import LocalCluster

from tests.campaigns.differential.journal import Journal
from tests.campaigns.differential.workers import Row, declaration, work


def run(address: str, directory: Path, seconds: float, writers: int, seed: int) -> Counter[str]:
    """Run the processes against an empty database, and return the number of their operations by kind."""
    Journal(directory)
    with open_database(address) as db, db.transaction() as connection:
        connection.root["authors"] = Collection(Row, key="id")
        connection.root["books"] = Collection(Row, **declaration())
    with ProcessPoolExecutor(writers + 1, multiprocessing.get_context("spawn")) as pool:
        jobs = [pool.submit(work, address, directory, number, seed, seconds) for number in range(writers + 1)]
        return sum((job.result() for job in jobs), Counter())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600)
    parser.add_argument("--writers", type=int, default=3)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="raftstorage-differential-"))
    print(f"--seed {options.seed}, in {directory}", flush=True)
    with LocalCluster(1, directory / "cluster") as cluster:
        counts = run(
            f"raftstorage://{cluster.addresses}", directory, options.seconds, options.writers, options.seed
        )
    print("all answers agreed:", ", ".join(f"{number:,} {name}" for name, number in sorted(counts.items())))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
