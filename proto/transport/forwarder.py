"""Lets the blocking gRPC channels of commands reach a member through a relay.

A command records which nodes have reported which members. If a relay then reaches a member before a direct
connection does, the channel connects to a loopback port, from which a background thread forwards to the relay. TLS
is end to end, so another local process gains no role by connecting to that port.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

import grpc
import grpc.aio
from raftstorage.proto import admin_pb2, admin_pb2_grpc
from raftstorage.proto.util.threads import start_thread

from .channels import (
    DNS_TIMEOUT_SECONDS,
    CommandAccess,
    command_channels,
    open_channel,
    open_relay,
    resolve_access,
)
from .dialing import race
from .relay import Route, splice
from .sockets import close_after_fork
from .tls import Access, TlsFiles

#: By a member's advertised address: the id of its cluster ("" if unknown), and the routes to it.
_routes: dict[str, tuple[str, list[Route]]] = {}
_forwarded: set[str] = set()


def record_routes(address: str, cluster_id: str, routes: Sequence[Route]) -> None:
    """Record the routes to the member at `address`, and forget the earlier routes."""
    _routes[address] = cluster_id, list(routes)


def member_channel(
    address: str, options: Sequence[tuple[str, Any]] = (), access: CommandAccess = None
) -> grpc.Channel:
    """Like `command_channel`, but use a relay if necessary."""
    return member_channels([address], options, access)[address]


def member_channels(
    addresses: Sequence[str],
    options: Sequence[tuple[str, Any]] = (),
    access: CommandAccess = None,
    timeout: float = DNS_TIMEOUT_SECONDS,
) -> dict[str, grpc.Channel]:
    """Like `command_channels`, but use relays where necessary. `timeout` also limits the search for them."""
    resolved, routed = resolve_access(access), [address for address in addresses if has_routes(address)]

    async def find_targets() -> dict[str, str]:
        targets = await asyncio.gather(*(_find_target(address, resolved, timeout) for address in routed))
        return {address: target for address, target in zip(routed, targets, strict=True) if target}

    forwarded = asyncio.run(find_targets()) if routed else {}
    _forwarded.difference_update(addresses)
    _forwarded.update(forwarded)
    return command_channels(addresses, options, resolved or False, timeout, forwarded)


def is_forwarded(address: str) -> bool:
    """Return whether the latest channel to `address` uses a relay."""
    return address in _forwarded


def has_routes(address: str) -> bool:
    return address in _routes and bool(_routes[address][1])


async def _find_target(address: str, access: Access | None, seconds: float) -> str | None:
    """Return the gRPC target of a forwarder to the member at `address`, or None to connect directly."""
    cluster_id, routes = _routes[address]

    async def identify(path: str | Route) -> bool:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            async with open_channel(path, access) as channel:
                stub = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]
                reply = await stub.Identify(admin_pb2.IdentifyRequest())
                return reply.node_id == routes[0].node_id and cluster_id in ("", reply.cluster_id)
        return False

    paths: list[str | Route] = [address, *routes]
    path = await race(paths, identify, seconds) if routes else None
    return f"ipv4:127.0.0.1:{_forwarder(os.getpid()).listen(path, access)}" if isinstance(path, Route) else None


class _Forwarder:
    """Listens on one loopback port per route, on its own event loop, for the rest of the process's life."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._ports: dict[tuple[Route, TlsFiles | None], int] = {}
        self._access: dict[int, Access | None] = {}  # by port: the latest credentials
        self._tasks: set[asyncio.Task[None]] = set()
        start_thread(self._loop.run_forever, "raftstorage-forwarder")

    def listen(self, route: Route, access: Access | None) -> int:
        """Return the port that leads to `route`."""
        key = route, None if access is None else access.files
        if key not in self._ports:
            listener = socket.create_server(("127.0.0.1", 0))
            close_after_fork(listener)
            listener.setblocking(False)
            self._ports[key] = port = listener.getsockname()[1]
            self._loop.call_soon_threadsafe(self._start, partial(self._accept, listener, port, route))
        self._access[self._ports[key]] = access
        return self._ports[key]

    def _start(self, work: Any) -> None:
        task = self._loop.create_task(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listener: socket.socket, port: int, route: Route) -> None:
        while True:
            try:
                sock, _ = await self._loop.sock_accept(listener)
            except OSError:  # for example, the process is out of file descriptors
                await asyncio.sleep(0.1)
            else:
                self._start(partial(_forward, sock, route, self._access[port]))


async def _forward(sock: socket.socket, route: Route, access: Access | None) -> None:
    with sock, suppress(grpc.aio.AioRpcError, OSError):  # gRPC sees the closed connection
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with open_relay(route, access) as call:
            await splice(sock, call)


@cache
def _forwarder(pid: int) -> _Forwarder:
    """Return the forwarder of the process `pid`. A thread does not survive a fork."""
    return _Forwarder()
