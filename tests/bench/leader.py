"""The leader's CPU time per commit: with and without idle clients, and when it is saturated.

    python -m tests.bench.leader [--rounds 9] [--seconds 0.4] [--directory .]

The loads alternate on three nodes, and each result is the median over the rounds. `--directory` must be on the
disk to measure.
"""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path
from statistics import median

import uvloop
from raftstorage.ops.local import LocalCluster

from tests.bench.commit_load import Load, connect_load
from tests.bench.harness import cpu_seconds, heading, measure_alternately, row, run

LOADS = {
    "256 in flight, 4 clients": Load(256, 4),
    "256 in flight, 256 clients": Load(256, 256),
    "8 writers": Load(8, 8),
    "8 writers, 200 idle clients": Load(8, 8, 200),
}
WARM_UP_SECONDS = 0.15


def leader_microseconds(seconds: float, nodes: LocalCluster, load: Load) -> float:
    leader = nodes.leader(60)

    async def measure() -> float:
        async with connect_load(nodes.address(leader), load) as commit:
            await commit(WARM_UP_SECONDS * (2 if load.idle else 1))  # until the idle clients receive batches
            before = cpu_seconds(nodes.pid(leader))
            count = await commit(seconds)
            return 1e6 * (cpu_seconds(nodes.pid(leader)) - before) / count

    return uvloop.run(measure())


def main(rounds: int = 9, seconds: float = 0.4, directory: Path = Path()) -> None:
    with tempfile.TemporaryDirectory(dir=directory) as base, LocalCluster(3, Path(base).resolve()) as nodes:
        found = measure_alternately(LOADS, partial(leader_microseconds, seconds, nodes), rounds)
    heading("Load", "Leader's CPU time per commit, us")
    for name, microseconds in found.items():
        row(name, median(microseconds))


if __name__ == "__main__":
    run(main)
