"""Command line of the fast recovery campaign: `python -m tests.campaigns.fast_recovery systemd|chart`.

Both commands use TLS and an encrypted backup in SeaweedFS. They keep their logs in a temporary directory if they
fail.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import typer

from tests.campaigns.fast_recovery import chart, systemd
from tests.campaigns.systemd.local import LocalMachines
from tests.campaigns.systemd.machines import require
from tests.support.network import Namespaces, namespaces_skip_reason
from tests.unit.ops.backups.real_stores import seaweedfs

MAX_SHARE_OF_RESTORE = 0.2
TIMEOUT_SECONDS_PER_OBJECT = 0.005

app = typer.Typer(pretty_exceptions_enable=False)


@contextmanager
def prepare_directory() -> Iterator[Path]:
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    directory = Path(tempfile.mkdtemp(prefix="fast-recovery-"))
    (directory / "bucket").mkdir()
    print(f"working in {directory}", flush=True)
    yield directory
    shutil.rmtree(directory)


@app.command("systemd")
def run_systemd(objects: int = 200_000) -> None:
    """Compare the recovery's time with a restore's. The nodes are real, but ssh and systemd are mocks."""
    with (
        prepare_directory() as directory,
        seaweedfs(directory / "bucket") as (_, variables),
        LocalMachines(directory, systemd.MACHINES) as machines,
    ):
        machines.store_variables, machines.timing_options = variables, ""
        machines.timeout_seconds += objects * TIMEOUT_SECONDS_PER_OBJECT
        times = systemd.recover(machines, objects)
    share = times.first_commit / times.restore
    print(f"restore: {times.restore:.1f} s")
    print(f"recovery until the first commit: {times.first_commit:.1f} s, {share:.2f} of the restore")
    print(f"then until three healthy voters: {times.three_voters:.1f} s")
    require(share <= MAX_SHARE_OF_RESTORE, f"the recovery took more than {MAX_SHARE_OF_RESTORE} of the restore")


@app.command("chart")
def run_chart() -> None:
    """Run the rendered chart's pods in network namespaces, with a mock of Kubernetes. Requires root."""
    if reason := namespaces_skip_reason():
        raise SystemExit(f"cannot run the campaign: {reason}")
    with (
        prepare_directory() as directory,
        Namespaces(chart.MAX_PODS) as network,
        seaweedfs(directory / "bucket", network.test_host) as (_, variables),
    ):
        chart.recover(directory, network, variables)
    print("all steps have passed")


if __name__ == "__main__":
    app()
