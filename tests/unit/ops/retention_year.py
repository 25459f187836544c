"""Real single nodes, packs, backups and prunes, through days that pass on mock clocks.

The oracle is `Site.commits`, the real time of every commit. Retention is checked against it, never against tids.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.node.diagnostics.delays import check_delays
from raftstorage.node.node import Node
from raftstorage.node.service.writes import periods
from raftstorage.node.upkeep import supervisor
from raftstorage.node.upkeep.options import UpkeepOptions
from raftstorage.ops.admin.polling import ClusterPoller
from raftstorage.ops.backups import set_job
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cleanup import clean_up_cuts
from raftstorage.ops.backups.job import BackupJob
from raftstorage.ops.cli import app
from raftstorage.ops.sites.promote import new_takeover_id, switch_over
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto.tids import MAX_CLOCK_SKEW_SECONDS
from typer.testing import CliRunner

from tests.support import in_process
from tests.support.in_process import Nodes
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

HOUR, KEEP_DAYS, NAMES = 3600, 3, ("1", "shop")


def command(*arguments: object, text: str = "") -> str:
    done = CliRunner().invoke(app, list(map(str, arguments)), input=text)
    if done.exit_code:
        raise ValueError(" ".join(done.output.split()) or repr(done.exception))
    return done.output


class Site(ExitStack):
    """A node with two databases and a backup. `store_lag` is how far the store's clock is behind the real time."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, *, has_jobs: bool = True) -> None:
        super().__init__()
        self._clock = SimulatedTime(monkeypatch, "2080-03-01")  # gRPC compares deadlines with the real clock
        self.real, self.store_lag, self.backup = self._clock.now, 0.0, directory / "backup"
        self.commits: dict[str, list[tuple[float, bytes]]] = {name: [] for name in NAMES}
        self._directory, self._uptime, self._awake = directory, 0.0, 0.0
        self._seen: set[object] = set()
        self._recorders: dict[object, periods.PeriodRecorder] = {}
        self._files_lock = threading.Lock()
        self._secondary: Nodes | None = None
        self._has_jobs = has_jobs
        self._mock_clocks(monkeypatch)
        self.nodes = self._add_nodes("first")

    def _mock_clocks(self, monkeypatch: pytest.MonkeyPatch) -> None:
        read_uptime, find_change = periods.read_uptime, periods.PeriodRecorder.find_change
        save_state = supervisor.Supervisor._save_state
        init_recorder = periods.PeriodRecorder.__init__

        def register_recorder(recorder: Any, driver: Any, *arguments: Any) -> None:
            init_recorder(recorder, driver, *arguments)
            self._recorders[driver.engine] = recorder

        def observe_recorder(recorder: Any, uptime: float) -> Any:
            if (change := find_change(recorder, uptime)) is None:
                self._seen.add(recorder._driver.engine)
            return change

        def observe_supervisor(instance: Any, term: Any) -> None:
            save_state(instance, term)
            if instance.read_state() == term.saved:
                self._seen.add(instance._driver)

        def compare_clocks(job: BackupJob) -> None:
            self._date_files()
            self._clock.compare_clocks(job)

        def date_and_clean_up_cuts(root: Any) -> None:
            self._date_files()  # ages count from the newest cut, which has the real date until now
            clean_up_cuts(root)

        monkeypatch.setattr(periods, "MIN_STEP_SECONDS", MAX_CLOCK_SKEW_SECONDS)
        monkeypatch.setattr(periods, "CHECK_INTERVAL_SECONDS", 0)
        monkeypatch.setattr(periods, "read_uptime", lambda: read_uptime() + self._uptime)
        monkeypatch.setattr(periods.PeriodRecorder, "__init__", register_recorder)
        monkeypatch.setattr(periods.PeriodRecorder, "find_change", observe_recorder)
        monkeypatch.setattr(supervisor, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + self._awake))
        monkeypatch.setattr(supervisor.Supervisor, "_save_state", observe_supervisor)
        # Any job gives a node a trusted time. The test runs the commands itself, because they need its clocks.
        monkeypatch.setattr(supervisor.Supervisor, "_ensure_running", lambda *_: None)
        if self._has_jobs:
            monkeypatch.setattr(
                in_process, "Node", partial(Node, upkeep=UpkeepOptions({"pack-days": str(KEEP_DAYS)}))
            )
        monkeypatch.setattr(BackupJob, "_compare_clocks", compare_clocks)
        monkeypatch.setattr(set_job, "clean_up_cuts", date_and_clean_up_cuts)

    def _add_nodes(self, name: str) -> Nodes:
        nodes = self.enter_context(closing(Nodes(self._directory / name, count=1)))
        nodes.wait_for_features()
        Catalog(nodes.addresses).create("shop")
        return nodes

    def _date_files(self) -> None:
        with self._files_lock:  # the databases are backed up concurrently
            self._clock.date_files(self.backup, self.real - self.store_lag)

    def advance(self, seconds: float, state: str = "running") -> None:
        """Pass time on a machine that is running, suspended, paused or off. A "jump" moves only its clock."""

        def move() -> None:
            self._clock.advance(seconds)
            self.real += seconds * (state != "jump")
            self._uptime += seconds * (state in ("running", "suspended"))
            self._awake += seconds * (state == "running")
            self._seen.clear()

        self._wait_until_seen()  # a new or promoted database must have seen the clock before it moves
        if state == "off":
            self.nodes.stop(1)
        self.nodes.call(move)
        if state == "off":
            self.nodes.start(1)
        self._wait_until_seen()

    def _wait_until_seen(self) -> None:
        """Run the nodes' periodic checks, without waiting for their timers, until they have nothing to record."""
        nodes = [each.nodes[1] for each in (self.nodes, self._secondary) if each]
        drivers = [node.driver for node in nodes if self._has_jobs]

        async def tick() -> None:
            while True:
                engines = list(nodes[0].driver.databases.engines.values())
                for engine in engines:
                    self._recorders[engine].tick()
                for node in nodes:
                    await node._supervisor._tick()
                if {*engines, *drivers} <= self._seen:
                    return
                await asyncio.sleep(0.001)  # a proposal is being committed

        self.nodes.run(tick())

    def commit(self) -> None:
        for name, commits in self.commits.items():
            with open_database(f"{self.nodes.addresses}/{name}") as db:
                db.run(lambda connection: connection.root().update(time=self.real))
                commits.append((self.real, db.storage.lastTransaction()))

    def run_upkeep(self) -> None:
        command("backup", "make", self.backup, "--cluster", self.nodes.addresses, "--all")
        self._date_files()
        command("pack", "--cluster", self.nodes.addresses, "--days", KEEP_DAYS, "--scheduled")
        command("backup", "prune", self.backup, "--keep", f"{KEEP_DAYS}d")
        self._date_files()

    def recreate(self) -> None:
        Catalog(self.nodes.addresses).drop("shop", force=True)
        Catalog(self.nodes.addresses).create("shop")
        self.commits["shop"].clear()

    def replicate(self, *, switches: bool) -> None:
        old, new = self.nodes, self._secondary or self._add_nodes("second")
        for name in NAMES:
            with self._connect(old, name) as source, self._connect(new, name) as target:
                replicator = Replicator(source, target, f"{old.addresses}/{name}")
                replicator.begin()
                replicator.catch_up(refresh=True)
                if switches:
                    switch_over(source, target, f"{old.addresses}/{name}", new_takeover_id())
        self.nodes, self._secondary = (new, old) if switches else (old, new)

    def _connect(self, nodes: Nodes, name: str) -> closing[Cluster]:
        cluster = Cluster(f"{nodes.addresses}/{name}", name="test")
        cluster.open(timeout=30)
        return closing(cluster)

    def measure_excess_days(self) -> float:
        """Return for how long the oldest retained revision has been due. Fails if one was deleted early."""
        databases, backups, excess = (
            self.nodes.nodes[1].driver.databases,
            BackupSet(open_store(str(self.backup))),
            0.0,
        )
        saved = {each.name: backups.archive(each.id).manifest for each in backups.latest_cut().databases}
        for number, engine in databases.engines.items():
            name = databases.catalog.rows[number].name
            for cutoff in (engine.packed_tid, max(low for low, _ in saved[name].ranges())):
                for number, (real, tid) in enumerate(self.commits[name][1:], 1):
                    days = (self.real - real) / DAY - KEEP_DAYS  # since the previous revision became due
                    assert tid > cutoff or days > -0.01, f"revision {number} of {name} was deleted early"
                    excess = max(excess, days * (tid > cutoff))
        return excess

    def read_findings(self) -> list[str]:
        with ClusterPoller(self.nodes.addresses) as poller:
            return list(map(str, check_delays(poller.poll(30))))
