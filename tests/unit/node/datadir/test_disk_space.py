"""A disk that fills up: when writes are rejected, who is notified, and automatic recovery."""

from __future__ import annotations

import asyncio
import logging
import shutil
from functools import partial
from pathlib import Path

import pytest
from raftstorage.node.datadir import disk_space
from raftstorage.node.datadir.disk_space import (
    DiskUsage,
    DiskWatcher,
    SpaceGauge,
    SpaceLevel,
    default_reserve,
    disk_usage,
    measure_and_ensure_ballast,
)
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory

from tests.unit.node.replica.driver_cluster import until

MIB, GIB = 1 << 20, 1 << 30


@pytest.mark.parametrize(
    ("total", "reserve"),
    [
        (100 * MIB, 10 * MIB),  # 10% of a small disk
        (1 * GIB, GIB // 10),
        (5 * GIB, 256 * MIB),
        (100 * GIB, 2 * GIB),  # 2 %
        (10_000 * GIB, 4 * GIB),
    ],
)
def test_the_default_reserve(total: int, reserve: int) -> None:
    assert default_reserve(total) == reserve


def test_the_space_level_has_hysteresis() -> None:
    gauge = SpaceGauge(reserve=1000)
    steps = [
        (1000, SpaceLevel.AMPLE),
        (999, SpaceLevel.LOW),
        (1100, SpaceLevel.LOW),  # a little more than the reserve is not enough
        (250, SpaceLevel.LOW),
        (249, SpaceLevel.CRITICAL),
        (251, SpaceLevel.LOW),
        (1249, SpaceLevel.LOW),
        (1250, SpaceLevel.AMPLE),
        (1001, SpaceLevel.AMPLE),
    ]
    assert [gauge.update(DiskUsage(free, 10_000)) for free, _ in steps] == [level for _, level in steps]


def test_buffered_data_does_not_count_as_free() -> None:
    gauge = SpaceGauge(reserve=1000)
    steps = [
        (1500, 500, SpaceLevel.AMPLE),
        (1500, 501, SpaceLevel.LOW),
        (1500, 1251, SpaceLevel.CRITICAL),
        (100, 1000, SpaceLevel.CRITICAL),
    ]
    assert [gauge.update(DiskUsage(free, 10_000), pending) for free, pending, _ in steps] == [
        level for *_, level in steps
    ]


@pytest.mark.parametrize(
    ("since", "level"),
    [(400, SpaceLevel.AMPLE), (401, SpaceLevel.LOW), (1150, SpaceLevel.LOW), (1151, SpaceLevel.CRITICAL)],
)
def test_writes_since_the_last_measurement_do_not_count_as_free(since: int, level: SpaceLevel) -> None:
    written = 50
    gauge = SpaceGauge(1000, lambda: written)
    assert gauge.update(DiskUsage(1500, 10_000), 100, written=50) is SpaceLevel.AMPLE
    written += since
    assert gauge.level is level
    assert gauge.update(DiskUsage(1100, 10_000)) is SpaceLevel.AMPLE, (
        "an estimated shortage must not count as a measured one"
    )


def test_disk_usage_comes_from_the_file_system(tmp_path: Path) -> None:
    space = disk_usage(tmp_path)
    assert 0 < space.free <= space.total
    with pytest.raises(OSError):
        disk_usage(tmp_path / "nowhere")


class World:
    """A DiskWatcher that the test polls explicitly."""

    def __init__(self) -> None:
        self.free = 1000
        self.shortages = 0
        self.broken = False
        self.peer_space: dict[int, bool | None] = {}
        self.voter_sets: tuple[set[int], ...] = ()
        self.watcher = DiskWatcher(
            self.measure,
            1000,
            lambda node: self.peer_space.get(node),
            voter_sets=lambda: self.voter_sets,
            node_id=1,
        )
        self.watcher.on_shortage.append(self.count_shortage)

    def measure(self) -> DiskUsage:
        if self.broken:
            raise OSError("stale file handle")
        return DiskUsage(self.free, 10_000)

    async def count_shortage(self) -> None:
        self.shortages += 1

    def poll(self, times: int = 1) -> SpaceLevel:
        async def work() -> None:
            for _ in range(times):
                await self.watcher.poll()

        asyncio.run(work())
        return self.watcher.level


def test_each_poll_reports_a_shortage() -> None:
    world = World()
    world.free = 10
    assert world.poll(3) is SpaceLevel.CRITICAL and world.shortages == 3
    assert "0 MiB are free, and the reserve is 0 MiB" in world.watcher.problem()
    assert "free up space" in world.watcher.problem(), "the problem must say what to do"


def test_writes_resume_automatically() -> None:
    world = World()
    world.free = 900
    assert world.poll() is SpaceLevel.LOW
    world.free = 5000
    assert world.poll(5) is SpaceLevel.AMPLE and world.watcher.problem() == ""
    assert world.shortages == 1


@pytest.mark.parametrize(
    ("led", "peer_space", "full"),
    [
        (({1, 2, 3},), {2: True, 3: False}, ""),  # two have space
        (({1, 2, 3},), {2: False, 3: False}, "2, 3"),
        (({1, 2, 3},), {2: False, 3: None}, "2"),  # this disk would fill up while the other node is down
        (({1, 2, 3, 4, 5},), {2: False, 3: None, 4: True, 5: True}, ""),
        (({1, 2, 3},), {2: None, 3: None}, ""),
        (({1, 2},), {2: False}, "2"),
        (({1, 2, 3, 4},), {2: False, 3: False, 4: True}, "2, 3"),
        (({1, 2, 3, 4, 5},), {2: False, 3: False, 4: True, 5: True}, ""),
        (({1, 2, 3}, {1, 4, 5}), {2: False, 3: True, 4: False, 5: True}, ""),
        # both voter sets need a majority
        (({1, 2, 3}, {1, 4, 5}), {2: True, 3: True, 4: False, 5: False}, "4, 5"),
        (({1},), {2: False}, ""),  # a learner
        ((), {2: False, 3: False}, ""),  # not the leader
    ],
)
def test_a_leader_does_not_fill_the_disks_of_a_majority(
    led: tuple[set[int], ...], peer_space: dict[int, bool | None], full: str
) -> None:
    world = World()
    world.poll()
    world.voter_sets, world.peer_space = led, peer_space
    assert world.watcher.level is SpaceLevel.AMPLE
    assert world.watcher.level_for_writes() is (SpaceLevel.QUORUM_LOW if full else SpaceLevel.AMPLE)
    assert (f"the disk of node {full}, or enlarge" in world.watcher.problem()) == bool(full)
    world.free = 10
    world.poll()
    assert world.watcher.level_for_writes() is SpaceLevel.CRITICAL, "the leader's own disk must take precedence"


@pytest.mark.parametrize(
    ("free", "peers", "is_full"),
    [
        (5000, [], False),
        (500, [], True),
        (500, [True], True),
        (500, [True, True], False),
        (10, [True, True], False),
        (500, [True, False], True),
        (500, [True, None], True),
        (5000, [True, False], False),
        (5000, [False, False], True),
        (5000, [None, None], False),
        (500, [True, True, True, False], False),
    ],
)
def test_when_no_voter_can_take_over(free: int, peers: list[bool | None], is_full: bool) -> None:
    world = World()
    world.free, world.peer_space = free, dict(enumerate(peers, 2))
    world.voter_sets = ({1, *world.peer_space},)
    world.poll()
    assert world.watcher.is_cluster_full() is is_full


def test_a_measurement_failure_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    world.free = 10
    world.poll()
    world.broken = True
    with caplog.at_level(logging.WARNING):
        assert world.poll(5) is SpaceLevel.CRITICAL, "the last measured level must stay in effect"
    assert caplog.text.count("stale file handle") == 1
    assert (
        world.watcher.problem()
        == "cannot measure free disk space (stale file handle). To fix this, check the disk"
    )
    world.broken = False
    world.poll()
    assert "free up space" in world.watcher.problem()


@pytest.mark.parametrize("removed", ["all", "lock", "replaced"])
def test_a_removed_directory_stops_the_node(tmp_path: Path, removed: str) -> None:
    directory = NodeDirectory.open(tmp_path / "node")
    measure = partial(measure_and_ensure_ballast, directory, lambda: 0)
    assert measure().total > 0
    if removed == "lock":
        (directory.path / "lock").unlink()
    else:
        shutil.rmtree(directory.path)
    if removed == "replaced":
        NodeDirectory.open(directory.path).close()
    watcher = DiskWatcher(measure, 0)
    with pytest.raises(DirectoryError, match="was moved or removed"):
        asyncio.run(watcher.run())
    directory.close()


@pytest.mark.parametrize(("free", "polls"), [(5000, False), (10, True)])
def test_the_initial_usage_replaces_the_first_poll_unless_space_is_low(free: int, polls: bool) -> None:
    calls = []

    async def measure_disk(measure: object) -> DiskUsage:
        calls.append(measure)
        return DiskUsage(free, 10_000)

    async def begin() -> None:
        running = asyncio.create_task(watcher.run())
        await asyncio.sleep(0)
        running.cancel()

    watcher = DiskWatcher(World().measure, 1000, in_thread=measure_disk)
    watcher.set_initial_usage(DiskUsage(free, 10_000))
    asyncio.run(begin())
    assert len(calls) == polls
    asyncio.run(begin())  # as after idle mode
    assert len(calls) == polls + 1


def test_the_watcher_polls_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_space, "POLL_INTERVAL_SECONDS", 0.001)
    world = World()

    async def work() -> None:
        running = asyncio.create_task(world.watcher.run())
        world.free = 10
        async with asyncio.timeout(60):
            await until(lambda: world.watcher.level is SpaceLevel.CRITICAL, lambda: asyncio.sleep(0.001))
            world.free = 5000
            await until(lambda: world.watcher.level is SpaceLevel.AMPLE, lambda: asyncio.sleep(0.001))
        running.cancel()

    asyncio.run(work())
