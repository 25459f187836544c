"""The cost of `raftstorage erase` on an old site, beside a small writer.

    python -m tests.bench.old_site DIRECTORY --objects N --blobs N --nodes 1 --step import --step pack
    python -m tests.bench.erasure DIRECTORY/work-N-N-blobs/cluster

Each run erases a fresh copy of that cluster. With `--pages`, a client also loads 50 random objects one at a time,
ten times a second. Memory is the node's own, without its check of the files. Requires Linux.
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median
from typing import Annotated

import psutil
import typer
from raftstorage.client import ClientStorage, POSKeyError

from tests.bench.cold_pages import PAGE_GAP_SECONDS, PAGE_LOADS, WORK_SECONDS
from tests.bench.harness import heading, row, run
from tests.bench.jobs import ReleaseCluster, small_commits
from tests.bench.old_site import measure_disk
from tests.support.worker import Worker

#: How long the clients run alone, for their usual times.
BASELINE_SECONDS = 5
SAMPLE_SECONDS = 0.1


def load_page(storage: ClientStorage, objects: int, rng: random.Random) -> None:
    storage.sync()
    for _ in range(PAGE_LOADS):
        with suppress(POSKeyError):  # the pack has collected a fifth of the objects
            storage.load(rng.randrange(objects).to_bytes(8))
        time.sleep(WORK_SECONDS)


def read_usage(node: psutil.Process) -> tuple[float, int]:
    """Return the CPU time of a node and its finished children, and the bytes that it has written."""
    return sum(node.cpu_times()[:4]), node.io_counters().write_bytes


def main(
    cluster_directory: Path,
    pages: Annotated[bool, typer.Option("--pages", help="Also load pages.")] = False,
) -> None:
    with ExitStack() as stack:
        copy = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=cluster_directory.parent)), "cluster")
        subprocess.run(["cp", "-a", cluster_directory, copy], check=True)
        subprocess.run(["sync", "--file-system", copy], check=True)
        cluster = stack.enter_context(ReleaseCluster(copy, sys.executable, 1))
        node, objects = psutil.Process(cluster.pid(0)), cluster.status(0, 30).objects
        commits = stack.enter_context(small_commits(lambda: ClientStorage(cluster.addresses)))
        page_seconds: list[float] = []
        if pages:
            options = {"read_ahead": 0, "cache_size": 1 << 20, "warm_start": False}
            storage, rng = (
                stack.enter_context(closing(ClientStorage(cluster.addresses, **options))),
                random.Random(1),
            )
            worker = Worker(lambda _number: load_page(storage, objects, rng), PAGE_GAP_SECONDS)
            page_seconds = stack.enter_context(worker).seconds
        time.sleep(BASELINE_SECONDS)
        commit_count, page_count = len(commits), len(page_seconds)
        size, memory, (cpu, written) = measure_disk(copy), [node.memory_info().rss], read_usage(node)
        begun = time.monotonic()
        with subprocess.Popen([sys.executable, "-m", "raftstorage", "erase", cluster.addresses]) as command:
            while command.poll() is None:
                memory.append(node.memory_info().rss)
                time.sleep(SAMPLE_SECONDS)
        if command.returncode:
            raise typer.Exit(1)
        cpu_after, written_after = read_usage(node)
        heading("Figure", "Before", "Erasure")
        row("Objects", f"{objects:,}", "")
        row("Directory, MB", size / 1e6, measure_disk(copy) / 1e6)
        row("Elapsed, s", "", time.monotonic() - begun)
        row("Node's CPU, s", "", cpu_after - cpu)
        row("Written, MB", "", (written_after - written) / 1e6)
        row("Node's peak memory, MB", memory[0] / 1e6, max(memory) / 1e6)
        row("Longest commit, ms", 1000 * max(commits[:commit_count]), 1000 * max(commits[commit_count:]))
        if pages:
            before, during = page_seconds[:page_count], page_seconds[page_count:]
            row("Median page, ms", 1000 * median(before), 1000 * median(during))
            row("Longest page, ms", 1000 * max(before), 1000 * max(during))


if __name__ == "__main__":
    run(main)
