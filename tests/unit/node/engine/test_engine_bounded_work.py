"""Tests that each engine call does bounded work, however large the transaction or long the history."""

from __future__ import annotations

import pytest
from raftstorage.node.engine import schema
from raftstorage.node.engine.reads import scan
from raftstorage.node.engine.reads.reader import (
    MAX_CHANGED_BYTES,
    MAX_HISTORY_BYTES,
    MAX_HISTORY_ITEMS,
    MAX_PAGE_ITEMS,
)
from raftstorage.node.engine.time_budget import LOOKUP_BATCH_SIZE
from raftstorage.node.engine.types import Z64, ScanPosition
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, entry, everything, feed, in_fragments, p64
from tests.support.engines import StoreEngine
from tests.support.fragments import MAX_FRAGMENT_BYTES, MAX_FRAGMENT_ITEMS, split_into_fragments
from tests.unit.node.engine.counting_store import CountingStore

A, B = b"A" * 16, b"B" * 16


def counting() -> tuple[StoreEngine, CountingStore]:
    store = CountingStore()
    return StoreEngine(store), store


def test_each_entry_of_a_large_transaction_does_bounded_work() -> None:
    """Commit many small records, a few large records and many checks. Then orphan and clean up the same."""
    engine, store = counting()
    large = change(*range(20_000), size=250, checks=tuple(range(30_000, 33_000)))
    for oid in range(20_000, 20_004):
        large.records.add(oid=p64(oid), data=bytes(2 << 20))
    commands = in_fragments(A, 10, *split_into_fragments(large), pb.Transaction())
    assert len(commands) > 60
    for number, command in enumerate(commands, 1):
        assert len(command) < MAX_FRAGMENT_BYTES + 100 * MAX_FRAGMENT_ITEMS
        store.counted()
        outcome = engine.apply(entry(number, command))
        lookups, changed, size = store.counted()
        assert lookups <= MAX_FRAGMENT_ITEMS + 5
        assert changed <= MAX_FRAGMENT_ITEMS + 10
        assert size <= 2 * MAX_FRAGMENT_BYTES
    assert outcome.tid == p64(10)
    assert (lookups, changed < 10, size < 1000) == (1, True, True), "the last entry must not touch any record"
    for record in large.records:
        record.base_serial = p64(10)
    feed(engine, *in_fragments(B, 20, *split_into_fragments(large), pb.Transaction())[:-1])
    feed(engine, b"")
    entries = 0
    while engine.state.orphaned:
        store.counted()
        feed(engine, b"")
        lookups, changed, size = store.counted()
        assert max(lookups, changed) <= schema.OIDS_PER_PAGE + 50
        assert size <= MAX_FRAGMENT_BYTES
        entries += 1
    assert entries > 20
    assert everything(engine)[0].ByteSize() > 8 << 20


def test_later_pages_of_a_large_transaction_cost_no_more() -> None:
    engine, store = counting()
    large = change(*range(10_000), size=100)
    large.records[5000].data = bytes(300_000)
    feed(
        engine,
        *in_fragments(A, 10, *split_into_fragments(large), change(10_000)),
        *in_fragments(B, 20, change(1, base=10)),
    )
    at: ScanPosition | None = ScanPosition(Z64)
    calls = 0
    while at is not None:
        tid, skip = at
        store.counted()
        page, at = engine.reader.transactions(tid, None, 50_000, skip)
        lookups, _changed, size = store.counted()
        assert lookups <= MAX_PAGE_ITEMS + 10
        assert size <= 50_000 + 300_000 + 9000
        calls += 1
    assert calls > 20
    assert [each.tid for each in page] == [p64(10), p64(20)]
    assert [len(each.records) for each in everything(engine, 10_000)] == [10_001, 1]


def test_history_reads_no_data_and_is_paged() -> None:
    engine, store = counting()
    tids = range(10, 10 + 3 * MAX_HISTORY_ITEMS, 2)
    for last, tid in zip([0, *tids], tids, strict=False):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(1, base=last, size=100_000)))
    found: list[pb.Revision] = []
    more, before = True, b"\xff" * 8
    calls = 0
    while more:
        store.counted()
        revisions, more = engine.reader.history(p64(1), 10_000, before)
        lookups, _changed, size = store.counted()
        assert lookups <= 2 * MAX_HISTORY_ITEMS + 2
        assert size < 2 * MAX_HISTORY_BYTES
        found += revisions
        before = revisions[-1].tid
        calls += 1
    assert calls == 2
    assert [each.tid for each in found] == [p64(tid) for tid in reversed(tids)]
    assert {each.size for each in found} == {100_000}


def test_history_with_long_descriptions_is_paged() -> None:
    engine, _store = counting()
    tids = range(1, 41)
    for tid in tids:
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(1, base=tid - 1), user=bytes(60_000)))
    first, more = engine.reader.history(p64(1), 40)
    assert (10 < len(first) < 30, more) == (True, True)
    rest, more = engine.reader.history(p64(1), 40, first[-1].tid)
    rest += engine.reader.history(p64(1), 40, rest[-1].tid)[0] if more else []
    assert [each.tid for each in first + rest] == [p64(tid) for tid in reversed(tids)]


@pytest.mark.parametrize("limit", [1, 2, 5])
def test_the_transaction_log_progresses_through_packed_transactions(monkeypatch, limit):
    """The pack hides all records of transaction 10, and all but the last record of transaction 20."""
    monkeypatch.setattr(scan, "MAX_SCAN_ITEMS", limit)
    engine, store = counting()
    for tid, count in ((10, 20), (20, 20), (30, 19)):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(*range(count), base=tid - 10)))
    feed(engine, pb.Command(pack=pb.PackCommand(pack_id=A, tid=p64(30))).SerializeToString())
    feed(engine, *in_fragments(B, 40, change(99)))
    tids, token = [], b""
    for _ in range(50):
        store.counted()
        page, token = engine.scanner.transaction_log(token, 100)
        assert store.counted()[0] <= 2 * limit + 2
        tids += [each.tid for each in page]
        if not token:
            break
    assert (tids, token) == ([p64(40), p64(30), p64(20)], b"")


def test_changed_since_is_paged() -> None:
    engine, store = counting()
    for tid in range(1, 31):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(*range(tid * 10_000, tid * 10_000 + 5000))))
    feed(engine, *in_fragments(A, 40, *split_into_fragments(change(*range(900_000, 905_000))), pb.Transaction()))
    seen: list[bytes] = []
    after, calls = Z64, 0
    while after < engine.last_tid:
        store.counted()
        page = engine.reader.changed_since(after, 256)
        lookups, _changed, size = store.counted()
        assert (lookups <= 32, size < 2 * MAX_CHANGED_BYTES) == (True, True)
        for tid, oids in page:
            assert len(oids) == 5000
            seen.append(tid)
        after = seen[-1]
        calls += 1
    assert seen == [*map(p64, range(1, 31)), p64(40)]
    assert calls > 1


def test_pack_removal_progresses_past_an_object_larger_than_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema, "CHUNK_BYTES", 1000)
    engine, _store = counting()
    for tid, base in ((10, 0), (20, 10), (30, 20)):
        feed(engine, *in_fragments(b"%016d" % tid, tid, change(1, base=base, size=100_000)))
    pack = pb.PackCommand(pack_id=b"P" * 16, tid=p64(30))
    feed(engine, pb.Command(pack=pack).SerializeToString())
    steps = 1
    while engine.packs.pack_step(1):
        steps += 1
        assert steps < 20
    assert engine.packs.pack_state().removed_records == 2
    assert len(list(engine.state.store.scan("data", b""))) == 100


def test_serial_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound also holds if every transaction creates new objects, as in a restore."""
    monkeypatch.setattr("raftstorage.node.engine.state.MAX_CACHED_SERIALS", 20)
    engine, _store = counting()
    for tid in range(1, 21):
        (done,) = feed(engine, *in_fragments(b"%016d" % tid, tid, change(*range(10 * tid, 10 * tid + 10))))
        assert done.tid == p64(tid)
        assert len(engine.state.serial_cache) <= 20 + 10


@pytest.mark.parametrize(
    ("records", "max_bytes", "deadline", "page_records"),
    [
        pytest.param(0, 2500, None, [0, 0], id="bytes"),
        pytest.param(0, 1 << 20, None, [0] * 5, id="transactions"),
        pytest.param(9, 1 << 20, None, [5], id="records"),
        pytest.param(0, 1 << 20, -1, [0], id="time"),
    ],
)
def test_each_limit_ends_a_page_of_transactions(monkeypatch, records, max_bytes, deadline, page_records):
    monkeypatch.setattr("raftstorage.node.engine.reads.reader.MAX_PAGE_ITEMS", 5)
    engine, _store = counting()
    for tid in range(1, 9):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(*range(records), base=tid - 1), user=bytes(1000)))
    engine.state.time_budget.deadline = deadline
    page, position = engine.reader.transactions(Z64, None, max_bytes, 0)
    assert [len(each.records) for each in page] == page_records and position is not None


def test_a_step_of_a_pack_removes_as_many_transactions_as_its_budget_allows() -> None:
    engine, store = counting()
    for tid in range(1, 11):
        feed(engine, *in_fragments(p64(tid) * 2, tid, change(1, base=tid - 1)))
    feed(engine, pb.Command(pack=pb.PackCommand(pack_id=A, tid=p64(10))).SerializeToString())
    remaining = set()
    while engine.packs.has_pending_removal:
        engine.packs.pack_step(3)
        remaining.add(len(list(store.scan("transactions", b""))))
    assert remaining == {10, 7, 4, 1}


@pytest.mark.parametrize(("deadline", "count"), [(None, 20), (-1, LOOKUP_BATCH_SIZE)])
def test_the_scans_of_a_garbage_collection_end_with_their_budget_or_their_time(deadline, count) -> None:
    engine, _store = counting()
    feed(engine, *in_fragments(A, 10, change(*range(30))))
    feed(engine, pb.Command(pack=pb.PackCommand(pack_id=A, tid=p64(10))).SerializeToString())
    engine.state.time_budget.deadline, oids = deadline, list(map(p64, range(20)))
    assert engine.scanner.scan_unchanged(b"", 20, lambda oid: False) == (oids[:count], p64(count))
    assert len(engine.scanner.load_at_pack(oids)) == count
