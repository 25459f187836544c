"""Direct streams for simulated clients. The node's side is the production code."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from raftstorage.client.cluster.streams.direct import OVERDUE_SECONDS
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.client.cluster.streams.session import EOF, Connection
from raftstorage.client.routing.payload import NO_PARTS
from raftstorage.client.routing.retry import FlowInput, Response, Send, StreamLost
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.channels import SESSION_KEY

from tests.simulation.network import Network, SimStream
from tests.simulation.world import SimLoop

#: How often a waiting call checks whether `DirectStreamPool.check_streams` would interrupt it.
CHECK_SECONDS = 0.1


class SimDirectStreams:
    """Sends votes, commits and barriers outside the session, where responses can overtake invalidations."""

    def __init__(self, client: str, loop: SimLoop, network: Network, replicas: Replicas) -> None:
        self._open = partial(SimStream, network, client, loop)
        self._network = network
        self._resolve = partial(network.resolve, client)
        self._table = replicas.table
        self._sessions: dict[str, str] = {}  # the latest session name, by address
        on_connected = replicas.on_connected

        def record_session(connection: Connection, welcome: pb.Welcome) -> None:
            self._sessions[connection.replica.address] = welcome.session
            on_connected(connection, welcome)

        replicas.on_connected = record_session  # type: ignore[method-assign]

    def accepts(self, send: Send) -> bool:
        is_write = send.call.kind in ("vote", "finish", "commit")
        return is_write and send.call.parts is NO_PARTS and self._is_usable(send.address)

    def _is_usable(self, address: str, needs_leader: bool = True) -> bool:
        replica = self._table.leader() if needs_leader else self._table.replicas.get(address)
        if replica is None or replica.address != address:
            return False
        return replica.connected and not (replica.suspect or replica.relay)  # direct streams are never relayed

    async def call(self, send: Send, seconds: float, *, needs_leader: bool = True) -> FlowInput:
        """Send a request on a new stream, and return what `Cluster.run` would pass to the flow."""
        host: Any = self._resolve(send.address)
        if host.loop is None:
            await asyncio.sleep(self._network.delay())
            return StreamLost(send.address, send.attempt)
        session = self._sessions[send.address]
        stream = self._open(host, partial(_serve, host, session))
        reading, replica = asyncio.ensure_future(stream.read()), self._table.replicas[send.address]
        overdue_at = seconds - OVERDUE_SECONDS
        try:
            await stream.write(pb.RequestBatch(requests=[pb.Request(id=1, **{send.call.kind: send.call.message})]))
            while (
                seconds > 0
                and self._is_usable(send.address, needs_leader)
                and self._sessions[send.address] == session
            ):
                await asyncio.wait({reading}, timeout=min(seconds, CHECK_SECONDS))
                if reading.done():
                    if (event := reading.result()) is EOF:
                        break
                    return Response(send.address, event, send.attempt)
                seconds -= CHECK_SECONDS
                replica.has_direct_waiter = seconds < overdue_at  # as `check_streams` sets it
            return StreamLost(send.address, send.attempt)
        finally:
            replica.has_direct_waiter = False
            reading.cancel()
            stream.cancel()


async def _serve(host: Any, session: str, requests: AsyncIterator[pb.RequestBatch], context: Any) -> None:
    await host.serve_direct(_ServerCall(session, requests, context))


class _ServerCall:
    """A mock of the part of `ServerCall` that `DirectStreamServer` uses."""

    def __init__(self, session: str, requests: AsyncIterator[pb.RequestBatch], context: Any) -> None:
        self._session = session
        self._requests = requests
        self._context = context
        self.abort = context.abort

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [(SESSION_KEY, self._session)]

    def try_write(self, event: pb.Event) -> bool:
        if event.WhichOneof("kind"):  # the client does not wait for the empty first event
            self._context.write_now(event)
        return True

    async def consume(self, consumer: Callable[[pb.Request], object]) -> None:
        async for batch in self._requests:
            consumer(batch.requests[0])
