"""Admin.Verify on one node: it runs in slices, one at a time, and only when results are comparable across
nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from raftstorage.node.engine.verify import ITEMS_PER_STEP
from raftstorage.node.service.admin import verifier as admin
from raftstorage.node.service.admin.errors import AdminError
from raftstorage.node.service.admin.verifier import Verifier
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import storage_pb2

from tests.support.blocking import forbid_blocking_calls
from tests.support.engine_commands import change, feed, in_fragments, p64
from tests.support.engines import MemoryEngine


def run(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)  # let pytest see which fixtures the test requests
    def runner(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), 60))

    return runner


@pytest.fixture
def engine() -> MemoryEngine:
    made = MemoryEngine()
    made.state.time_budget.clock = time.perf_counter
    for start in range(10, 1010, 100):
        feed(made, *in_fragments(b"%016d" % start, start, change(*range(start, start + 100), size=300)))
    return made


@pytest.fixture
def each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force a report after each step, regardless of how many steps this machine fits into a slice."""
    monkeypatch.setattr(admin, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(admin, "SLICE_SECONDS", 1e-9)


async def reports(verifier: Verifier, engine: MemoryEngine, **request: Any) -> list[pb.VerifyReport]:
    return [report async for report in verifier.reports(engine, pb.VerifyRequest(**request))]


async def refused(verifier: Verifier, engine: MemoryEngine, **request: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(AdminError) as caught:
        await reports(verifier, engine, **request)
    return caught.value.code, str(caught.value)


@run
async def test_the_last_report_has_the_totals(engine: MemoryEngine, each_step: None) -> None:
    found = await reports(Verifier(), engine)
    *before, last = found
    assert len(before) > 2
    assert [report.done for report in before] == [False] * len(before)
    assert [report.records for report in found] == sorted(report.records for report in found)
    assert (last.done, last.tid, last.records, last.packed) == (True, engine.last_tid, 1000, b"")
    assert len(last.digest) == 32
    (again,) = (await reports(Verifier(), engine, tid=engine.last_tid))[-1:]
    assert again.digest == last.digest


@run
async def test_other_tasks_run_between_the_slices(engine: MemoryEngine) -> None:
    """Under this mock clock, every step uses up its slice, however fast the machine is."""
    engine.state.time_budget.clock = itertools.count(step=2 * admin.SLICE_SECONDS).__next__
    turns, longest = 0, 0.0

    async def count_turns() -> None:
        nonlocal turns, longest
        while True:
            begun = time.thread_time()
            await asyncio.sleep(0)
            longest = max(longest, time.thread_time() - begun)
            turns += 1

    task = asyncio.create_task(count_turns())
    await asyncio.sleep(0)
    with forbid_blocking_calls():
        *_, last = await reports(Verifier(), engine)
    task.cancel()
    assert turns >= last.records / ITEMS_PER_STEP > 1
    assert longest < 0.5, "one time slice blocked the event loop for too long"


@run
async def test_verification_is_rejected_while_results_are_not_comparable(engine: MemoryEngine) -> None:
    verifier = Verifier()
    code = grpc.StatusCode
    assert await refused(verifier, engine, tid=p64(2000)) == (
        code.UNAVAILABLE,
        f"this node only has transactions up to {engine.last_tid.hex()}",
    )
    assert (await refused(verifier, engine, tid=b"short"))[0] is code.INVALID_ARGUMENT
    pack = storage_pb2.PackCommand(pack_id=b"p" * 16, tid=p64(500), collect=True)
    feed(engine, storage_pb2.Command(pack=pack).SerializeToString())
    assert (await refused(verifier, engine))[0] is code.UNAVAILABLE
    collect = storage_pb2.CollectCommand(pack_id=b"p" * 16, last=True)
    feed(engine, storage_pb2.Command(collect=collect).SerializeToString())
    assert (await reports(verifier, engine))[-1].packed == engine.packed_tid
    assert await refused(verifier, engine, tid=p64(100)) == (
        code.FAILED_PRECONDITION,
        f"the database is packed to {engine.packed_tid.hex()}",
    )


@run
async def test_one_verification_at_a_time_until_its_client_disconnects(
    engine: MemoryEngine, each_step: None
) -> None:
    verifier = Verifier()
    first = verifier.reports(engine, pb.VerifyRequest())
    assert not (await anext(first)).done
    assert (await refused(verifier, engine))[0] is grpc.StatusCode.RESOURCE_EXHAUSTED
    await first.aclose()
    assert (await reports(verifier, engine))[-1].done


@run
async def test_a_concurrent_pack_interrupts_verification(engine: MemoryEngine, each_step: None) -> None:
    verifier = Verifier()
    first = verifier.reports(engine, pb.VerifyRequest())
    await anext(first)
    pack = storage_pb2.PackCommand(pack_id=b"p" * 16, tid=p64(500))
    feed(engine, storage_pb2.Command(pack=pack).SerializeToString())
    with pytest.raises(AdminError, match="start again"):
        async for _ in first:
            pass
    assert (await reports(verifier, engine))[-1].done


def corrupt_a_record(engine: MemoryEngine) -> None:
    store = engine.state.shared.store
    key, value = next(iter(store.scan("records", b"")))
    store.write([("records", key, value + b"?")])


@pytest.mark.parametrize("damaged", ["", "record", "file"])
@run
async def test_the_files_are_checked_unless_the_scan_has_marked_the_node(
    engine: MemoryEngine, damaged: str
) -> None:
    engine.state.shared.on_failed_read = mark = Mock()
    check_files = AsyncMock(return_value=damaged)
    if damaged == "record":
        corrupt_a_record(engine)
    found = [each async for each in Verifier().reports(engine, pb.VerifyRequest(), check_files)]
    assert any(each.problems for each in found) == (not found[-1].digest) == bool(damaged)
    assert mark.called == (not check_files.called) == (damaged == "record")


@run
async def test_a_finding_in_a_replaced_database_does_not_mark_the_node(
    engine: MemoryEngine, each_step: None
) -> None:
    engine.state.shared.on_failed_read = mark = Mock()
    corrupt_a_record(engine)
    running = Verifier().reports(engine, pb.VerifyRequest())
    while not (await anext(running)).problems:
        pass
    engine.state.shared.store = MemoryEngine().state.shared.store
    await running.aclose()
    assert not mark.called


@pytest.mark.parametrize("clients", ["none", "busy", "threads that need the GIL"])
@run
async def test_a_verification_pauses_only_for_clients(engine, each_step, monkeypatch, clients):
    budget, pauses, sleep = engine.state.time_budget, [], asyncio.sleep
    budget.count_requests = itertools.count(step=100 if clients == "busy" else 0).__next__
    budget.is_gil_contended = lambda: clients.startswith("threads")
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(0))
    assert (await reports(Verifier(), engine))[-1].digest
    assert {bool(each) for each in pauses} == {clients != "none"}
