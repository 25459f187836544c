"""Rejections other than plain overload: out-of-order restores, a full disk and a quota."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from unittest import mock

from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.admission import DISK_FULL_RETRY_MS, AdmissionLimits, Amount
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.engine.blob_model import crc
from tests.unit.node.service.harness import oid, run, stopped_clock, world
from tests.unit.node.service.messages import commit, hello, name, vote

# ---- restoring --------------------------------------------------------------------------------------------


def tid(number: int) -> bytes:
    return (0x03F0000000000000 + number).to_bytes(8, "big")


@run
async def test_after_a_rejected_restore_later_ones_are_rejected() -> None:
    """Tids must increase, so with a later transaction in the log the rejected transaction could never be
    restored.
    """
    bounds = AdmissionLimits(Amount(4, 1 << 20), Amount(8, 1 << 20))
    async with world(None, bounds) as env:
        client = await hello(env)
        assert (await client.ask(commit=commit(1, tid=tid(1)))).HasField("committed")
        env.driver.held = True
        request_ids = [await client.send(commit=commit(n, tid=tid(n))) for n in range(2, 6)]
        refused = [(await client.answer(number)).failure.reason for number in request_ids[2:]]
        assert refused == [pb.BUSY] * 2
        env.driver.held = False
        env.driver.apply()  # the overload is over, but the client has not seen the rejection yet
        for n in range(6, 9):
            assert (await client.ask(commit=commit(n, tid=tid(n)))).failure.reason == pb.BUSY
        for n in range(2, 9):  # the client restarts at or before the first uncommitted transaction
            assert (await client.ask(commit=commit(n, tid=tid(n)))).committed.tid == tid(n)


@run
async def test_after_a_restore_without_a_leader_later_ones_are_rejected() -> None:
    async with world() as env:
        client = await hello(env)
        await client.ask(commit=commit(1, tid=tid(1)))
        env.driver.become(Role.FOLLOWER, 2)
        assert (await client.ask(commit=commit(2, tid=tid(2)))).failure.reason == pb.NOT_LEADER
        env.driver.become(Role.LEADER, 1, ready=True)  # before the client has received the rejection
        assert (await client.ask(commit=commit(3, tid=tid(3)))).failure.reason == pb.BUSY
        for n in (2, 3):
            assert (await client.ask(commit=commit(n, tid=tid(n)))).committed.tid == tid(n)


@run
async def test_a_restore_resumes_after_rejected_ones_that_another_leader_committed() -> None:
    async with world() as env:
        client = await hello(env)
        await client.ask(commit=commit(1, tid=tid(1)))
        env.driver.become(Role.FOLLOWER, 2)
        assert (await client.ask(commit=commit(2, tid=tid(2)))).failure.reason == pb.NOT_LEADER
        env.driver.become(Role.LEADER, 1, ready=True)
        for n in (3, 4, 5):  # these may still have been in flight
            assert (await client.ask(commit=commit(n, tid=tid(n)))).failure.reason == pb.BUSY
        for n in (5, 6):
            assert (await client.ask(commit=commit(n, tid=tid(n)))).committed.tid == tid(n)


@run
async def test_a_restore_that_is_rejected_again_blocks_later_ones_again() -> None:
    async with world() as env:
        client = await hello(env)
        await client.ask(commit=commit(1, tid=tid(1)))
        for _ in range(2):
            env.space_level = SpaceLevel.LOW
            assert (await client.ask(commit=commit(2, tid=tid(2)))).failure.reason == pb.STORAGE_FULL
            env.space_level = SpaceLevel.AMPLE
            assert (await client.ask(commit=commit(3, tid=tid(3)))).failure.reason == pb.BUSY


@run
async def test_an_abandoned_restore_stops_blocking_later_ones() -> None:
    with mock.patch("raftstorage.node.service.session.RESTORE_RETRY_SECONDS", 0.2):
        async with world() as env:
            client = await hello(env)
            await client.ask(commit=commit(1, tid=tid(1)))
            env.space_level = SpaceLevel.LOW
            with stopped_clock():
                assert (await client.ask(commit=commit(2, tid=tid(2)))).failure.reason == pb.STORAGE_FULL
                env.space_level = SpaceLevel.AMPLE
                assert (await client.ask(commit=commit(5, tid=tid(5)))).failure.reason == pb.BUSY
            await asyncio.sleep(0.3)
            assert (await client.ask(commit=commit(5, tid=tid(5)))).HasField("committed")


# ---- full disk ----------------------------------------------------------------------------------------------


def reason(event: pb.Event) -> int:
    return event.failure.reason


@run
async def test_a_leader_whose_disk_is_nearly_full() -> None:
    async with world() as env:
        client = await hello(env)
        first = (await client.ask(commit=commit(1))).committed.tid
        for n in (2, 3):
            await client.ask(vote=vote(n))
        env.space_level = SpaceLevel.LOW
        calls: dict[str, Callable[[], dict[str, object]]] = {
            "vote": lambda: {"vote": vote(4)},
            "commit": lambda: {"commit": commit(4)},
            "oids": lambda: {"allocate_oids": pb.AllocateOids(count=1)},
        }
        for call in calls.values():
            refused = (await client.ask(**call())).failure
            assert (refused.reason, refused.code, refused.retry_after_ms) == (
                pb.STORAGE_FULL,
                8,
                DISK_FULL_RETRY_MS,
            )
        assert env.metric("refused_total", reason="storage_full") == 3
        # Reads still work, and voted transactions can finish.
        load = pb.LoadBefore(oid=oid(1), before=b"\x7f" + b"\xff" * 7, at_least=first)
        assert (await client.ask(load_before=load)).record.data == b"data"
        assert (await client.ask(finish=pb.Finish(transaction_id=name(2)))).HasField("committed")
        # A retry of a committed transaction needs no disk space.
        assert (await client.ask(commit=commit(1))).committed.tid == first
        env.space_level = SpaceLevel.CRITICAL
        assert reason(await client.ask(finish=pb.Finish(transaction_id=name(3)))) == pb.STORAGE_FULL
        assert (await client.ask(load_before=load)).record.data == b"data"
        assert (await client.ask(abort=pb.Abort(transaction_id=name(9)))).HasField("aborted")
        env.space_level = SpaceLevel.AMPLE
        assert (await client.ask(finish=pb.Finish(transaction_id=name(3)))).HasField("committed")
        assert (await client.ask(commit=commit(4))).HasField("committed")
        assert (await client.ask(allocate_oids=pb.AllocateOids(count=1))).oids.count == 1


@run
async def test_a_write_beyond_the_quota_gets_a_refusal_and_no_log_entry() -> None:
    async with world() as env:
        client, data = await hello(env), bytes(100_000)
        rows = env.driver.databases.catalog.rows
        rows[0] = replace(rows[0], quota=10_000)
        with mock.patch("raftstorage.node.service.writes.quota.quota_margin", return_value=0):
            for call in (
                {"commit": commit(1, data)},
                {"vote": vote(2, data=data)},
                {"blob_chunk": pb.BlobChunk(upload_id=b"U" * 16, data=data, crc32c=crc(data))},
            ):
                assert "quota" in (await client.ask(**call)).failure.message
            assert env.driver.last_index == 0
            assert (await client.ask(commit=commit(3))).HasField("committed")
