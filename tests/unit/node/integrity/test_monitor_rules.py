"""When a marked node checks its disk, compacts its log and attempts a repair. The clock is a mock."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.integrity.monitor import MAX_REPAIRS, IntegrityMonitor, Situation
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Role
from raftstorage.node.snapshots.types import SnapshotError, SnapshotTooLarge

from tests.unit.node.integrity.mock_node import DATA, LOG, METADATA, TABLES, MockNode


class MonitoredNode(MockNode):
    """Every check finds `damage`. A damaged segment ends with entry 5."""

    def __init__(self, damage):
        super().__init__()
        self.now, self.compactions, self.durable_index = 0, [], 0
        self.checker.return_value, self.wal.last_index_of.return_value = damage, 5
        self.driver.in_writer, self.repairer = AsyncMock(), AsyncMock()
        self.driver.flush.side_effect = lambda: setattr(self, "durable_index", self.driver.applied_index)
        self.monitor = IntegrityMonitor(
            self.driver, self.wal, self.installer, self.transfers, self.marker, self.inspector, self.repairer
        )
        self.marker.report("first")

    async def compact_log(self, driver, wal, index):
        self.compactions.append((index, self.durable_index))
        wal.has_segment.return_value = False

    def poll(self, *times):
        """Let the monitor reconsider its situation once at each of the times."""
        self.now, *later = times

        async def sleep(seconds):
            if not later or not self.marker.is_set:
                raise asyncio.CancelledError
            self.now = later.pop(0)

        clock = SimpleNamespace(sleep=sleep, get_running_loop=lambda: SimpleNamespace(time=lambda: self.now))
        with (
            patch.multiple("raftstorage.node.integrity.monitor", asyncio=clock, compact_log=self.compact_log),
            suppress(asyncio.CancelledError),
        ):
            asyncio.run(self.monitor.run())

    def record_failures(self, operation, error):
        """Make the operation fail, and return a list that gets the time of each attempt."""

        def fail(*arguments):
            times.append(self.now)
            raise error

        times, operation.side_effect = [], fail
        return times


@pytest.mark.parametrize(
    ("damage", "prepare", "situation"),
    [
        (replace(METADATA, data="a blob"), lambda node: None, "would not start again"),
        (DATA, lambda node: setattr(node.driver, "membership", Membership.initial({1: "a:1"})), "no other node"),
        (DATA, lambda node: node.intact_peers.clear(), "reaches no intact node"),
        (DATA, lambda node: [node.marker.record_repair() for _ in range(MAX_REPAIRS)], "already repaired"),
        (DATA, lambda node: setattr(node.driver, "role", Role.LEADER), "takes over as the leader"),
        (DATA, lambda node: setattr(node.installer, "is_snapshot_needed", True), "is repairing itself"),
        (LOG, lambda node: node.driver.configure_mock(applied_index=4, role=Role.LEADER), "is repairing itself"),
    ],
)
def test_what_rules_out_a_repair(damage, prepare, situation):
    node = MonitoredNode(damage)
    node.intact_peers = {2}
    prepare(node)
    assert "is checking its disk" in node.monitor.problem()
    node.poll(0)
    assert situation in node.monitor.problem() and node.marker.is_set
    assert not node.repairer.repair.called and not node.compactions


def test_the_pause_after_a_check_without_a_result_doubles():
    node = MonitoredNode(DATA)
    times = node.record_failures(node.checker, CheckFailed("no memory"))
    node.poll(*range(9))
    assert times == [0, 1, 3, 7] and "cannot check its disk (no memory)" in node.monitor.problem()


@pytest.mark.parametrize(("error", "last"), [(SnapshotError, 127), (SnapshotTooLarge, 113)])
def test_the_pause_after_a_failed_repair_doubles_until_there_is_another_source(error, last):
    node = MonitoredNode(DATA)
    node.intact_peers, times = {2}, node.record_failures(node.repairer.repair, error("mock failure"))
    node.poll(*range(130))
    node.intact_peers = {3}
    node.poll(130, 131)
    assert times == [0, 1, 3, 7, 15, 31, 63, last, 130, 131] and "mock failure" in node.monitor.problem()


@pytest.mark.parametrize(
    ("damage", "is_packing", "checks"), [(DATA, False, 2), (DATA, True, 1), (TABLES, True, 2)]
)
def test_confirmed_damage_is_checked_again_unless_a_pack_is_making_progress(damage, is_packing, checks):
    node = MonitoredNode(damage)
    node.driver.databases.engines = {0: Mock(packs=Mock(is_removing=is_packing))}
    node.poll(0, 59, 60)
    assert node.checker.call_count == checks


@pytest.mark.parametrize(
    ("data", "peers_applied", "is_compacted"), [("", 4, True), ("a blob", 4, False), ("a blob", 5, True)]
)
def test_a_damaged_segment_stays_until_its_entries_are_safe_elsewhere(data, peers_applied, is_compacted):
    node = MonitoredNode(replace(LOG, data=data))
    node.statuses = dict.fromkeys((2, 3), Mock(applied_index=peers_applied))
    for applied in (4, 5):
        node.driver.applied_index = applied
        node.poll(0)
    assert node.compactions == [(5, 5)] * is_compacted
    assert node.marker.finding == data and bool(node.monitor.problem()) == bool(data)


@pytest.mark.parametrize(("damage", "compacted"), [(DATA, []), (replace(LOG, data="a blob"), [5])])
def test_a_repair_drops_a_damaged_segment_at_once(damage, compacted):
    node = MonitoredNode(damage)
    node.intact_peers = {2}
    node.poll(0)
    assert node.repairer.repair.called and [index for index, _ in node.compactions] == compacted


def test_a_snapshot_that_is_installed_while_a_repair_waits_for_the_lock_cancels_the_repair():
    node = MonitoredNode(DATA)
    node.intact_peers, node.installer.lock = {2}, AsyncMock()
    node.installer.lock.__aenter__.side_effect = lambda: [listener() for listener in node.driver.on_installed]
    node.poll(0)
    assert not node.marker.is_confirmed and not node.repairer.repair.called


@pytest.mark.parametrize("event", ["the segment remains", "another check finds more"])
def test_a_compaction_clears_only_the_damage_that_it_has_removed(event):
    async def compact_log(driver, wal, index):
        if event == "another check finds more":
            wal.has_segment.return_value = False
            node.marker.confirm(DATA, node.marker.version)

    node = MonitoredNode(LOG)
    node.compact_log = compact_log
    node.poll(0)
    assert node.marker.is_set


def test_the_monitor_of_an_intact_node_is_idle():
    node = MonitoredNode(DATA)
    asyncio.run(node.marker.clear(node.marker.version))
    node.marker.changed.wait = AsyncMock(side_effect=asyncio.CancelledError)
    node.installer.discard_partial_snapshot.side_effect = AssertionError("the monitor has not waited")
    node.poll(0)
    assert not node.checker.called


@pytest.mark.parametrize("too_large", [2, 3])
def test_each_peer_has_its_own_pause(too_large):
    def fail(peer, *arguments):
        last_attempts[peer == too_large] = node.now
        raise SnapshotTooLarge if peer == too_large else SnapshotError

    node, last_attempts = MonitoredNode(DATA), {}
    node.intact_peers, node.repairer.repair.side_effect = {2, 3}, fail
    node.poll(*range(250))
    assert last_attempts == {True: 213, False: 127}


def test_the_manual_lists_every_situation():
    page = (Path(__file__).parents[4] / "docs/operations/corruption.md").read_text()
    assert not [each for each in Situation if f"`{each.value[0]}`" not in page]
