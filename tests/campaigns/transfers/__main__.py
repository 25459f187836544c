"""Checks that SIGKILL never tears a transaction across two databases: `python -m tests.campaigns.transfers`."""

from __future__ import annotations

import random
import tempfile
from pathlib import Path

import typer

from tests.campaigns.transfers.bank import run_bank
from tests.campaigns.transfers.teller import LEASE_MS
from tests.support.commands import ForkedCluster


def main(kills: int = 200, leader_every: int = 20, large_share: float = 0.1, seed: int = 0) -> None:
    """Kill clients, and the leader as every Nth kill. A large transfer writes 2 MB and a blob to each database."""
    with (
        tempfile.TemporaryDirectory() as directory,
        ForkedCluster(3, Path(directory, "cluster"), lease_ms=LEASE_MS) as cluster,
    ):
        counts = run_bank(cluster, Path(directory), random.Random(seed), kills, leader_every, large_share)
    print("no transfer was torn:", ", ".join(f"{count} {name}" for name, count in sorted(counts.items())))


if __name__ == "__main__":
    typer.run(main)
