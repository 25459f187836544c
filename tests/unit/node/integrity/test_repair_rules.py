"""What stops a repair before the switch, and what the new database has on disk at the switch."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.integrity.repair import Repairer
from raftstorage.node.raft.types import Role
from raftstorage.node.snapshots.install import current_database, database_name, switch_database
from raftstorage.node.snapshots.receiver import FetchedSnapshot
from raftstorage.node.snapshots.types import SnapshotError

from tests.unit.node.integrity.mock_node import MockNode
from tests.unit.node.snapshots.sources import NODE


class RepairingNode(MockNode):
    """Fetches a snapshot of entry 3 in term 2. The node applies an entry during the first flush of the copy."""

    def __init__(self):
        super().__init__()
        self.space.level, self.driver.wait_applied = SpaceLevel.AMPLE, AsyncMock()
        self.driver.replace_store = lambda store: setattr(self.shared, "store", store)
        self.driver.fail.side_effect = RuntimeError("mock exit")
        self.wal.base, self.wal.term.return_value, self.wal.last_index.return_value = (3, 2), 2, 9
        self.wal.entries = lambda first, end, max_bytes: [first]
        self.old, self.new = self.shared.store, Mock(is_write_stalled=False)
        self.installer.open = Mock(return_value=self.new)
        self.installer.fetcher.record_shortage = AsyncMock()
        self.copy = Mock(applied_index=3, durable_index=3, apply=self.apply, flush=self.flush)
        self.copy.shared.store = self.new

    def apply(self, entries):
        self.copy.applied_index = entries[-1]

    def flush(self):
        self.copy.durable_index = self.copy.applied_index
        if not self.driver.pause_applying.called:
            self.driver.applied_index += 1

    async def fetch_intact(self, peer, wanted, **options):
        name = database_name(3, 2)
        path = NODE / (wanted.spare_name if self.disk.is_directory(NODE / name) else name)
        self.disk.put(path / "CURRENT", b"new")
        return FetchedSnapshot(path, 3, 2, b"")

    def repair(self):
        repairer = Repairer(self.driver, self.wal, self.space, self.installer, self, lambda store: self.copy)
        asyncio.run(repairer.repair(2, 0, self.marker.record_repair))


def test_the_new_database_has_every_applied_entry_on_disk():
    (node := RepairingNode()).repair()
    assert node.copy.durable_index == node.driver.applied_index == 6
    assert current_database(NODE, node.disk).name == database_name(3, 2)
    assert node.shared.store is node.new and node.old.close.called and not node.new.close.called


def test_the_replay_waits_for_a_write_stall_to_end(monkeypatch):
    """A write would block the event loop."""

    async def sleep(seconds):
        assert bool(seconds) == node.new.is_write_stalled
        if seconds:
            assert node.copy.applied_index == 3
            node.new.is_write_stalled = next(stalls)

    node, stalls = RepairingNode(), iter([True, False])
    node.new.is_write_stalled = True
    monkeypatch.setattr("raftstorage.node.integrity.repair.asyncio", Mock(sleep=sleep))
    node.repair()
    assert node.shared.store is node.new


@pytest.mark.parametrize(("base", "term"), [(2, 1), (3, 2)], ids=["in the log", "compacted"])
def test_the_name_of_a_second_copy_matches_the_log(base, term):
    node = RepairingNode()
    node.disk.put(NODE / database_name(3, 2) / "CURRENT", b"old")
    switch_database(NODE, database_name(3, 2), 3, 2, node.disk)
    node.wal.base, node.wal.term = (base, term), {base: term, 3: 2}.__getitem__
    node.repair()
    assert current_database(NODE, node.disk).name == database_name(2, term)


OBSTACLES = [
    ("does not continue", lambda node: setattr(node.wal, "base", (4, 2))),
    ("does not continue", lambda node: setattr(node.wal, "term", lambda index: 1)),
    (
        "writes faster",
        lambda node: setattr(node.new, "pause_compactions", lambda _: node.wal.configure_mock(base=(4, 2))),
    ),
    ("too full", lambda node: setattr(node.space, "level", SpaceLevel.LOW)),
    ("too full", lambda node: setattr(node.copy, "flush", Mock(side_effect=OSError(errno.ENOSPC, "too full")))),
    ("become the leader", lambda node: setattr(node.driver, "role", Role.LEADER)),
    (
        "mock exit",
        lambda node: setattr(node.disk, "fails", lambda step: errno.EIO * ("rename /node/data" in step)),
    ),
]


@pytest.mark.parametrize(("reason", "obstruct"), OBSTACLES)
def test_a_repair_that_fails_leaves_the_old_database_active(reason, obstruct):
    obstruct(node := RepairingNode())
    with pytest.raises((SnapshotError, RuntimeError), match=reason):
        node.repair()
    assert current_database(NODE, node.disk).name == "db" and not node.marker.repairs
    assert node.shared.store is node.old and not node.old.close.called
    assert node.installer.fetcher.record_shortage.called == (reason == "too full")


@pytest.mark.parametrize(
    ("is_behind", "level", "is_abandoned"),
    [(False, SpaceLevel.AMPLE, False), (True, SpaceLevel.AMPLE, True), (False, SpaceLevel.LOW, True)],
)
def test_a_repair_stops_repeating_its_check_if_the_node_needs_a_snapshot_or_space(is_behind, level, is_abandoned):
    async def fetch_intact(peer, wanted, is_obsolete, **options):
        node.installer.is_snapshot_needed, node.space.level = is_behind, level
        assert is_obsolete() == is_abandoned
        raise SnapshotError("mock")

    node = RepairingNode()
    node.fetch_intact = fetch_intact
    with pytest.raises(SnapshotError, match="mock"):
        node.repair()
