"""Finds a working path to a replica, direct or through a relay, and keeps the session that it opened there."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.dialing import CALL_OVERLAPS, Attempt, NoConnection, dial_first
from raftstorage.proto.transport.relay import Route

#: A ping that fills at least one packet in each direction, even a jumbo frame.
FULL_SIZE_PING = pb.Ping(padding=bytes(9000))
#: A gRPC proxy answers for a hung backend until the Hello. Further Hellos overlap after this share of the timeout.
HELLO_REDIAL_FRACTION = 1 / 3


class Stream(Protocol):
    """The client side of a Session stream, with the interface of `grpc.aio`.

    `read` returns EOF when the stream ends.
    """

    def read(self) -> Awaitable[Any]: ...
    def write(self, request: pb.RequestBatch, /) -> Awaitable[None]: ...
    def cancel(self) -> object: ...
    def details(self) -> Awaitable[Any]: ...


#: A node's address, or a route to the node through a relay.
Path = str | Route
#: A context manager factory that opens a stream on a path, and closes the stream and its channel on exit.
Dial = Callable[[Path], AbstractAsyncContextManager[Stream]]


class OpenSession(NamedTuple):
    """A stream on which a node has answered `hello`. Its owner must exit `resources`, which closes the stream.

    `events` are the events received so far, starting with that answer, which took `seconds`.
    """

    path: Path
    stream: Stream
    hello: pb.Hello
    events: list[pb.Event]
    seconds: float
    resources: AsyncExitStack


class PathSearch:
    """One search for a path on which a node answers a handshake.

    Args:
        dial: Opens a stream.
        hello: Returns the client's handshake message.
        next_id: Allocates a request id.
        timeout: How long the node may take for each answer, once it is connected.
        node_id: If set, a direct path counts only if that node accepts the session.
        checks_packets: A path counts only if it carries full-sized packets both ways.
    """

    def __init__(
        self,
        dial: Dial,
        hello: Callable[[], pb.Hello],
        next_id: Callable[[], int],
        timeout: float,
        *,
        node_id: int = 0,
        checks_packets: bool = True,
    ) -> None:
        #: The first path on which the node completed a handshake, even if the path then lost the ping.
        self.lossy_path: Path | None = None
        #: The paths that have failed, in that order, and the reasons.
        self.failures: dict[Path, Exception] = {}
        self._dial = dial
        self._hello = hello
        self._next_id = next_id
        self._timeout = timeout
        self._node_id = node_id
        self._checks_packets = checks_packets

    async def find(self, paths: Sequence[Path]) -> OpenSession | None:
        """Return the session on the first path that works, or None. Earlier paths are preferred."""
        try:
            won = await dial_first(lambda: paths, self._attempt, self.failures, overlaps=CALL_OVERLAPS)
        except NoConnection:
            return None
        return won.result._replace(resources=won.resources)

    async def _attempt(self, attempt: Attempt[Path, OpenSession]) -> OpenSession:
        attempt.start_nested_dial()
        start_step = partial(attempt.start_step, self._timeout, self._timeout * HELLO_REDIAL_FRACTION)
        return await self.open(attempt.way, attempt.resources, start_step)

    async def open(self, path: Path, resources: AsyncExitStack, start_step: Callable[[], None]) -> OpenSession:
        """Open one session, and register it with `resources`. Calls `start_step` before each round trip."""
        clock = asyncio.get_running_loop().time
        stream = await resources.enter_async_context(self._dial(path))
        resources.callback(stream.cancel)
        start_step()
        hello, started = self._hello(), clock()
        await stream.write(pb.RequestBatch(requests=[pb.Request(id=self._next_id(), hello=hello)]))
        events = await _read_events(stream)
        welcome = events[0].welcome
        if isinstance(path, Route) and welcome.node_id not in (0, path.node_id):
            raise EOFError(f"the address of node {path.node_id} leads to node {welcome.node_id}")
        if self._node_id and welcome.node_id != self._node_id:
            raise EOFError(f"node {self._node_id} has not accepted the session")
        self.lossy_path = self.lossy_path or path
        if self._checks_packets:
            start_step()
            ping = pb.Request(id=self._next_id(), ping=FULL_SIZE_PING)
            await stream.write(pb.RequestBatch(requests=[ping]))
            received: list[pb.Event] = []
            while not any(event.id == ping.id for event in received):
                received = await _read_events(stream)
                events += received
        return OpenSession(path, stream, hello, events, clock() - started, resources)


async def _read_events(stream: Stream) -> list[pb.Event]:
    if (batch := await stream.read()) is EOF:
        raise EOFError(f"the node ended the stream: {await stream.details()}")
    return list(batch.events)
