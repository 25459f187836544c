"""Finds a working path to a replica, direct or through a relay, by opening short-lived sessions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import grpc.aio
from raftstorage.client.errors import AccessDenied
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.dialing import race
from raftstorage.proto.transport.relay import Route

#: A ping that fills at least one packet in each direction, even a jumbo frame.
FULL_SIZE_PING = pb.Ping(padding=bytes(9000))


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


class PathProbe:
    """One search for a path that carries full-sized packets both ways.

    `hello` returns the client's handshake message. The search ends after `timeout` seconds. If `node_id` is set, a
    path counts only if that node accepts the session.
    """

    def __init__(self, dial: Dial, hello: Callable[[], pb.Hello], timeout: float, node_id: int = 0) -> None:
        #: How long the node took to respond on the path that was found.
        self.seconds = 0.0
        #: The first path on which the node completed a handshake, even if the path then lost the ping.
        self.lossy_path: Path | None = None
        #: The last path that failed, and the reason.
        self.failure: tuple[Path, BaseException] | None = None
        self._dial = dial
        self._hello = hello
        self._timeout = timeout
        self._node_id = node_id

    async def find(self, paths: Sequence[Path]) -> Path | None:
        """Return the first path that works, or None. Earlier paths are preferred."""
        if paths:
            self.failure = paths[0], EOFError(f"no response in {self._timeout:.0f} s")
        return await race(paths, self._try_path, self._timeout)

    async def _try_path(self, path: Path) -> bool:
        clock = asyncio.get_running_loop().time
        try:
            hello = self._hello()
            hello.after_tid = b""
            async with self._dial(path) as stream:
                started = clock()
                try:
                    welcome = (await _call(stream, pb.Request(id=1, hello=hello))).welcome
                    if self._node_id and welcome.node_id != self._node_id:
                        raise EOFError(f"node {self._node_id} has not accepted the session")
                    self.lossy_path = self.lossy_path or path
                    if welcome.pings:
                        await _call(stream, pb.Request(id=2, ping=FULL_SIZE_PING))
                finally:
                    stream.cancel()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError, EOFError, AccessDenied) as error:
            self.failure = path, error.with_traceback(None)
            return False
        self.seconds = clock() - started
        return True


async def _call(stream: Stream, request: pb.Request) -> pb.Event:
    """Send `request`, and return its response. Other events are ignored."""
    await stream.write(pb.RequestBatch(requests=[request]))
    while (batch := await stream.read()) is not EOF:
        events: Sequence[pb.Event] = batch.events
        for event in events:
            if event.id == request.id:
                return event
    raise EOFError(f"the node ended the stream: {await stream.details()}")
