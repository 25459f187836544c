"""Connects to the Admin service of a node, directly or through a relay.

The dialer chooses the path. The channel is confined to the connection on which the node identified itself, because
the next connection to the same address may reach another node.

A path counts only if the node at its end is the member that was reported. In the caller's network, a member's
address may lead to another cluster, which may even have the same id.

The `raftstorage` command uses grpcio, and an application uses the transport of sessions; see `use_grpcio`.
"""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

import grpc
import grpc.aio
from raftstorage.proto import admin_pb2, admin_pb2_grpc
from raftstorage.proto.addresses import UNIX_PREFIX
from raftstorage.proto.transport import dialing
from raftstorage.proto.transport.calls import configure_socket
from raftstorage.proto.transport.channels import (
    Limits,
    dial_route,
    explain_failed_handshake,
    find_candidates,
    open_connection,
    open_relay,
)
from raftstorage.proto.transport.client_calls import Channel, ClosedEarly, choose_error, is_tls_rejection
from raftstorage.proto.transport.dialing import (
    CALL_OVERLAPS,
    CONNECT_TIMEOUT_SECONDS,
    Attempt,
    NoConnection,
    SocketAddress,
    dial_first,
)
from raftstorage.proto.transport.errors import ConnectFailed, NotSent, WrongHostName, WrongNode, rpc_error
from raftstorage.proto.transport.grpcio_channels import GrpcioChannel, is_grpcio_used, open_grpcio_channel
from raftstorage.proto.transport.relay import Route
from raftstorage.proto.transport.tls import Access, TlsError
from raftstorage.proto.util.futures import cancel_tasks

#: The end of the error for a member's address at which another node responds.
WRONG_NODE = "leads to another node from here"
_NO_HANDSHAKE = "the handshake failed: the server does not speak gRPC, or has closed the connection"
#: Connections overlap like calls. If no byte has arrived after 1.75 s, the node probably hangs, and four more
#: attempts follow. If a load balancer chooses at random among three backends, all seven attempts reach the same
#: backend in one of 2,187 dials.
CONNECTION_OVERLAPS = (*CALL_OVERLAPS, 6, 0, 0, 0)
#: Once a gRPC proxy has revealed itself, silence more likely means a hung backend than a slow node.
PROXIED_CALL_OVERLAPS = CALL_OVERLAPS * 3
#: How many copies of a read that needs one particular node may reach other nodes behind a gRPC proxy.
MAX_MISDIRECTED_CALLS = 12
#: A read's deadline exceeds its time limit by this much, because the limit does not count time in which this
#: process could not run. The deadline ends the copies of the call that nobody waits for.
DEADLINE_MARGIN_SECONDS = 30.0
#: A status that comes from a proxy or from a broken connection, and so does not show that a node runs.
_NO_NODE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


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


class AdminChannel:
    """A channel to the node at `address`. The owner must exit `resources`, which closes it.

    The calls of `stub` are coroutines, and raise grpc.aio.AioRpcError.
    """

    def __init__(self, path: str | Route, channel: GrpcioChannel | Channel) -> None:
        self.address = _address_of(path)
        self.is_relayed = isinstance(path, Route)
        self.stub: Any = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]
        self.resources = AsyncExitStack()
        #: The address is not known to be a member's own, so it may be a load balancer's.
        self.may_be_shared = True
        self._channel = channel
        self._overlap_seconds = 0.0

    def is_open(self) -> bool:
        return self._channel.is_open

    async def read(
        self, method: str, request: Any, seconds: float, accepts: Callable[[Any], bool] | None = None
    ) -> Any:
        """Call a method that changes nothing, and return the first response that `accepts` returns True for.

        A gRPC proxy chooses a backend for each call, so calls to a shared address overlap as connections do, and
        a call is repeated if its backend could not serve it.
        """
        start_call = partial(getattr(self.stub, method), request, timeout=seconds + DEADLINE_MARGIN_SECONDS)
        return await self.read_first(start_call, seconds, accepts)

    async def read_first(
        self,
        start_call: Callable[[], Awaitable[Any]],
        seconds: float,
        accepts: Callable[[Any], bool] | None = None,
    ) -> Any:
        """Like `read`, for the calls that `start_call` makes."""

        overlaps = [*(PROXIED_CALL_OVERLAPS if self._channel.has_proxy else CALL_OVERLAPS)]

        async def call(attempt: Attempt[str, Any]) -> Any:
            attempt.start_step(seconds, self._overlap_seconds if self.may_be_shared else math.inf)
            started = time.monotonic()
            reply = await start_call()
            if accepts is not None and not accepts(reply):
                overlaps[:] = PROXIED_CALL_OVERLAPS
                raise _OtherNode
            self._overlap_seconds = 2 * (time.monotonic() - started)  # a slow node gets no copies of later calls
            return reply

        def may_differ(error: Exception) -> bool:
            return self.may_be_shared and self.is_open() and (isinstance(error, _OtherNode) or _is_unserved(error))

        failures: dict[str, Exception] = {}
        with suppress(NoConnection):
            calling = dial_first(
                lambda: [self.address],
                call,
                failures,
                may_differ=may_differ,
                overlaps=overlaps,
                gap_seconds=0.0,
                max_failures=dialing.MAX_FAILURES_PER_WAY if accepts is None else MAX_MISDIRECTED_CALLS,
            )
            return (await calling).result
        if isinstance(error := failures[self.address], TimeoutError):
            reason = f"the node is slow: it accepted the connection, but did not respond in {seconds:.3g} s"
            raise rpc_error(reason, grpc.StatusCode.DEADLINE_EXCEEDED)
        raise rpc_error("another node has responded") if isinstance(error, _OtherNode) else _as_rpc_error(error)


class _OtherNode(Exception):
    """A response has come from another node than the caller needs."""


async def open_admin_channel(
    targets: Mapping[str, ReportedMember | None],
    access: Access | None,
    step_seconds: float = CONNECT_TIMEOUT_SECONDS,
    errors: dict[str, grpc.aio.AioRpcError] | None = None,
    *,
    call_seconds: float = 0.0,
    dns_seconds: float = 0.0,
    is_retried: bool = False,
) -> AdminChannel:
    """Connect to the first of the `targets` that responds. Earlier targets are preferred.

    Args:
        targets: Maps each address to the member that must be there, or to None if any node will do.
        access: The credentials, or None for plain text.
        step_seconds: The time limit of each step until the server's first byte.
        errors: Receives by address why a direct connection has failed.
        call_seconds: How long the node may then take to identify itself, if that is longer than `step_seconds`.
        dns_seconds: How long name resolution may take, if that is longer than `step_seconds`.
        is_retried: The caller dials again after a failure. Otherwise a connection that was refused or closed is
            repeated here, unless its address is a member's own.

    Raises:
        grpc.aio.AioRpcError: All targets have failed. This is the error of the first target.
    """
    limits = Limits(
        max(step_seconds, dns_seconds),
        step_seconds,
        redial_seconds=0.0,
        overlaps=CONNECTION_OVERLAPS,
        relay_overlaps=CONNECTION_OVERLAPS,
    )
    repeatable: list[Exception] = []

    async def connect(attempt: Attempt[str | Route, AdminChannel]) -> AdminChannel:
        attempt.start_nested_dial()
        path, member = attempt.way, targets[_address_of(attempt.way)]
        try:
            handshake = await _start_handshake(path, access, limits, attempt.resources)
            return await _identify(handshake, path, member, max(step_seconds, call_seconds))
        except ConnectFailed as error:
            if not is_retried and (member is None or isinstance(path, Route)):
                repeatable.append(error)
            raise

    paths: list[str | Route] = [*targets]
    for address, member in targets.items():
        paths += [] if member is None else [Route(relay, member.node_id, address) for relay in member.relays]
    failures: dict[str | Route, Exception] = {}
    won = None
    with suppress(NoConnection):
        won = await dial_first(lambda: paths, connect, failures, may_differ=repeatable.__contains__)
    errors = {} if errors is None else errors
    errors |= {address: _as_rpc_error(failures[address]) for address in targets if address in failures}
    if won is None:
        raise errors[next(iter(targets))]
    won.result.resources = won.resources
    return won.result


class _Handshake(NamedTuple):
    """A channel on which a server has sent its first bytes, and the Identify call that made grpcio connect."""

    channel: GrpcioChannel | Channel
    identify: asyncio.Task[Any] | None = None


async def _start_handshake(
    path: str | Route, access: Access | None, limits: Limits, resources: AsyncExitStack
) -> _Handshake:
    """Return the first connection on `path` on which a server responds, and register it with `resources`."""
    if not is_grpcio_used():
        return _Handshake(Channel(*await resources.enter_async_context(open_connection(path, access, limits))))
    address = _address_of(path)

    async def wait_for_server(attempt: Attempt[Any, _Handshake], sock: socket.socket) -> _Handshake:
        authority = "localhost" if address.startswith(UNIX_PREFIX) else address
        if access is not None:
            attempt.start_step(limits.step_seconds)
        channel = await attempt.resources.enter_async_context(open_grpcio_channel(sock, authority, access))
        attempt.start_step(limits.step_seconds)
        identify = asyncio.create_task(AdminChannel(path, channel).stub.Identify(admin_pb2.IdentifyRequest()))
        tasks = [identify, asyncio.create_task(channel.responded.wait())]
        attempt.resources.push_async_callback(cancel_tasks, tasks)
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not channel.responded.is_set():
            raise ClosedEarly(is_after_tls=access is not None)
        return _Handshake(channel, identify)

    async def dial_directly(attempt: Attempt[SocketAddress, _Handshake]) -> _Handshake:
        attempt.start_step(limits.step_seconds)
        sock = attempt.resources.enter_context(await dialing.dial(attempt.way))
        configure_socket(sock)
        return await wait_for_server(attempt, sock)

    won: Attempt[Any, _Handshake]
    if isinstance(path, Route):
        relayed = resources.enter_context(
            (await resources.enter_async_context(open_relay(path, access, limits)))[0]
        )
        won = await dial_route(path, lambda attempt: wait_for_server(attempt, relayed))
    else:
        if access is not None:
            access.context()  # report unusable files even if no server is reachable
        candidates = await find_candidates(address, limits.dns_seconds)
        failures: dict[SocketAddress, Exception] = {}
        try:
            won = await dial_first(
                candidates, dial_directly, failures, may_differ=is_tls_rejection, overlaps=limits.overlaps
            )
        except NoConnection:
            if isinstance(error := choose_error(failures), ssl.SSLError | ClosedEarly):
                error = await explain_failed_handshake(error, address, candidates(), access)
            raise error from None
    await resources.enter_async_context(won.resources)
    assert isinstance(won.result.channel, GrpcioChannel)  # noqa: S101
    won.result.channel.chosen.set()
    return won.result


async def _identify(
    handshake: _Handshake, path: str | Route, member: ReportedMember | None, seconds: float
) -> AdminChannel:
    """Complete the handshake, and check that the node is `member`, if that is given."""
    channel = AdminChannel(path, handshake.channel)
    started = [] if handshake.identify is None else [handshake.identify]
    channel.may_be_shared = member is None

    def start_call() -> Any:
        if started:
            return started.pop()
        return channel.stub.Identify(admin_pb2.IdentifyRequest(), timeout=seconds + DEADLINE_MARGIN_SECONDS)

    try:
        reply = await channel.read_first(start_call, seconds)
    except NotSent as error:
        raise ConnectFailed(_NO_HANDSHAKE) from error
    except grpc.aio.AioRpcError as error:
        if member is None and not (_is_unserved(error) or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED):
            return channel  # a node has responded, and the command's own call will show whether it is served
        raise
    if member is not None and not member.matches(reply):
        raise WrongNode(f"the address of node {member.node_id} {WRONG_NODE}")
    channel.may_be_shared &= reply.address != path
    return channel


def _address_of(path: str | Route) -> str:
    return path.address if isinstance(path, Route) else path


def _is_unserved(error: Exception) -> bool:
    """Return whether a call has failed without reaching a node that could serve it."""
    return isinstance(error, grpc.aio.AioRpcError) and error.code() in _NO_NODE_CODES


def _as_rpc_error(error: Exception) -> grpc.aio.AioRpcError:
    if isinstance(error, WrongHostName):  # sessions and peers retry this, but a command reports it as a denial
        return NotSent(
            "the node's certificate is not valid for this host name", "", grpc.StatusCode.UNAUTHENTICATED
        )
    if isinstance(error, grpc.aio.AioRpcError):
        return error
    if isinstance(error, OSError | TlsError):  # includes TimeoutError
        return NotSent(str(error))
    raise error
