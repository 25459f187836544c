"""A grpcio channel that is confined to one connection, which the dialer has opened.

grpcio normally opens its own connections, and reconnects without notice. Behind a load balancer, its next
connection may reach another node. So the channel's target is a local socket that accepts one connection, whose
bytes are copied to and from the dialer's socket. TLS, HTTP/2 and gRPC are grpcio's, end to end.

The calls block in native threads. `grpc.aio` has one poller for all event loops of a process, which works neither
with short-lived loops in several threads nor with gevent.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

import grpc
import grpc.aio
from raftstorage.proto.util.threads import start_thread

from .channels import MAX_MESSAGE_BYTES
from .errors import NotSent, rpc_error
from .relay import MAX_CHUNK_BYTES
from .sockets import close_after_fork, unix_socket
from .tls import Access

_OPTIONS = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # Despite its name, this is grpcio's time limit for a handshake. The caller's limit applies instead.
    ("grpc.min_reconnect_backoff_ms", 3_600_000),
)
#: How grpcio's details start if a call has found no connection. Other failures count as possibly sent.
_NO_CONNECTION = "failed to connect to all addresses"
#: An abstract socket needs no writable directory, which a container may lack.
_HAS_ABSTRACT_SOCKETS = sys.platform == "linux"
_PEER_CREDENTIALS = struct.Struct("iII")  # Linux's struct ucred: process id, user id and group id


class GrpcioChannel:
    """Adapts a blocking grpcio channel to asyncio, for gRPC's generated stubs. Calls raise AioRpcError."""

    def __init__(self, channel: grpc.Channel, metadata: dict[str, str]) -> None:
        #: Is set when the server's first bytes have arrived.
        self.responded = asyncio.Event()
        #: Becomes False once the connection is known to be lost. The channel never gets another connection.
        self.is_open = True
        #: Becomes True once a response has had a `server` header, which nginx and Envoy add, and nodes never send.
        self.has_proxy = False
        self._channel: Any = channel
        self._metadata = tuple(metadata.items())
        self._running: set[asyncio.Future[Any]] = set()  # one future for each thread

    def unary_unary(self, method: str, request_serializer: Any, response_deserializer: Any, **_: Any) -> Any:
        invoke = self._channel.unary_unary(method, request_serializer, response_deserializer)

        async def ask(request: Any, *, timeout: float | None = None) -> Any:  # noqa: ASYNC109 - grpcio's name
            response, call = await self._run_in_thread(partial(invoke.with_call, request, timeout, self._metadata))
            self.has_proxy |= any(name == "server" for name, _ in call.initial_metadata() or ())
            return response

        return ask

    def unary_stream(self, method: str, request_serializer: Any, response_deserializer: Any, **_: Any) -> Any:
        invoke = self._channel.unary_stream(method, request_serializer, response_deserializer)

        async def ask(request: Any) -> AsyncGenerator[Any, None]:
            call = invoke(request, None, self._metadata)
            try:
                while (response := await self._run_in_thread(partial(next, call, None))) is not None:
                    yield response
            finally:
                call.cancel()

        return ask

    async def _run_in_thread(self, wait: Callable[[], Any]) -> Any:
        """Return the result of `wait`. If cancelled, the thread runs until the call or the channel ends."""
        loop = asyncio.get_running_loop()
        finished: asyncio.Future[Any] = loop.create_future()

        def run() -> None:
            try:
                outcome = wait()
            except Exception as error:
                outcome = self._convert_error(error)
            with suppress(RuntimeError):  # a second Ctrl-C has closed the loop
                loop.call_soon_threadsafe(finished.set_result, outcome)

        start_thread(run, "raftstorage-admin-call")
        self._running.add(finished)
        finished.add_done_callback(self._running.discard)
        if isinstance(outcome := await asyncio.shield(finished), Exception):
            raise outcome
        return outcome

    def _convert_error(self, error: Exception) -> Exception:
        """Return the AioRpcError for an error of the blocking API, whose details would name the local socket."""
        if not isinstance(error, grpc.Call):
            return error
        code, details = error.code(), error.details() or ""
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return rpc_error("the node did not respond in time", code)
        if code is grpc.StatusCode.UNAVAILABLE and details.startswith(_NO_CONNECTION):
            self.is_open = False
            not_sent = NotSent("the connection was closed")
            not_sent.__cause__ = ConnectionError(details.partition("last error: ")[2])
            return not_sent
        return rpc_error(details, code)

    async def wait_for_threads(self) -> None:
        if self._running:
            await asyncio.wait(self._running)


@asynccontextmanager
async def open_grpcio_channel(
    sock: socket.socket, authority: str, access: Access | None
) -> AsyncIterator[GrpcioChannel]:
    """Open a channel on the connected, non-blocking `sock`. The first call starts the handshake.

    The node's certificate must be valid for the host in `authority`. Raises TlsError if the TLS files cannot be
    used, and OSError if the local socket cannot be created.
    """
    async with AsyncExitStack() as resources:
        listener, target = _listen(resources)
        options = [*_OPTIONS, ("grpc.default_authority", authority)]
        if access is None:
            blocking, metadata = grpc.insecure_channel(target, options), {}
        else:
            metadata = access.metadata()
            blocking = grpc.secure_channel(target, access.tls_credentials(), [*options, *access.options()])
        resources.callback(blocking.close)
        channel = GrpcioChannel(blocking, metadata)
        # The end of the connection ends all calls, so no thread uses the channel when it is closed.
        resources.push_async_callback(channel.wait_for_threads)
        resources.callback(listener.close)
        forwarding = asyncio.create_task(_forward(listener, sock, channel))
        resources.push_async_callback(asyncio.wait, {forwarding})
        resources.callback(forwarding.cancel)
        yield channel


def _listen(resources: AsyncExitStack) -> tuple[socket.socket, str]:
    """Return a listening socket with a new name, and its gRPC target."""
    if _HAS_ABSTRACT_SOCKETS:
        name = f"raftstorage-{os.urandom(12).hex()}"
        path, target = f"\0{name}", f"unix-abstract:{name}"
    else:  # only this user can enter the directory
        path = f"{resources.enter_context(tempfile.TemporaryDirectory())}/socket"
        target = f"unix:{path}"
    listener, where = unix_socket(path)
    resources.enter_context(listener)
    listener.bind(where)
    listener.listen()
    listener.setblocking(False)
    return listener, target


async def _accept_own_connection(listener: socket.socket) -> socket.socket:
    """Return the first connection from this process. Any local user can connect to an abstract socket."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, readable.set)  # `loop.sock_accept` logs an error if it is cancelled too late
    try:
        while True:
            await readable.wait()
            readable.clear()
            with suppress(BlockingIOError):
                local, _ = listener.accept()
                if not _HAS_ABSTRACT_SOCKETS or _read_peer_pid(local) == os.getpid():
                    close_after_fork(local)
                    local.setblocking(False)
                    return local
                local.close()
    finally:
        loop.remove_reader(listener)


def _read_peer_pid(sock: socket.socket) -> int:
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    return int(_PEER_CREDENTIALS.unpack(credentials)[0])


async def _forward(listener: socket.socket, remote: socket.socket, channel: GrpcioChannel) -> None:
    """Accept grpcio's first connection, and copy bytes both ways until the server or grpcio closes it."""
    loop = asyncio.get_running_loop()

    async def copy(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := await loop.sock_recv(source, MAX_CHUNK_BYTES):
                if source is remote:
                    channel.responded.set()
                await loop.sock_sendall(sink, data)
        # The other direction ends, too, but first delivers what the server sent before it closed the connection.
        with suppress(OSError):
            remote.shutdown(socket.SHUT_RDWR)

    with suppress(OSError), listener:
        local = await _accept_own_connection(listener)
        listener.close()
        with local:
            copies = [loop.create_task(copy(remote, local)), loop.create_task(copy(local, remote))]
            try:
                await asyncio.wait(copies[:1])
            finally:
                channel.is_open = False
                for task in copies:
                    task.cancel()
                await asyncio.wait(copies)
