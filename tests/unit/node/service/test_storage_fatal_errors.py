"""Sessions that the node ends because its database is corrupt or the client sends no Hello."""

from __future__ import annotations

from typing import NoReturn
from unittest import mock

import grpc
import grpc.aio
import pytest
from raftstorage.node.engine.types import EngineError
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import ROOT, World, oid, run, stopped_clock, world

DAMAGED = EngineError("a damaged block")


def damage(env: World, what: str) -> None:
    def read(*_: object) -> NoReturn:
        raise DAMAGED

    engine = env.driver.engine
    setattr(engine.commits if what == "find_conflicts" else engine.reader, what, read)


@run
async def test_an_unreadable_record_is_fatal() -> None:
    async with world() as env:
        client = env.connect()
        await client.hello()
        damage(env, "load_before")
        await client.send(load_before=pb.LoadBefore(oid=oid(1), before=oid(2)))
        await env.driver.ended.wait()
        assert env.driver.failed == [DAMAGED]


@run
async def test_an_unreadable_serial_is_fatal() -> None:
    async with world() as env:
        client = env.connect()
        await client.hello()
        damage(env, "find_conflicts")
        await client.send(vote=pb.Vote(transaction_id=b"t" * 16, transaction=b""))
        await env.driver.ended.wait()
        assert env.driver.failed == [DAMAGED]


@run
async def test_unreadable_invalidations_are_fatal() -> None:
    async with world() as env:
        client = env.connect()
        await client.hello()
        seen = (await client.commit(1, 1)).committed.tid
        await client.commit(2, 2)
        damage(env, "changed_since")
        await env.connect().send(
            hello=pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32, after_tid=seen)
        )
        await env.driver.ended.wait()
        assert env.driver.failed == [DAMAGED]


@pytest.mark.parametrize("disconnects", [True, False], ids=["the holder disconnects", "the lease expires"])
def test_corruption_found_when_a_waiting_vote_is_retried_is_fatal(disconnects: bool) -> None:
    @run
    async def test() -> None:
        async with world(ServiceSettings(lease_ms=30_000 if disconnects else 300)) as env:
            body = pb.Transaction(records=[pb.NewRecord(oid=oid(1), base_serial=ROOT)]).SerializeToString()
            holder, waiter = env.connect(), env.connect()
            await holder.hello()
            await waiter.hello()
            with stopped_clock():
                await holder.ask(vote=pb.Vote(transaction_id=b"h" * 16, transaction=body))
                await waiter.send(vote=pb.Vote(transaction_id=b"w" * 16, transaction=body))
                await waiter.ask(read_barrier=pb.ReadBarrier())  # by then the vote has arrived
            damage(env, "find_conflicts")
            if disconnects:
                holder._call.cancel()
            await env.driver.ended.wait()
            assert env.driver.failed == [DAMAGED]

    test()


@run
async def test_a_stream_without_a_hello_is_closed() -> None:
    with mock.patch("raftstorage.node.service.session_stream.HELLO_TIMEOUT_SECONDS", 1.0):
        async with world() as env:
            connected, silent = env.connect(), env.connect()
            await connected.hello()
            assert await silent.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            assert (await connected.ask(read_barrier=pb.ReadBarrier())).HasField("read_point")
