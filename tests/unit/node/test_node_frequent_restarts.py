"""The same work leaves the same disk use and status, with and without daily restarts. Sizes are scaled down."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.node.datadir import startup
from raftstorage.node.datadir.disk_space import DiskUsage
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.node import Node
from raftstorage.node.replica import db_compaction
from raftstorage.node.replica.log_compaction import LogCompactor
from raftstorage.node.upkeep import job_monitor, job_timers
from raftstorage.ops.admin.status_json import as_json
from ZODB.blob import Blob

from tests.support.in_process import start_nodes
from tests.unit.node.helpers import status

pytestmark = pytest.mark.integration

DAYS, SEGMENT_BYTES, CLEANUP_THRESHOLD = 12, 1 << 20, 3


def edit(addresses: str, blob_dir: Path, day: int) -> None:
    """Fill one log segment with an image and a text that compresses well."""
    with closing(ZODB.DB(ClientStorage(addresses, blob_dir=str(blob_dir)))) as db:
        for name, value in (
            ("image", Blob(random.Random(day).randbytes(150_000))),
            *((f"text {number}", PersistentMapping(text=bytes(SEGMENT_BYTES // 4))) for number in range(4)),
        ):
            with db.transaction() as connection:
                connection.root()[name, day] = value


async def finish_background_work(node: Node) -> None:
    """Do what the node's timers would do overnight."""
    await LogCompactor(node.driver, node.driver._wal, keep_bytes=0, keep_seconds=0).compact()
    if node.driver.databases.reclaimer.has_reclaimable_space:
        await db_compaction.reclaim(node.driver)


def run_site(directory: Path, *, restarts: bool) -> tuple[int, list[Any]]:
    """Return the final size of the database's files, and each day's status."""
    reports = []
    clock = mock.Mock(return_value=0)  # for the timer of a verification job that never runs
    with (
        mock.patch.object(job_timers, "time", SimpleNamespace(monotonic=clock)),
        mock.patch.object(job_monitor, "JobTimers", lambda path, jobs, _: job_timers.JobTimers(path, jobs, clock)),
        start_nodes(directory, separate_job=["verify=8d"]) as nodes,
    ):
        for day in range(DAYS):
            clock.return_value += 86_400
            edit(nodes.addresses, directory / "blobs", day)
            nodes.run(finish_background_work(nodes.nodes[1]))
            if restarts:
                nodes.stop(1)
                nodes.start(1)
                nodes.wait_for_leader()
            report = as_json([NodeStatus(nodes.addresses, nodes.run(status(nodes.nodes[1])))])
            (node,) = report["nodes"]
            reports.append((report["health"], report["notices"], node["problems"], node["objects"]))
    files = [each for each in (directory / "node-1").rglob("*") if not each.name.startswith("LOG")]
    return sum({each.stat().st_ino: each.stat().st_size for each in files}.values()), reports


def test_daily_restarts_change_neither_disk_use_nor_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "disk_usage", lambda _: DiskUsage(1 << 40, 128 * SEGMENT_BYTES))  # sizes segments
    monkeypatch.setattr(LinkedFiles, "cleanup_threshold", CLEANUP_THRESHOLD)
    monkeypatch.setattr(db_compaction, "CHECK_INTERVAL_SECONDS", 3600)
    steady_bytes, steady_reports = run_site(tmp_path / "steady", restarts=False)
    restarted_bytes, restarted_reports = run_site(tmp_path / "restarted", restarts=True)
    assert abs(restarted_bytes - steady_bytes) < CLEANUP_THRESHOLD * SEGMENT_BYTES
    assert restarted_reports == steady_reports
    assert [health for health, *_ in steady_reports] == ["healthy"] * 8 + ["degraded"] * 4
