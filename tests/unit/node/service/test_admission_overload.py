"""Under overload, queues stay within their limits, every request gets a response, and no client is starved."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest import mock

import grpc
import pytest
from raftstorage.node.raft.types import Role
from raftstorage.node.replica import admission
from raftstorage.node.replica.admission import MAX_RETRY_MS, MIN_RETRY_MS, AdmissionLimits, Amount
from raftstorage.node.service import storage
from raftstorage.node.service.reads import barriers
from raftstorage.node.service.reads import scheduler as reads
from raftstorage.node.service.session import ClientSession
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.node.transactions import oids as node_oids
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import Client, World, oid, run, world
from tests.unit.node.service.messages import body, commit, hello, name, vote

SMALL = AdmissionLimits(Amount(100, 1 << 20), Amount(200, 2 << 20), Amount(50, 1 << 20))


@asynccontextmanager
async def draining(
    env: World, entries: int, seconds: float, begin: asyncio.Event | None = None
) -> AsyncIterator[Counter[str]]:
    """Apply entries at a fixed rate, starting at `begin`. Yields the peak queue sizes."""
    env.driver.held = True
    peaks: Counter[str] = Counter()

    def record_peaks() -> None:
        gate, found = env.service._admission, Counter[str]()
        found["proposed"], found["proposed bytes"] = env.driver.backlog.items, env.driver.backlog.bytes
        found["calls"] = sum(one.calls.items for one in env.service._sessions)
        found["of one"] = max((one.calls.items for one in env.service._sessions), default=0)
        found["bytes of one"] = max((one.calls.bytes for one in env.service._sessions), default=0)
        found["events"] = sum(one.queued.items for one in env.service._sessions)
        found["writing"] = len(gate.writing_sessions)
        peaks.update({key: max(0, value - peaks[key]) for key, value in found.items()})

    async def drain() -> None:
        if begin is not None:
            await begin.wait()
        while True:
            record_peaks()
            env.driver.apply(entries)
            await asyncio.sleep(seconds)

    task = asyncio.create_task(drain())
    try:
        yield peaks
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        env.driver.apply()


# ---- heavy overload -------------------------------------------------------------------------------------


@run
async def test_ten_times_more_writes_than_the_log_drains() -> None:
    """Ten sessions each send 100 writes of 2 KiB, and retry after the given delays until all have succeeded."""
    limits = ServiceSettings(calls=Amount(40, 1 << 20))
    offered = asyncio.Event()  # start draining only after the overload has built up, however slow this machine is
    async with world(limits, SMALL) as env, draining(env, 20, 0.01, offered) as peaks:
        clients = [await hello(env) for _ in range(10)]
        begun = 0
        refused: Counter[int] = Counter()
        hints: list[int] = []

        async def work(client: Client, first: int) -> None:
            nonlocal begun
            left = set(range(first, first + 100))
            while left:
                request_ids = {await client.send(commit=commit(n, b"x" * 2048)): n for n in sorted(left)}
                begun += 1
                if begun == len(clients):
                    offered.set()
                pause = 0
                while request_ids:
                    event = await client.event()
                    if not event.id:
                        continue
                    number = request_ids.pop(event.id)
                    refused[event.failure.reason] += 1
                    if event.HasField("committed"):
                        left.remove(number)
                    else:
                        pause = max(pause, event.failure.retry_after_ms)
                        hints.append(event.failure.retry_after_ms)
                await asyncio.sleep(pause / 1000)

        await asyncio.gather(*(work(client, 1000 * n) for n, client in enumerate(clients, 1)))
        assert set(refused) == {pb.REASON_UNSPECIFIED, pb.BUSY} and refused[pb.REASON_UNSPECIFIED] == 1000
        assert hints and all(MIN_RETRY_MS <= hint <= MAX_RETRY_MS for hint in hints)
        assert env.metric("refused_total", reason="busy") == refused[pb.BUSY]
        # Each queue reached its limit, and none exceeded it.
        assert SMALL.new.items * 0.9 <= peaks["proposed"] <= SMALL.new.items
        assert peaks["proposed bytes"] <= SMALL.new.bytes + 4096
        assert peaks["of one"] <= limits.calls.items and peaks["bytes of one"] <= limits.calls.bytes + 4096
        assert peaks["calls"] <= 10 * limits.calls.items
        # How many sessions have a write pending concurrently depends on when their retries arrive.
        assert peaks["writing"] >= peaks["proposed"] / limits.calls.items
        assert not env.service._admission.writing_sessions
    for session in env.service._sessions:
        assert session.calls.amount() == session.writes.amount() == Amount(0, 0)


@run
async def test_bytes_are_bounded_as_well() -> None:
    async with world(ServiceSettings(), SMALL) as env, draining(env, 1, 0.005) as peaks:
        client = await hello(env)
        request_ids = {await client.send(commit=commit(n, b"x" * (200 << 10))) for n in range(1, 41)}
        responses = [await client.answer(number) for number in sorted(request_ids)]
        assert {event.failure.reason for event in responses} == {pb.REASON_UNSPECIFIED, pb.BUSY}
        assert SMALL.new.bytes // 2 <= peaks["proposed bytes"] <= SMALL.new.bytes + (201 << 10)


@run
@mock.patch.object(admission, "MIN_LIMIT_DIVISOR", 1)  # a stalled host must not pass for a slow disk
async def test_a_client_with_a_thousand_writes_does_not_starve_one_with_one() -> None:
    """Commits are counted at the node, because the backlog also drains while a busy host delays a client."""
    async with world(ServiceSettings(), SMALL) as env, draining(env, 10, 0.002):
        applied_at_arrival: dict[bytes, int] = {}  # by transaction id
        handle = env.service._handle

        def record_arrival(session: ClientSession, request: pb.Request) -> asyncio.Future[None] | None:
            applied_at_arrival[request.commit.transaction_id] = env.driver.applied_index
            return handle(session, request)

        indexes: dict[bytes, int] = {}  # by transaction id
        env.driver.on_applied.append(lambda batch: indexes.update({r.transaction_id: e.index for e, r in batch}))
        env.service._handle = record_arrival
        greedy, modest = await hello(env), await hello(env)
        done: Counter[str] = Counter()
        overtaken: list[int] = []  # for each of the light client's writes, the other client's commits meanwhile
        over, flooded = asyncio.Event(), asyncio.Event()
        numbers = iter(range(1, 1 << 30))

        async def many() -> None:
            """Ignore the retry delay, and resend rejected writes immediately."""
            await greedy.send_all([{"commit": commit(next(numbers))} for _ in range(1000)])
            while not over.is_set():
                event = await greedy.event()
                if event.id:
                    done["greedy"] += event.HasField("committed")
                    done["greedy refused"] += event.failure.reason == pb.BUSY
                    await greedy.send(commit=commit(next(numbers)))
                if done["greedy"] > SMALL.new.items:
                    flooded.set()

        async def one() -> None:
            await flooded.wait()
            for _ in range(30):
                write = commit(next(numbers))
                assert (await modest.ask(commit=write)).HasField("committed")
                overtaken.append(indexes[write.transaction_id] - 1 - applied_at_arrival[write.transaction_id])
            over.set()

        flood = asyncio.create_task(many())
        async with asyncio.timeout(60):
            await one()
        await flood
        # No write of the light client waited for more than the other client's share of the backlog.
        assert max(overtaken) <= SMALL.new.items // 2
        assert done["greedy refused"] > 100


@run
async def test_a_session_that_does_not_write_does_not_count() -> None:
    async with world(ServiceSettings(), SMALL) as env:
        env.driver.held = True
        readers = [await hello(env) for _ in range(5)]
        for reader in readers:
            await reader.ask(size=pb.Size())
        client = await hello(env)
        for n in range(1, 101):
            await client.send(commit=commit(n))
        await client.ask(read_barrier=pb.ReadBarrier())
        assert env.driver.backlog.items == 50, "the only writing session must get half of the limit"
        env.driver.apply()


# ---- individual limits -----------------------------------------------------------------------------------


@run
async def test_a_session_with_too_many_requests_in_flight_is_paused() -> None:
    async with world(ServiceSettings(calls=Amount(8, 1 << 20))) as env:
        env.driver.held = True
        client, other = await hello(env), await hello(env)
        request_ids = [await client.send(commit=commit(n)) for n in range(1, 21)]
        size = await client.send(size=pb.Size())
        for _ in range(20):
            await other.ask(read_barrier=pb.ReadBarrier())
        assert env.driver.backlog.items == 8
        env.driver.apply()
        for _ in range(20):
            await other.ask(read_barrier=pb.ReadBarrier())
        assert env.driver.backlog.items == 8
        env.driver.held = False
        env.driver.apply()
        assert (await client.answer(size)).HasField("size")
        for number in request_ids:
            assert (await client.answer(number)).HasField("committed")


@run
async def test_a_session_blocked_by_its_own_vote_can_still_finish_it() -> None:
    """If the node stopped reading the session because all its requests wait, only the lease would unblock it."""
    async with world(ServiceSettings(calls=Amount(8, 1 << 20))) as env:
        client = await hello(env)
        await client.ask(vote=vote(1, 7))
        request_ids = [await client.send(vote=vote(n, 7)) for n in range(2, 22)]
        finished = await client.send(finish=pb.Finish(transaction_id=name(1)))
        assert (await client.answer(finished)).HasField("committed")
        refused = [event for event in client.seen if event.id in request_ids and event.failure.reason == pb.BUSY]
        assert len(refused) == 16 and all(event.failure.retry_after_ms == MAX_RETRY_MS for event in refused)
        for event in refused:
            request_ids.remove(event.id)
        for number in request_ids:  # the waiters were retried, and found that the object had changed
            assert (await client.answer(number)).vote.conflicts


@run
async def test_a_voted_transaction_can_finish_above_the_first_limit() -> None:
    bounds = AdmissionLimits(Amount(4, 1 << 20), Amount(6, 1 << 20), Amount(100, 1 << 20))
    async with world(None, bounds) as env:
        voters = [await hello(env) for _ in range(8)]
        for n, voter in enumerate(voters, 1):
            assert not (await voter.ask(vote=vote(n))).failure.reason
        env.driver.held = True
        finishing = [
            await voter.send(finish=pb.Finish(transaction_id=name(n))) for n, voter in enumerate(voters[:5], 1)
        ]
        for voter in voters:
            await voter.ask(read_barrier=pb.ReadBarrier())
        assert env.driver.backlog.items == 5
        refused = (await voters[7].ask(vote=vote(99))).failure
        assert refused.reason == pb.BUSY and refused.code == 8 and refused.retry_after_ms >= MIN_RETRY_MS
        assert (await voters[7].ask(commit=commit(98))).failure.reason == pb.BUSY
        # A Commit of a voted transaction is treated like a Finish.
        sixth = await voters[5].send(commit=pb.Commit(transaction_id=name(6), transaction=body(6)))
        await voters[5].ask(read_barrier=pb.ReadBarrier())
        assert env.driver.backlog.items == 6
        assert (await voters[6].ask(finish=pb.Finish(transaction_id=name(7)))).failure.reason == pb.BUSY
        # A retry of a proposed transaction adds no load.
        again = await voters[7].send(commit=pb.Commit(transaction_id=name(6), transaction=body(6)))
        env.driver.held = False
        env.driver.apply()
        for number, voter in zip([*finishing, sixth, again], [*voters[:6], voters[7]], strict=True):
            assert (await voter.answer(number)).HasField("committed")
        # The vote whose Finish was rejected still exists.
        assert (await voters[6].ask(finish=pb.Finish(transaction_id=name(7)))).HasField("committed")


@run
async def test_unfinished_votes_are_limited_and_other_sessions_can_still_vote() -> None:
    async with world(None, SMALL) as env:
        hoarder, other = await hello(env), await hello(env)
        got = [(await hoarder.ask(vote=vote(n))).failure for n in range(1, 61)]
        assert sum(not failure.reason for failure in got) == SMALL.held.items // 2
        assert {failure.reason for failure in got} == {pb.REASON_UNSPECIFIED, pb.BUSY}
        assert not (await other.ask(vote=vote(100))).failure.reason
        assert (await other.ask(finish=pb.Finish(transaction_id=name(100)))).HasField("committed")
        await hoarder.ask(abort=pb.Abort(transaction_id=name(1)))
        assert not (await hoarder.ask(vote=vote(61))).failure.reason


@run
async def test_oids_from_the_current_block_are_allocated_despite_overload() -> None:
    bounds = AdmissionLimits(Amount(2, 1 << 20), Amount(4, 1 << 20))
    async with world(None, bounds) as env:
        client = await hello(env)
        assert (await client.ask(allocate_oids=pb.AllocateOids(count=1))).oids.count == 1
        env.driver.held = True
        for n in range(1, 4):
            await (await hello(env)).send(commit=commit(n))
        assert (await client.ask(allocate_oids=pb.AllocateOids(count=10))).oids.count == 10
        assert (await client.ask(allocate_oids=pb.AllocateOids(count=9000))).failure.reason == pb.BUSY
        env.driver.apply()


@run
async def test_oid_requests_that_wait_are_bounded() -> None:
    with mock.patch.object(node_oids, "MAX_WAITING", 3):
        async with world() as env:
            env.driver.held = True
            client = await hello(env)
            request_ids = [await client.send(allocate_oids=pb.AllocateOids(count=1)) for _ in range(5)]
            refused = [(await client.answer(number)).failure for number in request_ids[3:]]
            assert [failure.reason for failure in refused] == [pb.BUSY] * 2
            env.driver.apply()
            for number in request_ids[:3]:
                assert (await client.answer(number)).oids.count == 1


@run
async def test_reads_that_wait_are_bounded_by_number_and_bytes() -> None:
    late = pb.LoadBefore(oid=oid(1), before=oid(1), at_least=b"\x7f" + bytes(7))
    for bound, fit in (
        (Amount(3, 1 << 20), 3),
        (Amount(100, 3 * late.ByteSize()), 3),
    ):
        with (
            mock.patch.object(reads, "MAX_PARKED", bound),
            mock.patch.object(reads, "CATCH_UP_TIMEOUT_SECONDS", 0.5),
        ):
            async with world() as env:
                client = await hello(env)
                request_ids = [await client.send(load_before=late) for _ in range(5)]
                got = [(await client.answer(number)).failure for number in reversed(request_ids)]
                assert [failure.reason for failure in reversed(got)] == [pb.LAGGING] * fit + [pb.BUSY] * (5 - fit)
                assert all(failure.retry_after_ms for failure in got if failure.reason == pb.BUSY)
                assert env.metric("queue_bytes", queue="parked_reads") == 0
                assert (await client.ask(load_before=late)).failure.reason == pb.LAGGING


@pytest.mark.parametrize("what", ["MAX_BARRIERS", "MAX_BARRIERS_PER_SESSION"])
def test_barriers_are_bounded(what: str) -> None:
    @run
    async def test() -> None:
        with mock.patch.object(barriers, what, 3):
            async with world() as env:
                gate = asyncio.Event()
                env.driver.read_barrier = gate.wait  # type: ignore[assignment, method-assign]
                client = await hello(env)
                request_ids = [await client.send(read_barrier=pb.ReadBarrier()) for _ in range(5)]
                assert [(await client.answer(number)).failure.reason for number in request_ids[3:]] == [
                    pb.BUSY
                ] * 2
                assert env.metric("queue_items", queue="barriers") == 3
                gate.set()
                for number in request_ids[:3]:
                    assert (await client.answer(number)).HasField("read_point")
                assert env.metric("queue_items", queue="barriers") == 0

    test()


@run
async def test_writes_for_a_leader_that_is_not_ready_are_bounded_by_bytes() -> None:
    with mock.patch.object(storage, "MAX_DEFERRED_BYTES", 10_000):
        async with world() as env:
            client = await hello(env)
            env.driver.become(Role.LEADER, 1)
            request_ids = [await client.send(commit=commit(n, b"x" * 4000)) for n in range(1, 6)]
            refused = [(await client.answer(number)).failure for number in request_ids[3:]]
            assert [failure.reason for failure in refused] == [pb.BUSY] * 2
            assert 10_000 < (env.metric("queue_bytes", queue="unready") or 0) < 14_000
            env.driver.ready()
            for number in request_ids[:3]:
                assert (await client.answer(number)).HasField("committed")
            assert env.metric("queue_bytes", queue="unready") == 0


@run
async def test_the_number_of_sessions_is_limited() -> None:
    async with world(ServiceSettings(sessions=2)) as env:
        for _ in range(2):
            client = await hello(env)
        assert await env.connect().code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert (await client.ask(size=pb.Size())).HasField("size")
