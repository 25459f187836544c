"""Lets the blocking gRPC channels of commands reach a member through a relay.

A command learns from the given nodes who the members are. If a relay then reaches a member before a direct
connection does, the channel connects to a loopback port, from which a background thread forwards to the relay. TLS
is end to end, so another local process gains no role by connecting to that port.

A path counts only if the node at its end is the member that was reported. In the caller's network, a member's
address may lead to another cluster, which may even have the same id.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple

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
from .client_calls import rpc_error
from .dialing import race
from .relay import Route, splice
from .sockets import close_after_fork
from .tls import Access, TlsFiles


class ReportedMember(NamedTuple):
    """A member as a node reported it, and the addresses of the nodes that may relay to it.

    `instance` is the id of its data directory. It and `cluster_id` are "" if they are unknown.
    """

    node_id: int
    instance: str
    relays: Sequence[str]
    cluster_id: str = ""

    def matches(self, reply: admin_pb2.IdentifyReply) -> bool:
        return (
            self.node_id == reply.node_id
            and self.instance in ("", reply.instance)
            and self.cluster_id in ("", reply.cluster_id)
        )


def member_channel(
    address: str,
    member: ReportedMember | None,
    options: Sequence[tuple[str, Any]] = (),
    access: CommandAccess = None,
) -> grpc.Channel:
    """Like `command_channel`, but if `member` advertises the address, use a relay if necessary.

    Raises grpc.RpcError if no path leads to that member.
    """
    resolved = resolve_access(access)
    target = "" if member is None else asyncio.run(_find_target(address, member, resolved, DNS_TIMEOUT_SECONDS))
    return command_channels([address], options, resolved or False, forwarded={address: target})[address]


def find_forwarders(
    members: Mapping[str, ReportedMember], access: CommandAccess, seconds: float
) -> dict[str, str]:
    """Return by address the gRPC target of a forwarder, for the members that only a relay reaches in time."""
    resolved, targets = resolve_access(access), {}

    async def find(address: str, member: ReportedMember) -> None:
        with suppress(grpc.RpcError):
            if member.relays and (target := await _find_target(address, member, resolved, seconds)):
                targets[address] = target

    async def find_all() -> None:
        await asyncio.gather(*(find(address, member) for address, member in members.items()))

    if members:
        asyncio.run(find_all())
    return targets


async def _find_target(address: str, member: ReportedMember, access: Access | None, seconds: float) -> str:
    """Return the gRPC target of a forwarder to the member at `address`, or "" to connect directly.

    If no path leads to the member, raises the grpc.RpcError of the direct path.
    """
    errors: dict[str | Route, grpc.RpcError] = {address: rpc_error(f"no response in {seconds:.0f} s")}

    async def identify(path: str | Route) -> bool:
        try:
            async with open_channel(path, access) as channel:
                stub = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]
                if member.matches(await stub.Identify(admin_pb2.IdentifyRequest())):
                    return True
            errors[path] = rpc_error(f"the address of node {member.node_id} leads to another node from here")
        except grpc.aio.AioRpcError as error:
            errors[path] = error
        except asyncio.InvalidStateError:
            errors[path] = rpc_error("the connection was closed")
        return False

    paths: list[str | Route] = [address, *(Route(relay, member.node_id, address) for relay in member.relays)]
    if (path := await race(paths, identify, seconds)) is None:
        raise errors[address]
    return f"ipv4:127.0.0.1:{_forwarder(os.getpid()).listen(path, access)}" if isinstance(path, Route) else ""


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
