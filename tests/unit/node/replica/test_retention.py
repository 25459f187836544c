"""The log is retained for members that are catching up or briefly down, as long as there is disk space."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from raftstorage.node.datadir.disk_space import MIB, DiskUsage, DiskWatcher, SpaceLevel
from raftstorage.node.raft.tracker import PeerProgress, ProgressState
from raftstorage.node.replica.log_compaction import LogCompactor
from raftstorage.node.replica.retention import (
    MIN_RETENTION_BYTES,
    max_retained_bytes,
    needed_index,
    retention_seconds,
)

from tests.support.polling import until
from tests.unit.node.replica.driver_cluster import COMMAND, Cluster, run

GIB = 1 << 30


def peer(match: int, state: ProgressState, silent: int = 0, *, is_active: bool = True) -> PeerProgress:
    return PeerProgress(match + 1, match, state, silent_ticks=silent, has_responded=is_active)


@pytest.mark.parametrize(
    ("one", "sent", "needed"),
    [
        (peer(70, ProgressState.REPLICATE), None, 70),
        (peer(70, ProgressState.REPLICATE, 10), None, 70),
        (peer(70, ProgressState.REPLICATE, 11), None, None),  # silent for too long
        (peer(0, ProgressState.PROBE), None, 0),  # its log position is not known yet
        (peer(0, ProgressState.PROBE, 10, is_active=False), None, 50),  # it may need the whole log
        (peer(0, ProgressState.PROBE, 11, is_active=False), None, None),
        (peer(5, ProgressState.SNAPSHOT), None, None),  # it will be sent a current snapshot
        (peer(5, ProgressState.SNAPSHOT), 60, 60),  # it is installing that snapshot
        (peer(5, ProgressState.SNAPSHOT), 50, 50),
        (peer(5, ProgressState.SNAPSHOT), 49, None),  # that snapshot is too old to be useful
        (peer(5, ProgressState.SNAPSHOT, 11), 60, None),
    ],
)
def test_what_one_peer_needs(one: PeerProgress, sent: int | None, needed: int | None) -> None:
    assert needed_index({2: one}, 10, 50, {2: sent}.get) == needed
    others = {3: peer(90, ProgressState.REPLICATE), 2: one}
    assert needed_index(others, 10, 50, {2: sent}.get) == (90 if needed is None else needed)


@pytest.mark.parametrize(("keep", "needed"), [(GIB, 70), (0, None)])
def test_the_log_is_retained_during_a_machine_restart(keep: int, needed: int | None) -> None:
    unreachable = peer(70, ProgressState.REPLICATE, silent=300)  # one tick per second
    assert needed_index({2: unreachable}, int(retention_seconds(keep)), 50, lambda node: None) == needed


@pytest.mark.parametrize(
    ("database", "on_disk", "free", "limit"),
    [
        (10 * GIB, GIB, 1000 * GIB, 11 * GIB),  # beyond this size, sending a snapshot is cheaper
        (0, GIB, 1000 * GIB, GIB + MIN_RETENTION_BYTES),
        # half of the sum of the log's size and the 8 GiB that are free beyond the reserve
        (500 * GIB, 2 * GIB, 12 * GIB, 5 * GIB),
        (500 * GIB, 2 * GIB, 4 * GIB, 0),
        (500 * GIB, 2 * GIB, 0, 0),
    ],
)
def test_the_maximum_retained_size(database: int, on_disk: int, free: int, limit: int) -> None:
    assert max_retained_bytes(GIB, database, on_disk, DiskUsage(free, 2000 * GIB), 2 * GIB) == limit


class Log:
    """100 entries of one byte each."""

    obsolete_segments = 0

    def __init__(self) -> None:
        self.base = 0

    def first_index(self) -> int:
        return self.base + 1

    def compaction_point(self, *, max_bytes: int | None = None, max_seconds: float | None = None) -> int:
        return self.base if max_bytes is None else max(self.base, 100 - max_bytes)

    def write_base(self, index: int) -> None: ...
    def remove_obsolete_segments(self, limit: int | None = None) -> None: ...
    def compact(self, index: int) -> None:
        self.base = index


@pytest.mark.parametrize(
    ("needed", "limit", "base"),
    [
        (None, None, 90),
        (30, None, 30),
        (95, None, 90),
        (30, 80, 30),
        (30, 40, 60),  # never more than the maximum, even if a follower needs it
        (30, 5, 90),  # the normal retention still applies
        (30, 0, 90),
    ],
)
def test_retention_for_followers_is_capped(monkeypatch, needed: int | None, limit: int | None, base: int) -> None:
    async def run_inline(work: Callable[[], object]) -> None:
        work()

    monkeypatch.setattr("raftstorage.node.replica.log_compaction.LOW_DISK_KEEP_BYTES", 1)  # must not apply
    log = Log()
    driver = SimpleNamespace(applied_index=100, databases=SimpleNamespace(durable_index=100), in_writer=run_inline)
    bound = None if limit is None else lambda: limit
    compactor = LogCompactor(
        cast(Any, driver),
        log,
        keep_bytes=10,
        keep_seconds=1e9,
        needed_index=lambda: needed,
        max_retained_bytes=bound,
    )
    asyncio.run(compactor.compact())
    assert log.base == base


@pytest.mark.parametrize(
    ("reserve_mib", "free_mib", "is_nearly_full"),
    [(4096, 7373, False), (4096, 4352, False), (4096, 4351, True), (256, 384, False), (256, 383, True)],
)
def test_a_disk_is_nearly_full_only_just_above_its_reserve(reserve_mib, free_mib, is_nearly_full):
    disk = DiskWatcher(lambda: DiskUsage(free_mib * MIB, 1000 * GIB), reserve_mib * MIB)
    assert not disk.is_nearly_full(), "nothing was measured yet"
    disk.poll_inline()
    assert (disk.is_nearly_full(), disk.level) == (is_nearly_full, SpaceLevel.AMPLE)


def test_one_poll_ends_a_shortage_that_the_log_has_caused(tmp_path, monkeypatch):
    """A burst of writes can pass the margin between two polls. The disk is a mock that holds only the log."""
    monkeypatch.setattr("raftstorage.node.replica.log_compaction.LOW_DISK_KEEP_BYTES", MIB)

    async def work():
        async with Cluster(tmp_path, 1) as cluster:
            leader, wal = await cluster.leader(), cluster.wals[1]
            disk = DiskWatcher(lambda: DiskUsage(10 * MIB - wal.bytes_on_disk(), GIB), 4 * MIB)
            compactor = LogCompactor(leader, wal, keep_bytes=GIB, keep_seconds=1e9, interval_seconds=1e9)
            task = asyncio.create_task(compactor.run(disk))
            for _ in range(8):
                await leader.wait_applied(leader.propose(bytes(900 << 10)))
            await disk.poll()
            assert disk.level is not SpaceLevel.AMPLE
            await until(lambda: disk.level is SpaceLevel.AMPLE)
            task.cancel()

    run(work())


@pytest.mark.integration
@pytest.mark.nodes(count=1, disk_reserve_bytes=GIB)
def test_a_node_shortens_its_log_before_it_rejects_writes(nodes, monkeypatch, wait_for):
    monkeypatch.setattr("raftstorage.node.replica.log_compaction.LOW_DISK_KEEP_BYTES", 0)
    node = nodes.nodes[1]
    first = node.driver.first_index
    mock_usage = DiskUsage(GIB + 200 * MIB, 100 * GIB)
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.disk_usage", lambda _: mock_usage)
    wait_for(lambda: node.driver.first_index > first, "a shorter log", timeout=20)
    assert node.disk.level is SpaceLevel.AMPLE


def test_the_entries_to_replay_after_a_restart_are_limited(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, 1) as cluster:
            leader = await cluster.leader()
            compactor = LogCompactor(
                leader, cluster.wals[1], keep_bytes=1 << 30, keep_seconds=1e9, max_replay_entries=50
            )
            for few in (20, 50):
                await leader.wait_applied(leader.propose_many([COMMAND] * few) + few - 1)
                before = leader.databases.durable_index
                await compactor.compact()
                assert (leader.databases.durable_index > before) == (few == 50)
            assert leader.databases.durable_index == leader.applied_index

    run(work())


def test_a_leader_retains_the_log_for_a_lagging_follower(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path) as cluster:
            leader = await cluster.leader()
            slow = next(node for node in cluster.network.drivers if node != leader.node_id)
            last = leader.propose(COMMAND)
            await until(lambda: all(each.applied_index >= last for each in cluster.network.drivers.values()))
            cluster.wals[slow].gate.clear()  # the follower is reachable, but its disk is slow
            last = leader.propose_many([COMMAND] * 50)
            await until(lambda: leader.applied_index >= last + 49)
            assert leader.needed_index(60.0, lambda node: None) == last - 1
            assert cluster[slow].needed_index(60.0, lambda node: None) is None
            cluster.network.cut.add(slow)
            await until(lambda: (leader.needed_index(0.1, lambda node: None) or 0) >= last + 49)
            cluster.wals[slow].gate.set()

    run(work())


def test_segments_are_deleted_one_at_a_time(tmp_path: Path) -> None:
    """Writes wait during a deletion, and a leader that completes no write for a while transfers leadership."""

    async def work() -> None:
        async with Cluster(tmp_path, 1) as cluster:
            leader, wal = await cluster.leader(), cluster.wals[1]
            for _ in range(8):  # one segment per entry
                await leader.wait_applied(leader.propose(bytes(900 << 10)))
            jobs: list[int] = []
            removing = wal.remove_obsolete_segments

            def clean(limit: int | None = None) -> int:
                jobs.append(removing(limit))
                return jobs[-1]

            wal.remove_obsolete_segments = clean  # type: ignore[method-assign]
            first = await LogCompactor(leader, wal, keep_bytes=1 << 20, keep_seconds=1e9).compact()
            assert first > 7
            assert len(jobs) >= 6 and max(jobs) == 1 << 20
            assert wal.bytes_on_disk() <= 3 << 20

    run(work())
