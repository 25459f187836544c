"""Clients that have seen transactions that this node is missing, because it lags or the cluster was rolled
back.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest import mock

import grpc
import pytest
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.membership import Membership
from raftstorage.node.replica.driver import LeadershipLost
from raftstorage.node.service import invalidations
from raftstorage.node.service.rollback_detection import RollbackDetector, SeenState
from raftstorage.node.transactions.errors import outcome_event
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Epoch, Position
from raftstorage.proto.tids import next_tid

from tests.unit.node.service.harness import Client, World, oid, run, world

LATER = b"\x7f" * 8


async def committed(env: World, *oids: int) -> list[bytes]:
    client = env.connect()
    await client.hello()
    return [(await client.commit(number, number)).committed.tid for number in oids]


@run
async def test_a_client_is_notified_that_its_latest_transaction_was_rolled_back() -> None:
    async with world() as env:
        first, last = await committed(env, 1, 2)
        between = (int.from_bytes(first) + 1).to_bytes(8)
        for seen, is_rolled_back in (
            (first, False),
            (last, False),
            (between, True),
            (LATER, True),
            (bytes(8), False),
        ):
            welcome = (await env.connect().hello(after_tid=seen)).welcome
            assert (welcome.is_rolled_back, welcome.last_tid) == (is_rolled_back, last), seen.hex()


@run
async def test_invalidations_resume_after_the_latest_surviving_transaction() -> None:
    async with world() as env:
        await committed(env, 1)
        client = env.connect()
        assert (await client.hello(after_tid=LATER)).welcome.is_rolled_back
        (tid,) = await committed(env, 2)
        event = await client.event()
        assert [(each.tid, list(each.oids)) for each in event.invalidations.transactions] == [(tid, [oid(2)])]


@pytest.mark.parametrize("is_skipped", [True, False])
def test_without_a_leader_a_missing_transaction_may_still_arrive(is_skipped: bool) -> None:
    @run
    async def test() -> None:
        async with world() as env:
            (last,) = await committed(env, 1)
            env.driver.barrier_error = LeadershipLost("nobody leads")
            missing = (int.from_bytes(last) + 1).to_bytes(8)
            client = env.connect()
            assert not (await client.hello(after_tid=missing)).welcome.is_rolled_back
            if is_skipped:
                await committed(env, 2)
                assert await client.code() == grpc.StatusCode.UNAVAILABLE
                assert (await env.connect().hello(after_tid=missing)).welcome.is_rolled_back
            else:
                other = env.connect()
                await other.hello()
                body = pb.Transaction(tid=missing, records=[pb.NewRecord(oid=oid(2), data=b"data")])
                await other.ask(commit=pb.Commit(transaction_id=b"2" * 16, transaction=body.SerializeToString()))
                (tid,) = await committed(env, 3)
                event = await client.event()
                assert [each.tid for each in event.invalidations.transactions] == [tid]

    test()


@run
async def test_an_unverified_session_cannot_write() -> None:
    """A commit that waited for a leader may be based on rolled-back data, and must not succeed."""
    async with world() as env:
        (last,) = await committed(env, 1)
        env.driver.barrier_error = LeadershipLost("nobody leads")
        client = env.connect()
        assert not (await client.hello(after_tid=LATER)).welcome.is_rolled_back
        assert (await client.commit(2, 2)).failure.reason == pb.NOT_LEADER
        assert env.driver.engine.last_tid == last


@run
async def test_a_client_of_another_timeline_is_rejected_with_both_ids() -> None:
    async with world() as env:
        env.driver.membership = replace(
            Membership.initial((1,)), timeline_id="b" * 32, past_timeline_ids=("a" * 32,)
        )
        assert (await env.connect().hello()).welcome.leader.timeline_id == "", (
            "an uncommitted timeline id must not be announced"
        )
        env.driver.committed_membership = env.driver.membership
        env.service._on_membership_committed()
        for seen in ("", "a" * 32, "b" * 32):
            leader = (await env.connect().hello(timeline_id=seen)).welcome.leader
            assert (leader.timeline_id, list(leader.past_timeline_ids)) == ("b" * 32, ["a" * 32])
        failure = (await env.connect().hello(timeline_id="c" * 32)).failure
        assert failure.reason == pb.WRONG_CLUSTER
        assert "b" * 32 in failure.message
        assert "c" * 32 in failure.message


@pytest.mark.parametrize(
    ("seen", "epoch", "packed", "is_rolled_back", "common"),
    [
        (15, b"first", 40, False, 15),
        (20, b"", 40, False, 20),
        (15, b"", 40, False, None),
        (16, b"", 40, False, 16),  # the pack has kept this transaction
        (16, b"discarded", 40, True, None),
        (25, b"first", 40, True, 20),
        (25, b"first", 0, True, 20),  # the second epoch has reused the tid
        (25, b"discarded", 40, True, None),
        (50, b"second", 40, True, 40),
    ],
)
def test_the_epoch_history_decides_after_a_pack(seen, epoch, packed, is_rolled_back, common) -> None:
    epochs = Epoch(b"first", oid(10), 0), Epoch(b"second", oid(20), 0)
    mock_driver = mock.AsyncMock()
    mock_driver.engine = engine = mock.Mock(last_tid=oid(40), packed_tid=oid(packed))
    engine.epochs.position, engine.epochs.history = Position(oid(40), 0, epochs), epochs
    engine.scanner.transaction_log.return_value = [pb.CommittedTransaction(tid=oid(16))], b""
    detector, state = RollbackDetector(mock_driver, lambda tid: False), SeenState(oid(seen), epoch, oid(seen))
    assert asyncio.run(detector.was_rolled_back(mock.Mock(), state)) == is_rolled_back
    assert detector.find_common_tid(state) == (b"" if common is None else oid(common))


@pytest.mark.parametrize("call", ["vote", "commit"])
@pytest.mark.parametrize("seen", ["nothing", "earlier", "last", "between", "later", "malformed"])
@run
async def test_the_leader_checks_the_last_seen_tid_without_reading_recent_ones(call: str, seen: str) -> None:
    async with world() as env:
        client = env.connect()
        await client.hello()
        with mock.patch.object(invalidations, "BATCH_SECONDS", 3600.0):
            _, first, last = [(await client.commit(number, number)).committed.tid for number in (1, 2, 3)]
        tids = {"earlier": first, "last": last, "between": next_tid(first), "later": LATER, "malformed": bytes(9)}
        request = {"transaction_id": b"n" * 16, "last_seen": {"tid": tids.get(seen, b"")}}
        if seen in ("earlier", "last"):
            env.driver.engine.scanner.transaction_log = mock.Mock(side_effect=AssertionError)
        reason = (await client.ask(**{call: request})).failure.reason
        assert reason == {"between": pb.NOT_LEADER, "later": pb.NOT_LEADER, "malformed": pb.INVALID}.get(seen, 0)
        if reason == pb.NOT_LEADER:
            assert await client.code() == grpc.StatusCode.UNAVAILABLE


async def propose_without_applying(env: World, *, is_committed: bool) -> tuple[Client, bytes]:
    """Return a new client, and the tid of another client's transaction that is in the log but not applied."""
    writer, client = env.connect(), env.connect()
    await writer.hello()
    await client.hello()
    env.driver.held = True
    await writer.send(commit=pb.Commit(transaction_id=b"w" * 16))
    await writer.ask(ping=pb.Ping())
    env.driver.commit_index = env.driver.last_index if is_committed else env.driver.applied_index
    env.driver.call_after_apply = mock.Mock()
    return client, env.service._coordinator.last_assigned_tid


@run
async def test_a_tid_that_is_only_proposed_does_not_delay_the_report_of_a_rollback() -> None:
    """No follower can have applied an uncommitted entry, so the client has that tid from another history."""
    async with world() as env:
        client, tid = await propose_without_applying(env, is_committed=False)
        response = await client.ask(vote=pb.Vote(transaction_id=b"n" * 16, last_seen={"tid": tid}))
        assert response.failure.reason == pb.NOT_LEADER


@run
async def test_the_requests_behind_a_vote_that_has_timed_out_are_served() -> None:
    async with world() as env:
        client, tid = await propose_without_applying(env, is_committed=True)
        ahead = await client.send(vote=pb.Vote(transaction_id=b"a" * 16, last_seen={"tid": tid}))
        await client.ask(ping=pb.Ping())
        deadline, _ = env.service._deferred.queue[0]
        behind = await client.send(vote=pb.Vote(transaction_id=b"b" * 16))
        await client.ask(ping=pb.Ping())
        env.service._deferred.tick(deadline)
        assert (await client.answer(ahead)).failure.reason == pb.BUSY
        assert (await client.answer(behind)).WhichOneof("kind") == "vote"


@pytest.mark.parametrize(("tid", "epoch_id"), [(15, b""), (20, b""), (21, b"second")])
def test_a_commit_is_never_reported_in_an_epoch_that_began_after_it(tid: int, epoch_id: bytes) -> None:
    """One batch of entries can hold a commit and the start of the next epoch, which here follows tid 20."""
    mock_engine = mock.Mock()
    mock_engine.epochs.history = Epoch(b"first", oid(10), 0), Epoch(b"second", oid(20), 0)
    assert outcome_event(b"", ApplyResult(1, tid=oid(tid)), mock_engine).committed.epoch == epoch_id


@pytest.mark.parametrize("is_recent", [True, False])
@run
async def test_finding_a_last_seen_tid_reads_at_most_one_key(is_recent: bool) -> None:
    async with world() as env:
        first, _ = await committed(env, 1, 2)
        detector = RollbackDetector(env.driver, lambda tid: is_recent)  # type: ignore[arg-type]
        state = env.driver.engine.state
        with mock.patch.object(state, "store", mock.Mock(wraps=state.store)) as store:
            assert detector.find_common_tid(SeenState(first)) == first
        assert store.method_calls == ([] if is_recent else [mock.call.get("transactions", first)])


@run
async def test_a_retry_gets_its_outcome_whatever_the_client_has_seen_since() -> None:
    async with world() as env:
        (tid,) = await committed(env, 1)
        await (client := env.connect()).hello()
        retry = pb.Commit(transaction_id=bytes([1]) * 16, last_seen={"tid": LATER})
        assert (await client.ask(commit=retry)).committed.tid == tid


@pytest.mark.parametrize(("first_tid", "is_accepted"), [(5, False), (15, True)])
def test_a_tid_that_a_pack_has_removed_costs_one_handshake(first_tid: int, is_accepted: bool) -> None:
    mock_driver = mock.Mock(engine=mock.Mock(last_tid=oid(40), packed_tid=oid(40)))
    mock_driver.engine.epochs.position, mock_driver.engine.epochs.history = Position(oid(40)), ()
    mock_driver.engine.scanner.transaction_log.return_value = [], b""
    responder = mock.Mock(request=pb.Vote(last_seen={"tid": oid(15)}), session=mock.Mock(first_tid=oid(first_tid)))
    assert RollbackDetector(mock_driver, lambda tid: False).check_commit(responder) is is_accepted
    assert responder.session.end.called is not is_accepted
