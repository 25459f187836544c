"""Measures bulk jobs on three nodes with throttled volumes: `python -m tests.campaigns.throttled JOB...`.

The jobs run one after the other in one cluster, beside a small writer and a reader. The campaign fails if a job
causes an election, misses its deadline, or makes a small call fail. It prints the pauses, which mean something
only on an idle machine. The grid's slow volumes compare releases, with smaller jobs.

It requires root, and skips with a reason if the kernel cannot throttle.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from typing import Annotated

import typer
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage

from tests.campaigns.grid import bystanders
from tests.campaigns.grid.calls import Call
from tests.campaigns.throttled.cluster import ThrottledCluster
from tests.campaigns.throttled.jobs import JOBS
from tests.support.polling import wait_for
from tests.support.throttled_volume import find_skip_reason, restart_with_own_mounts

#: Flushes and compactions follow a job, so its measurement continues for this long.
SETTLE_SECONDS = 4


def read_calls(cluster: ThrottledCluster, begin: float, end: float) -> list[Call]:
    """Return the small calls that overlap a period, once the writer and the reader are both past its end."""

    def read() -> list[Call]:
        calls = [Call(*json.loads(line)) for line in (cluster.home / "calls").read_text().split("\n")[1:-1]]
        return calls if len({each.kind for each in calls if each.begun > end}) == 2 else []

    return [
        each
        for each in wait_for(read, "small calls", 120)
        if each.begun + each.seconds >= begin and each.begun <= end
    ]


def raise_timeout(*_: object) -> None:
    raise RuntimeError("the deadline has passed")


def measure_job(
    cluster: ThrottledCluster, db: ZODB.DB, name: str, megabytes: int, rate: float, deadline: int
) -> bool:
    """Run one job, print its figures, and return whether it has passed."""
    for volume in cluster.volumes:
        volume.limit(0)
    job = JOBS[name](cluster, db, megabytes)
    for volume in cluster.volumes:
        volume.sync()
        volume.limit(rate)
    written = [each.count_written_bytes() for each in cluster.volumes]
    offsets = list(map(len, cluster.read_logs()))
    begin, errors = time.monotonic(), []
    signal.alarm(deadline)
    try:
        job()
    except Exception as error:
        errors.append(repr(error))
    signal.alarm(0)
    seconds = time.monotonic() - begin
    calls = read_calls(cluster, begin, time.monotonic() + SETTLE_SECONDS)
    errors += [each.error for each in calls if each.error]
    logs = "".join(log[offset:] for log, offset in zip(cluster.read_logs(), offsets, strict=True))
    elections = logs.count("now leader")
    longest = {kind: max(each.seconds for each in calls if each.kind == kind) for kind in ("write", "read")}
    stall_ms = max(map(int, re.findall(r"event loop stalled for (\d+)", logs)), default=0)
    written = [
        round((each.count_written_bytes() - old) / 1e6) for each, old in zip(cluster.volumes, written, strict=True)
    ]
    typer.echo(
        f"{name}, {megabytes} MB at {rate:g} MB/s: {seconds:.1f} s ({megabytes / seconds:.1f} MB/s), "
        f"{elections} elections, longest commit {longest['write']:.2f} s, longest read {longest['read']:.2f} s, "
        f"longest stall {stall_ms} ms, MB written {written}" + (f", FAILED: {errors[0]}" if errors else "")
    )
    return not (elections or errors)


def main(
    jobs: Annotated[list[str], typer.Argument(help=f"Any of: {', '.join(JOBS)}.")],
    rate: Annotated[float, typer.Option(help="Each volume's MB/s, or 0 for no limit.")] = 25,
    mb: Annotated[int, typer.Option(help="The size of each job.")] = 200,
    keep_mib: Annotated[int, typer.Option(help="The nodes' log. Use 16 for pack.")] = 256,
    deadline: Annotated[int, typer.Option(help="Seconds for each job.")] = 100,
    python: Annotated[str, typer.Option(help="The interpreter of the nodes and commands.")] = sys.executable,
) -> None:
    if unknown := set(jobs) - set(JOBS):
        raise typer.BadParameter(f"unknown jobs: {', '.join(sorted(unknown))}")
    if reason := find_skip_reason():
        typer.echo(f"skipped: {reason}")
        return
    restart_with_own_mounts()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    signal.signal(signal.SIGALRM, raise_timeout)
    with ExitStack() as stack:
        cluster = ThrottledCluster(stack, python, ["--log-keep-mib", str(keep_mib)])
        storage = ClientStorage(
            cluster.addresses, blob_dir=cluster.home / "cache", blob_cache_size=20 << 20, warm_start=False
        )
        db = stack.enter_context(closing(ZODB.DB(storage)))
        with db.transaction() as connection:
            connection.root().update(bystander=PersistentMapping(count=0), site=PersistentMapping())
        with (cluster.home / "calls").open("w") as output:
            command = [
                sys.executable,
                "-m",
                bystanders.__name__,
                cluster.addresses,
                cluster.home / "blobs",
                "read",
                "write",
            ]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output))
            stack.callback(process.kill)
        read_calls(cluster, 0, time.monotonic())
        results = [measure_job(cluster, db, name, mb, rate, deadline) for name in jobs]
    raise typer.Exit(not all(results))


if __name__ == "__main__":
    typer.run(main)
