"""Sends and fetches Raft snapshots over gRPC. Each transfer uses its own connection."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

import grpc
import grpc.aio
from raftstorage.node.peers.handshake import PeerInfo
from raftstorage.node.peers.liveness import KEEPALIVE_SECONDS, LivenessMonitor, drop_call, probe_node
from raftstorage.node.rpc.tls import SECURITY
from raftstorage.node.snapshots.sender import (
    BadRequest,
    SnapshotStore,
    TooManyReceivers,
    receiver_name,
    stream_snapshot,
)
from raftstorage.node.snapshots.types import MAX_CHUNK_BYTES, SnapshotCorrupt, SnapshotError, SourceFailed
from raftstorage.proto import raft_pb2 as pb
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.channels import open_channel
from raftstorage.proto.transport.client_calls import ClientCall

log = logging.getLogger(__name__)

SNAPSHOT_METHOD = "/raftstorage.v1.Peers/Snapshot"
#: Large enough for a manifest of 100,000 files, which is about 4 MB.
MAX_MESSAGE_BYTES = 16 * MAX_CHUNK_BYTES
_CODES: list[tuple[type[Exception], grpc.StatusCode]] = [
    (TooManyReceivers, grpc.StatusCode.RESOURCE_EXHAUSTED),
    (BadRequest, grpc.StatusCode.INVALID_ARGUMENT),
    (SnapshotCorrupt, grpc.StatusCode.DATA_LOSS),
    (SnapshotError, grpc.StatusCode.UNAVAILABLE),
    (OSError, grpc.StatusCode.UNAVAILABLE),
]
#: Status codes for which a retry would not help.
_NON_RETRYABLE_CODES = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
    }
)


class SnapshotService:
    """Implements the `Peers.Snapshot` RPC."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self._handlers: dict[int, asyncio.Task[Any] | None] = {}  # by the receiver's node id

    async def serve(self, peer: PeerInfo, request: pb.SnapshotRequest, context: Any) -> None:
        """Stream a snapshot to `peer`. Chunks are read one at a time, so gRPC flow control bounds memory use."""
        # A node fetches on one stream at a time. Its older stream is dead, and would retain the snapshot and the
        # log for as long as a stalled proxy keeps the connection open.
        if (older := self._handlers.get(peer.node_id)) is not None:
            older.cancel()
        handler = self._handlers[peer.node_id] = asyncio.current_task()
        keepalives = asyncio.create_task(_send_keepalives(context)) if peer.keepalive_seconds else None
        try:
            async with aclosing(stream_snapshot(self._store, receiver_name(peer.node_id), request)) as chunks:
                async for chunk in chunks:
                    await context.write(chunk)
        except (SnapshotError, OSError) as error:
            if not isinstance(error, TooManyReceivers | BadRequest | SnapshotCorrupt):
                self._store.observer.snapshot_failed("serve")
                log.error("sending a snapshot to node %d failed: %s", peer.node_id, error)
            code = next(code for kind, code in _CODES if isinstance(error, kind))
            await context.abort(code, str(error))
        finally:
            if keepalives is not None:
                keepalives.cancel()
            if self._handlers.get(peer.node_id) is handler:
                del self._handlers[peer.node_id]
            elif keepalives is not None:
                drop_call(context)


async def _send_keepalives(context: Any) -> None:
    """Show that the stream works while the snapshot is being created, or the rate limit holds back its data."""
    with suppress(grpc.aio.UsageError):  # the call has ended
        while True:
            await asyncio.sleep(KEEPALIVE_SECONDS)
            await context.write(pb.SnapshotChunk())


class GrpcSnapshotSource:
    """A SnapshotSource that fetches from the peer at `address` (host:port).

    `hello` builds this node's handshake. `keepalive_seconds` is from the peer's handshake; if it is 0, only the
    fetcher's timeouts end a stream that has stalled.
    """

    def __init__(self, address: str, hello: Callable[[], pb.PeerHello], keepalive_seconds: float = 0.0) -> None:
        self._address = address
        self._hello = hello
        self._keepalive_seconds = keepalive_seconds

    async def open(self, request: pb.SnapshotRequest) -> AsyncGenerator[pb.SnapshotChunk, None]:
        """Yield the chunks of the requested snapshot. Raises like `SnapshotSource.open`."""
        request_with_hello = pb.SnapshotRequest()
        request_with_hello.CopyFrom(request)
        request_with_hello.hello.CopyFrom(self._hello())
        try:
            access = SECURITY.get().access
            async with open_channel(self._address, access, max_message_bytes=MAX_MESSAGE_BYTES) as channel:
                call = channel.stream_stream(SNAPSHOT_METHOD, None, pb.SnapshotChunk.FromString)()
                SECURITY.get().trust.watch(call.connection)
                try:
                    await call.write(request_with_hello)
                    call.done_writing()
                    async with aclosing(self._read_chunks(call)) as chunks:
                        async for chunk in chunks:
                            yield chunk
                finally:
                    call.cancel()
        except asyncio.InvalidStateError as error:
            raise SourceFailed(f"{self._address}: {error}") from error
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DATA_LOSS:
                raise SnapshotCorrupt(str(error.details())) from error
            message = f"{self._address}: {error.code().name}: {error.details()}"
            raise SourceFailed(message, final=error.code() in _NON_RETRYABLE_CODES) from error

    async def _read_chunks(self, call: ClientCall) -> AsyncGenerator[pb.SnapshotChunk, None]:
        """Yield the chunks of `call` without its keepalives, and an empty chunk while a chunk arrives slowly."""
        while True:
            # Silence counts only while this node waits. While it is busy, flow control holds back the peer.
            read, dead = asyncio.create_task(_read_message(call)), asyncio.create_task(self._wait_until_dead(call))
            try:
                partial_bytes = 0
                while not (await asyncio.wait((read, dead), timeout=1, return_when=asyncio.FIRST_COMPLETED))[0]:
                    if partial_bytes != (partial_bytes := call.partial_bytes()):
                        yield pb.SnapshotChunk()
                if not read.done():
                    raise SourceFailed(f"{self._address}: nothing arrives on the connection")
            finally:
                read.cancel()
                dead.cancel()
            if (chunk := read.result()) is EOF:
                return
            if chunk.WhichOneof("kind") is not None:
                yield chunk

    async def _wait_until_dead(self, call: ClientCall) -> None:
        if not self._keepalive_seconds:
            await asyncio.Event().wait()
        probe = partial(probe_node, self._address)
        await LivenessMonitor(self._keepalive_seconds, call.partial_bytes, probe).wait_until_dead()


async def _read_message(call: ClientCall) -> Any:
    return await call.read()
