"""`raftstorage backup --follow` resumes after it is killed, and after the cluster was down."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftstorage.client import open as open_database

from tests.support.command_helpers import read_until
from tests.support.commands import COMMAND, ForkedProcess, run_command

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


@contextmanager
def following(location: Path, addresses: str, wait_timeout: str = "60s") -> Iterator[ForkedProcess]:
    """Run a continuous backup, and yield once it has saved a new transaction. Kill it on exit."""
    args = [
        "backup",
        str(location),
        "--cluster",
        addresses,
        "--follow",
        "--every",
        "100ms",
        "--timeout",
        wait_timeout,
    ]
    process = ForkedProcess(COMMAND, args, location.with_name("errors"))
    try:
        read_until(process.stdout, "written: complete up to")
        yield process
    finally:
        process.kill()
        process.wait()


def test_continuous_backup_survives_kills_and_a_cluster_outage(
    start_cluster: Callable[..., LocalCluster], rng: random.Random, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    cluster, location = start_cluster(nodes=1), tmp_path / "backup"
    enough = threading.Event()

    def write() -> None:
        with open_database(cluster.addresses, wait_timeout=60) as db:
            while not enough.wait(0.005):
                with db.transaction() as connection:
                    root = connection.root()
                    root["number"] = root.get("number", 0) + 1

    def backed_up() -> int:
        with open_database(f"backup:{location}") as db:
            return int(db.connect().root().get("number", 0))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        latest = -1
        for _ in range(5):
            with following(location, cluster.addresses):
                threading.Event().wait(rng.random())
            assert backed_up() > latest
            latest = backed_up()
        with following(location, cluster.addresses, wait_timeout="1s") as process:
            errors = location.with_name("errors")
            cluster.kill(0)
            wait_for(lambda: "backup failed, will retry: " in errors.read_text(), "the outage to be logged")
            cluster.start(0)
            wait_for(lambda: "backup resumed" in errors.read_text(), "the recovery to be logged")
            read_until(process.stdout, "complete up to")
    finally:
        enough.set()
        writer.join()
    assert backed_up() > latest
    assert run_command("backup", "verify", str(location), timeout=60).returncode == 0
