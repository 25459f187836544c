"""Keeps many commits in flight, and many idle sessions open, from a single process.

It speaks the wire protocol directly, so that hundreds of clients start in a moment and cost little CPU time.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

from raftstorage.proto import MIN_PROTOCOL_VERSION, PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.channels import (
    CALLS_METHOD,
    MAX_MESSAGE_BYTES,
    SESSION_KEY,
    SESSION_METHOD,
    open_stream,
)
from raftstorage.proto.transport.client_calls import ClientCall, connect


class Load(NamedTuple):
    """`writers` commits in flight, spread over `sessions` sessions, and `idle` further sessions."""

    writers: int
    sessions: int
    idle: int = 0


class _Session:
    """A session that discards its invalidations. `known` is the latest tid that one of its writers committed."""

    def __init__(self, stream: ClientCall) -> None:
        self.stream = stream
        self.name, self.known = "", b""

    async def request(self, **call: object) -> pb.Event:
        await self.stream.write(pb.RequestBatch(requests=[pb.Request(id=1, **call)]))
        while True:
            for event in pb.EventBatch.FromString(await self.stream.read()).events:
                if event.id:
                    return event


class _Writer:
    """Repeatedly changes one object of 200 bytes on a direct stream, with a Vote and a Finish as ZODB does."""

    def __init__(self, session: _Session, stream: ClientCall, oid: bytes, *, defers_invalidations: bool) -> None:
        self._session, self._stream, self._defers = session, stream, defers_invalidations
        self._transaction = pb.Transaction(records=[pb.NewRecord(oid=oid, data=os.urandom(200))])

    async def run(self, until: float) -> int:
        session, stream, count = self._session, self._stream, 0
        while asyncio.get_running_loop().time() < until:
            transaction_id = os.urandom(16)
            vote = pb.Vote(transaction_id=transaction_id, transaction=self._transaction.SerializeToString())
            await stream.write(pb.Request(id=1, vote=vote))
            await stream.read()
            finish = pb.Finish(
                transaction_id=transaction_id, known_tid=session.known, defers_invalidations=self._defers
            )
            await stream.write(pb.Request(id=1, finish=finish))
            event = await stream.read()
            if not event.HasField("committed"):
                raise RuntimeError(f"a commit failed: {event}")
            self._transaction.records[0].base_serial = event.committed.tid
            session.known = max(session.known, event.committed.tid)
            count += 1
        return count


@asynccontextmanager
async def connect_load(leader: str, load: Load) -> AsyncIterator[Callable[[float], Awaitable[int]]]:
    """Connect to the leader, and yield a function that commits for some seconds and returns the commit count."""
    async with AsyncExitStack() as stack:
        sessions, writers = [], []
        for _ in range(load.sessions + load.idle):
            session = _Session(await stack.enter_async_context(open_stream(leader, SESSION_METHOD, bytes)))
            hello = pb.Hello(protocol_version=PROTOCOL_VERSION, min_protocol_version=MIN_PROTOCOL_VERSION)
            hello.client_id = os.urandom(16).hex()
            session.name = (await session.request(hello=hello)).welcome.session
            sessions.append(session)
        first = (await sessions[0].request(allocate_oids=pb.AllocateOids(count=load.writers))).oids.first
        for number in range(load.writers):
            session = sessions[number % load.sessions]
            endpoint = session.stream.endpoint._replace(metadata={SESSION_KEY: session.name})
            connection, _ = await connect(lambda endpoint=endpoint: [endpoint.address], None, MAX_MESSAGE_BYTES)
            stack.callback(connection.abort, ConnectionError("the benchmark has ended"))
            stream = ClientCall(connection, endpoint, CALLS_METHOD, pb.Event.FromString)
            await stream.read()
            oid = (int.from_bytes(first) + number).to_bytes(8)
            writers.append(_Writer(session, stream, oid, defers_invalidations=load.writers == load.sessions))
        for session in sessions:
            stack.callback(asyncio.create_task(session.stream.consume(len)).cancel)

        async def commit(seconds: float) -> int:
            until = asyncio.get_running_loop().time() + seconds
            return sum(await asyncio.gather(*(writer.run(until) for writer in writers)))

        yield commit
