"""Serves `Storage.Relay`: passes the bytes of a caller's connection to another member, and back."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import grpc
from raftstorage.node.rpc.server import HELLO_TIMEOUT_SECONDS, TLS_HELLO, InvalidRequest, Server, ServerCall
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF, configure_socket
from raftstorage.proto.transport.channels import dial_address
from raftstorage.proto.transport.relay import splice


class RelayService:
    """Relays connections to the members of this node's cluster, and to no other address.

    Args:
        server: The server on which to offer the method. Relayed connections count toward its limits.
        members: Returns the current members' addresses, by node id.
        is_enabled: If False, every call is refused.
    """

    def __init__(self, server: Server, members: Callable[[], Mapping[int, str]], *, is_enabled: bool) -> None:
        self._server = server
        self._members = members
        self._is_enabled = is_enabled
        handler: Any = grpc.stream_stream_rpc_method_handler(self.relay, pb.RelayChunk.FromString)
        server.add_registered_method_handlers("raftstorage.v1.Storage", {"Relay": handler})
        self._targets: dict[socket.socket, int] = {}  # the node id at the other end of each relayed connection

    async def relay(self, call: ServerCall, context: ServerCall) -> None:
        if not self._is_enabled:
            await call.abort(grpc.StatusCode.FAILED_PRECONDITION, "this node runs with --no-relay")
        node_id = await _read_target(call)
        address = await self._look_up(call, node_id)
        async with self._server.reserve_connection(call):
            try:
                sock = await dial_address(address)
            except OSError as error:
                await call.abort(grpc.StatusCode.UNAVAILABLE, f"cannot connect to node {node_id}: {error}")
            self._targets[sock] = node_id
            try:
                self.close_removed()  # the membership may have changed while this node was connecting
                configure_socket(sock)
                call.send(b"")
                await splice(sock, call, _require_tls if call.auth_context() else None)
            finally:
                del self._targets[sock]

    async def _look_up(self, call: ServerCall, node_id: int) -> str:
        if not (address := self._members().get(node_id)):
            await call.abort(grpc.StatusCode.NOT_FOUND, f"node {node_id} is not a member of this node's cluster")
        return address

    def close_removed(self) -> None:
        """End the connections to nodes that are no longer members."""
        members = self._members()
        for sock, node_id in self._targets.items():
            if node_id not in members:
                with suppress(OSError):  # the connection has already ended
                    sock.shutdown(socket.SHUT_RDWR)


async def _read_target(call: ServerCall) -> int:
    """Return the node id in the call's first message."""
    try:
        async with asyncio.timeout(HELLO_TIMEOUT_SECONDS):
            first: pb.RelayChunk = await call.read()
    except TimeoutError:
        await call.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "timed out waiting for the id of a member")
    if first is EOF or first.data:
        raise InvalidRequest("the first message must have the id of a member, and no data")
    return first.node_id


def _require_tls(data: bytes) -> None:
    """Refuse plain text from a caller with roles. A member that accepts plain text would give it full access."""
    if not data.startswith(TLS_HELLO):
        raise InvalidRequest("a caller that uses TLS must also use TLS on the relayed connection")
