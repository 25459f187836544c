"""Large reads yield to the event loop and still return complete responses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from raftstorage.node.engine.types import EngineError
from raftstorage.node.service.reads import handlers as read_handlers
from raftstorage.node.service.reads import transaction_pages
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, everything, feed, in_fragments, p64
from tests.support.engines import MemoryEngine
from tests.support.fragments import split_into_fragments
from tests.unit.node.service.harness import run, world


def filled() -> MemoryEngine:
    """Create small transactions around a large transaction, and an object with a long history."""
    engine = MemoryEngine()
    for tid in range(1, 1300):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(1, base=tid - 1)))
    feed(
        engine,
        *in_fragments(b"L" * 16, 2000, *split_into_fragments(change(*range(100, 5000), size=400)), change(7)),
    )
    for tid in range(2001, 2010):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(1, base=1299 if tid == 2001 else tid - 1)))
    return engine


def get_handler(name):
    return getattr(transaction_pages if name == "read_transactions" else read_handlers, name)


async def read(engine: MemoryEngine, **call: Any) -> tuple[pb.Event, int]:
    """Return the response and the number of loop iterations that it took."""
    responses: list[pb.Event] = []
    failed: list[BaseException] = []
    ((name, message),) = call.items()
    scheduler = ReadScheduler(engine, failed.append)
    over = scheduler.read(get_handler(name), message, responses.append)
    turns = 0
    while over is not None and not over.done() and not failed:
        await asyncio.sleep(0)
        turns += 1
    if failed:
        raise failed[0]
    (response,) = responses
    return response, turns


@run
async def test_transactions_are_returned_complete() -> None:
    engine = filled()
    every = everything(engine)
    for size in (1000, 100_000, 3 << 20, 64 << 20):
        got: list[pb.CommittedTransaction] = []
        max_turns, more, start = 0, True, bytes(8)
        while more:
            request = pb.ReadTransactions(start=start, max_bytes=size)
            response, turns = await read(engine, read_transactions=request)
            page, more = response.transactions.transactions, response.transactions.more
            assert page
            assert len(page) == 1 or sum(each.ByteSize() for each in page) <= size
            got += page
            start = p64(int.from_bytes(page[-1].tid, "big") + 1)
            max_turns = max(max_turns, turns)
        assert got == every
        assert max_turns >= 4, "the large transaction was read without yielding to the loop"
    request = pb.ReadTransactions(start=p64(2000), stop=p64(2003), max_bytes=3 << 20)
    response, _turns = await read(engine, read_transactions=request)
    assert [each.tid for each in response.transactions.transactions] == [p64(tid) for tid in range(2000, 2004)]
    assert not response.transactions.more
    oids = [[record.oid for record in each.records] for each in response.transactions.transactions]
    request.only_oids, request.in_pieces = True, True
    light = (await read(engine, read_transactions=request))[0].transactions
    assert light.packed == bytes(8)
    assert [[record.oid for record in each.records] for each in light.transactions] == oids
    assert light.ByteSize() < 16 * sum(map(len, oids)) + 200


@run
async def test_pages_omit_large_data_for_clients_that_read_it_in_pieces() -> None:
    engine, data = with_a_large_record()
    for leaves, large, size in ((False, 0, len(data)), (True, len(data), 0)):
        request = pb.ReadTransactions(in_pieces=True, leaves_large=leaves)
        response, _turns = await read(engine, read_transactions=request)
        records = [record for each in response.transactions.transactions for record in each.records]
        assert (large, size) in [(record.omitted_size, len(record.data)) for record in records]
        found, _turns = await read(engine, current_records=pb.CurrentRecords(before=p64(20), leaves_large=leaves))
        assert (large, size) in [(each.omitted_size, len(each.record.data)) for each in found.current.records]


@run
async def test_a_history_is_returned_complete() -> None:
    engine = filled()
    response, turns = await read(engine, history=pb.History(oid=p64(1), size=10_000))
    assert [each.tid for each in response.history.revisions] == [
        p64(tid) for tid in [*range(2009, 2000, -1), *range(1299, 0, -1)]
    ]
    assert turns >= 2
    assert not response.history.more
    response, turns = await read(engine, history=pb.History(oid=p64(1), size=600))
    assert (len(response.history.revisions), response.history.revisions[-1].tid) == (600, p64(1299 - 590))
    assert response.history.more
    response, turns = await read(engine, history=pb.History(oid=p64(1), size=709, before=p64(1299 - 590)))
    assert [each.tid for each in response.history.revisions] == [p64(tid) for tid in range(708, 0, -1)]
    assert not response.history.more
    response, turns = await read(engine, history=pb.History(oid=p64(1), size=5, before=p64(1)))
    assert response.failure.reason == pb.NO_SUCH_OBJECT
    response, turns = await read(engine, history=pb.History(oid=p64(1), size=5))
    assert (len(response.history.revisions), turns) == (5, 0)
    response, turns = await read(engine, history=pb.History(oid=p64(99_999), size=5))
    assert (response.failure.reason, turns) == (pb.NO_SUCH_OBJECT, 0)


@run
async def test_a_history_is_truncated_if_the_response_would_be_too_large() -> None:
    with mock.patch.object(read_handlers, "MAX_PAGE_BYTES", 1000):
        response, _turns = await read(filled(), history=pb.History(oid=p64(1), size=10_000))
    assert len(response.history.revisions) == 500
    assert response.history.more


def with_a_large_record() -> tuple[MemoryEngine, bytes]:
    engine = MemoryEngine()
    large = change(1)
    large.records[0].data = data = bytes(range(256)) * (5 << 12)
    feed(engine, *in_fragments(b"L" * 16, 10, *split_into_fragments(large)))
    feed(engine, *in_fragments(b"S" * 16, 20, change(1, base=10)))
    return engine, data


@run
async def test_a_large_record_is_read_over_several_loop_iterations() -> None:
    engine, data = with_a_large_record()
    response, turns = await read(engine, load_before=pb.LoadBefore(oid=p64(1), before=p64(20)))
    assert response.record == pb.Record(data=data, serial=p64(10), next_serial=p64(20))
    assert turns >= 4
    response, turns = await read(engine, load_serial=pb.LoadSerial(oid=p64(1), serial=p64(10)))
    assert response.record == pb.Record(data=data, serial=p64(10))
    assert turns >= 4
    for call in (
        {"load_before": pb.LoadBefore(oid=p64(1), before=p64(21))},
        {"load_serial": pb.LoadSerial(oid=p64(1), serial=p64(20))},
    ):
        response, turns = await read(engine, **call)
        assert (response.record.data, turns) == (b"1111", 0)


@run
async def test_a_large_record_can_be_read_in_pieces() -> None:
    """Each piece is served in one loop iteration."""
    engine, data = with_a_large_record()
    first, turns = await read(engine, load_before=pb.LoadBefore(oid=p64(1), before=p64(20), in_pieces=True))
    assert (first.record.serial, first.record.next_serial, turns) == (p64(10), p64(20), 0)
    request = pb.LoadSerial(oid=p64(1), serial=p64(10), in_pieces=True)
    again, _ = await read(engine, load_serial=request)
    assert again.record.data == first.record.data
    found, request.piece = again.record.data, again.record.next_piece
    while request.piece:
        more = (await read(engine, load_serial=request))[0].record
        assert more.piece == request.piece and len(more.data) <= 2 << 20
        found, request.piece = found + more.data, more.next_piece
    assert found == data
    request.piece = 999
    assert not (await read(engine, load_serial=request))[0].record.data


@run
async def test_large_transactions_can_be_read_in_pieces() -> None:
    engine = filled()
    found: list[pb.CommittedTransaction] = []
    request = pb.ReadTransactions(max_bytes=20_000, in_pieces=True)
    response_count = 0
    while True:
        page = (await read(engine, read_transactions=request))[0].transactions
        response_count += 1
        assert page.ByteSize() < 60_000
        for each in page.transactions:
            if found and found[-1].tid == each.tid:
                found[-1].records.extend(each.records)
            else:
                found.append(each)
        if not page.more:
            break
        request.start, request.position = page.next or p64(int.from_bytes(found[-1].tid, "big") + 1), page.position
    assert found == everything(engine) and response_count > 5


@run
async def test_a_pack_removes_a_large_record_while_it_is_being_read() -> None:
    for name, message, reason in (
        ("load_before", pb.LoadBefore(oid=p64(1), before=p64(20)), pb.PACKED),
        ("load_serial", pb.LoadSerial(oid=p64(1), serial=p64(10)), pb.NO_SUCH_OBJECT),
    ):
        engine, _data = with_a_large_record()
        responses: list[pb.Event] = []
        failed: list[BaseException] = []
        request = ReadScheduler(engine, failed.append)
        over = request.read(get_handler(name), message, responses.append)
        await asyncio.sleep(0)
        feed(engine, pb.Command(pack=pb.PackCommand(pack_id=b"p" * 16, tid=p64(20))).SerializeToString())
        while engine.packs.pack_step(100):
            pass
        assert over is not None
        await over
        assert [response.failure.reason for response in responses] == [reason]
        assert not failed


@pytest.mark.parametrize("has_begun", [True, False])
def test_a_read_that_outlives_its_store_logs_no_error(has_begun: bool, caplog: pytest.LogCaptureFixture) -> None:
    @run
    async def test() -> None:
        engine = filled()
        scheduler = ReadScheduler(engine, pytest.fail)
        response: asyncio.Future[pb.Event] = asyncio.get_running_loop().create_future()
        if not has_begun:
            engine.state.time_budget.reads.defer(int)  # the lane has no time, so the read is parked
        scheduler.read(
            transaction_pages.read_transactions, pb.ReadTransactions(start=p64(2000)), response.set_result
        )
        scheduler.close()
        engine.state.store.close()
        assert (await response).failure.reason == pb.STOPPING

    test()
    assert not caplog.records


@run
async def test_corruption_found_in_a_later_step_is_fatal() -> None:
    engine = filled()
    engine.state.store.write([("records", p64(4900) + p64(2000), b"nonsense")])
    with pytest.raises(EngineError, match="checksum"):
        await read(engine, read_transactions=pb.ReadTransactions(start=p64(2000)))


def failing(after: int, real: Callable[..., Any]) -> Callable[..., Any]:
    calls = iter(range(1000))

    def call(*arguments: Any) -> Any:
        if next(calls) >= after:
            raise RuntimeError("a bug")
        return real(*arguments)

    return call


@run
async def test_an_unexpected_error_gets_a_response() -> None:
    for after in (0, 1):
        engine = filled()
        engine.reader.history = failing(after, engine.reader.history)  # type: ignore[method-assign]
        response, _turns = await read(engine, history=pb.History(oid=p64(1), size=10_000))
        assert response.failure.reason == pb.INTERNAL


@run
async def test_a_session_has_one_long_read_at_a_time() -> None:
    async with world() as env:
        env.driver.engine.replace_store(filled().state.store)
        client = env.connect()
        await client.hello()
        long = pb.ReadTransactions(start=p64(2000), stop=p64(2000), max_bytes=1)
        first, second = await client.send(read_transactions=long), await client.send(size=pb.Size())
        whole = await client.answer(first)
        await client.answer(second)
        assert len(whole.transactions.transactions[0].records) == 4901
        kinds = [each.WhichOneof("kind") for each in client.seen]
        assert kinds.index("transactions") < kinds.index("size")
        other = env.connect()
        await other.hello()
        behind = asyncio.ensure_future(client.ask(read_transactions=long))
        await other.ask(size=pb.Size())
        assert (await behind).transactions.transactions[0].tid == p64(2000)


def finish(result: Any) -> pb.Event:
    """Run a handler's steps, if it has any, and return its response."""
    try:
        while not isinstance(result, pb.Event):
            next(result)
    except StopIteration as end:
        return end.value
    return result


@pytest.mark.parametrize(
    ("name", "request_", "what"),
    [
        ("read_transactions", pb.ReadTransactions(start=p64(2), max_bytes=1), f"transaction {p64(2).hex()}"),
        ("read_transactions", pb.ReadTransactions(start=p64(3), in_pieces=True), f"object {p64(9).hex()}"),
        ("current_records", pb.CurrentRecords(start=p64(9)), f"object {p64(9).hex()}"),
        ("load_before", pb.LoadBefore(oid=p64(9), before=p64(4)), f"object {p64(9).hex()}"),
        ("load_serial", pb.LoadSerial(oid=p64(9), serial=p64(3)), f"object {p64(9).hex()}"),
    ],
)
def test_only_a_response_that_cannot_be_sent_is_refused(name: str, request_: Any, what: str) -> None:
    engine = MemoryEngine()
    feed(engine, *in_fragments(p64(2) * 2, 2, change(*range(100, 130), size=100_000)))
    feed(engine, *in_fragments(p64(3) * 2, 3, change(9, size=3_000_000)))
    handler = get_handler(name)
    assert finish(handler(engine, request_, max_bytes=3_100_000)).ByteSize() > 3_000_000
    failure = finish(handler(engine, request_, max_bytes=2_900_000)).failure
    assert failure.reason == pb.TOO_LARGE and what in failure.message


@pytest.mark.parametrize("in_pieces", [False, True])
def test_the_transactions_before_a_record_that_cannot_be_sent_are_returned(in_pieces: bool) -> None:
    engine = MemoryEngine()
    feed(engine, *in_fragments(p64(2) * 2, 2, change(8)))
    feed(engine, *in_fragments(p64(3) * 2, 3, change(9, size=3_000_000)))
    request = pb.ReadTransactions(in_pieces=in_pieces)
    page = finish(transaction_pages.read_transactions(engine, request, max_bytes=2_000_000)).transactions
    assert ([each.tid for each in page.transactions], page.more) == ([p64(2)], True)
