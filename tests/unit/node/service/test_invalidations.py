"""The invalidation log: who receives an invalidation when, and what a commit's response includes."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest
from raftstorage.node.service import invalidations
from raftstorage.node.service.invalidations import IDLE_AFTER_MESSAGES, InvalidationLog
from raftstorage.node.service.session import ClientSession
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import oid, run, world

#: The last transaction that an idle client receives immediately. The first one is sent as a batch.
LAST_IMMEDIATE = IDLE_AFTER_MESSAGES + 1
NOTICE = "notice"


@pytest.fixture(autouse=True)
def no_timer() -> Iterator[None]:
    with mock.patch.object(invalidations, "BATCH_SECONDS", 3600.0):
        yield


def subscribe(log: InvalidationLog) -> ClientSession:
    session = ClientSession(ServiceSettings())
    log.subscribe(session)
    return session


def apply(log: InvalidationLog, first: int, last: int) -> None:
    """Apply and publish the transactions with these tids one by one."""
    for number in range(first, last + 1):
        log.append([(oid(number), (oid(1),))])
        log.publish()


def tids(message: pb.Invalidations) -> list[int]:
    return [int.from_bytes(each.tid) for each in message.transactions]


def received(session: ClientSession) -> list[object]:
    """Return the tids of each queued event."""
    events = session.take_batch().events
    return [NOTICE if event.invalidations.is_batching else tids(event.invalidations) for event in events]


def one_by_one(first: int, last: int) -> list[object]:
    return [[number] for number in range(first, last + 1)]


@run
async def test_an_idle_client_is_notified_and_then_receives_batches() -> None:
    log = InvalidationLog(mock.Mock())
    idle, other_idle = subscribe(log), subscribe(log)
    apply(log, 1, 40)
    assert received(idle) == received(other_idle) == [*one_by_one(1, LAST_IMMEDIATE), NOTICE]
    log._send_batch()
    assert idle._queue[0][0] is other_idle._queue[0][0], "the message must be built only once"
    assert received(idle) == [list(range(LAST_IMMEDIATE + 1, 41))]
    assert log._timer is None


@run
async def test_infrequent_commits_are_never_delayed() -> None:
    log = InvalidationLog(mock.Mock())
    session = subscribe(log)
    with mock.patch.object(invalidations, "BATCH_SECONDS", 0.0):
        apply(log, 1, 40)
    assert received(session) == one_by_one(1, 40)
    assert log._timer is None


@run
async def test_transactions_that_a_client_has_seen_on_another_node_are_skipped() -> None:
    log = InvalidationLog(mock.Mock())
    session = subscribe(log)
    session.after_tid = oid(2)
    apply(log, 1, 4)
    assert received(session) == [[3], [4]]


@run
async def test_the_log_is_bounded_and_empty_without_sessions() -> None:
    log = InvalidationLog(mock.Mock())
    session = subscribe(log)
    with mock.patch.object(invalidations, "MAX_PENDING_BYTES", 1000):
        apply(log, 1, 1000)
    assert sum(map(len, log._entries)) < 2100
    log.unsubscribe(session)
    apply(log, 1001, 1002)
    assert not log._entries and log._timer is None


@run
async def test_a_commit_response_includes_what_its_client_is_missing() -> None:
    log = InvalidationLog(mock.Mock())
    session = subscribe(log)
    apply(log, 1, 2)
    assert received(session) == [[1], [2]]
    session.defers_invalidations = True
    apply(log, 3, 3)
    log.append([(oid(4), (oid(1),)), (oid(5), (oid(1),))])
    session.defers_invalidations = False
    committed = pb.Committed(tid=oid(4), previous=oid(3))
    log.complete_response(session, committed, known=oid(2))
    log.publish()
    assert tids(pb.Invalidations.FromString(committed.invalidations)) == [2, 3, 4, 5]
    assert received(session) == []
    apply(log, 6, 6)
    assert received(session) == [[3, 4, 5, 6]], "the session stream must have no gap"


@pytest.mark.parametrize("case", ["no longer in the log", "too large", "more commits", "retry"])
def test_the_stream_delivers_what_a_response_cannot_include(case: str) -> None:
    @run
    async def test() -> None:
        log = InvalidationLog(mock.Mock())
        session = subscribe(log)
        session.writes.items = int(case == "more commits")
        apply(log, 2, 2)
        log.append([(oid(3), (oid(1),) * (2000 if case == "too large" else 1)), (oid(4), (oid(1),))])
        committed = pb.Committed(tid=oid(4), previous=b"" if case == "retry" else oid(3))
        log.complete_response(session, committed, known=oid(1 if case == "no longer in the log" else 2))
        assert not committed.invalidations
        assert received(session) == [[2], [3, 4]]

    test()


@run
async def test_a_client_catches_up_with_a_node_that_has_no_leader() -> None:
    async with world() as env:
        idle, writer = env.connect(), env.connect()
        await idle.hello()
        await writer.hello()
        committed = [(await writer.commit(n, n)).committed.tid for n in range(1, 31)]
        env.driver.barrier_error = TimeoutError()
        assert (await idle.ask(read_barrier=pb.ReadBarrier(local=True))).read_point.last_tid == committed[-1]
        *_, notice, batch, _ = idle.seen
        assert notice.invalidations.is_batching
        assert [each.tid for each in batch.invalidations.transactions] == committed[LAST_IMMEDIATE:]
        tid = (await writer.commit(31, 31)).committed.tid
        assert (await idle.event()).invalidations.transactions[0].tid == tid
