"""Clients that stop reading lose their session immediately, and miss no invalidations when they reconnect."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import grpc
from raftstorage.client.cluster.streams.session import Stream
from raftstorage.node.rpc import server
from raftstorage.node.service import invalidations
from raftstorage.node.service.session import ClientSession
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import Client, World, run, world
from tests.unit.node.service.invalidation_client import listening

#: Two records of this size fill gRPC's buffers for a stream that is not being read.
LARGE = pb.Event(record=pb.Record(data=b"x" * (3 << 20)))


async def connect(env: World) -> tuple[Client, ClientSession]:
    before = set(env.service._sessions)
    client = env.connect()
    await client.hello()
    (session,) = set(env.service._sessions) - before
    return client, session


async def stall(session: ClientSession) -> None:
    """Fill the client's stream until the node's write to it blocks."""
    while session.queued.items < 3:
        session.put(LARGE)
        await asyncio.sleep(0.02)


@run
async def test_a_slow_client_is_dropped_without_waiting() -> None:
    limits = ServiceSettings(queue_items=100)
    async with world(limits) as env:
        lazy, session = await connect(env)
        writer, _ = await connect(env)
        await writer.commit(1, 1)
        await stall(session)
        assert session.queued.bytes > 6 << 20
        with mock.patch.object(server, "WRITE_TIMEOUT_SECONDS", 3600.0):
            for _ in range(101):
                session.put(pb.Event(leader=pb.Leader(term=1)))
            assert session.queued.bytes == 0, "the dropped client's queue is still in memory"
            assert (await asyncio.wait_for(writer.commit(2, 2), 60)).committed.tid
        assert session not in env.service._sessions and env.metrics.connected_sessions() == 1
        assert await lazy.code() is grpc.StatusCode.RESOURCE_EXHAUSTED  # once the client reads again


@run
async def test_a_client_that_does_not_read_does_not_delay_shutdown() -> None:
    async with world(ServiceSettings(sessions=2)) as env:
        _lazy, session = await connect(env)
        await stall(session)
        session.end(grpc.StatusCode.RESOURCE_EXHAUSTED, "too slow")
        await connect(env)
        assert await env.connect().code() is grpc.StatusCode.RESOURCE_EXHAUSTED, (
            "a closing session must count against the limit until it is freed"
        )
        await asyncio.wait_for(env.service.close(), 60)


@mock.patch.object(invalidations, "BATCH_SECONDS", 0.0)  # each commit adds an event to the queue
@run
async def test_a_dropped_client_resumes_without_a_gap() -> None:
    reads = asyncio.Event()
    reads.set()

    async def read(stream: Stream) -> Any:
        await reads.wait()
        return await stream.read()

    async with world(ServiceSettings(queue_items=20)) as env, listening(env, read) as feed:
        (session,) = env.service._sessions
        writer, _ = await connect(env)
        tids = [(await writer.commit(n, n)).committed.tid for n in range(1, 6)]
        reads.clear()
        await stall(session)
        number = 5
        while not session.ended.done():
            number += 1
            tids.append((await writer.commit(number, number)).committed.tid)
        assert session.ended.result()[0] is grpc.StatusCode.RESOURCE_EXHAUSTED
        tids += [(await writer.commit(n, n)).committed.tid for n in range(number + 1, number + 6)]
        reads.set()
        await feed.reach(len(tids))
        assert [tid for tid, _ in feed.changes] == tids
        assert feed.streams == 2


@run
async def test_events_that_wait_for_a_tenant_are_charged_to_its_connection() -> None:
    async with world() as env:
        for is_tenant in (False, True):
            _, session = await connect(env)
            session.is_tenant, event = is_tenant, pb.Event(record=pb.Record(data=bytes(1000)))
            session.put(event)  # the writer task is busy from here on
            before = session.queued.bytes
            with mock.patch.object(type(session._direct.connection), "on_buffered") as on_buffered:
                session.put(event)
            assert on_buffered.mock_calls == [mock.call(session.queued.bytes - before)] * is_tenant


@run
async def test_one_large_response_does_not_overflow_the_queue() -> None:
    session, ping = ClientSession(ServiceSettings(queue_bytes=1000)), pb.Event(ping=pb.Ping())
    large = pb.Event(record={"data": bytes(2000)})
    for event in (ping, large, ping):
        session.put(event)
    assert len(session.take_batch().events) == 3
    session.put(large)
    assert not session.ended.done()
    session.put(large)
    assert session.ended.done()


@run
async def test_a_larger_response_is_exempt_once_the_previous_one_was_sent() -> None:
    session = ClientSession(ServiceSettings(queue_bytes=1000))
    for size in (600, 2000):
        session.put(pb.Event(ping=pb.Ping()))
        session.put(pb.Event(record={"data": bytes(size)}))
        assert len(session.take_batch().events) == 2
