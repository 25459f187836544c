"""The rate of small commits on three nodes, compared with the nodes of another release.

    python -m tests.bench.small_commits PYTHON [--rounds 60] [--seconds 0.5] [--directory .]

PYTHON is the interpreter of an environment that has the other release. The releases alternate under the same
client. The results are means, because a median would hide periodic work. `--directory` must be on the disk to
measure.
"""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path
from statistics import mean

import uvloop
from raftstorage.ops.local import LocalCluster

from tests.bench.commit_load import Load, connect_load
from tests.bench.harness import heading, measure_alternately, row, run

LOADS = {"1 writer": Load(1, 1), "8 writers": Load(8, 8)}
WARM_UP_SECONDS = 0.1


def measure_rate(seconds: float, load: Load, nodes: LocalCluster) -> float:
    async def measure(address: str) -> float:
        async with connect_load(address, load) as commit:
            await commit(WARM_UP_SECONDS)
            return await commit(seconds) / seconds

    return uvloop.run(measure(nodes.address(nodes.leader(60))))


def main(python: Path, rounds: int = 60, seconds: float = 0.5, directory: Path = Path()) -> None:
    class Baseline(LocalCluster):
        def python(self, i: int) -> str:
            return str(python.absolute())

    with (
        tempfile.TemporaryDirectory(dir=directory.resolve()) as base,
        LocalCluster(3, Path(base, "current")) as current,
        Baseline(3, Path(base, "baseline")) as baseline,
    ):
        sides = {"current": current, "baseline": baseline}
        heading("Load", "Commits/s", "Baseline", "Ratio")
        for name, load in LOADS.items():
            found = measure_alternately(sides, partial(measure_rate, seconds, load), rounds)
            ours, theirs = mean(found["current"]), mean(found["baseline"])
            row(name, ours, theirs, f"{ours / theirs:.3f}")


if __name__ == "__main__":
    run(main)
