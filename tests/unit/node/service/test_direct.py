"""A commit acknowledged on a direct stream is also sent on the session, with the next change or after a delay."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from raftstorage.client.cluster.streams.direct import DirectStream
from raftstorage.client.routing.balancer import Replica
from raftstorage.node.service import invalidations
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.channels import SESSION_KEY
from raftstorage.proto.transport.client_calls import Endpoint

from tests.unit.node.service.harness import ROOT, Client, World, oid, run, world

#: Seconds to wait for a response.
TIMEOUT_SECONDS = 10.0
BODY = pb.Transaction(records=[pb.NewRecord(oid=oid(1), base_serial=ROOT)]).SerializeToString()


@asynccontextmanager
async def open_direct_stream(env: World, client: Client) -> AsyncIterator[DirectStream]:
    """Open a direct stream on which `client` has voted for a transaction that changes object 1."""
    host, port = env.address.split(":")
    session = (await client.hello()).welcome.session
    endpoint = Endpoint((host, int(port)), "node", {SESSION_KEY: session}, None)
    stream = await asyncio.to_thread(DirectStream, Replica(env.address), endpoint, TIMEOUT_SECONDS)
    vote = pb.Request(id=1, vote=pb.Vote(transaction_id=b"line" * 4, transaction=BODY))
    assert not (await asyncio.to_thread(stream.call, vote.SerializeToString(), TIMEOUT_SECONDS)).vote.conflicts
    yield stream
    stream.close()


async def next_invalidations(client: Client) -> list[bytes]:
    """Return the invalidations in the session's next message."""
    batch = await asyncio.wait_for(client._call.read(), TIMEOUT_SECONDS)
    return [change.tid for event in batch.events for change in event.invalidations.transactions]


def finish_request(call: str, known: bytes) -> pb.Request:
    if call == "finish":
        return pb.Request(id=2, finish=pb.Finish(transaction_id=b"line" * 4, known=known))
    return pb.Request(id=2, commit=pb.Commit(transaction_id=b"line" * 4, transaction=BODY, known=known))


@pytest.mark.parametrize("call", ["finish", "commit"])
@pytest.mark.parametrize("case", ["it lacks nothing", "it lacks another one", "no other one comes"])
def test_a_clients_own_invalidation_is_sent_with_the_next_change(
    case: str, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invalidations, "BATCH_SECONDS", 0.045 if case == "no other one comes" else 3600.0)

    @run
    async def test() -> None:
        async with world() as env:
            client, other = env.connect(), env.connect()
            await other.hello()
            async with open_direct_stream(env, client) as stream:
                first = (await other.commit(1, 2)).committed.tid
                assert await next_invalidations(client) == [first]
                known = b"" if case == "it lacks another one" else first
                own = [
                    (
                        await asyncio.to_thread(
                            stream.call, finish_request(call, known).SerializeToString(), TIMEOUT_SECONDS
                        )
                    ).committed.tid
                ]
                if case != "it lacks nothing":
                    assert await next_invalidations(client) == own
                    own = []
                for number in (2, 3):
                    own.append((await other.commit(number, 1 + number)).committed.tid)
                    assert await next_invalidations(client) == own
                    own = []

    test()


def test_a_barrier_on_a_direct_stream_flushes_delayed_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens when Ctrl-C makes the client miss the response to a commit."""
    monkeypatch.setattr(invalidations, "BATCH_SECONDS", 3600.0)

    @run
    async def test() -> None:
        async with world() as env:
            client, other = env.connect(), env.connect()
            await other.hello()
            async with open_direct_stream(env, client) as stream:
                first = (await other.commit(1, 2)).committed.tid
                assert await next_invalidations(client) == [first]
                own = (
                    await asyncio.to_thread(
                        stream.call, finish_request("commit", first).SerializeToString(), TIMEOUT_SECONDS
                    )
                ).committed.tid
                barrier = pb.Request(id=3, read_barrier=pb.ReadBarrier(known=first))
                assert (
                    await asyncio.to_thread(stream.call, barrier.SerializeToString(), TIMEOUT_SECONDS)
                ).read_point.last_tid == own
                assert await next_invalidations(client) == [own]

    test()
