"""Direct streams: what they serve and refuse, and when a commit on one is also sent on the session."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any
from unittest import mock

import pytest
from raftstorage.client.cluster.streams.direct import DirectStream
from raftstorage.client.routing.balancer import Replica
from raftstorage.node.service import direct, invalidations
from raftstorage.node.service.reads import scheduler
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid
from raftstorage.proto.transport.channels import SESSION_KEY
from raftstorage.proto.transport.client_calls import Endpoint

from tests.unit.node.service.harness import ROOT, Client, World, oid, run, world

#: Seconds to wait for a response.
TIMEOUT_SECONDS = 10.0
BODY = pb.Transaction(records=[pb.NewRecord(oid=oid(1), base_serial=ROOT)]).SerializeToString()


async def connect(env: World, session: str) -> DirectStream:
    host, port = env.address.split(":")
    endpoint = Endpoint((host, int(port)), "node", {SESSION_KEY: session}, None)
    return await asyncio.to_thread(DirectStream, Replica(env.address), endpoint, TIMEOUT_SECONDS)


async def ask(stream: DirectStream, **call: Any) -> pb.Event:
    return await asyncio.to_thread(stream.call, pb.Request(id=1, **call).SerializeToString(), TIMEOUT_SECONDS)


@asynccontextmanager
async def open_direct_stream(env: World, client: Client) -> AsyncIterator[DirectStream]:
    """Open a direct stream on which `client` has voted for a transaction that changes object 1."""
    stream = await connect(env, (await client.hello()).welcome.session)
    assert not (await ask(stream, vote=pb.Vote(transaction_id=b"line" * 4, transaction=BODY))).vote.conflicts
    yield stream
    stream.close()


async def next_invalidations(client: Client) -> list[bytes]:
    """Return the invalidations in the session's next message."""
    batch = await asyncio.wait_for(client._call.read(), TIMEOUT_SECONDS)
    return [change.tid for event in batch.events for change in event.invalidations.transactions]


def finish_request(call: str, known: bytes) -> pb.Request:
    if call == "finish":
        return pb.Request(id=2, finish=pb.Finish(transaction_id=b"line" * 4, known_tid=known))
    return pb.Request(id=2, commit=pb.Commit(transaction_id=b"line" * 4, transaction=BODY, known_tid=known))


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


def test_no_invalidation_is_sent_between_the_commits_of_a_clients_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second request leaves before the first response arrives, so its `known_tid` is outdated."""
    monkeypatch.setattr(invalidations, "BATCH_SECONDS", 3600.0)

    @run
    async def test() -> None:
        async with world() as env:
            client, other = env.connect(), env.connect()
            await other.hello()
            with closing(await connect(env, (await client.hello()).welcome.session)) as stream:
                first = (await other.commit(1, 9)).committed.tid
                assert await next_invalidations(client) == [first]
                tids = []
                for number in (1, 2):
                    body = pb.Transaction(records=[pb.NewRecord(oid=oid(number), base_serial=ROOT)])
                    commit = pb.Commit(
                        transaction_id=b"own%d" % number * 4, transaction=body.SerializeToString(), known_tid=first
                    )
                    committed = (await ask(stream, commit=commit)).committed
                    assert not committed.invalidations
                    tids.append(committed.tid)
                tids.append((await other.commit(2, 8)).committed.tid)
                assert await next_invalidations(client) == tids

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
                barrier = pb.Request(id=3, read_barrier=pb.ReadBarrier(known_tid=first))
                assert (
                    await asyncio.to_thread(stream.call, barrier.SerializeToString(), TIMEOUT_SECONDS)
                ).read_point.last_tid == own
                assert await next_invalidations(client) == [own]

    test()


@run
@mock.patch.object(scheduler, "CATCH_UP_TIMEOUT_SECONDS", 0.0)
async def test_a_direct_load_is_never_older_than_what_the_client_has_seen() -> None:
    async with world() as env:
        client = env.connect()
        with closing(await connect(env, (await client.hello()).welcome.session)) as stream:
            first = (await client.commit(1, 1, 2, data=b"old")).committed.tid
            second = (await client.commit(2, 1, base=first, data=b"new")).committed.tid
            future = next_tid(second)
            for before, expected in (
                (second, pb.Record(data=b"old", serial=first, next_serial=second)),
                (future, pb.Record(data=b"new", serial=second)),
            ):
                load = pb.LoadBefore(oid=oid(1), before=before, at_least=second)
                assert (await ask(stream, load_before=load)).record == expected
            load.siblings.append(oid(2))
            assert b"old" in (await ask(stream, load_before=load)).record.siblings.SerializeToString()
            load = pb.LoadBefore(oid=oid(1), before=next_tid(future), at_least=future)
            assert (await ask(stream, load_before=load)).failure.reason == pb.LAGGING


@run
async def test_a_vote_that_its_abort_has_overtaken_takes_no_lock() -> None:
    async with world() as env:
        client = env.connect()
        with closing(await connect(env, (await client.hello()).welcome.session)) as stream:
            await client.ask(abort=pb.Abort(transaction_id=b"line" * 4))
            late = await ask(stream, vote=pb.Vote(transaction_id=b"line" * 4, transaction=BODY))
            assert late.failure.reason == pb.INVALID and env.service._coordinator.is_idle


@run
@mock.patch.object(direct, "MAX_STREAMS_PER_SESSION", 1)
async def test_a_direct_stream_needs_a_session_with_room_and_allows_only_some_calls() -> None:
    async with world() as env:
        session = (await env.connect().hello()).welcome.session
        with pytest.raises(ConnectionError):
            await connect(env, "another")
        with closing(await connect(env, session)) as stream:
            with pytest.raises(ConnectionError):
                await connect(env, session)
            with pytest.raises(ConnectionError):
                await ask(stream, abort=pb.Abort(transaction_id=b"line" * 4))


@pytest.mark.parametrize(
    ("is_direct", "call", "pause_ms"),
    [
        (True, "load", 16),
        (True, "load with siblings", 16),
        (False, "load", 16),
        (True, "barrier", 2),
        (True, "vote", 2),
        (False, "a copy's page", 2),
        (False, "a copy's large record", 2),
    ],
)
def test_only_a_load_buys_a_long_pause_of_the_jobs(is_direct: bool, call: str, pause_ms: int) -> None:
    @run
    async def test() -> None:
        async with world() as env:
            client = env.connect()
            with closing(await connect(env, (await client.hello()).welcome.session)) as stream:
                tid = (await client.commit(1, 2)).committed.tid
                load = {"oid": oid(2), "before": next_tid(tid)}
                request = {
                    "load": {"load_before": pb.LoadBefore(**load)},
                    "load with siblings": {"load_before": pb.LoadBefore(**load, siblings=[oid(0)])},
                    "barrier": {"read_barrier": pb.ReadBarrier()},
                    "vote": {"vote": pb.Vote(transaction_id=b"line" * 4, transaction=BODY)},
                    "a copy's page": {"read_transactions": pb.ReadTransactions()},
                    "a copy's large record": {"load_serial": pb.LoadSerial(oid=oid(2), serial=tid)},
                }[call]
                pacer = env.driver.engine.state.time_budget.create_pacer(max_factor=1)
                response = await (ask(stream, **request) if is_direct else client.ask(**request))
                assert not response.HasField("failure")
                assert pacer.choose_pause(worked_seconds=1) == pytest.approx(pause_ms / 1000)

    test()
