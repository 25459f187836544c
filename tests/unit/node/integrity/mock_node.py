"""The real parts of `node/integrity` on a model disk. The driver, the log, the peers and the checks are mocks."""

import asyncio
import random
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from raftstorage.node.integrity.checks import Damage
from raftstorage.node.integrity.inspector import Inspector
from raftstorage.node.integrity.marker import CorruptionMarker
from raftstorage.node.raft.membership import Membership

from tests.support.inline_worker import InlineWorker
from tests.unit.node.snapshots.sources import NODE, new_disk

TABLE_ERROR = "Corruption: block checksum mismatch in 000001.sst"
INTACT, TABLES, DATA = Damage(), Damage(tables=TABLE_ERROR), Damage(data="a blob")
LOG, METADATA = Damage(log="a segment", segment=1), Damage(metadata="node.json")
TEMPORARY = NODE / "snapshots/temporary"


class MockNode:
    """Node 1 of three voters, which has applied entry 5. `checker` gives the result of each check."""

    def __init__(self):
        self.disk, worker = new_disk(random.Random(0)), InlineWorker()
        self.driver = driver = MagicMock(
            node_id=1, applied_index=5, on_installed=[], on_tick=[], flush=AsyncMock()
        )
        driver.membership = Membership.initial({1: "a:1", 2: "b:1", 3: "c:1"})
        driver.pending_io.bytes_written = driver.databases.unflushed_bytes.return_value = 0
        self.shared, self.wal = driver.databases.shared, MagicMock()
        self.space = SimpleNamespace(gauge=SimpleNamespace(reserve=100, space=SimpleNamespace(free=1000)))
        self.snapshots = SimpleNamespace(
            worker=worker, files=self.disk, temporary_path=lambda: nullcontext(TEMPORARY)
        )
        self.installer = AsyncMock(
            directory=NODE, lock=asyncio.Lock(), is_stopped=False, is_snapshot_needed=False, fetcher=self.snapshots
        )
        self.statuses, self.intact_peers = {}, set()
        self.transfers = SimpleNamespace(
            connected_statuses=lambda: self.statuses, list_intact_peers=lambda: frozenset(self.intact_peers)
        )
        self.checker = AsyncMock(return_value=INTACT)
        self.marker = CorruptionMarker(driver, NODE, self.disk, worker, lambda: 0.0)
        self.inspector = Inspector(
            driver, self.wal, self.space, self.snapshots, self.installer, self.marker, self.checker, None
        )

    def confirm(self, damage):
        if damage.finding:
            self.marker.report(damage.finding)
            self.marker.confirm(damage, self.marker.version)

    def tick(self):
        for listener in self.driver.on_tick:
            listener(0.0)

    @property
    def are_compactions_paused(self):
        self.tick()
        return self.shared.store.pause_compactions.call_args.args[0]
