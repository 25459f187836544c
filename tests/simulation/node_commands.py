"""Commands that faults issue to a running node."""

from __future__ import annotations

from raftstorage.node.raft.types import NotLeader
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.node import SimNode


def transfer_leadership(node: SimNode) -> None:
    """Ask the node to transfer leadership, as an operator would."""
    if node.loop is not None:
        node.loop.call_soon(lambda: node.loop and node.loop.create_task(_transfer_leadership(node)))


async def _transfer_leadership(node: SimNode) -> None:
    node.transfers.record_order(0)
    try:
        await node.driver.transfer_leader()
    except (NotLeader, LookupError, TimeoutError) as error:
        node.world.log(f"{node.name} fails to transfer leadership: {error!r}")


def propose_burst(node: SimNode, count: int) -> None:
    """Propose `count` oid allocations in one batch."""
    allocate = pb.Command(allocate=pb.AllocateCommand(count=1)).SerializeToString()
    if node.loop is None or node.loop.paused:
        return
    try:
        node.loop.run(lambda: node.driver.propose_many([allocate] * count))
    except NotLeader as error:
        node.world.log(f"{node.name} rejects the proposals: {error}")
