"""Production links between simulated nodes, on connections that can stall or drop large packets.

`Link`, its liveness monitor and `ClusterClock` are production code. Dialling and the handshake are mocks.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftstorage.node.peers import stream
from raftstorage.node.peers.clock import ClusterClock
from raftstorage.node.peers.handshake import PeerInfo
from raftstorage.node.peers.liveness import KEEPALIVE_SECONDS
from raftstorage.node.peers.stream import Link
from raftstorage.node.raft.types import Message
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.proto import raft_pb2 as pb

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

SEGMENT_BYTES = 1448
#: The pause before a dial, and before a packet that was lost is sent again.
RETRY_SECONDS = 0.1


class SimCall:
    """One end of a TCP connection between two nodes, with the methods of `Call` that a link uses."""

    is_writable = True

    def __init__(self, node: SimNode, peer: SimNode) -> None:
        assert node.loop is not None
        self.other: SimCall
        self.stream = None
        self.connection = SimpleNamespace(
            transport=SimpleNamespace(
                get_extra_info=lambda name: SimpleNamespace(getsockopt=lambda *_: SEGMENT_BYTES)
            ),
            http2=SimpleNamespace(reset=lambda stream: None, streams=()),
            abort=lambda error: None,
        )
        self._node, self._peer, self._loop = node, peer, node.loop
        self._opened_at = node.world.now
        self._unsent: deque[bytes | None] = deque()  # None is the end of the stream
        self._received: asyncio.Queue[bytes | None] = asyncio.Queue()

    def can_pass(self, size: int) -> bool:
        """Return whether `size` bytes get to the other end now."""
        network, names = self._node.network, (self._node.name, self._peer.name)
        return not network.is_cut(*names) and not any(
            network.stalled_at.get(name, -1.0) >= self._opened_at
            or size > network.max_packet_bytes.get(name, size)
            for name in names
        )

    def send(self, data: bytes | None) -> Awaitable[None]:
        self._unsent.append(data)
        if len(self._unsent) == 1:
            self._node.world.after(self._node.network.delay(), self._deliver)
        sent = self._loop.create_future()
        sent.set_result(None)
        return sent

    def send_pieces(self, pieces: Iterable[bytes]) -> Awaitable[None]:
        return self.send(b"".join(pieces))

    def _deliver(self) -> None:
        while self._unsent and self.can_pass(min(SEGMENT_BYTES, len(self._unsent[0] or b""))):
            self.other._loop.call_soon(self.other._received.put_nowait, self._unsent.popleft())
        if self._unsent and self._unsent[-1] is not None:
            self._node.world.after(RETRY_SECONDS, self._deliver)

    async def consume(self, consumer: Callable[[pb.PeerBatch], object]) -> None:
        while (data := await self._received.get()) is not None:
            consumer(pb.PeerBatch.FromString(data))

    def partial_bytes(self) -> int:
        return 0

    def use_large_buffers(self) -> None: ...


class SimLinks:
    """The links of one incarnation of a node. It takes the place of `PeerTransport`, and is their `LinkOwner`."""

    def __init__(self, node: SimNode, wall_clock: Callable[[], float]) -> None:
        assert node.loop is not None
        self.clock = ClusterClock(node.id, lambda: node.driver.membership.voters, wall_clock, node.loop.time)
        self.replaced = 0
        self._node, self._loop = node, node.loop
        self._links: dict[int, Link] = {}
        self._tasks = {
            self._loop.create_task(self._dial(peer)) for peer in node.identity.members if peer > node.id
        }

    def send(self, message: Message) -> None:
        if (link := self._links.get(message.to_node)) is not None:
            link.send(message)

    def is_connected(self, peer: int) -> bool:
        return peer in self._links and not self._links[peer].is_silent

    async def _dial(self, peer_id: int) -> None:
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            if peer_id not in self._links and (peer := await self._connect(peer_id)) is not None:
                own: Any = SimCall(self._node, peer)
                own.other = SimCall(peer, self._node)
                own.other.other = own
                hello_bytes = len(stream.make_padding(own))
                if peer.links is not None and own.can_pass(hello_bytes):
                    peer.links._loop.call_soon(peer.links._start_link, self._node.id, own.other)
                    self._start_link(peer_id, own)

    async def _connect(self, peer_id: int) -> SimNode | None:
        """Return the peer if it answers on a new connection."""
        peer: Any = self._node.network.hosts.get(peer_id)
        is_reached = await self._node.network.reaches(self._node.name, peer)
        return peer if is_reached and not peer.loop.paused else None

    def _start_link(self, peer_id: int, call: Any) -> None:
        node = self._node
        if (older := self._links.get(peer_id)) is not None:
            older.closing.set()
        link = self._links[peer_id] = Link(
            PeerInfo(peer_id, "", "", 1, "", 1, keepalive_seconds=KEEPALIVE_SECONDS),
            node.id,
            self,
            node.transfers.local_status,
            self.clock,
            dialled=node.id < peer_id,
        )
        node.record_new_link(peer_id)
        task = self._loop.create_task(link.run(call))
        task.add_done_callback(lambda task: (task.result(), call.send(None)))
        self._tasks.add(task)

    # ---- LinkOwner -------------------------------------------------------------------------------------

    def receive(self, messages: Sequence[Message]) -> None:
        for message in messages:
            status = self._links[message.from_node].status if message.from_node in self._links else None
            self._node.receive(message, status or PeerStatus(False, 0))

    async def probe(self, link: Link) -> bool:
        return await self._connect(link.peer.node_id) is not None

    def on_link_dead(self, link: Link) -> None:
        self._node.world.log(f"{self._node.name} replaces its link to n{link.peer.node_id}")
        self.replaced += 1

    def on_link_closed(self, link: Link) -> None:
        if self._links.get(link.peer.node_id) is link:
            del self._links[link.peer.node_id]

    def on_invalid_message(self, link: Link) -> None:
        raise AssertionError("a link has carried an invalid message")

    def on_first_batch(self, link: Link) -> None: ...

    def on_status(self, link: Link) -> None:
        if link.status is not None:
            self._node.transfers.record_status(link.peer.node_id, link.status)
