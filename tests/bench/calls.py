"""Counts the Python calls of a one-object commit and of an uncached load, in each process involved.

    python -m tests.bench.calls [--count 200] [--functions 30] [--files] [--only embedded]

Three nodes and an embedded database are compared with a ZEO client and a FileStorage. Call counts show every layer
on the path. The calls that a process makes while idle are subtracted, and the round with the fewest calls counts.
`--functions` lists the most frequently called functions of each process. `--files` lists RaftStorage's files with
their functions. `--only` is cluster, embedded, zeo or file.
"""

from __future__ import annotations

import json
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

from raftstorage.ops.bench.zeo import zeo_server

from tests.bench.harness import run
from tests.bench.probe_runner import ProbedCluster
from tests.bench.program import Program
from tests.support.polling import wait_for

#: The maximum number of calls per operation in each process, with uvloop.
BUDGETS = {
    "client, commit": 270,
    "leader, commit": 425,
    "follower, commit": 190,
    "client, load": 49,
    "node, load": 30,
    "embedded, commit": 320,
    "embedded, load": 25,
}
#: A long tick interval, so that few ticks fall into a measurement.
TICKS = {"tick_ms": 500, "election_ticks": 3}
#: Metrics are published at intervals, and created the first time. Some rounds therefore have more calls.
ROUNDS = 3


class Calls(NamedTuple):
    """The calls of one operation, keyed by "module:function"."""

    by_function: dict[str, float]

    @property
    def total(self) -> int:
        return round(sum(self.by_function.values()))

    def files(self) -> dict[str, dict[str, float]]:
        """Return RaftStorage's files that are called in at least half of the operations, with their functions."""
        found: defaultdict[str, dict[str, float]] = defaultdict(dict)
        for name, calls in self.by_function.items():
            module, _, function = name.rpartition(":")
            if module.startswith("raftstorage."):
                found[module.removeprefix("raftstorage.")][function] = calls
        often = {file: calls for file, calls in found.items() if sum(calls.values()) >= 0.5}
        return dict(sorted(often.items(), key=lambda item: -sum(item[1].values())))


def between(before: dict[str, int], after: dict[str, int], idle: dict[str, int], count: int) -> Calls:
    """Return the average calls of `count` operations. `idle` is the count after an equally long idle period."""
    found = {name: (2 * after[name] - before.get(name, 0) - idle.get(name, 0)) / count for name in after}
    return Calls({name: calls for name, calls in found.items() if calls > 0.02})


def wait_for_followers(cluster: ProbedCluster) -> None:
    """Wait until no follower has a backlog, whose calls would be subtracted as those of the idle period.

    A follower learns only from the next heartbeat that the last entry is committed.
    """

    def is_caught_up() -> bool:
        statuses = [cluster.status(i, timeout=60) for i in cluster.members]
        return min(each.applied_index for each in statuses) >= max(each.last_index for each in statuses) - 1

    wait_for(is_caught_up, "the followers to catch up")


def measure(
    kind: str, location: str, operation: str, count: int, cluster: ProbedCluster | None = None
) -> dict[str, Calls]:
    """Return the calls of each process: "client" and the nodes."""
    has_commits = operation == "commit"
    with Program("tests.bench.counting_client", kind, location, count, ROUNDS) as client:

        def query(operation: str) -> dict[str, dict[str, int]]:
            client.write_line(operation)
            found = {"client": json.loads(client.read_line())}
            if cluster is not None and has_commits:
                wait_for_followers(cluster)
            return found if cluster is None else found | {f"node {i}": cluster.found(i) for i in cluster.members}

        query("idle")
        if has_commits:
            query(operation)  # warm-up
        before, rounds = query("idle"), []
        for _ in range(ROUNDS):
            after, idle = query(operation), query("idle")
            rounds.append({name: between(before[name], after[name], idle[name], count) for name in before})
            before = idle
    return min(rounds, key=lambda processes: sum(calls.total for calls in processes.values()))


def measure_cluster(count: int) -> dict[str, Calls]:
    with (
        tempfile.TemporaryDirectory() as directory,
        ProbedCluster("node_call_probe", 3, directory, options=TICKS) as cluster,
    ):
        leader = cluster.leader(60)
        commits, loads = (
            measure("raftstorage", cluster.addresses, operation, count, cluster)
            for operation in ("commit", "load")
        )
    answering = Counter[str]()
    for i in range(3):
        answering.update(loads[f"node {i}"].by_function)
    return {
        "client, commit": commits["client"],
        "leader, commit": commits[f"node {leader}"],
        "follower, commit": min((commits[f"node {i}"] for i in {0, 1, 2} - {leader}), key=lambda each: each.total),
        "client, load": loads["client"],
        "node, load": Calls(dict(answering)),
    }


def measure_single_process(kind: str, location: str, count: int) -> dict[str, Calls]:
    return {
        f"{kind}, {operation}": measure(kind, location, operation, count)["client"]
        for operation in ("commit", "load")
    }


def measure_zeo(count: int) -> dict[str, Calls]:
    with tempfile.TemporaryDirectory() as directory, zeo_server(Path(directory)) as address:
        return measure_single_process("zeo", address, count)


def measure_embedded(count: int) -> dict[str, Calls]:
    with tempfile.TemporaryDirectory() as directory:
        found = measure_single_process("raftstorage", f"embedded:{directory}/one", count)
    return {name.replace("raftstorage", "embedded"): calls for name, calls in found.items()}


def measure_filestorage(count: int) -> dict[str, Calls]:
    with tempfile.TemporaryDirectory() as directory:
        return measure_single_process("file", f"{directory}/Data.fs", count)


def main(count: int = 200, functions: int = 0, files: bool = False, only: str = "") -> None:
    kinds = {
        "cluster": measure_cluster,
        "embedded": measure_embedded,
        "zeo": measure_zeo,
        "file": measure_filestorage,
    }
    print(f"{'':20} {'calls':>6} {'budget':>7} {'our files':>10}")
    for name, calls in (each for kind, of in kinds.items() if only in kind for each in of(count).items()):
        print(f"{name:20} {calls.total:6} {BUDGETS.get(name, ''):>7} {len(calls.files()):10}")
        for file, ours in calls.files().items() if files else ():
            most_called = ", ".join(f"{each} {times:.1f}" for each, times in Counter(ours).most_common())
            print(f"{sum(ours.values()):12.1f}  {file}: {most_called}")
        for function, times in Counter(calls.by_function).most_common(functions):
            print(f"{times:12.2f}  {function}")


if __name__ == "__main__":
    run(main)
