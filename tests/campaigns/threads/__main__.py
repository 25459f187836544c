"""Checks the parallel commits of threads during faults: `python -m tests.campaigns.threads`."""

from __future__ import annotations

import random
import tempfile
from pathlib import Path

import typer

from tests.campaigns.threads.bank import FAULTS, Bank
from tests.support.commands import ForkedCluster


def main(faults: int = 30, seed: int = 0) -> None:
    """Kill or pause the leader, or roll all nodes back, while eight threads transfer money."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as directory, ForkedCluster(3, Path(directory, "cluster")) as cluster:
        counts = Bank(cluster, Path(directory)).run(rng.choices(FAULTS, k=faults), rng)
    print("the books are right:", ", ".join(f"{count} {name}" for name, count in sorted(counts.items())))


if __name__ == "__main__":
    typer.run(main)
