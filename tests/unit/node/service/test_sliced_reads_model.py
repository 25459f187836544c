"""Reads return the same data wherever their time slices end, and on the fast path.

The oracle is the same read without a deadline, or on the general path.
"""

from __future__ import annotations

import random
from itertools import islice

import pytest
from raftstorage.node.engine.reads import reader
from raftstorage.node.engine.types import PackedError, append_page
from raftstorage.node.service.reads import handlers, transaction_pages
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from tests.support.engine_commands import change, entry, feed, finish, p64
from tests.support.engines import MemoryEngine
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.engine.random_commands import generate_commands


def read_transactions(engine, **fields):
    request, found = pb.ReadTransactions(**fields), []
    while True:
        response = finish(transaction_pages.read_transactions(engine, request)).transactions
        append_page(found, response.transactions[:], request.position)
        if not response.more:
            return found
        request.start, request.position = response.next or next_tid(found[-1].tid), response.position


def read_current_records(engine, **fields):
    request, found = pb.CurrentRecords(**fields), []
    while True:
        page = finish(handlers.current_records(engine, request)).current
        found += page.records
        if not page.next:
            return found
        request.start = page.next


def read_everything(engine, seed):
    rng, before = random.Random(seed), next_tid(engine.last_tid)
    flags = {name: rng.random() < 0.5 for name in ("in_pieces", "with_ids", "only_oids")}
    max_bytes, oids = rng.choice([0, 100, 3000]), [p64(n) for n in rng.sample(range(100), 40)]
    return (
        read_transactions(engine, max_bytes=max_bytes, **flags),
        read_current_records(engine, max_bytes=max_bytes, before=before),
        finish(handlers.transaction_log(engine, pb.TransactionLog(count=rng.randint(1, 30)))).headers.transactions,
        finish(handlers.history(engine, pb.History(oid=oids[0], size=rng.randint(1, 5)))),
        finish(handlers.load_many(engine, pb.LoadMany(oids=oids, before=before))),
    )


@pytest.mark.parametrize("page_seconds", [-1, 0, 1])
@pytest.mark.parametrize("spent_share", [0.3, 1])
def test_time_changes_no_read(request, monkeypatch, spent_share, page_seconds):
    rng, engine = random.Random(request.config.getoption("--seed")), MemoryEngine()
    budget = engine.state.time_budget
    budget.clock = rng.random
    for index, command in enumerate(islice(generate_commands(rng, engine), 120), 1):
        engine.databases.apply([entry(index, command.SerializeToString())])
        engine.packs.pack_step(20)
        if index % 15 == 0:
            budget.deadline, seed = None, rng.random()
            expected = read_everything(engine, seed)
            budget.deadline = 1 - spent_share
            with monkeypatch.context() as patch:
                patch.setattr(transaction_pages, "MAX_PAGE_SECONDS", page_seconds)
                assert read_everything(engine, seed) == expected
    assert expected[0]


def load_singly(engine, oid, before):
    """Return the data, serial and next serial of a revision. Only the serial is returned for a deletion."""
    try:
        revision = engine.reader.load_before(oid, before)
    except (KeyError, PackedError):
        revision = None
    if revision is None or revision.data is None:
        return revision.serial if revision else b""
    return revision.data, revision.serial, revision.next_serial or b""


def test_a_batch_load_agrees_with_single_loads_in_every_snapshot(rng):
    """The oracle is `load_before`, which the engine's model checks."""
    engine, tids, kinds = MemoryEngine(), set(), set()
    oids = [p64(number) for number in range(100)]
    for index, command in enumerate(islice(generate_commands(rng, engine), 200), 1):
        engine.databases.apply([entry(index, command.SerializeToString())])
        engine.packs.pack_step(1)
        tids |= {engine.last_tid, next_tid(engine.last_tid)}
        before = rng.choice(sorted(tids)[-20:])
        request = pb.LoadMany(oids=oids, before=before)
        records = finish(handlers.load_many(engine, request)).records
        revisions = zip(records.data, records.serials, records.next_serials, strict=True)
        found = dict(zip(records.oids, revisions, strict=True))
        kinds |= {"replaced" if each else "current" for each in records.next_serials}
        kinds |= {"deleted" if each.record.serial else "absent" for each in records.without_data}
        found |= {each.oid: each.record.serial for each in records.without_data}
        assert found == {oid: load_singly(engine, oid, before) for oid in oids}
    assert kinds == {"current", "replaced", "deleted", "absent"}


def read_pages(engine, max_bytes):
    """Return each page of the engine's reader, with the position that follows it."""
    pages, position = [], (bytes(8), 0)
    while position is not None:
        page, position = engine.reader.transactions(position[0], None, max_bytes, position[1], max_data_bytes=500)
        pages.append((page, position))
    return pages


def restore_plain_records(rng, engine):
    """Return a command that commits plain records, because few of the generated transactions have only those."""
    tid = next_tid(engine.last_tid)
    oids = rng.sample(range(100), rng.choice([1, 3, 8, 9, 20]))
    records = [pb.NewRecord(oid=p64(oid), data=rng.randbytes(rng.choice([0, 10, 100]))) for oid in oids]
    body = pb.Transaction(tid=tid, records=records, description=b"plain").SerializeToString()
    return pb.Command(commit=pb.CommitCommand(transaction_id=rng.randbytes(16), tid=tid, transaction=body))


@pytest.mark.parametrize("max_items", [10, 1000])
def test_the_fast_path_changes_no_page(request, monkeypatch, max_items):
    """The oracle is the general path, which reads each record on its own."""
    rng, engine = random.Random(request.config.getoption("--seed")), MemoryEngine()
    monkeypatch.setattr(reader, "MAX_PAGE_ITEMS", max_items)
    fill, filled = engine.reader._fill_plain_records, []
    commands = generate_commands(rng, engine)
    for index in range(1, 121):
        command = restore_plain_records(rng, engine) if rng.random() < 0.25 else next(commands)
        engine.databases.apply([entry(index, command.SerializeToString())])
        engine.packs.pack_step(20)
        if index % 10 == 0:
            max_bytes = rng.choice([1, 100, 300, 3000, 1 << 20])
            engine.state.time_budget.deadline = rng.choice([None, -1])
            engine.reader._fill_plain_records = lambda *_: 0
            expected = read_pages(engine, max_bytes)
            engine.reader._fill_plain_records = lambda *given: filled.append(fill(*given)) or filled[-1]
            assert read_pages(engine, max_bytes) == expected
            engine.state.time_budget.deadline = None
    assert any(filled) and not all(filled)


@pytest.mark.parametrize(
    ("fields", "tids", "has_more"),
    [
        pytest.param({"with_ids": True}, [10], True, id="overtaken"),
        pytest.param({"with_ids": True, "stop": p64(10)}, [10], False, id="overtaken after its end"),
        pytest.param({"with_ids": True, "start": p64(11)}, [], False, id="empty"),
        pytest.param({}, [10], False, id="without ids"),
    ],
)
def test_a_page_announces_the_commits_that_arrive_while_its_ids_are_read(fields, tids, has_more):
    """A page without `more` carries all later pack events, which must not overtake those commits."""
    engine = MemoryEngine()
    feed(engine, *commit(10, change(1)))
    engine.state.time_budget.deadline = -1
    steps = transaction_pages.read_transactions(engine, pb.ReadTransactions(**fields))
    page = finish(steps, after_step=lambda: feed(engine, *commit(20, change(2)))).transactions
    assert ([each.tid for each in page.transactions], page.more) == (list(map(p64, tids)), has_more)
    assert all(bool(each.transaction_id) == ("with_ids" in fields) for each in page.transactions)
