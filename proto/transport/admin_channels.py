"""Connects a command to the Admin service of a node, directly or through a relay.

The command keeps the connection on which the node identified itself, because the next connection to the same
address may reach another node.

A path counts only if the node at its end is the member that was reported. In the caller's network, a member's
address may lead to another cluster, which may even have the same id.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any, NamedTuple

import grpc
import grpc.aio
from raftstorage.proto import admin_pb2, admin_pb2_grpc

from .channels import CONNECT_FAILED, open_channel
from .client_calls import rpc_error
from .dialing import CONNECT_TIMEOUT_SECONDS, Attempt, NoConnection, dial_first
from .relay import Route
from .tls import Access

#: The end of the error for a member's address at which another node responds.
WRONG_NODE = "leads to another node from here"
#: A status that comes from a proxy or from a broken connection, and so does not show that a node runs.
_NO_NODE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
#: Part of the `ssl` module's error for a certificate of another host name or IP address. A command reports that as
#: a denial. Sessions and peers retry it instead, because an outdated DNS answer may be the cause.
_WRONG_NAME = "mismatch, certificate is not valid for"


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


class AdminChannel(NamedTuple):
    """An open connection to the node at `address`. The owner must exit `resources`, which closes it.

    The calls of `stub` are coroutines, and raise grpc.aio.AioRpcError.
    """

    address: str
    stub: Any
    is_open: Callable[[], bool]
    is_relayed: bool
    #: The address was not known to be a member's own, so it may be a load balancer's.
    may_be_shared: bool
    resources: AsyncExitStack

    async def read(
        self, method: str, request: Any, seconds: float, accepts: Callable[[Any], bool] = lambda reply: True
    ) -> Any:
        """Call a method that changes nothing, and return the first response that `accepts` returns True for.

        A gRPC proxy chooses a backend for each call, so calls to a shared address overlap as connections do, and
        a call is repeated if its backend could not serve it.
        """

        async def call(attempt: Attempt[str, Any]) -> Any:
            attempt.start_step(seconds, 0.0 if self.may_be_shared else math.inf)
            if not accepts(reply := await getattr(self.stub, method)(request)):
                raise _OtherNode
            return reply

        def may_differ(error: Exception) -> bool:
            return isinstance(error, _OtherNode) or (self.may_be_shared and _is_unserved(error))

        failures: dict[str, Exception] = {}
        with suppress(NoConnection):
            return (await dial_first(lambda: [self.address], call, failures, may_differ=may_differ)).result
        if isinstance(error := failures[self.address], TimeoutError):
            raise rpc_error("the node did not respond in time", grpc.StatusCode.DEADLINE_EXCEEDED)
        raise rpc_error("another node has responded") if isinstance(error, _OtherNode) else _as_rpc_error(error)


class _OtherNode(Exception):
    """A response has come from another node than the caller needs."""


async def open_admin_channel(
    targets: Mapping[str, ReportedMember | None],
    access: Access | None,
    step_seconds: float = CONNECT_TIMEOUT_SECONDS,
    errors: dict[str, grpc.aio.AioRpcError] | None = None,
) -> AdminChannel:
    """Connect to the first of the `targets` that responds. Earlier targets are preferred.

    `targets` maps each address to the member that must be there, or to None if any node will do. `errors` receives
    by address why a direct connection has failed. If all targets fail, raises the error of the first target.
    """

    async def identify(attempt: Attempt[str | Route, Any]) -> Any:
        attempt.start_nested_dial()
        opening = open_channel(attempt.way, access, dns_timeout=step_seconds, step_seconds=step_seconds)
        channel = await attempt.resources.enter_async_context(opening)
        stub = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]
        attempt.start_step(step_seconds)  # a proxy that speaks HTTP/2 answers for a hung backend until this step
        member = targets[_address_of(attempt.way)]
        try:
            await _check_identity(stub, member)
        except grpc.aio.AioRpcError as error:
            if member is None and _is_unserved(error):
                backend_errors.append(error)
            raise
        return stub, channel.is_open

    backend_errors: list[Exception] = []  # errors of a proxy's backend; the next call may reach another backend
    paths: list[str | Route] = [*targets]
    for address, member in targets.items():
        paths += [] if member is None else [Route(relay, member.node_id, address) for relay in member.relays]
    failures: dict[str | Route, Exception] = {}
    won = None
    with suppress(NoConnection):
        won = await dial_first(lambda: paths, identify, failures, may_differ=backend_errors.__contains__)
    errors = {} if errors is None else errors
    errors |= {address: _as_rpc_error(failures[address]) for address in targets if address in failures}
    if won is None:
        raise errors[next(iter(targets))]
    address = _address_of(won.way)
    stub, is_open = won.result
    return AdminChannel(
        address, stub, is_open, isinstance(won.way, Route), targets[address] is None, won.resources
    )


def _address_of(path: str | Route) -> str:
    return path.address if isinstance(path, Route) else path


def _is_unserved(error: Exception) -> bool:
    """Return whether a call has failed without reaching a node that could serve it."""
    return isinstance(error, grpc.aio.AioRpcError) and error.code() in _NO_NODE_CODES


async def _check_identity(stub: Any, member: ReportedMember | None) -> None:
    try:
        reply = await stub.Identify(admin_pb2.IdentifyRequest())
    except grpc.aio.AioRpcError as error:
        if member is None and not _is_unserved(error):
            return  # a node has responded, and the command's own call will show whether it is served
        raise
    if member is not None and not member.matches(reply):
        raise rpc_error(f"the address of node {member.node_id} {WRONG_NODE}")


def _as_rpc_error(error: Exception) -> grpc.aio.AioRpcError:
    if isinstance(error, grpc.aio.AioRpcError):
        if (error.details() or "").startswith(CONNECT_FAILED) and _WRONG_NAME in (error.details() or ""):
            reason = "the node's certificate is not valid for this host name"
            return rpc_error(reason, grpc.StatusCode.UNAUTHENTICATED)
        return error
    if isinstance(error, OSError):  # includes TimeoutError
        return rpc_error(str(error))
    raise error
