"""Polls the other members for their upkeep settings."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import grpc.aio
from raftstorage.node.rpc.admin_client import connect_admin
from raftstorage.node.upkeep.options import Settings
from raftstorage.proto.admin_pb2 import StatusRequest

POLL_INTERVAL_SECONDS = 5.0
STATUS_TIMEOUT_SECONDS = 3.0


class MemberPoller:
    """Polls the members that `addresses` returns by node id.

    Attributes:
        settings: The latest settings of each member that has responded.
        has_polled: Every member has had one chance to respond.
    """

    def __init__(self, cluster_id: str, addresses: Callable[[], Mapping[int, str]]) -> None:
        self.settings: dict[int, Settings] = {}
        self.has_polled = False
        self._cluster_id = cluster_id
        self._addresses = addresses

    async def run(self) -> None:
        while True:
            await asyncio.gather(*(self._poll(*member) for member in self._addresses().items()))
            self.has_polled = True
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _poll(self, node_id: int, address: str) -> None:
        """Record a member's settings, if it responds."""
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_SECONDS), connect_admin(address) as admin:
                reply = await admin.Status(StatusRequest())
        except (grpc.aio.AioRpcError, OSError):
            return
        if (reply.cluster_id, reply.node_id) == (self._cluster_id, node_id):
            self.settings[node_id] = dict(reply.upkeep.settings.options)
