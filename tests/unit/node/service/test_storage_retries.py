"""A client resends a committed transaction if the response was lost. Checks for new ones must not reject it."""

from __future__ import annotations

import asyncio

import pytest
from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.admission import AdmissionLimits, Amount
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import MemoryEngine
from tests.support.transaction_parts import split_transaction
from tests.unit.node.service.harness import Client, oid, run, world

RECORDS = [pb.NewRecord(oid=oid(n), data=b"x" * 400) for n in range(1, 5)]
WHOLE, IN_PARTS, NEW = b"w" * 16, b"p" * 16, b"n" * 16


async def ask(client: Client, transaction_id: bytes) -> pb.Event:
    transaction = pb.Transaction(records=RECORDS[:2] if transaction_id == WHOLE else RECORDS[2:])
    if transaction_id == WHOLE:
        return await client.ask(
            commit=pb.Commit(transaction_id=transaction_id, transaction=transaction.SerializeToString())
        )
    bodies, rest = split_transaction(transaction, [1, 1])
    parts = await client.send_parts(transaction_id, bodies)
    number = await client.send(
        commit=pb.Commit(transaction_id=transaction_id, transaction=rest, parts=len(bodies))
    )
    while True:
        event = await client.event()
        if event.id in (*parts, number):  # the first response is the response to the call
            return event


@pytest.mark.parametrize("trouble", ["lower limits", "no room", "a new leader"])
@pytest.mark.parametrize("read_only", [False, True])
def test_a_committed_transaction_is_looked_up_first(trouble: str, read_only: bool) -> None:
    @run
    async def story() -> None:
        engine, tids = MemoryEngine(), {}
        async with world(engine=engine) as env:
            client = env.connect()
            await client.hello()
            for transaction_id in (WHOLE, IN_PARTS):
                tids[transaction_id] = (await ask(client, transaction_id)).committed.tid
        limits = ServiceSettings(max_record_bytes=300, max_transaction_bytes=500)
        async with world(limits, AdmissionLimits(Amount(0, 0), Amount(0, 0)), engine=engine) as env:
            env.space_level = SpaceLevel.CRITICAL if trouble == "no room" else SpaceLevel.AMPLE
            client = env.connect()
            await client.hello(read_only=read_only)
            for transaction_id, tid in tids.items():
                if trouble == "a new leader":
                    env.driver.become(Role.LEADER, 1)
                task = asyncio.create_task(ask(client, transaction_id))
                while trouble == "a new leader" and not env.service._deferred.queue:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                env.driver.ready()
                assert (await task).committed.tid == tid
            assert (await ask(client, NEW)).HasField("failure")

    story()
