"""What a node reports to operators about its clients."""

from __future__ import annotations

import asyncio
import logging
from unittest import mock

import grpc
import pytest
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import Client, oid, stopped_clock, world

A, B = b"a" * 16, b"b" * 16
ME = {
    "client_id": "1f" * 16,
    "name": "shop\nnode 3 leader\x1b[2J",
    "host": "web-1",
    "process": 7,
    "program": "run.py",
}


def vote(transaction_id: bytes, *oids: int) -> pb.Vote:
    records = [pb.NewRecord(oid=oid(n), data=b"data") for n in oids]
    body = pb.Transaction(records=records, user=b"ada\xff\n").SerializeToString()
    return pb.Vote(transaction_id=transaction_id, transaction=body)


def test_an_expired_lease_is_logged_with_its_client(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with world(ServiceSettings(lease_ms=200)) as env:
            hung, other = env.connect(), env.connect()
            await hung.hello(**ME)
            await other.hello()
            with stopped_clock() as clock:
                await hung.ask(vote=vote(A, 1, 2))
                assert env.service.clients.held_locks() == [], "a lock without waiters must not be listed"
                waits = await other.send(vote=vote(B, 2))
                await other.ask(size=pb.Size())  # by then the vote has arrived
                clock.return_value += 0.25
                await other.answer(waits)
                await other.ask(abort=pb.Abort(transaction_id=B))  # its own lease must not expire
            assert env.metric("expired_votes_total") == 1
            assert (await hung.ask(finish=pb.Finish(transaction_id=A))).failure.reason == pb.LEASE_EXPIRED

    with caplog.at_level(logging.WARNING):
        asyncio.run(work())
    (line,) = [each.getMessage() for each in caplog.records if "did not finish" in each.getMessage()]
    assert line == (
        'client "shopnode 3 leader[2J" (run.py 7 on web-1) did not finish its transaction within 0 s '
        "and lost its lock on object 0x2; transactions waiting: 1"
    )


def test_holders_and_waiters_are_reported_and_disconnecting_releases_locks() -> None:
    async def connected(client: Client, **hello: object) -> Client:
        await client.hello(**hello)
        return client

    async def work() -> None:
        async with world() as env:
            hung, old = await connected(env.connect(), **ME), await connected(env.connect(), read_only=False)
            await hung.ask(vote=vote(A, 1, 2))
            waits = await old.send(vote=vote(B, 2))
            # there is no event to wait for
            while not (holds := env.service.clients.held_locks()):  # noqa: ASYNC110
                await asyncio.sleep(0)
            (hold,) = holds
            assert (hold.client.host, hold.user, hold.objects, hold.waiting) == (
                "web-1",
                "ada\N{REPLACEMENT CHARACTER}",
                2,
                1,
            )
            first, second = env.service.clients.connected(Caller())
            assert (first.client.id, len(first.held_locks), len(first.lock_waits)) == ("1f" * 16, 1, 0)
            assert (second.client.name, second.lock_waits[0].oid, second.lock_waits[0].holder.name) == (
                "",
                oid(2),
                hold.client.name,
            )
            assert env.service.clients.disconnect("2f" * 16) is None
            assert env.service.clients.disconnect("1f" * 16) == (1, 1, 0)
            assert (await old.answer(waits)).HasField("vote")
            assert await hung.code() is grpc.StatusCode.UNAVAILABLE
            again = await connected(env.connect(), **ME)
            failure = (await again.ask(finish=pb.Finish(transaction_id=A))).failure
            assert (failure.reason, failure.oid) == (pb.CONFLICT, b"")

    asyncio.run(work())


def test_a_commit_in_replication_is_listed_and_too_late_to_abort_even_after_a_reconnection() -> None:
    async def work() -> None:
        async with world() as env:
            holder, other = env.connect(), env.connect()
            await holder.hello(**ME)
            await other.hello()
            await holder.ask(vote=vote(A, 1))
            await other.send(vote=vote(B, 1))
            await other.ask(size=pb.Size())  # by then the vote has arrived
            with mock.patch.object(env.driver, "propose", return_value=1000):  # a mock log that never commits
                await holder.send(finish=pb.Finish(transaction_id=A))
                await holder.ask(size=pb.Size())
            for _ in range(2):
                listed = {each.client.id: each for each in env.service.clients.connected(Caller())}
                (commit,) = listed["1f" * 16].blocking_commits
                assert (commit.phase, commit.waiting, listed["1f" * 16].held_locks) == ("replication", 1, [])
                assert listed["0" * 32].lock_waits[0].holder.id == "1f" * 16
                assert env.service.clients.disconnect("1f" * 16) == (0, 0, 1)
                await holder.code()
                holder = env.connect()
                await holder.hello(**ME)

    asyncio.run(work())
