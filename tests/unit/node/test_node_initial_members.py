"""Initial members remember each other's directory ids before the membership records them."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from raftstorage.node.membership.bootstrap import NodeIdState, _GrpcPeerProbe
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.ops.local import free_ports

from tests.unit.node.replica.driver_cluster import until

pytestmark = pytest.mark.integration


async def moment() -> None:
    await asyncio.sleep(0.02)


def test_an_initial_member_that_loses_its_disk_after_bootstrap_is_not_treated_as_new(tmp_path: Path) -> None:
    """Otherwise it would return with an empty log under the id of a node that has acknowledged commits."""
    members = {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def node(number: int) -> Node:
        return Node(NodeOptions(number, tmp_path / str(number), members, rejoin=True))

    def all_connected(nodes: list[Node]) -> bool:
        return all(each._members.seen_instance(number) for each in nodes for number in members)

    async def work() -> None:
        nodes = [node(number) for number in members]
        await asyncio.gather(*(each.start() for each in nodes))
        await until(lambda: all_connected(nodes), moment)
        await asyncio.gather(*(each.stop() for each in nodes))  # usually before the membership has directory ids
        shutil.rmtree(tmp_path / "1")
        others = [node(2), node(3)]
        await asyncio.gather(*(each.start() for each in others))
        empty = _GrpcPeerProbe(NodeOptions(1, tmp_path / "1", members, rejoin=True))
        while (id_state := await empty.node_id_state()) is NodeIdState.UNKNOWN:
            await moment()
        assert id_state is NodeIdState.TAKEN
        await asyncio.gather(*(each.stop() for each in others))

    asyncio.run(asyncio.wait_for(work(), 100))
