"""Nodes with `leader_zone`, on real connections and with a faster clock for the policy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import grpc.aio
import pytest
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.node.replica.transfer_policy import ZoneSettings
from raftstorage.ops.local import free_ports
from raftstorage.proto.admin_pb2 import TransferLeaderRequest, ZoneStatus

from tests.support.admin_stub import create_admin_stub
from tests.unit.node.helpers import fatal, status

pytestmark = pytest.mark.integration

#: So long that a busy machine causes no election. The tests start the first election themselves.
ELECTION_TICKS = 1000


class Cluster(dict[int, Node]):
    """Three nodes that prefer the zone "near". Only node 3 is in it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._members = dict(enumerate((f"127.0.0.1:{port}" for port in free_ports(3)), 1))

    async def start(self, number: int) -> None:
        options = NodeOptions(
            number,
            self._directory / str(number),
            self._members,
            tick_ms=20,
            may_rejoin=False,
            election_ticks=ELECTION_TICKS,
            zone="near" if number == 3 else "far",
            leader_zone="near",
        )
        node = Node(options, fatal=fatal)
        await node.start()
        self[number] = node

    async def restart(self, number: int) -> None:
        await self.pop(number).stop()
        await self.start(number)

    async def order_transfer(self, leader: int, target: int) -> None:
        async with grpc.aio.insecure_channel(self[leader].address) as channel:
            await create_admin_stub(channel).TransferLeader(TransferLeaderRequest(to_node=target))
        await self[target].wait_until_leader()

    async def wait_for_obstacle(self, leader: int, obstacle: int) -> ZoneStatus:
        while (found := (await status(self[leader])).zone).obstacle != obstacle:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return found


@pytest.fixture
def start_zoned_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable:
    """Return a context manager in which node 1 leads, and node 3 has not started."""
    monkeypatch.setattr("raftstorage.node.replica.transfer_watcher.INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr("raftstorage.node.replica.transfer_policy.MIN_SLOW_SECONDS", 3600)
    monkeypatch.setattr("raftstorage.node.node.ZoneSettings", partial(ZoneSettings, healthy_intervals=3))

    @asynccontextmanager
    async def run() -> AsyncIterator[Cluster]:
        nodes = Cluster(tmp_path)
        try:
            async with asyncio.timeout(50):
                await nodes.start(1)
                await nodes.start(2)
                while not any(peer.connected for peer in (await status(nodes[1])).peers):  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                nodes[1].driver._core.elapsed = 2 * ELECTION_TICKS
                await nodes[1].wait_until_leader()
                yield nodes
        finally:
            for node in sorted(nodes.values(), key=lambda node: node.driver.is_ready_leader):
                await node.stop()

    return run


def test_leadership_moves_to_the_zone_after_a_job_and_only_once(start_zoned_nodes) -> None:
    async def work() -> None:
        async with start_zoned_nodes() as nodes:
            assert (await nodes.wait_for_obstacle(1, ZoneStatus.UNKNOWN_ZONE)).node_id == 3
            nodes[1]._supervisor.is_job_heavy = lambda: True
            await nodes.start(3)
            await nodes.wait_for_obstacle(1, ZoneStatus.BUSY)
            del nodes[1]._supervisor.is_job_heavy
            await nodes[3].wait_until_leader()
            assert (await status(nodes[3])).zone == ZoneStatus(zone="near", leader_zone="near")
            await nodes.restart(1)
            await nodes.restart(3)  # a leader that stops has not resigned
            while not (leader := nodes[2].driver.leader) or leader == 3:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            assert 540 < (await nodes.wait_for_obstacle(leader, ZoneStatus.RECENT_TRANSFER)).seconds < 605

    asyncio.run(work())


def test_an_order_outlasts_restarts_and_further_changes_of_leader(start_zoned_nodes) -> None:
    async def work() -> None:
        async with start_zoned_nodes() as nodes:
            await nodes.start(3)
            await nodes[3].wait_until_leader()
            await nodes.order_transfer(3, 1)
            await nodes.restart(3)
            await nodes.restart(2)
            await nodes.order_transfer(1, 2)
            found = await nodes.wait_for_obstacle(2, ZoneStatus.RESIGNED)
            assert found.node_id == 3 and 540 < found.seconds < 605
            await nodes.order_transfer(2, 3)  # only the zone's transfers are delayed

    asyncio.run(work())
