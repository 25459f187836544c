"""A simulated network that loses, delays, reorders and duplicates messages, and that can be partitioned.

Messages between nodes are datagrams, which is harsher than the gRPC streams used in production. A client's stream
keeps its order, stalls during a partition, and breaks when either end dies.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, Protocol

import grpc
from raftstorage.client.cluster.streams.session import EOF
from raftstorage.node.peers.stream import decode, encode
from raftstorage.node.raft.types import Message
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.proto import raft_pb2 as raft_pb
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.relay import Route

from tests.simulation.world import SimLoop, World

NAMES = {
    1: "PRE_VOTE", 2: "PRE_VOTE_REPLY", 3: "VOTE", 4: "VOTE_REPLY", 5: "APPEND", 6: "APPEND_REPLY",
    7: "HEARTBEAT", 8: "HEARTBEAT_REPLY", 9: "TIMEOUT_NOW", 10: "READ_INDEX", 11: "READ_INDEX_REPLY",
    12: "SNAPSHOT",
}  # fmt: skip

#: Probability that a snapshot chunk is corrupted in transit.
CORRUPTION_CHANCE = 0.01
#: How often a slow link advances, and shows the receiver that bytes arrive.
SLOW_LINK_STEP_SECONDS = 0.05
#: A peer notices within this time that a process has ended.
MAX_EXIT_REPORT_SECONDS = 0.15


@dataclass
class NetworkConditions:
    """Probabilities of loss and duplication, and the latency range. With probability `straggle`, latency is
    tenfold.
    """

    loss: float = 0.0
    repeat: float = 0.0
    delay: tuple[float, float] = (0.0002, 0.002)
    straggle: float = 0.0


class Host(Protocol):
    """The interface of a node to the network."""

    name: str
    address: str
    loop: SimLoop | None

    def receive(self, message: Message, status: PeerStatus) -> None: ...
    def record_new_link(self, peer: int) -> None: ...
    def record_peer_gone(self, peer: int) -> None: ...
    def record_partial_message(self, peer: int) -> None: ...
    async def serve(self, requests: AsyncIterator[pb.RequestBatch], context: Any) -> None: ...
    async def serve_snapshot(self, receiver: int, request: raft_pb.SnapshotRequest, context: Any) -> None: ...


#: The server side of a stream. It takes the client's requests and a context.
Handler = Callable[[AsyncIterator[pb.RequestBatch], Any], Awaitable[None]]


class Network:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.random("network")
        self.hosts: dict[int, Host] = {}
        #: The addresses that name another node than at first, except for the processes in `stale_resolvers`.
        self.moved_addresses: dict[str, Host] = {}
        self.stale_resolvers: set[str] = set()
        self.conditions = NetworkConditions()
        self.cuts: set[tuple[str, str]] = set()  # (from, to): "n1", "c2"
        self.snapshot_seconds: dict[str, float] = {}  # approximate seconds per snapshot piece, by receiving node
        #: Whether the nodes use `links.py` instead of datagrams. The next two faults apply only to links.
        self.has_links = False
        self.stalled_at: dict[str, float] = {}  # by node: its connections up to this time carry nothing more
        self.max_packet_bytes: dict[str, int] = {}  # by node
        #: Whether the nodes learn that a peer's process has ended. Otherwise a proxy seems to hide that.
        self.reports_exits = False
        self.entry_seconds: dict[str, float] = {}  # by sending node: how long an entry occupies a slow link
        self._slow_queues: dict[tuple[int, int], deque[tuple[Message, PeerStatus]]] = {}  # by (from, to)
        self._statuses: dict[tuple[int, int], tuple[float, PeerStatus]] = {}  # the latest delivered, by (from, to)
        self._exit_rng = world.random("exits")
        self._pipes: list[_Pipe] = []

    def delay(self) -> float:
        low, high = self.conditions.delay
        delay = self._rng.uniform(low, high)
        return delay * 10 if self._rng.random() < self.conditions.straggle else delay

    def is_cut(self, a: str, b: str) -> bool:
        return (a, b) in self.cuts

    def heal(self) -> None:
        self.cuts.clear()
        self.wake()

    def wake(self) -> None:
        """Resume the streams that are no longer partitioned. Call this after changing `cuts`."""
        for pipe in list(self._pipes):
            pipe.flow()

    def reset(self, a: str, b: str) -> None:
        """Reset all streams between `a` and `b`. Both ends notice, even during a partition."""
        for pipe in list(self._pipes):
            if {pipe.source, pipe.target} == {a, b}:
                pipe.reset()

    # ---- messages between nodes -----------------------------------------------------------------------

    def send(self, message: Message, status: PeerStatus) -> None:
        """Send a Raft message with the sender's status."""
        link = message.from_node, message.to_node
        if link in self._slow_queues:
            self._slow_queues[link].append((message, status))
        elif message.entries and f"n{message.from_node}" in self.entry_seconds:
            self._slow_queues[link] = deque([(message, status)])
            self._advance_slow_link(link, self._world.now)
        else:
            self._send_datagram(message, status)

    def _advance_slow_link(self, link: tuple[int, int], began: float) -> None:
        """Deliver the messages that the link has carried since `began`, and report an incomplete message."""
        (sender, receiver), queue = link, self._slow_queues[link]
        entry_seconds = self.entry_seconds.get(f"n{sender}", 0.0)
        while queue and (ends := began + entry_seconds * len(queue[0][0].entries)) <= self._world.now:
            message, status = queue.popleft()
            self._deliver(message, encode(message), status, self._world.now)
            began = ends
        if not queue:
            del self._slow_queues[link]
            return
        host = self.hosts.get(receiver)
        if host is not None and host.loop is not None and not self.is_cut(f"n{sender}", host.name):
            self._world.counts["true reports of arriving bytes"] += 1
            host.loop.call_soon(host.record_partial_message, sender)
        self._world.after(SLOW_LINK_STEP_SECONDS, partial(self._advance_slow_link, link, began))

    def _send_datagram(self, message: Message, status: PeerStatus) -> None:
        rng, conditions = self._rng, self.conditions
        copies = 2 if rng.random() < conditions.repeat else 1
        wire = encode(message)
        for _ in range(copies):
            if rng.random() >= conditions.loss:
                self._world.after(self.delay(), partial(self._deliver, message, wire, status, self._world.now))

    def _deliver(self, message: Message, wire: Any, status: PeerStatus, sent_at: float) -> None:
        a, b = message.from_node, message.to_node
        host = self.hosts.get(b)
        if host is None or host.loop is None or (f"n{a}", f"n{b}") in self.cuts:
            return
        arrived = decode(wire, from_node=a, to_node=b)
        assert arrived == message, f"the codec changed {message} into {arrived}"
        if message.type not in (7, 8):
            self._world.log(
                f"{a}->{b} {NAMES[message.type]} t{message.term} {message.log_index}/{message.log_term}"
                f" +{len(message.entries)} c{message.commit}{' refused' if message.reject else ''}"
            )
        # Raft must tolerate reordered messages, but real statuses arrive in order.
        if (a, b) not in self._statuses or sent_at >= self._statuses[a, b][0]:
            self._statuses[a, b] = sent_at, status
        host.loop.call_soon(host.receive, arrived, self._statuses[a, b][1])

    # ---- snapshots ------------------------------------------------------------------------------------

    def snapshot_transfer(self, to: str) -> float:
        """Return the duration of an uninterrupted snapshot transfer. Some are long enough for much to happen
        meanwhile.
        """
        rng = self._rng
        piece = self.snapshot_seconds.get(to, rng.choice((0.005, 0.005, 0.05, 0.5)))
        return rng.randrange(2, 6) * rng.uniform(0.2, 1.0) * piece

    def corrupt_chunk(self, chunk: raft_pb.SnapshotChunk) -> None:
        """Occasionally flip one bit of the chunk."""
        data = chunk.data.data
        if data and self._rng.random() < CORRUPTION_CHANCE:
            at, bit = self._rng.randrange(len(data)), 1 << self._rng.randrange(8)
            chunk.data.data = data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :]

    # ---- streams --------------------------------------------------------------------------------------

    def resolve(self, caller: str, address: str) -> Host | None:
        """Return the node that a new connection from the process `caller` to `address` reaches."""
        if address in self.moved_addresses and caller not in self.stale_resolvers:
            return self.moved_addresses[address]
        return next((each for each in self.hosts.values() if each.address == address), None)

    @asynccontextmanager
    async def dial(self, client: str, loop: SimLoop, path: str | Route) -> AsyncIterator[Any]:
        """Open a client stream to an address, or through a relay. Raises EOFError if the node is unreachable."""
        address = path.relay if isinstance(path, Route) else path
        host = self.resolve(client, address)
        if not await self.reaches(client, host):
            raise EOFError(f"cannot connect to {address}")
        assert host is not None
        serve = partial(self._relay, host, path.address) if isinstance(path, Route) else host.serve
        stream = SimStream(self, client, loop, host, serve)
        try:
            yield stream
        finally:
            stream.cancel()

    async def _relay(
        self, relay: Host, address: str, requests: AsyncIterator[pb.RequestBatch], context: Any
    ) -> None:
        """Pass a client's stream on to the node at `address`. This is a model of `RelayService`."""
        assert relay.loop is not None
        with suppress(EOFError):
            async with self.dial(relay.name, relay.loop, address) as stream:

                async def copy_requests() -> None:
                    with suppress(asyncio.InvalidStateError):
                        async for batch in requests:
                            self._world.log(f"{relay.name} relays a request to {address}")
                            await stream.write(batch)

                copying = asyncio.create_task(copy_requests())
                try:
                    while (batch := await stream.read()) is not EOF:
                        await context.write(batch)
                finally:
                    copying.cancel()

    async def reaches(self, name: str, host: Host | None) -> bool:
        """Return, after a delay, whether the process `name` can connect to `host`."""
        await asyncio.sleep(self.delay())
        if host is None or host.loop is None or self.is_cut(name, host.name) or self.is_cut(host.name, name):
            await asyncio.sleep(0.05)
            return False
        return True

    def on_process_exit(self, name: str) -> None:
        """Break the streams of the process `name`. Its peers notice once no partition is in the way."""
        for pipe in list(self._pipes):
            if name in (pipe.source, pipe.target):
                pipe.broken()

    def report_start(self, node: int) -> None:
        """Report a new link from `node` to the running nodes, as its handshakes would."""
        for host in self.hosts.values():
            if host.loop is not None:
                host.loop.call_soon(host.record_new_link, node)

    def report_exit(self, node: int) -> None:
        """Let each peer find out that the process of `node` has ended, unless a partition is in the way."""

        def report(host: Host) -> None:
            if host.loop is not None and not self.is_cut(f"n{node}", host.name):
                self._world.counts["true reports of a crash"] += 1
                host.loop.call_soon(host.record_peer_gone, node)

        for host in self.hosts.values() if self.reports_exits else ():
            self._world.after(self._exit_rng.uniform(0, MAX_EXIT_REPORT_SECONDS), partial(report, host))


class _Pipe:
    """One direction of a stream."""

    def __init__(self, network: Network, source: str, target: str, loop: SimLoop) -> None:
        self.source, self.target = source, target
        self.end: tuple[str, str] | None = None  # status name and details, once it has arrived
        self.network = network
        self._loop = loop
        self._sent: list[Any] = []
        self._in_flight = False
        self._arrived: list[Any] = []
        self._changed = asyncio.Event()
        network._pipes.append(self)

    def put(self, item: Any) -> None:
        self._sent.append(item)
        self.flow()

    def flow(self) -> None:
        if self._sent and not self._in_flight and not self.network.is_cut(self.source, self.target):
            self._in_flight = True
            self.network._world.after(self.network.delay(), self._land)

    def _land(self) -> None:
        self._in_flight = False
        if self.network.is_cut(self.source, self.target):
            return
        items, self._sent = self._sent, []
        self._loop.call_soon(self._take, items)

    def _take(self, items: list[Any]) -> None:
        for item in items:
            if isinstance(item, tuple):
                self.end = self.end or item
            elif self.end is None:
                self._arrived.append(item)
        self._changed.set()

    async def get(self) -> Any:
        """Return the next item, or EOF."""
        while not self._arrived:
            if self.end is not None:
                return EOF
            self._changed.clear()
            await self._changed.wait()
        return self._arrived.pop(0)

    def broken(self) -> None:
        """End the stream after the data that was already sent has arrived."""
        self._sent.append(("UNAVAILABLE", "the other end is gone"))
        self.flow()

    def reset(self) -> None:
        """End the stream immediately, and drop the data in flight."""
        self._sent.clear()
        self._loop.call_soon(self._take, [("UNAVAILABLE", "the connection was reset")])

    def forget(self) -> None:
        if self in self.network._pipes:
            self.network._pipes.remove(self)


class SimStream:
    """The client's side of a gRPC stream; `handler`, the node's, runs in the node's loop."""

    def __init__(self, network: Network, client: str, loop: SimLoop, host: Host, handler: Handler) -> None:
        self._server_loop = host.loop
        assert self._server_loop is not None
        self._requests = _Pipe(network, client, host.name, self._server_loop)
        self._events = _Pipe(network, host.name, client, loop)
        self._over = False
        self._task: asyncio.Task[None] | None = None
        self._server_loop.call_soon(self._serve, handler)

    def _serve(self, handler: Handler) -> None:
        assert self._server_loop is not None
        self._task = self._server_loop.create_task(self._handle(handler))

    async def _handle(self, handler: Handler) -> None:
        status = ("OK", "")
        try:
            await handler(self._incoming(), _Context(self._events))
        except _Aborted as aborted:
            status = (aborted.code, aborted.details)
        finally:
            self._events.put(status)

    async def _incoming(self) -> AsyncIterator[pb.RequestBatch]:
        while (batch := await self._requests.get()) is not EOF:
            yield batch

    async def write(self, batch: pb.RequestBatch) -> None:
        if self._over or self._events.end is not None:
            raise asyncio.InvalidStateError("RPC already finished.")
        self._requests.put(pb.RequestBatch.FromString(batch.SerializeToString()))
        if any(request.HasField("part") for request in batch.requests):  # simulate flow control
            await asyncio.sleep(self._requests.network.delay())

    async def read(self) -> Any:
        return await self._events.get()

    async def details(self) -> str:
        return self._events.end[1] if self._events.end is not None else ""

    @property
    def failure(self) -> str:
        """The status and details of a stream that has failed, or ""."""
        end = self._events.end
        return "" if end is None or end[0] == "OK" else ": ".join(end)

    def cancel(self) -> None:
        if self._over:
            return
        self._over = True
        self._events.forget()
        server_loop, task = self._server_loop, self._task
        self._requests.put(("CANCELLED", ""))
        self._requests.forget()
        if server_loop is not None and task is not None:
            network = self._requests.network

            def arrive() -> None:
                server_loop.call_soon(task.cancel)

            network._world.after(network.delay(), arrive)


class _Aborted(Exception):
    def __init__(self, code: str, details: str) -> None:
        super().__init__(details)
        self.code, self.details = code, details


class _Context:
    """The part of `grpc.aio.ServicerContext` that servicers use."""

    def __init__(self, events: _Pipe) -> None:
        self._events = events

    async def write(self, message: pb.EventBatch | raft_pb.SnapshotChunk) -> None:
        self.write_now(message)

    def write_now(self, message: pb.EventBatch | pb.Event | raft_pb.SnapshotChunk) -> None:
        self._events.put(type(message).FromString(message.SerializeToString()))

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        raise _Aborted(code.name, details)
