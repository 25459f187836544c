"""Many slow requests must yield to the event loop, or the leader would stop sending heartbeats."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from raftstorage.node.raft.types import Role
from raftstorage.node.replica.driver import LeadershipLost
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.replica.driver_cluster import until
from tests.unit.node.service.harness import Client, SliceClock, World, oid, run, world
from tests.unit.node.service.messages import commit, hello, name

MANY, CALLS_PER_SLICE = 20, SliceClock.MAX_CALLS


@asynccontextmanager
async def slow() -> AsyncIterator[tuple[World, Client, SliceClock]]:
    """Advance the fake clock with each commit that the leader handles."""
    clock = SliceClock()
    async with world(work_clock=clock) as env:
        clock.slow_down(env.service._coordinator, "begin")
        yield env, await hello(env), clock


def waiting(env: World) -> float | None:
    return env.metric("queue_items", queue="unready")


@run
async def test_a_batch_of_requests_is_handled_in_slices() -> None:
    async with slow() as (_env, client, clock):
        for number in await client.send_all([{"commit": commit(n)} for n in range(1, 1 + MANY)]):
            assert (await client.answer(number)).HasField("committed")
        assert clock.taken.total() == MANY
        assert max(clock.taken.values()) <= CALLS_PER_SLICE


@run
async def test_deferred_requests_are_handled_in_slices() -> None:
    async with slow() as (env, client, clock):
        env.driver.become(Role.LEADER, 1)
        request_ids = await client.send_all([{"commit": commit(n)} for n in range(1, 1 + MANY)])
        await client.ask(size=pb.Size())  # the requests have arrived
        env.driver.ready()
        assert waiting(env) == MANY - CALLS_PER_SLICE
        (session,) = env.service._sessions
        last = commit(MANY + 1)
        env.service._handle(session, pb.Request(id=1000, commit=last))
        assert waiting(env) == MANY - CALLS_PER_SLICE + 1, "a later request must queue after the deferred requests"
        tids = [(await client.answer(number)).committed.tid for number in [*request_ids, 1000]]
        assert all(tids) and tids == sorted(tids)
        assert clock.taken.total() == MANY + 1
        assert max(clock.taken.values()) <= CALLS_PER_SLICE


@run
async def test_deferred_requests_are_rejected_when_leadership_is_lost() -> None:
    async with slow() as (env, client, _clock):
        env.driver.become(Role.LEADER, 1)
        request_ids = await client.send_all([{"commit": commit(n)} for n in range(1, 1 + MANY)])
        await client.ask(size=pb.Size())
        env.driver.ready()
        # leader of a later term and not ready, so the remaining requests wait again
        env.driver.become(Role.LEADER, 1)
        assert waiting(env) == MANY - CALLS_PER_SLICE
        env.driver.become(Role.FOLLOWER, 2)
        found = Counter([(await client.answer(number)).failure.reason for number in request_ids])
        assert found == {pb.LEADERSHIP_LOST: CALLS_PER_SLICE, pb.NOT_LEADER: MANY - CALLS_PER_SLICE}


@run
async def test_a_deferred_request_waits_through_a_new_term_but_not_for_another_leader() -> None:
    async with world() as env:
        client = await hello(env)
        env.driver.become(Role.LEADER, 1)
        env.service.shared.ticker.stop()  # so that the request cannot time out
        await client.send(commit=commit(1))
        await client.ask(size=pb.Size())
        env.driver.become(Role.LEADER, 1)
        assert waiting(env) == 1
        env.driver.become(Role.FOLLOWER, 2)
        assert waiting(env) == 0


@run
async def test_deferred_requests_that_time_out_on_a_ready_leader_get_busy() -> None:
    async with slow() as (env, client, _clock):
        env.driver.become(Role.LEADER, 1)
        commits = await client.send_all([{"commit": commit(n)} for n in range(1, 1 + MANY)])
        abort = await client.send(abort=pb.Abort(transaction_id=name(1)))
        await client.ask(size=pb.Size())
        env.driver.ready()
        env.service._deferred.tick(asyncio.get_running_loop().time() + 10.0)
        assert waiting(env) == 0
        assert (await client.answer(abort)).HasField("aborted")
        responses = [await client.answer(number) for number in commits]
        assert all(response.HasField("committed") for response in responses[:CALLS_PER_SLICE])
        refused = [response.failure for response in responses[CALLS_PER_SLICE:]]
        assert {failure.reason for failure in refused} == {pb.BUSY}
        assert all(failure.retry_after_ms for failure in refused)


@run
async def test_transactions_applied_together_share_one_invalidation_event() -> None:
    """This holds for each of many sessions. A client is not sent what it has already seen on another replica."""
    tids = [number.to_bytes(8, "big") for number in range(101, 101 + MANY)]
    async with world() as env:
        client, watcher, ahead = await hello(env), await hello(env), env.connect()
        env.driver.barrier_error = LeadershipLost("nobody can say that the node will not get there")
        await ahead.hello(after_tid=tids[9])
        env.driver.held = True
        request_ids = []
        for number, tid in enumerate(tids, 1):
            body = pb.Transaction(tid=tid, records=[pb.NewRecord(oid=oid(number), data=b"data")])
            message = pb.Commit(transaction_id=name(number), transaction=body.SerializeToString())
            request_ids.append(await client.send(commit=message))
        await until(lambda: env.driver.backlog.items == MANY, lambda: asyncio.sleep(0.001))
        env.driver.apply()
        assert [(await client.answer(number)).committed.tid for number in request_ids] == tids
        for some, expected in ((watcher, tids), (ahead, tids[10:])):
            event = await some.event()
            assert [each.tid for each in event.invalidations.transactions] == expected
            assert [list(each.oids) for each in event.invalidations.transactions] == [
                [oid(tids.index(tid) + 1)] for tid in expected
            ]
