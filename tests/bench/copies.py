"""Imports and restores of an old site, in paired rounds against another release.

    python -m tests.bench.copies DIRECTORY OLD_PYTHON [--objects 15000] [--rounds 3] [--job NAME]... [--check]

The jobs are `import` (with its comparison), `import-only`, `restore-dir`, `repozo` (its equivalent for ZEO),
`restore-cluster`, `try` (a test restore), `export` and `writer`. The last is an import beside a client that
commits to another database, with 10 ms between two commits. DIRECTORY keeps the generated source and its backups
for the next run. Requires Linux.

The site has Plone's scattered edits. With `--edit-interval 4`, they are in transactions that need fragments, and
with 0 there are none. If OLD_PYTHON is empty, only this release runs.

A row has each release's median, and the median and range of old / new in the paired rounds, so more is better.
The "loop" is the leader's main thread. Its reads are all its read calls, so the page cache hides none. The
command's CPU time includes the node of `restore-dir`, but its peak memory does not.

`--rate 25` puts each node on a volume that writes 25 MB/s, which needs root: see `throttled_volume.py`.
`--check` fails unless all copies of the first round have the same digest. An export must always equal the source.
"""

from __future__ import annotations

import filecmp
import json
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from typing import Annotated, Any

import psutil
import typer
from raftstorage.client import ClientStorage
from raftstorage.ops.commands.import_export import EXIT_INCOMPLETE

from tests.bench.harness import heading, measure_alternately, row, run
from tests.bench.jobs import PROGRAMS, REPOZO_BACKUP, REPOZO_RESTORE, ReleaseCluster, small_commits
from tests.bench.old_site_source import prepare_site
from tests.support.throttled_volume import Volume, find_skip_reason, restart_with_own_mounts

JOBS = ("import", "import-only", "restore-dir", "repozo", "restore-cluster", "try", "export", "writer")
JOBS_WITH_BACKUP = {"restore-dir", "restore-cluster", "try"}
OBJECTS_PER_BLOB = 200
WRITER_PAUSE_SECONDS = 0.01
SAMPLE_SECONDS = 0.05

Figures = dict[str, float]


class LoopMeter:
    """Measures the CPU time and the read calls of a node's main thread."""

    def __init__(self, pid: int = 0) -> None:
        self._pid = pid
        self._first = self._last = self._read() if pid else (0, 0)

    def _read(self) -> tuple[int, int]:
        task = Path(f"/proc/{self._pid}/task/{self._pid}")
        reads = (task / "io").read_text().partition("syscr:")[2]
        return int((task / "schedstat").read_text().split()[0]), int(reads.split()[0])

    def sample(self) -> None:
        with suppress(OSError):  # the node has exited
            self._last = self._read()

    def sample_private_node(self, command_pid: int) -> None:
        """Sample the node that a command has started, from when it listens on its socket."""
        if self._pid:
            self.sample()
            return
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(command_pid).children():
                if any(each.laddr for each in child.net_connections("unix")):
                    self._pid = child.pid
                    self._first = self._last = self._read()

    def report(self, revisions: int) -> Figures:
        return {
            "Loop per revision, us": (self._last[0] - self._first[0]) / 1000 / revisions,
            "Loop's reads per 1,000 revisions": (self._last[1] - self._first[1]) * 1000 / revisions,
        }


def read_children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def wait_for_peak_megabytes(process: subprocess.Popen[bytes], sample: Callable[[int], object]) -> float:
    """Wait for a process, and return its peak memory. `ru_maxrss` would include its parent's and children's."""
    kilobytes = 0
    while process.returncode is None:
        _, _, peak = Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")  # a zombie has none
        kilobytes = int(peak.split()[0]) if peak else kilobytes
        sample(process.pid)
        with suppress(subprocess.TimeoutExpired):
            process.wait(SAMPLE_SECONDS)
    return kilobytes * 1024 / 1e6


def run_tool(
    python: str, *words: str | Path, sample: Callable[[int], object] = lambda pid: None
) -> tuple[Any, Figures]:
    """Run a `raftstorage` command, and return the JSON that it prints and its cost. `sample` runs meanwhile."""
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        begun, cpu_before = time.monotonic(), read_children_seconds()
        command = [python, "-m", "raftstorage.ops.cli", *words, "--json"]
        with subprocess.Popen(command, stdout=output, stderr=errors) as process:
            megabytes = wait_for_peak_megabytes(process, sample)
        figures = {
            "Elapsed, s": time.monotonic() - begun,
            "Command's CPU, s": read_children_seconds() - cpu_before,
            "Command's memory, MB": megabytes,
        }
        output.seek(0)
        errors.seek(0)
        if process.returncode not in (0, EXIT_INCOMPLETE):  # the site has lost a few blobs
            raise RuntimeError(f"{words[0]} exited with {process.returncode}: {errors.read()[-2000:].decode()}")
        return json.load(output), figures


class Comparison:
    """The jobs. Each takes the interpreter of a release, and works in a new directory."""

    def __init__(
        self, base: Path, objects: int, edit_interval: int, nodes: int, rate: float, *, checks_digests: bool
    ) -> None:
        self._base, self._nodes, self._rate = base, nodes, rate
        self._source = base / f"source-{objects}-{edit_interval}"
        self._backup = self._source / "backup"
        self.totals = prepare_site(self._source, objects, objects // OBJECTS_PER_BLOB, edit_interval)
        self._checks_digests = checks_digests
        self._checked: set[tuple[str, str]] = set()
        self.digests: set[str] = set()

    def prepare_backup(self, python: str) -> None:
        if not self._backup.exists():
            with self._create_directory() as work, ReleaseCluster(work / "cluster", python, 1) as cluster:
                self._import(python, cluster, "--no-verify")
                run_tool(python, "backup", work / "backup", "--cluster", cluster.addresses)
                (work / "backup").rename(self._backup)

    def prepare_repozo(self) -> None:
        if not (self._source / "repozo").exists():
            with self._create_directory() as work:
                (work / "repozo").mkdir()
                command = ["sh", "-c", REPOZO_BACKUP, PROGRAMS / "repozo", self._source, work / "repozo"]
                subprocess.run(command, check=True)
                (work / "repozo").rename(self._source / "repozo")

    def measure(self, job: str, python: str) -> Figures:
        method: Callable[[str, Path], Figures] = getattr(self, f"_run_{job.replace('-', '_')}")
        with self._create_directory() as work:
            return method(python, work)

    def _run_import(self, python: str, work: Path) -> Figures:
        with self._start_nodes(python, work) as cluster:
            figures = self._import(python, cluster)
            self._check_digest("import", python, cluster.addresses)
        return figures

    def _run_import_only(self, python: str, work: Path) -> Figures:
        with self._start_nodes(python, work) as cluster:
            return self._import(python, cluster, "--no-verify")

    def _run_restore_dir(self, python: str, work: Path) -> Figures:
        meter = LoopMeter()
        words = "restore", self._backup, "--dir", work / "restored"
        _, figures = run_tool(python, *words, sample=meter.sample_private_node)
        self._check_digest("restore-dir", python, f"embedded:{work}/restored")
        return figures | meter.report(self.totals.records)

    def _run_repozo(self, _python: str, work: Path) -> Figures:
        begun = time.monotonic()
        subprocess.run(
            ["sh", "-c", REPOZO_RESTORE, PROGRAMS / "repozo", self._source / "repozo", work], check=True
        )
        return {"Elapsed, s": time.monotonic() - begun}

    def _run_restore_cluster(self, python: str, work: Path) -> Figures:
        with self._start_nodes(python, work) as cluster:
            figures = self._measure_with_leader(
                python, cluster, "restore", self._backup, "--cluster", cluster.addresses
            )
            self._check_digest("restore-cluster", python, cluster.addresses)
        return figures

    def _run_try(self, python: str, work: Path) -> Figures:
        result, figures = run_tool(python, "backup", "try", self._backup)
        if result["objects"] != self.totals.objects:
            raise RuntimeError(f"the test restore does not have {self.totals.objects} objects: {result}")
        return figures

    def _run_export(self, python: str, work: Path) -> Figures:
        with self._start_nodes(python, work) as cluster:
            self._import(python, cluster, "--no-verify")
            files = work / "Data.fs", "--blob-dir", work / "blobs"
            figures = self._measure_with_leader(python, cluster, "export", *files, "--cluster", cluster.addresses)
        if not filecmp.cmp(work / "Data.fs", self._source / "Data.fs", shallow=False):
            raise RuntimeError(f"the export of {python} differs from the source")
        return figures

    def _run_writer(self, python: str, work: Path) -> Figures:
        with self._start_nodes(python, work) as cluster:
            run_tool(python, "database", "create", "other", "--cluster", cluster.addresses)
            open_storage = partial(ClientStorage, cluster.addresses, storage="other")
            with small_commits(open_storage, WRITER_PAUSE_SECONDS) as seconds:
                figures = self._import(python, cluster)
        return figures | {
            "Median commit, ms": 1000 * median(seconds),
            "99th percentile, ms": 1000 * quantiles(seconds, n=100, method="inclusive")[-1],
            "Longest commit, ms": 1000 * max(seconds),
        }

    def _import(self, python: str, cluster: ReleaseCluster, *options: str) -> Figures:
        for left in self._source.glob("Data.fs.*"):  # what an earlier import has recorded
            left.unlink()
        files = self._source / "Data.fs", "--blob-dir", self._source / "blobs"
        return self._measure_with_leader(
            python, cluster, "import", *files, "--cluster", cluster.addresses, *options
        )

    def _measure_with_leader(self, python: str, cluster: ReleaseCluster, *words: str | Path) -> Figures:
        meter = LoopMeter(cluster.pid(cluster.leader(30)))
        _, figures = run_tool(python, *words)
        meter.sample()
        return figures | meter.report(self.totals.records)

    def _check_digest(self, job: str, python: str, location: str) -> None:
        if self._checks_digests and (job, python) not in self._checked:
            self._checked.add((job, python))
            result, _ = run_tool(python, "verify", location)
            self.digests.update(node["digest"] for node in result["nodes"])
            if len(self.digests) != 1 or not all(self.digests):
                raise RuntimeError(f"the digests differ after the {job} of {python}: {self.digests}")

    @contextmanager
    def _create_directory(self) -> Iterator[Path]:
        work = Path(tempfile.mkdtemp(prefix="work-", dir=self._base))
        try:
            yield work
        finally:
            shutil.rmtree(work)

    @contextmanager
    def _start_nodes(self, python: str, work: Path) -> Iterator[ReleaseCluster]:
        with ExitStack() as stack:
            cluster = ReleaseCluster(work, python, self._nodes)
            volumes = [Volume(stack, work / f"volume-{i}") for i in range(self._nodes)] if self._rate else []
            for i, volume in enumerate(volumes):
                (volume.path / "node").mkdir()
                cluster.node_directory(i).symlink_to(volume.path / "node")
            stack.enter_context(cluster).wait_for_followers()
            for volume in volumes:
                volume.sync()
                volume.limit(self._rate)
                stack.callback(volume.limit, 0)
            yield cluster


def print_rows(job: str, new: list[Figures], old: list[Figures] | None) -> None:
    for name in new[0]:
        if old is None:
            row(job, name, "", f"{median(each[name] for each in new):.1f}", "")
            continue
        ratios = [before[name] / after[name] for before, after in zip(old, new, strict=True)]
        medians = (f"{median(each[name] for each in rounds):.1f}" for rounds in (old, new))
        row(job, name, *medians, f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def main(
    directory: Path,
    old_python: Annotated[str, typer.Argument(help="The interpreter of the other release.")],
    objects: Annotated[int, typer.Option(help="The size of the site.")] = 15_000,
    edit_interval: Annotated[int, typer.Option(help="The documents whose edits share a transaction.")] = 1,
    rounds: Annotated[int, typer.Option(help="With 0, only the source and its backup are prepared.")] = 3,
    job: Annotated[list[str] | None, typer.Option(help="A job to run. Default: all.")] = None,
    nodes: Annotated[int, typer.Option(help="The size of the cluster.")] = 1,
    rate: Annotated[float, typer.Option(help="The MB/s of each node's volume, or 0 for no limit.")] = 0,
    check: Annotated[bool, typer.Option(help="Compare the digests of the copies.")] = False,
) -> None:
    if unknown := set(job or ()) - set(JOBS):
        raise typer.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(JOBS)}")
    if rate:
        if reason := find_skip_reason():
            raise typer.BadParameter(f"cannot use --rate: {reason}")
        restart_with_own_mounts()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # stop the nodes, and remove the volumes
    comparison = Comparison(directory.resolve(), objects, edit_interval, nodes, rate, checks_digests=check)
    if JOBS_WITH_BACKUP.intersection(job or JOBS):
        comparison.prepare_backup(old_python or sys.executable)
    if "repozo" in (job or JOBS):
        comparison.prepare_repozo()
    print(f"Revisions: {comparison.totals.records:,}\n")
    if not rounds:
        return
    heading("Job", "Figure", "Old", "New", "Old / new")
    for name in job or JOBS:
        sides = {"old": old_python} if old_python and name != "repozo" else {}
        sides["new"] = sys.executable
        found = measure_alternately(sides, partial(comparison.measure, name), rounds)
        print_rows(name, found["new"], found.get("old"))
    if check:
        print("Digest of all copies:", *comparison.digests)


if __name__ == "__main__":
    run(main)
