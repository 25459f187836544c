"""The tasks of a session's stream: reads its requests in time slices, and ends the stream with a status."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.rpc.server import HELLO_TIMEOUT_SECONDS, wait_for_writer
from raftstorage.node.service.batches import Batch, LargeBatch, OversizedRequest
from raftstorage.node.service.session import ClientSession
from raftstorage.node.service.validation import MAX_BATCH
from raftstorage.proto import storage_pb2 as pb

log = logging.getLogger(__name__)

Context: TypeAlias = "grpc.aio.ServicerContext[pb.RequestBatch, pb.EventBatch]"

#: A session yields to the event loop after this many consecutive requests.
MAX_REQUESTS_PER_SLICE = 64
#: A long read or the flush of a spool delays the session's pings, so the node reports at this interval that it is
#: working. The client would otherwise consider the node late, and repeat its reads on another node.
WORKING_NOTICE_SECONDS = 0.04
_NO_REQUEST = pb.Request()
_WORKING_NOTICE = pb.Event(ping=pb.Ping())


async def supervise_session(
    session: ClientSession,
    context: Context,
    reader: asyncio.Task[None],
    writer: asyncio.Task[None],
    remove: Callable[[ClientSession], None],
) -> None:
    """Wait until the session or one of its tasks ends, `remove` the session, and send its status to the client."""
    handshake_timer = asyncio.get_running_loop().call_later(HELLO_TIMEOUT_SECONDS, session.require_handshake)
    try:
        try:
            ends: list[asyncio.Future[Any]] = [reader, writer, session.ended]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:  # release the session's locks before its client learns that the session has ended
            handshake_timer.cancel()
            reader.cancel()
            remove(session)
        await wait_for_writer(writer)
    finally:
        writer.cancel()
        results = await asyncio.gather(reader, writer, return_exceptions=True)
    for error in results:
        # A broken stream (a cancellation or a failed write) is the client's problem and is not logged.
        if isinstance(error, DecodeError):
            session.end(grpc.StatusCode.INVALID_ARGUMENT, "the client sent a message that is not a RequestBatch")
        elif isinstance(error, Exception) and not isinstance(error, grpc.RpcError | grpc.aio.UsageError):
            log.warning("a session ended with an unexpected error", exc_info=error)
            session.end(grpc.StatusCode.INTERNAL, "internal error in this session; see the node's log")
    if session.ended.done():
        code, message = session.ended.result()
        await context.abort(code, message)


async def read_requests(
    session: ClientSession,
    batches: AsyncIterator[Batch],
    received: list[Batch],
    handshake: Callable[[ClientSession, pb.Request], Awaitable[bool]],
    handle: Callable[[ClientSession, pb.Request], Awaitable[None] | None],
    metrics: NodeMetrics,
) -> None:
    """Pass a session's first request to `handshake`, and the others to `handle`. `received` precedes `batches`."""
    handled = 0
    while (batch := received.pop() if received else await anext(batches, None)) is not None:
        if len(batch.requests) > MAX_BATCH:
            session.end(grpc.StatusCode.INVALID_ARGUMENT, f"a batch may contain at most {MAX_BATCH} requests")
            return
        for request in batch.requests.parse(session.may_send) if type(batch) is LargeBatch else batch.requests:
            if type(request) is OversizedRequest:
                metrics.refused["invalid"] += 1
                await _reject_oversized(session, request)
                continue
            if session.handshake_done:
                work = handle(session, request)
                if work is not None:
                    await _wait_with_notices(session, work)
            elif not await handshake(session, request):
                return
            session.handshake_done = True
            handled += 1
            if handled % MAX_REQUESTS_PER_SLICE == 0 or request.HasField("part"):
                await asyncio.sleep(0)
            if not session.has_capacity():
                await session.wait_for_capacity()
        batch, request = None, _NO_REQUEST  # an idle session must not keep its last batch in memory


async def _wait_with_notices(session: ClientSession, work: Awaitable[None]) -> None:
    timer: asyncio.TimerHandle

    def send_notice() -> None:
        nonlocal timer
        session.put(_WORKING_NOTICE)
        timer = loop.call_later(WORKING_NOTICE_SECONDS, send_notice)

    loop = asyncio.get_running_loop()
    timer = loop.call_later(WORKING_NOTICE_SECONDS, send_notice)
    try:
        await work
    finally:
        timer.cancel()


async def _reject_oversized(session: ClientSession, request: OversizedRequest) -> None:
    session.put(pb.Event(id=request.id, failure=request.failure))
    if not session.handshake_done:
        await session.drain()
        session.end(grpc.StatusCode.INVALID_ARGUMENT, request.failure.message)
