"""Low-level connections to nodes: a channel of grpcio's own client, and a bare Relay call."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import grpc
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.channels import CommandAccess, open_stream, resolve_access
from raftstorage.proto.transport.client_calls import ClientCall
from raftstorage.proto.transport.relay import RELAY_METHOD, Route
from raftstorage.proto.transport.tls import Access


def command_channel(
    address: str, options: Sequence[tuple[str, Any]] = (), access: CommandAccess = None
) -> grpc.Channel:
    """Open a blocking grpcio channel on a connection of its own, as the commands of earlier releases do."""
    given = [*options, ("grpc.use_local_subchannel_pool", 1)]
    if (resolved := resolve_access(access)) is None:
        return grpc.insecure_channel(address, options=given)
    return grpc.secure_channel(address, resolved.credentials(), options=[*given, *resolved.options()])


@asynccontextmanager
async def open_relay(route: Route, access: Access | None) -> AsyncIterator[ClientCall]:
    """Start a Relay call, and wait until the relay has connected to the member."""
    async with open_stream(route.relay, RELAY_METHOD, pb.RelayChunk.FromString, access) as call:
        call.send(pb.RelayChunk(node_id=route.node_id).SerializeToString())
        assert await call.read() is not EOF
        yield call
