"""`raftstorage bench`: compares a three-node cluster with other ZODB storages, on this machine, in one run.

The others are ZEO over FileStorage and, where it is installed, RelStorage on PostgreSQL with a synchronous
standby. The systems alternate within every round, so that other load on the machine affects all of them. Each
round also measures a synced append to the disk, which is a lower bound on commit latency. Compare the ratios, not
the absolute rates.
"""

from __future__ import annotations

import contextlib
import os
import platform
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from raftstorage.ops.bench.postgresql import PostgresqlUnavailable, postgresql_server
from raftstorage.ops.bench.workload import MAX_CLIENTS, Job, Target, measure, populate
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.drills.checker import percentile
from raftstorage.ops.local import LocalCluster
from raftstorage.ops.output.errors import CommandError, require_node
from raftstorage.ops.output.progress import track_items
from raftstorage.proto import SOFTWARE_VERSION
from raftstorage.proto.util.files import open_durably, sync
from raftstorage.proto.util.presence import exists
from raftstorage.proto.util.text import format_count
from rich.console import Console
from rich.table import Table

_SYNC_COUNT = 200
_SYNC_BYTES = 4096
_BEGIN_MARKER = "<!-- raftstorage bench: begin -->"
_END_MARKER = "<!-- raftstorage bench: end -->"
#: Shows whether the machine was idle. A published table omits it.
_LOAD_CONDITION = "load average before"
CLIENTS = (1, 4, 8)
#: The benchmark jobs by name. Each job runs once for every client count.
JOBS = (
    ("commit 1 object", Job("commit", 1)),
    ("commit 100 objects", Job("commit", 100)),
    ("cold load", Job("load")),
    ("blob MB written", Job("write blobs")),
    ("blob MB read", Job("read blobs")),
)


@dataclass
class Row:
    """The results of one job: each system's rate per second in every round."""

    name: str
    clients: int
    raftstorage: list[float] = field(default_factory=list)
    zeo: list[float] = field(default_factory=list)
    relstorage: list[float] = field(default_factory=list)  # empty if RelStorage was not measured

    @property
    def ratio(self) -> float:
        """The ratio of RaftStorage to ZEO. See `ratio_to`."""
        return self.ratio_to(self.zeo)

    def ratio_to(self, rates: list[float]) -> float:
        """Return RaftStorage's median rate divided by the median of `rates`. Above 1, RaftStorage is faster."""
        return statistics.median(self.raftstorage) / statistics.median(rates)


@dataclass
class Result:
    seconds: float
    rounds: int
    rows: list[Row]
    syncs: list[float]  # the latency of each synced append, in seconds
    load: float = 0.0  # the machine's load average before the benchmark started
    postgresql: str = ""  # the version of PostgreSQL, or "" if RelStorage was not measured

    def conditions(self) -> dict[str, str]:
        """Return the conditions of the run, such as the date, core count, versions and disk latency."""
        return {
            "date": time.strftime("%Y-%m-%d", time.gmtime()),
            "cores": str(len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()),
            _LOAD_CONDITION: f"{self.load:.1f}",
            "python": platform.python_version(),
            "raftstorage": SOFTWARE_VERSION,
            "ZODB": version("ZODB"),
            "ZEO": version("ZEO"),
            **({"RelStorage": version("RelStorage"), "PostgreSQL": self.postgresql} if self.postgresql else {}),
            "rounds": f"{self.rounds} of {self.seconds:g} s",
            "fdatasync of a 4 KiB append": (
                f"p50 {percentile(self.syncs, 50) * 1000:.2f} ms, p99 {percentile(self.syncs, 99) * 1000:.2f} ms"
            ),
        }

    def as_json(self) -> dict[str, Any]:
        return {
            "facts": self.conditions(),
            "fdatasync_ms": {
                "p50": round(percentile(self.syncs, 50) * 1000, 3),
                "p99": round(percentile(self.syncs, 99) * 1000, 3),
            },
            "rows": [
                {
                    "name": row.name,
                    "clients": row.clients,
                    "raftstorage_per_second": [round(rate, 1) for rate in row.raftstorage],
                    "zeo_per_second": [round(rate, 1) for rate in row.zeo],
                    "ratio": round(row.ratio, 3),
                    "relstorage_per_second": [round(rate, 1) for rate in row.relstorage],
                    "relstorage_ratio": round(row.ratio_to(row.relstorage), 3) if row.relstorage else None,
                }
                for row in self.rows
            ],
        }


def run(
    *,
    seconds: float,
    rounds: int,
    log: Callable[[str], None],
    clients: tuple[int, ...] = CLIENTS,
    directory: Path | None = None,
) -> Result:
    """Run all jobs, with the data in a temporary directory under `directory` (default: the system's).

    Raises CommandError if a system fails.
    """
    require_node("raftstorage bench", "zeo")
    if not clients or not all(1 <= number <= MAX_CLIENTS for number in clients):
        raise CommandError(f"the number of clients must be between 1 and {MAX_CLIENTS}", 2)
    jobs = [(name, replace(job, clients=n, seconds=seconds)) for name, job in JOBS for n in clients]
    result = Result(seconds, rounds, [Row(name, job.clients) for name, job in jobs], [], os.getloadavg()[0])
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstorage-bench-", dir=directory)))
        log("starting three storage nodes and a ZEO server")
        cluster = stack.enter_context(LocalCluster(3, base / "cluster"))
        targets = [
            Target("raftstorage", cluster.addresses, base),
            Target("zeo", stack.enter_context(zeo_server(base)), base),
        ]
        try:
            server = stack.enter_context(postgresql_server(directory))
        except PostgresqlUnavailable as error:
            log(f"RelStorage is not measured: {error}")
        else:
            result.postgresql = server.version
            targets.append(Target("relstorage", server.dsn, base))
        for target in targets:
            populate(target)
        total = rounds * len(jobs) * len(targets)
        advance = stack.enter_context(track_items("measuring", "runs", total))
        for number in range(rounds):
            result.syncs += sync_latencies(base)
            # Each round starts with another system, because a system is slowed by the writes of the previous one.
            first = number % len(targets)
            for row, (_, job) in zip(result.rows, jobs, strict=True):
                for target in targets[first:] + targets[:first]:
                    getattr(row, target.kind).append(measure(target, job))
                    advance()
                rates = ", ".join(f"{target.kind} {getattr(row, target.kind)[-1]:.0f}/s" for target in targets)
                log(f"round {number + 1} of {rounds}: {row.name}, {format_count(row.clients, 'client')}: {rates}")
    return result


def sync_latencies(directory: Path, count: int = _SYNC_COUNT) -> list[float]:
    """Time `count` appends of 4 KiB, each followed by fdatasync, to a new file in `directory`. Returns seconds."""
    latencies = []
    block = os.urandom(_SYNC_BYTES)
    path = directory / "sync-probe"
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for _ in range(count):
            begun = time.perf_counter()
            os.write(descriptor, block)
            sync(descriptor)
            latencies.append(time.perf_counter() - begun)
    finally:
        os.close(descriptor)
        path.unlink()
    return latencies


def _headings(result: Result) -> list[str]:
    relstorage = ["RelStorage, 2 PostgreSQL servers", "ratio"] if result.postgresql else []
    return ["per second", "clients", "RaftStorage, 3 nodes", "ZEO, FileStorage", "ratio", *relstorage]


def _cells(row: Row) -> list[str]:
    cells = [row.name, str(row.clients), f"{statistics.median(row.raftstorage):,.0f}"]
    for rates in filter(None, (row.zeo, row.relstorage)):
        cells += f"{statistics.median(rates):,.0f}", f"{row.ratio_to(rates):.2f}"
    return cells


def print_result(result: Result, console: Console) -> None:
    """Print the results table and the conditions of the run."""
    table = Table(title="Storages on this machine (medians)")
    for number, heading in enumerate(_headings(result)):
        table.add_column(heading, justify="right" if number else "left")
    for row in result.rows:
        table.add_row(*_cells(row))
    console.print(table)
    for name, value in result.conditions().items():
        console.print(f"{name}: {value}", highlight=False)


def as_markdown(result: Result) -> str:
    """Format the results and conditions as Markdown, between the markers that `write_markdown` searches for."""
    headings = _headings(result)
    lines = [_BEGIN_MARKER, "", "| " + " | ".join(headings) + " |", "|---" + "|--:" * (len(headings) - 1) + "|"]
    lines += ["| " + " | ".join(_cells(row)) + " |" for row in result.rows]
    conditions = [f"{name}: {value}" for name, value in result.conditions().items() if name != _LOAD_CONDITION]
    lines += ["", "; ".join(conditions) + ".", "", _END_MARKER]
    return "\n".join(lines)


def write_markdown(result: Result, path: Path) -> None:
    """Write the results to the Markdown file at `path`. Replaces an earlier results table, or else appends."""
    text = path.read_text(encoding="utf-8") if exists(path) else "# Performance\n\n"
    before, begin, rest = text.partition(_BEGIN_MARKER)
    _, end, after = rest.partition(_END_MARKER)
    if not begin or not end:
        before, after = text.rstrip("\n") + "\n\n", "\n"
    text = before + as_markdown(result) + after
    with open_durably(path) as file:
        file.write(text.encode())
