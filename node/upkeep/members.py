"""Polls the other members for their upkeep settings and their clocks."""

from __future__ import annotations

import asyncio
import time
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
        # Relative to the monotonic clock, so that a jump of the local clock shows before the next poll.
        self._clock_offsets: list[float] = []

    def measure_clock_skew(self) -> float:
        """Return the largest difference between the local clock and that of a responding member, in seconds."""
        own_offset = time.time() - time.monotonic()
        return max((abs(each - own_offset) for each in self._clock_offsets), default=0.0)

    async def run(self) -> None:
        while True:
            offsets = await asyncio.gather(*(self._poll(*member) for member in self._addresses().items()))
            self._clock_offsets, self.has_polled = [each for each in offsets if each is not None], True
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _poll(self, node_id: int, address: str) -> float | None:
        """Record a member's settings, and return its clock offset. Returns None if it does not respond."""
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_SECONDS), connect_admin(address) as admin:
                reply = await admin.Status(StatusRequest())
        except (grpc.aio.AioRpcError, OSError):
            return None
        if (reply.cluster_id, reply.node_id) != (self._cluster_id, node_id):
            return None
        self.settings[node_id] = dict(reply.upkeep.settings.options)
        return float(reply.clock) - time.monotonic()
