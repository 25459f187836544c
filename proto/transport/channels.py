"""Opens the connections of sessions and nodes, directly or through a relay, on this project's HTTP/2 code.

Host names are resolved with getaddrinfo, so mDNS and NIS work, and a silent IPv6 query does not delay IPv4. The
host name remains the `:authority` of requests, and certificates are checked against it.

A node that rejects a caller's TLS setup only closes the connection. This module finds the cause of such a failure,
and describes it in plain words. Commands use the same name resolution, relays and diagnosis for their grpcio
channels; see `admin_channels.py`.
"""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401 - getaddrinfo would import it in a native thread; see `threads.py`
import math
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Literal, NamedTuple, TypeAlias, TypeVar

import grpc
import grpc.aio
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import UNIX_PREFIX, partition_address
from raftstorage.proto.transport import dialing
from raftstorage.proto.transport.calls import EOF, Connection
from raftstorage.proto.transport.client_calls import (
    Channel,
    ClientCall,
    ClosedEarly,
    Endpoint,
    choose_error,
    connect,
    start_connection,
)
from raftstorage.proto.transport.dialing import (
    CALL_OVERLAPS,
    CONNECT_TIMEOUT_SECONDS,
    DOUBLING_OVERLAPS,
    Attempt,
    NoConnection,
    SocketAddress,
    dial_first,
    ip_hint,
)
from raftstorage.proto.transport.errors import ConnectFailed, NotSent, RelayRefused, WrongHostName
from raftstorage.proto.transport.relay import RELAY_METHOD, RELAY_REFUSAL, Route, splice
from raftstorage.proto.transport.sockets import close_after_fork
from raftstorage.proto.transport.tls import (
    TLS_VARIABLE,
    VALIDITY_ERRORS,
    Access,
    TlsError,
    TlsFiles,
    client_access,
    diagnose_own_certificate,
    name_to_verify,
)
from raftstorage.proto.util.text import sanitize_text
from raftstorage.proto.util.threads import get_unpatched, shared_future, start_thread

T = TypeVar("T")

#: The timeout of a connection that only probes a server's TLS setup.
PROBE_TIMEOUT_SECONDS = 1.0
#: How long an address is not probed again after a probe has found no TLS server there. A load balancer without
#: backends closes each connection, and a probe after each would double the connections of every client.
PROBE_PAUSE_SECONDS = 5.0
#: How long a session waits for a TCP connection or a relay before it overlaps another attempt. All clients keep
#: dialing a member that has failed or is out of their reach. Commands are few, and do not wait this long.
SESSION_REDIAL_SECONDS = 1.0
#: Maps fragments of OpenSSL's error messages to explanations.
_SERVER_TLS_ERRORS = {
    "certificate has expired": "the node's certificate has expired",
    "certificate is not yet valid": "the node's certificate is not valid yet",
    "issuer certificate": "the node's certificate was issued by a CA that is not in {ca}",
    "self-signed": "the node's certificate was issued by a CA that is not in {ca}",
    "self signed": "the node's certificate was issued by a CA that is not in {ca}",
    "WRONG_VERSION_NUMBER": "the node does not use TLS",
    "PACKET_LENGTH_TOO_LONG": "the node does not use TLS",
}
CERTIFICATE_REJECTED = "the node rejected this certificate"
#: OpenSSL's error codes for a certificate of another host name or IP address.
_WRONG_NAME_CODES = (62, 64)

#: How long one connection attempt waits for name resolution. The lookup continues after that, and the next attempt
#: uses its result.
DNS_TIMEOUT_SECONDS = 5.0
#: Once a name has resolved for IPv4 or IPv6, how long to wait for the other address family.
OTHER_FAMILY_SECONDS = 0.1
#: How long the result of a lookup that finished too late is kept for the next connection attempt.
LATE_LOOKUP_TTL_SECONDS = 30.0


#: The metadata key with which a client reports why an earlier TLS handshake failed, and a node corrects it.
TLS_FAILURE_KEY = "raftstorage-complaint"
TLS_REPORT_TIMEOUT_SECONDS = 1.0
#: Status codes for missing or insufficient credentials. Retrying does not help; an operator has to act.
ACCESS_DENIED_CODES = frozenset({grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED})


async def _explain_tls_error(error: ssl.SSLError, addresses: Sequence[SocketAddress], access: Access) -> NotSent:
    """Return the error for a TLS handshake that this side has failed."""
    details = getattr(error, "verify_message", "") or error.reason or str(error)
    if getattr(error, "verify_code", 0) in _WRONG_NAME_CODES:
        return WrongHostName(details)
    for part, meaning in _SERVER_TLS_ERRORS.items():
        if part in details:
            if part in VALIDITY_ERRORS and await _is_server_certificate_current(addresses):
                meaning = f"its CA {part} (in {{ca}})"
            return NotSent(meaning.format(ca=access.files.ca), code=grpc.StatusCode.UNAUTHENTICATED)
    return NotSent(details)


async def explain_failed_handshake(
    error: ssl.SSLError | ClosedEarly, address: str, addresses: Sequence[SocketAddress], access: Access | None
) -> NotSent:
    """Return the error for a connection that either side closed before the server's first frame."""
    if isinstance(error, ssl.SSLError):
        assert access is not None  # noqa: S101
        return await _explain_tls_error(error, addresses, access)
    if not ((access is None or error.is_after_tls) and await _probe_for_tls(address, addresses)):
        return ConnectFailed("the connection was closed")
    if access is None:
        reason = (
            "the node uses TLS, but the connection was in plain text: give the TLS directory with tls, "
            f"--tls or {TLS_VARIABLE}"
        )
    else:
        own, known = access.files.certificate, diagnose_own_certificate(access.files)
        unknown = (
            f"{own} was issued by a CA that the node does not trust"
            if own
            else "the node requires a client certificate"
        )
        reason = f"{CERTIFICATE_REJECTED}: {known or unknown}"
        if (cause := await _report_tls_failure(address, access, reason)) and own and not known:
            reason = f"{CERTIFICATE_REJECTED}: {own} or its CA {cause}"
    return NotSent(reason, code=grpc.StatusCode.UNAUTHENTICATED)


async def _probe_for_tls(address: str, addresses: Sequence[SocketAddress]) -> bool:
    """Return whether a server speaks TLS at `address`, without asking again soon after the answer was no."""
    if time.monotonic() < _next_probes.get(address, 0.0):
        return False
    if not (has_tls := bool(await speaks_tls(addresses))):
        _next_probes[address] = time.monotonic() + PROBE_PAUSE_SECONDS
    return has_tls


async def _is_server_certificate_current(addresses: Iterable[tuple[str, int]]) -> bool:
    """Return whether the server's certificate is within its validity period, regardless of who issued it."""
    for host, port in addresses:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # safe, because no data is sent
        try:
            for _ in range(2):
                async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
                    _reader, writer = await asyncio.open_connection(host, port, ssl=context)
                certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                writer.transport.abort()
                # For the second connection, trust the certificate itself, so that only its dates are checked.
                context.load_verify_locations(cadata=certificate)
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                context.verify_mode = ssl.CERT_REQUIRED
        except (OSError, TimeoutError):
            continue
        return True
    return False


async def speaks_tls(addresses: Iterable[tuple[str, int]]) -> bool | None:
    """Return whether a server at `addresses` responds to a TLS handshake, or None if no server responds."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # safe, because no data is sent
    context.set_alpn_protocols(["h2"])
    for host, port in addresses:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
                _reader, writer = await asyncio.open_connection(host, port, ssl=context)
        except ssl.SSLError as error:
            return "ALERT" in (error.reason or "")
        except OSError:  # includes a timeout, and a plain-text server that silently closes the connection
            continue
        writer.transport.abort()
        return True
    return None


class _Lookup(NamedTuple):
    started: float
    future: Future[list[str] | Exception]


#: Lookups whose result no connection attempt has used yet, keyed by process id, host and address family. The
#: process id is needed because threads do not survive a fork.
_pending_lookups: dict[tuple[int, str, int], _Lookup] = {}
#: The order in which the latest dial tried the IP addresses of a host:port that has several.
_rotations: dict[str, list[SocketAddress]] = {}
#: When a host:port may be probed for TLS again.
_next_probes: dict[str, float] = {}


#: The gRPC methods of the streams that carry commits and loads: client to node, and node to node.
SESSION_METHOD, EXCHANGE_METHOD = "/raftstorage.v1.Storage/Session", "/raftstorage.v1.Peers/Exchange"
#: The gRPC method of direct streams, and the metadata key that names their session (`Welcome.session`).
CALLS_METHOD, SESSION_KEY = "/raftstorage.v1.Storage/Calls", "raftstorage-session"
#: The name of the Unix socket in an `embedded:` database's directory. It exists while the database is open.
SOCKET_NAME = "socket"
#: The maximum size of a gRPC message. It exceeds `--max-transaction-bytes`, because one log entry can hold an
#: entire transaction.
MAX_MESSAGE_BYTES = 512 << 20


class Limits(NamedTuple):
    """The limits of one connection, and when its attempts overlap. See `dial_first`."""

    dns_seconds: float = DNS_TIMEOUT_SECONDS
    step_seconds: float = CONNECT_TIMEOUT_SECONDS
    message_bytes: int = MAX_MESSAGE_BYTES
    redial_seconds: float = SESSION_REDIAL_SECONDS
    overlaps: Sequence[int] = DOUBLING_OVERLAPS
    relay_overlaps: Sequence[int] = CALL_OVERLAPS  # of the requests to a relay
    is_urgent: bool = False  # see `connect`


@asynccontextmanager
async def open_stream(
    address: str | Route,
    method: str,
    parse: Callable[[bytes], Any],
    access: Access | None = None,
    *,
    is_urgent: bool = False,
) -> AsyncIterator[ClientCall]:
    """Start a streaming call of `method` at `address`, on a dedicated connection.

    `parse` deserializes the responses. An urgent stream redials a silent address sooner and more often. Raises the
    same errors as `open_channel`.
    """
    limits = Limits(redial_seconds=0.0, is_urgent=True) if is_urgent else Limits()
    async with open_connection(address, access, limits) as (connection, endpoint):
        yield ClientCall(connection, endpoint, method, parse)


@asynccontextmanager
async def open_channel(
    address: str | Route,
    access: Access | None = None,
    *,
    dns_timeout: float = DNS_TIMEOUT_SECONDS,
    max_message_bytes: int = MAX_MESSAGE_BYTES,
    step_seconds: float = CONNECT_TIMEOUT_SECONDS,
) -> AsyncIterator[Channel]:
    """Open a channel to `address` (host:port) on a new connection, because an existing connection may be dead.

    `access` holds the TLS credentials; with None, the connection is in plain text. `max_message_bytes` limits the
    size of a response. With a `Route`, the connection goes through a relay. Each step of connecting may take
    `step_seconds`.

    Raises NotSent, or a relay's AioRpcError. The code is UNAVAILABLE if the name does not resolve within
    `dns_timeout` seconds or a TLS file cannot be used, and UNAUTHENTICATED if either side rejects the other's
    certificate.
    """
    limits = Limits(dns_timeout, step_seconds, max_message_bytes, redial_seconds=0.0)
    async with open_connection(address, access, limits) as opened:
        yield Channel(*opened)


async def dial_address(address: str) -> socket.socket:
    """Return a non-blocking TCP socket that is connected to host:port. Raises OSError on failure.

    This is for a relay, whose caller completes the handshake, and dials again if the member does not respond.
    """

    async def handshake(attempt: Attempt[SocketAddress, socket.socket]) -> socket.socket:
        attempt.start_step(CONNECT_TIMEOUT_SECONDS, math.inf)
        return attempt.resources.enter_context(await dialing.dial(attempt.way))

    failures: dict[SocketAddress, Exception] = {}
    try:
        candidates = await find_candidates(address, DNS_TIMEOUT_SECONDS)
        with suppress(NoConnection):
            return (await dial_first(candidates, handshake, failures)).result
        raise choose_error(failures)
    except NotSent as error:
        raise OSError(error.details()) from error


def open_connection(
    address: str | Route, access: Access | None, limits: Limits
) -> AbstractAsyncContextManager[tuple[Connection, Endpoint]]:
    """Open a new connection within `limits`. See `open_channel` for the other arguments and the errors."""
    if isinstance(address, Route):
        return _open_relayed_connection(address, access, limits)
    return _open_direct_connection(address, access, limits)


@asynccontextmanager
async def _open_relayed_connection(
    route: Route, access: Access | None, limits: Limits
) -> AsyncIterator[tuple[Connection, Endpoint]]:
    async with open_relay(route, access, limits) as (sock, call):
        tls = None if access is None else (access.context, server_name(access, route.address))

        async def handshake(attempt: Attempt[Route, Connection]) -> Connection:
            # The relay has reached the member's own address, so another attempt would wait for the same node.
            start_step = partial(attempt.start_step, limits.step_seconds, math.inf)
            connection = await start_connection(sock, tls, limits.message_bytes, start_step)
            attempt.resources.callback(connection.abort, ConnectionError("the connection is no longer needed"))
            return connection

        won = await dial_route(route, handshake)
        async with won.resources:
            won.result.carrier = call.connection
            yield won.result, call.endpoint._replace(authority=route.address, tls=tls)


@asynccontextmanager
async def open_relay(
    route: Route, access: Access | None, limits: Limits
) -> AsyncIterator[tuple[socket.socket, ClientCall]]:
    """Yield a non-blocking socket that leads to the member, and the call that carries its bytes.

    The caller owns the socket. Raises AioRpcError.
    """

    async def ask_relay(attempt: Attempt[Route, ClientCall]) -> ClientCall:
        attempt.start_nested_dial()
        opening = _open_direct_connection(route.relay, access, limits._replace(message_bytes=MAX_MESSAGE_BYTES))
        connection, endpoint = await attempt.resources.enter_async_context(opening)
        call = ClientCall(connection, endpoint, RELAY_METHOD, pb.RelayChunk.FromString)
        attempt.start_step(limits.step_seconds, limits.redial_seconds)
        call.send(pb.RelayChunk(node_id=route.node_id).SerializeToString())
        try:
            if await call.read() is EOF:
                raise RelayRefused(f"{route.relay} did not connect to node {route.node_id}")
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE or isinstance(error, NotSent):
                raise
            details = error.details() or ""  # a gRPC proxy answers for a backend that is down
            raise (RelayRefused if details.startswith(RELAY_REFUSAL) else ConnectFailed)(details) from error
        return call

    # Each request has its own connection, because a TCP balancer may have chosen a relay that is cut off.
    won = await dial_route(route, ask_relay, limits.relay_overlaps)
    async with won.resources:
        try:
            near, far = socket.socketpair()
        except OSError as error:
            raise NotSent(str(error.strerror)) from error
        for each in (near, far):
            close_after_fork(each)
            each.setblocking(False)
        won.resources.push_async_callback(_stop_copying, asyncio.create_task(splice(far, won.result)))
        yield near, won.result


async def dial_route(
    route: Route, handshake: Callable[[Attempt[Route, T]], Awaitable[T]], overlaps: Sequence[int] = ()
) -> Attempt[Route, T]:
    """Call `dial_first` with a single route. Raises AioRpcError."""
    failures: dict[Route, Exception] = {}
    with suppress(NoConnection):
        return await dial_first(lambda: [route], handshake, failures, overlaps=overlaps)
    if not isinstance(error := failures[route], OSError | TlsError):
        raise error
    details = getattr(error, "verify_message", "") or getattr(error, "strerror", "") or str(error)
    raise NotSent(f"{RELAY_REFUSAL} {route.node_id}: {details or 'no TLS handshake'}") from error


async def _stop_copying(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})


async def find_candidates(address: str, dns_timeout: float) -> Callable[[], list[SocketAddress]]:
    """Resolve `address`, and return a function that lists its IP addresses and its current IP hint."""
    try:
        addresses = _rotate(address, await _resolve_address(address, dns_timeout))
    except grpc.aio.AioRpcError:
        if not ip_hint(address):
            raise
        addresses = []  # a DNS cache may still report that the name of a restarted pod does not exist

    def candidates() -> list[SocketAddress]:
        hint = ip_hint(address)
        return [*addresses, (hint, int(partition_address(address)[1]))] if hint else addresses

    return candidates


def _rotate(address: str, resolved: list[SocketAddress]) -> list[SocketAddress]:
    """Return the IP addresses of the preferred family first, starting with another address at each call.

    A node that completes handshakes may still be cut off from the cluster, so the next connection to its name must
    be able to reach another node.
    """
    preferred = [each for each in resolved if (":" in each[0]) == (":" in resolved[0][0])]
    if len(preferred) < 2:
        return resolved
    # The resolver may rotate its answers, too, so count through them in the order of the first answer.
    order = _rotations.get(address, [])
    order = [*order[1:], order[0]] if set(order) == set(preferred) else preferred
    _rotations[address] = order
    return [*order, *resolved[len(preferred) :]]


@asynccontextmanager
async def _open_direct_connection(
    address: str, access: Access | None, limits: Limits
) -> AsyncIterator[tuple[Connection, Endpoint]]:
    candidates = await find_candidates(address, limits.dns_seconds)
    if access is not None and access.allow_plaintext and await speaks_tls(candidates()) is False:
        access = None
    tls = None if access is None else (access.context, server_name(access, address))
    try:
        metadata = {} if access is None else access.metadata()
        connection, ip_and_port = await connect(
            candidates,
            tls,
            limits.message_bytes,
            limits.step_seconds,
            limits.redial_seconds,
            limits.overlaps,
            is_urgent=limits.is_urgent,
        )
    except TlsError as error:
        raise NotSent(str(error)) from error
    except (ssl.SSLError, ClosedEarly) as error:
        raise await explain_failed_handshake(error, address, candidates(), access) from error
    try:
        yield connection, Endpoint(ip_and_port, address, metadata, tls)
    finally:
        connection.abort(ConnectionError("the connection is no longer needed"))


async def _report_tls_failure(address: str, access: Access, reason: str) -> str:
    """Report to a node why the TLS handshake failed, so that the node can log it. Uses no client certificate.

    Returns the node's own explanation if it found the certificate outside its validity period, or else "".
    """
    guest = Access(TlsFiles(None, None, access.files.ca))
    metadata = {TLS_FAILURE_KEY: reason.encode("ascii", "replace").decode()}
    with suppress(grpc.aio.AioRpcError, TlsError, OSError, TimeoutError):
        addresses = await _resolve_address(address, DNS_TIMEOUT_SECONDS)
        tls = guest.context, server_name(access, address)
        async with asyncio.timeout(TLS_REPORT_TIMEOUT_SECONDS):
            connection, ip_and_port = await connect(lambda: addresses, tls, MAX_MESSAGE_BYTES)
            try:
                endpoint = Endpoint(ip_and_port, address, metadata, tls)
                call = ClientCall(connection, endpoint, "/raftstorage.v1.Admin/Identify", bytes)
                call.done_writing()
                await call.read()
            except grpc.aio.AioRpcError as refusal:
                trailers: Any = refusal.trailing_metadata()  # the type stubs describe the blocking API's tuple
                return sanitize_text(trailers.get(TLS_FAILURE_KEY) or "")
            finally:
                connection.abort(ConnectionError("the report was sent"))
    return ""


#: The credentials of a command. None reads them from the environment, and False forces plain text.
CommandAccess: TypeAlias = Access | Literal[False] | None


def resolve_access(access: CommandAccess) -> Access | None:
    """Return the credentials that `access` selects, or None for plain text."""
    return client_access() if access is None else access or None


def server_name(access: Access, address: str) -> str:
    """Return the name that the server's certificate must have."""
    return name_to_verify(access.files, partition_address(address)[0])


async def _resolve_address(address: str, dns_timeout: float) -> list[tuple[str, int]]:
    """Return the (IP address, port) pairs of `address`, or (path, 0) for a Unix socket."""
    if address.startswith(UNIX_PREFIX):
        return [(address.removeprefix(UNIX_PREFIX), 0)]
    host, port = partition_address(address)
    numbers = _getaddrinfo(host, socket.AF_UNSPEC, socket.AI_NUMERICHOST)
    if isinstance(numbers, Exception):
        numbers = await _resolve_host(host, dns_timeout)
    return [(number, int(port)) for number in numbers]


async def _resolve_host(host: str, dns_timeout: float) -> list[str]:
    """Return the IP addresses of `host`. IPv4 comes first, because IPv6 is more often broken."""
    keys = [(os.getpid(), host, family) for family in (socket.AF_INET, socket.AF_INET6)]
    lookups = {key: _start_lookup(key) for key in keys}
    answers = [asyncio.wrap_future(look_up.future) for look_up in lookups.values()]

    def found() -> list[str]:
        known = [answer.result() for answer in answers if answer.done()]
        return [number for numbers in known if isinstance(numbers, list) for number in numbers]

    def pending() -> list[asyncio.Future[list[str] | Exception]]:
        return [answer for answer in answers if not answer.done()]

    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(dns_timeout):
                while pending() and not found():
                    await asyncio.wait(pending(), return_when=asyncio.FIRST_COMPLETED)
        if pending() and found():
            await asyncio.wait(pending(), timeout=OTHER_FAMILY_SECONDS)
        if found():
            return found()
        reason = next(
            (answer.result() for answer in answers if answer.done()), f"timed out after {dns_timeout:.0f} s"
        )
    finally:
        for (key, lookup), answer in zip(lookups.items(), answers, strict=True):
            if answer.done() and _pending_lookups.get(key) is lookup:
                del _pending_lookups[key]
            answer.cancel()
    raise NotSent(f"cannot resolve {host}: {reason}")


def _start_lookup(key: tuple[int, str, int]) -> _Lookup:
    """Return the pending lookup for `key`, or start one in a daemon thread, which does not delay process exit."""
    _pid, host, family = key
    now = time.monotonic()
    lookup = _pending_lookups.get(key)
    if lookup is None or (lookup.future.done() and now - lookup.started > LATE_LOOKUP_TTL_SECONDS):
        lookup = _pending_lookups[key] = _Lookup(now, shared_future())
        lookup.future.set_running_or_notify_cancel()  # one caller's timeout must not cancel it for others
        answer = lookup.future
        try:
            start_thread(lambda: answer.set_result(_getaddrinfo(host, family)), f"raftstorage-look-up-{host}")
        except RuntimeError as error:  # no thread can be started now; callers retry
            answer.set_result(error)
    return lookup


def _getaddrinfo(host: str, family: int, flags: int = 0) -> list[str] | Exception:
    # gevent's getaddrinfo depends on the greenlets of its thread.
    getaddrinfo = get_unpatched("socket", "getaddrinfo") or socket.getaddrinfo
    try:
        found = getaddrinfo(host, None, family, socket.SOCK_STREAM, flags=flags)
    except (OSError, UnicodeError) as error:
        return OSError(error.strerror) if isinstance(error, OSError) and error.strerror else error
    return [_format_ip(where) for *_, where in found]


def _format_ip(sockaddr: tuple[Any, ...]) -> str:
    """Return the IP address of `sockaddr`, including the scope id of an interface-specific IPv6 address."""
    scope = sockaddr[3] if len(sockaddr) > 3 else 0
    return f"{sockaddr[0]}%25{scope}" if scope else str(sockaddr[0])
