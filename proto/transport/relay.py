"""Connections to a member through another node, which relays their bytes.

The relay sees only a byte stream. TLS, the caller's roles and the session are between the caller and the member,
exactly as on a direct connection, and the member's certificate is checked against the member's own host name.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import grpc.aio
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF, Call

RELAY_METHOD = "/raftstorage.v1.Storage/Relay"
#: How the details start if a relay cannot reach the member, in all releases.
RELAY_REFUSAL = "cannot connect to node"
#: The maximum size of the data in one message. A relay holds one such chunk per direction, besides gRPC's window.
MAX_CHUNK_BYTES = 128 << 10


class Route(NamedTuple):
    """The way to the member `node_id`, which advertises `address`, through the node at the address `relay`."""

    relay: str
    node_id: int
    address: str


async def splice(sock: socket.socket, call: Call, check_start: Callable[[bytes], None] | None = None) -> None:
    """Copy bytes both ways between a non-blocking socket and a Relay call, until either ends. Closes the socket.

    A slow reader slows its writer down. `check_start` sees the first data from the call, and may raise.
    """
    loop = asyncio.get_running_loop()

    async def copy_to_call() -> None:
        with suppress(OSError):
            while data := await loop.sock_recv(sock, MAX_CHUNK_BYTES):
                await call.send(pb.RelayChunk(data=data).SerializeToString())

    async def copy_to_socket(check: Callable[[bytes], None] | None) -> None:
        with suppress(OSError, grpc.aio.AioRpcError, StopAsyncIteration):
            while (chunk := await call.next_message()) is not EOF:
                if check is not None and chunk.data:
                    check(chunk.data)
                    check = None
                await loop.sock_sendall(sock, chunk.data)

    tasks = [loop.create_task(copy_to_call()), loop.create_task(copy_to_socket(check_start))]
    # The socket must stay open while the event loop watches it, even if this task is cancelled a second time.
    finished = asyncio.gather(*tasks, return_exceptions=True)
    finished.add_done_callback(lambda _: sock.close())
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait({finished})
