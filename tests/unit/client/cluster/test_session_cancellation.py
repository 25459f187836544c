"""A commit that was never sent is cancelled at its deadline, and reported as failed instead of as unknown."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage, errors
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.cluster.streams.dialer import dial
from raftstorage.client.cluster.streams.runner import abort_flow
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing import commits
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.commits import CommitRequest
from raftstorage.client.routing.retry import Call, FlowInput, Response, Signal, StreamLost
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64

from tests.support.flows import FlowDriver, retry_later
from tests.unit.conftest import FakeCluster

MIB = 1 << 20


# ---- the retry flow --------------------------------------------------------------------------------------


def run_to_deadline(world: FlowDriver, latest: FlowInput) -> None:
    """Run the flow to its deadline without responses. `latest` is the result of cancelling the latest attempt."""
    for _ in range(10_000):
        world.tell(latest if world.step.withdraw else Signal.TIMEOUT)


def test_commit_that_was_never_sent_is_refused() -> None:
    world = FlowDriver()
    send = world.start(world.lead(committing=True))
    assert send is not None
    with pytest.raises(errors.ClientDisconnected) as caught:
        run_to_deadline(world, StreamLost("a", send.attempt, sent=False))
    assert not isinstance(caught.value, errors.CommitOutcomeUnknown)
    assert world.now == pytest.approx(105.0)


def test_error_reports_the_earlier_refusal() -> None:
    world = FlowDriver()
    first = world.start(world.lead(committing=True))
    assert first is not None
    world.tell(Response("a", retry_later(pb.BUSY, 300), first.attempt))
    second = world.wake_until_sent()
    with pytest.raises(errors.StorageBusy, match="too much"):
        run_to_deadline(world, StreamLost("a", second.attempt, sent=False))


@pytest.mark.parametrize("earlier", [StreamLost("a", 1), Signal.TIMEOUT])
def test_earlier_attempt_that_was_sent_makes_the_outcome_unknown(earlier: FlowInput) -> None:
    world = FlowDriver()
    first = world.start(world.lead(committing=True))
    assert first is not None and first.attempt == 1
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    second = world.tell(earlier) or world.wake_until_sent()
    assert (second.address, second.attempt) == ("b", 2)
    with pytest.raises(errors.CommitOutcomeUnknown):
        run_to_deadline(world, StreamLost("b", 2, sent=False))


@pytest.mark.parametrize("can_vote", [False, True])
@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("was_sent", [False, True])
def test_an_aborted_commit_fails_with_the_cause_unless_it_was_sent(can_vote, is_connected, was_sent) -> None:
    world = FlowDriver()
    send = world.start(world.lead(committing=True, can_vote=can_vote))
    for address in "abc":
        world.table.add(address).connected = is_connected
    cause = errors.ClientDisconnected("closed")
    error = abort_flow(world.flow, cause, None if was_sent else StreamLost("a", send.attempt, sent=False))
    assert isinstance(error, errors.CommitOutcomeUnknown) if was_sent else error is cause


@pytest.mark.parametrize("late", [True, False], ids=["reported late", "reported immediately"])
def test_unsent_attempt_does_not_make_the_outcome_unknown(late: bool) -> None:
    world = FlowDriver()
    first = world.start(world.lead(committing=True))
    assert first is not None
    unsent = StreamLost("a", first.attempt, sent=False)
    if late:
        world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
        again = world.tell(Signal.TOPOLOGY_CHANGED)
        world.tell(unsent)
    else:
        world.tell(unsent)
        again = world.wake_until_sent()
    assert again is not None
    world.tell(Response(again.address, retry_later(pb.BUSY, 10_000), again.attempt))
    with pytest.raises(errors.StorageBusy):
        run_to_deadline(world, Signal.TIMEOUT)


# ---- a connection ----------------------------------------------------------------------------------------


class BlockingStream:
    """A stream that accepts one batch and then blocks."""

    def __init__(self) -> None:
        self.batches: list[pb.RequestBatch] = []
        self.blocked = asyncio.Event()
        self.resume = asyncio.Event()

    async def write(self, batch: pb.RequestBatch) -> None:
        self.batches.append(batch)
        self.blocked.set()
        await self.resume.wait()


class Owner:
    def on_disconnected(self, connection: Connection, error: BaseException | None) -> None:
        pass


def with_connection(work: Callable[[Connection, BlockingStream], Any]) -> None:
    async def run() -> None:
        replica = ReplicaTable().add("a")
        replica.connected = True
        owner: Any = Owner()
        connection = Connection(replica, owner, random.Random(1), asyncio.get_running_loop(), dial)
        stream: Any = BlockingStream()
        writer = asyncio.create_task(connection._write(stream))
        await work(connection, stream)
        writer.cancel()

    asyncio.run(run())


def numbered(number: int) -> Call:
    return Call("commit", pb.Commit(transaction_id=bytes([number]) * 16))


def test_queued_request_can_be_cancelled_but_sent_request_cannot() -> None:
    async def work(connection: Connection, stream: BlockingStream) -> None:
        responses: list[object] = []
        cancel_functions = [connection.send(numbered(0), responses.append)]
        await stream.blocked.wait()
        cancel_functions += [connection.send(numbered(number), responses.append) for number in range(1, 4)]
        assert [cancel is not None and cancel() for cancel in cancel_functions] == [False, True, True, True]
        again = connection.send(numbered(9), responses.append)
        assert again is not None and connection.replica.in_flight == 2
        stream.blocked.clear()
        stream.resume.set()
        await stream.blocked.wait()
        sent = [request.commit.transaction_id[0] for batch in stream.batches for request in batch.requests]
        assert (sent, again(), responses) == ([0, 9], False, [])

    with_connection(work)


def test_callback_of_a_lost_stream_can_check_whether_the_request_was_sent() -> None:
    async def work(connection: Connection, stream: BlockingStream) -> None:
        left: list[bool] = []

        def send(number: int) -> None:
            cancel = connection.send(numbered(number), lambda event: left.append(not cancel()))

        send(0)
        await stream.blocked.wait()
        send(1)
        connection.on_stream_lost(None)
        assert left == [True, False]
        assert connection.send(numbered(2), None) is None

    with_connection(work)


# ---- a storage -------------------------------------------------------------------------------------------


def test_commit_blocked_by_flow_control_is_never_executed(
    mock_cluster: FakeCluster, registry: CollectorRegistry
) -> None:
    mock_cluster.max_record_bytes = mock_cluster.max_transaction_bytes = 2 * MIB
    storage = ClientStorage(mock_cluster.addresses, wait_timeout=5.0, registry=registry)
    try:
        run_in_loop(mock_cluster.nodes[mock_cluster.leader].reads.clear)
        outcomes: dict[bytes, type[Exception]] = {}
        flows = {}
        for number in range(1, 41):
            record = pb.NewRecord(oid=p64(number), data=random.Random(number).randbytes(MIB))
            identity = bytes([number]) * 16
            body = pb.Transaction(records=[record]).SerializeToString()
            cluster = storage.cluster
            flow = commits.commit_flow(
                cluster.context, cluster.invalidations.latest, CommitRequest(identity, body, 1.0)
            )
            flows[identity] = cluster.start(flow)
        for identity, response in flows.items():
            with pytest.raises((errors.ClientDisconnected, errors.CommitOutcomeUnknown)) as caught:
                response.wait(60)
            outcomes[identity] = caught.type
        run_in_loop(mock_cluster.nodes[mock_cluster.leader].reads.set)
        body = pb.Transaction(records=[pb.NewRecord(oid=p64(99), data=b"behind all others")]).SerializeToString()
        storage.cluster.commits.commit(CommitRequest(b"last" * 4, body, 60))
        refused = {identity for identity, kind in outcomes.items() if kind is errors.ClientDisconnected}
        assert refused and len(refused) < len(outcomes), "the test needs both refused and unknown outcomes"
        assert not refused & mock_cluster.committed.keys(), "a refused transaction was committed"
        assert mock_cluster.committed.keys() > outcomes.keys() - refused, (
            "a transaction that was in flight was not committed"
        )
    finally:
        storage.close()
