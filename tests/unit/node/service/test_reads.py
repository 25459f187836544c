"""Reads that wait for a replica to catch up, when very many of them become ready at the same time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from raftstorage.node.service.reads import handlers as read_handlers
from raftstorage.node.service.reads import scheduler as reads
from raftstorage.node.service.session import ClientSession
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.replica.driver_cluster import until
from tests.unit.node.service.harness import Client, SliceClock, World, oid, run, world
from tests.unit.node.service.messages import hello

MANY = 30
LATER = b"\xff" * 8


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "CATCH_UP_TIMEOUT_SECONDS", 60.0)


async def parked(env: World, client: Client, tid: bytes, *objects: int) -> list[int]:
    """Send reads that wait for the transaction after `tid`."""
    next_tid = (int.from_bytes(tid, "big") + 1).to_bytes(8, "big")
    before = env.service._reads.parked.items
    request_ids = await client.send_all(
        [{"load_before": pb.LoadBefore(oid=oid(each), before=LATER, at_least=next_tid)} for each in objects]
    )
    async with asyncio.timeout(60):
        await until(lambda: env.service._reads.parked.items == before + len(objects), lambda: asyncio.sleep(0.001))
    return request_ids


@run
async def test_parked_reads_are_served_over_many_loop_iterations() -> None:
    clock = SliceClock()
    async with world(work_clock=clock) as env:
        client = await hello(env)
        first = await client.commit(1, 5, data=b"five")
        request_ids = await parked(env, client, first.committed.tid, *[5] * MANY)
        clock.slow_down(env.driver.engine.reader, "load_before")
        await client.commit(2, 6)
        responses = [await client.answer(number) for number in request_ids]
        assert {response.record.data for response in responses} == {b"five"}
        assert clock.taken.total() == MANY
        assert max(clock.taken.values()) <= clock.MAX_CALLS


@run
async def test_a_client_that_keeps_reading_gets_all_responses() -> None:
    """This holds whatever their total size, just as for reads that do not have to wait."""
    size = 100 << 10
    limits = ServiceSettings(queue_bytes=10 * size)
    async with world(limits) as env:
        client = await hello(env)
        first = await client.commit(1, 5, data=bytes(size))
        request_ids = await parked(env, client, first.committed.tid, *[5] * MANY)
        other = await hello(env)
        others = await parked(env, other, first.committed.tid, 5)
        writer = await hello(env)
        await writer.commit(2, 6)
        assert len((await other.answer(others[0])).record.data) == size
        for number in request_ids:
            assert len((await client.answer(number)).record.data) == size


@run
async def test_a_client_that_stops_reading_does_not_delay_others() -> None:
    async with world() as env:
        client, other = await hello(env), await hello(env)
        first = await client.commit(1, 5, data=b"five")
        request_ids = await parked(env, client, first.committed.tid, *[5] * MANY)
        others = await parked(env, other, first.committed.tid, *[5] * MANY)
        stuck, _other = env.service._sessions
        with pytest.MonkeyPatch.context() as patched:
            real = ClientSession.can_queue_responses
            patched.setattr(ClientSession, "can_queue_responses", lambda self: self is not stuck and real(self))
            writer = await hello(env)
            await writer.commit(2, 6)
            for number in others:
                assert (await other.answer(number)).record.data == b"five"
            env.service._reads.tick(asyncio.get_running_loop().time() + 100.0)
            assert env.service._reads.parked.items == 0, "expired reads must no longer wait for the replica"
            assert not any(event.id in request_ids for event in client.seen)
        for number in request_ids:
            assert (await client.answer(number)).record.data == b"five"


@run
async def test_long_reads_run_one_at_a_time() -> None:
    async with world() as env:
        client = await hello(env)
        first = await client.commit(1, 5, data=bytes(3 << 20))
        in_flight, peak = 0, 0
        real = read_handlers._large_data

        def counted(*arguments: Any) -> Any:
            nonlocal in_flight, peak
            in_flight += 1
            peak = max(peak, in_flight)
            data = yield from real(*arguments)
            in_flight -= 1
            return data

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(read_handlers, "_large_data", counted)
            request_ids = await parked(env, client, first.committed.tid, *[5] * 5)
            await client.commit(2, 6)
            for number in request_ids:
                assert len((await client.answer(number)).record.data) == 3 << 20
        assert peak == 1
