"""Every operation of `ZODB.DB`, `open()` and the commands beside its peer, with the worst ratios first.

    python -m tests.bench.features [--objects N]... [--system NAME]... [--operation PATTERN]... [--rounds 1]

The systems are `cluster` (three nodes), whose peer is `zeo`, and `embedded`, whose peer is `file` (FileStorage),
or `sqlite` for `open()`. A command's peer is repozo, zodbconvert or one of ZODB's scripts. Requires Linux. All
servers are on loopback, without TLS, and their data is in TMPDIR.

--operation takes a name in `features_client.py` or a pattern, such as `db.undo` or `open.*`. The operations whose
data it needs run too, and are not reported. Each operation starts with empty client caches. --python is the
interpreter of the checkout to measure, and --baseline that of a checkout to measure beside it. --seed varies the
data.

Times are the medians of the rounds, in seconds. Each round has new databases. The servers' CPU time includes what
the followers do after the operation has returned. The run fails if two systems give different results.
"""

from __future__ import annotations

import json
import math
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import typer
from raftstorage.ops.bench.zeo import zeo_server

from tests.bench import features_client
from tests.bench.features_client import CLUSTER, EMBEDDED, FILE, OPERATIONS, SQLITE, ZEO_SERVER
from tests.bench.harness import cpu_seconds, heading, measure_alternately, row, run
from tests.bench.jobs import ReleaseCluster
from tests.bench.program import Program
from tests.support.polling import wait_for

PEERS = {CLUSTER: (ZEO_SERVER,), EMBEDDED: (FILE, SQLITE)}
SYSTEMS = (CLUSTER, ZEO_SERVER, EMBEDDED, FILE, SQLITE)
BASELINE_SUFFIX = ", baseline"
#: The first system that has run each operation, and its result.
Results = dict[str, tuple[str, str]]


class Cost(NamedTuple):
    elapsed: float
    client_cpu: float
    server_cpu: float


class Row(NamedTuple):
    """The cost of an operation in one of our systems, and in its peer if that was measured."""

    operation: str
    objects: int
    system: str
    ours: Cost
    peer: str
    theirs: Cost | None

    @property
    def ratio(self) -> float:
        return self.ours.elapsed / self.theirs.elapsed if self.theirs else -math.inf


class System:
    """The servers of one system, and its client process. `stack` stops them."""

    def __init__(self, stack: ExitStack, name: str, python: str, objects: int, seed: int) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="features-")))
        self._cluster: ReleaseCluster | None = None
        self._pids: list[int] = []
        address = ""
        if name == CLUSTER:
            self._cluster = stack.enter_context(ReleaseCluster(directory / "cluster", python))
            address = self._cluster.addresses
            self._pids += map(self._cluster.pid, self._cluster.members)
        elif name == ZEO_SERVER:
            address = stack.enter_context(zeo_server(directory))
            pid_file = directory / "zeo" / "pid"
            self._pids.append(
                wait_for(lambda: int(pid_file.read_text()), "ZEO's pid", retry_on=(OSError, ValueError))
            )
        program = Program(Path(features_client.__file__), name, address, directory, objects, seed, python=python)
        self._client = stack.enter_context(program)

    def measure(self, operation: str) -> tuple[Cost, str]:
        """Return the cost and the result of an operation."""
        self._client.write_line(operation)
        self._client.read_line()
        before = self._read_server_cpu()
        self._client.write_line()
        elapsed, client_cpu = json.loads(self._client.read_line())
        cost = Cost(elapsed, client_cpu, self._read_server_cpu() - before)
        self._client.write_line()
        return cost, self._client.read_line()

    def _read_server_cpu(self) -> float:
        if self._cluster is not None:
            self._cluster.wait_for_followers()
        return sum(map(cpu_seconds, self._pids))


def add_prerequisites(operations: Sequence[str]) -> list[str]:
    """Return `operations` and all that they need, in the order in which they must run."""
    needed = set(operations)
    for name in reversed(OPERATIONS):
        if name in needed:
            needed.update(OPERATIONS[name].needs)
    return [name for name in OPERATIONS if name in needed]


def check_result(results: Results, operation: str, side: str, result: str) -> None:
    """Record the first result of an operation, and raise RuntimeError if a later one differs."""
    first_side, expected = results.setdefault(operation, (side, result))
    if result != expected:
        raise RuntimeError(f"{operation} gives {result:.300} in {side}, but {expected:.300} in {first_side}")


def measure_system(
    side: str, python: str, operations: Sequence[str], objects: int, seed: int, results: Results
) -> dict[str, Cost]:
    """Run those of `operations` that a system has, on a new database."""
    name = side.removesuffix(BASELINE_SUFFIX)
    available = [each for each in operations if name in OPERATIONS[each].systems]
    if not available:
        return {}
    print(f"Measuring {side} with {objects:,} objects", file=sys.stderr)
    with ExitStack() as stack:
        system = System(stack, name, python, objects, seed)
        costs = {}
        for each in add_prerequisites(available):
            costs[each], result = system.measure(each)
            check_result(results, each, side, result)
    return {each: costs[each] for each in available}


def build_rows(rounds: dict[str, list[dict[str, Cost]]], objects: int) -> Iterator[Row]:
    def find_median(side: str, operation: str) -> Cost:
        return Cost(*map(median, zip(*(costs[operation] for costs in rounds[side]), strict=True)))

    for side, (first, *_) in rounds.items():
        if peers := PEERS.get(side.removesuffix(BASELINE_SUFFIX)):
            for operation in first:
                peer = next((each for each in peers if each in rounds and operation in rounds[each][0]), "")
                theirs = find_median(peer, operation) if peer else None
                yield Row(operation, objects, side, find_median(side, operation), peer, theirs)


def print_rows(rows: Sequence[Row]) -> None:
    columns = ("Elapsed", "Client CPU", "Server CPU")
    heading("Operation", "Objects", "System", "Ratio", *columns, "Peer", *columns)
    for each in sorted(rows, key=lambda each: each.ratio, reverse=True):
        ours = (f"{seconds:.3f}" for seconds in each.ours)
        theirs = (f"{seconds:.3f}" for seconds in each.theirs) if each.theirs else [""] * len(columns)
        ratio = f"{each.ratio:.2f}" if each.theirs else ""
        row(each.operation, f"{each.objects:,}", each.system, ratio, *ours, each.peer, *theirs)


def main(
    *,
    objects: list[int] | None = None,
    system: list[str] | None = None,
    operation: list[str] | None = None,
    rounds: int = 1,
    seed: int = 1,
    python: Path = Path(sys.executable),
    baseline: Path | None = None,
) -> None:
    for patterns, known in ((system, SYSTEMS), (operation, OPERATIONS)):
        if unknown := [each for each in patterns or () if not any(fnmatch(name, each) for name in known)]:
            raise typer.BadParameter(f"unknown names {unknown}; choose from {list(known)}")
    operations = [name for name in OPERATIONS if any(fnmatch(name, each) for each in operation or "*")]
    sides = {}
    for name in SYSTEMS:
        if any(fnmatch(name, each) for each in system or "*"):
            sides[name] = name, str(python.absolute())
            if baseline and name in PEERS:
                sides[name + BASELINE_SUFFIX] = name + BASELINE_SUFFIX, str(baseline.absolute())
    rows: list[Row] = []
    for size in objects or (5000, 100_000):
        measure = partial(measure_system, operations=operations, objects=size, seed=seed, results={})
        found = measure_alternately(sides, lambda side, measure=measure: measure(*side), rounds)
        rows += build_rows(found, size)
    print_rows(rows)


if __name__ == "__main__":
    run(main)
