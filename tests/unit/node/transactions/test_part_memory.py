"""The memory of unfinished parts: data moves to the spool above the budget, and only indexes cause refusals."""

import asyncio
import random
import tracemalloc

import pytest
from raftstorage.node.replica.budgets import Budgets
from raftstorage.node.transactions import part_memory, parts, spooling
from raftstorage.node.transactions.parts import PartAssembler, PartLimits, SerialMap
from raftstorage.node.transactions.spool_file import SpoolFile
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.transactions.harness import A, B, C, oid

LIMITS = PartLimits(1 << 30, 1 << 30, 1 << 30, 1 << 30, timeout_seconds=30.0)
BUDGET_BYTES, INDEX_BYTES, RECORD_BYTES = 100_000, 200_000, 5000
OWNER = "a session"


@pytest.fixture(params=[False, True], ids=["one database", "several databases"])
def budgets(request, monkeypatch):
    monkeypatch.setattr(part_memory, "MAX_PART_MEMORY_BYTES", BUDGET_BYTES)
    monkeypatch.setattr(part_memory, "MAX_INDEX_BYTES", INDEX_BYTES)
    monkeypatch.setattr(part_memory, "TRANSACTION_OVERHEAD_BYTES", 100)
    budgets = Budgets()
    budgets.is_shared = request.param
    return budgets


def share_of(limit, budgets):
    return limit // 2 if budgets.is_shared else limit


def send(assembler, transaction_id, number, **fields):
    """Add a part. Return the reason of its refusal, or None."""
    body = pb.Transaction(**fields).SerializeToString()
    refusal = assembler.add(OWNER, transaction_id, number, body, pb.Transaction.FromString, 0.0)
    return refusal and refusal.reason


def data_record(number):
    return pb.NewRecord(oid=oid(number), data=bytes([number]) * RECORD_BYTES)


def send_scattered(assembler, transaction_id, number):
    """Add a part whose index takes about 2 kB."""
    records = [pb.NewRecord(oid=oid(256 * each)) for each in range(10 * number, 10 * number + 10)]
    return send(assembler, transaction_id, number, records=records)


def test_data_above_the_budget_is_spooled_and_never_refused(budgets):
    assembler = PartAssembler(LIMITS, budgets=budgets)
    ids = [bytes([number]) * 16 for number in range(20)]
    for number in range(6):
        for each in ids:
            assert send(assembler, each, number, records=[data_record(number)]) is None
            assert budgets.part_memory.bytes - budgets.part_indexes.bytes <= share_of(BUDGET_BYTES, budgets)
    for each in ids:
        received = assembler.take(OWNER, each, 6)
        for number in range(6):
            fragment = pb.Command.FromString(received.command(number, oid(9))).fragment
            assert (fragment.number, fragment.tid) == (number, b"" if number else oid(9))
            assert pb.Transaction.FromString(fragment.transaction).records[:] == [data_record(number)]


@pytest.mark.parametrize("budgets", [True], indirect=True)
def test_a_busy_database_leaves_memory_for_another(budgets):
    busy, other = PartAssembler(LIMITS, budgets=budgets), PartAssembler(LIMITS, budgets=budgets)
    for number in range(100):
        assert send(busy, A, number, records=[data_record(number)]) is None
    assert send(other, B, 0, records=[data_record(0)]) is None
    assert other.take(OWNER, B, 1).data_bytes > RECORD_BYTES


def test_a_large_index_does_not_cause_a_sync_for_each_small_part(budgets, monkeypatch):
    monkeypatch.setattr(part_memory, "MAX_PART_MEMORY_BYTES", 0)
    spooled, spool_all = [], parts.TransactionParts.spool_all
    monkeypatch.setattr(parts.TransactionParts, "spool_all", lambda self: spooled.append(1) or spool_all(self))
    assembler = PartAssembler(LIMITS, budgets=budgets)
    for number in range(40):
        assert send_scattered(assembler, A, number) is None
    assert 0 < len(spooled) < 10


ENDINGS = {
    "vote": lambda assembler: assembler.take(OWNER, A, 1),
    "abort": lambda assembler: assembler.drop(OWNER, A),
    "session": lambda assembler: assembler.on_session_closed(OWNER),
    "timeout": lambda assembler: assembler.tick(31.0),
    "leader change": lambda assembler: assembler.reject_all(pb.Failure(reason=pb.NOT_LEADER)),
    "invalid part": lambda assembler: send(assembler, A, 1, records=[data_record(0)]),
    "refused restart": lambda assembler: assembler.reject(OWNER, A, 0, pb.Failure(reason=pb.BUSY), 0.0),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_every_ending_frees_the_budgets(budgets, ending):
    assembler = PartAssembler(LIMITS, budgets=budgets)
    send(assembler, A, 0, records=[data_record(0)])
    assert budgets.part_memory.bytes > RECORD_BYTES > budgets.part_indexes.bytes > 0
    ENDINGS[ending](assembler)
    assembler.on_spool_flushed(OWNER, A)
    assert budgets.part_memory.amount() == budgets.part_indexes.amount() == (0, 0)


def test_an_index_that_can_never_fit_is_refused_for_good(budgets):
    assembler, number = PartAssembler(LIMITS, budgets=budgets), 0
    while (reason := send_scattered(assembler, A, number)) is None:
        number += 1
    assert reason == pb.TOO_LARGE
    assert number == pytest.approx(share_of(INDEX_BYTES, budgets) / 2000, rel=0.1)


def test_transactions_whose_indexes_do_not_fit_together_all_complete(budgets):
    """Each needs most of the limit, and starts over as soon as it is refused."""
    assembler, count = PartAssembler(LIMITS, budgets=budgets), share_of(INDEX_BYTES, budgets) // 2500
    sent, reasons = dict.fromkeys((A, B, C), 0), set()
    for _ in range(3 * count):
        for each in list(sent):
            reasons.add(reason := send_scattered(assembler, each, sent[each]))
            sent[each] = 0 if reason else sent[each] + 1
            assert budgets.part_indexes.bytes <= share_of(INDEX_BYTES, budgets)
            if sent[each] == count:
                assert len(assembler.take(OWNER, each, sent.pop(each))) == count
    assert (sent, reasons) == ({}, {None, pb.BUSY})


#: The parts of `send_scattered` that take the same share of the limit as 20 million adjacent oids.
LARGEST_ORDINARY_PARTS = 42


@pytest.mark.parametrize("budgets", [True], indirect=True)
@pytest.mark.parametrize("transactions", [1, 3], ids=["one transaction", "three transactions"])
def test_no_neighbouring_database_gets_the_largest_ordinary_transaction_refused(budgets, transactions):
    neighbour, assembler = PartAssembler(LIMITS, budgets=budgets), PartAssembler(LIMITS, budgets=budgets)
    for number in range(48 // transactions):
        for each in (A, B, C)[:transactions]:
            assert send_scattered(neighbour, each, number) is None
    for number in range(LARGEST_ORDINARY_PARTS):
        assert send_scattered(assembler, A, number) is None


@pytest.mark.parametrize("budgets", [True], indirect=True)
def test_two_databases_leave_room_for_the_index_of_a_third(budgets):
    for assembler in [PartAssembler(LIMITS, budgets=budgets) for _ in range(2)]:
        count = 0
        while send_scattered(assembler, A, count) is None:
            count += 1
        for number in range(count):
            assert send_scattered(assembler, A, number) is None
    third = PartAssembler(LIMITS, budgets=budgets)
    assert [send_scattered(third, A, number) for number in range(4)] == [None] * 4


@pytest.mark.parametrize("seed", range(10))
def test_random_parts_are_read_back_as_sent_and_stay_within_the_limits(budgets, monkeypatch, tmp_path, seed):
    """The model is the list of each attempt's records. Batches are flushed late, as behind other sessions."""
    monkeypatch.setattr(parts, "MAX_IN_MEMORY_BYTES", 4 * RECORD_BYTES)
    monkeypatch.setattr(spooling, "BATCH_BYTES", 3 * RECORD_BYTES)
    monkeypatch.setattr(spooling, "sync", lambda descriptor: None)
    rng, sent, outcomes = random.Random(seed), {}, set()

    def add_part(assembler, transaction_id, attempt):
        oids = range(30 * len(attempt), 30 * len(attempt) + rng.choice([1, 30]))
        data = rng.randbytes(rng.randrange(2 * RECORD_BYTES) // len(oids))
        records = [pb.NewRecord(oid=oid(256 * each), data=data) for each in oids]
        if reason := send(assembler, transaction_id, len(attempt), records=records):
            assert reason in (pb.BUSY, pb.TOO_LARGE)
            del sent[assembler, transaction_id]
        attempt.append(records)
        outcomes.add(reason)

    def vote(assembler, transaction_id):
        attempt = sent.pop((assembler, transaction_id))
        received = assembler.take(OWNER, transaction_id, len(attempt))
        if isinstance(received, pb.Failure):
            assert received.reason == pb.BUSY, "it gave way to an older transaction"
            return
        commands = [pb.Command.FromString(received.command(number, oid(9))) for number in range(len(attempt))]
        assert [pb.Transaction.FromString(each.fragment.transaction).records[:] for each in commands] == attempt
        outcomes.add("read back")

    async def run():
        spool_file = SpoolFile(tmp_path)
        assemblers = [
            PartAssembler(LIMITS, lambda: spooling.SyncedSpool(spool_file), budgets)
            for _ in range(1 + budgets.is_shared)
        ]
        for _ in range(600):
            key = assembler, transaction_id = rng.choice(assemblers), bytes([rng.randrange(8)]) * 16
            if (spool := assembler.find_spool_to_flush(OWNER, transaction_id)) is not None:
                await spool.flush()
                assembler.on_spool_flushed(OWNER, transaction_id)
            step = rng.random()
            if step < 0.08 and key in sent:
                vote(*key)
            elif step < 0.1:
                sent.pop(key, None)  # the next part starts over
            else:
                add_part(*key, sent.setdefault(key, []))
            assert budgets.part_indexes.bytes <= INDEX_BYTES
        for assembler in assemblers:
            assembler.on_session_closed(OWNER)

    asyncio.run(run())
    assert outcomes >= {None, pb.BUSY, "read back"}
    assert budgets.parts.bytes == budgets.part_memory.bytes == budgets.part_indexes.bytes == 0


@pytest.mark.parametrize("stride", [1, 20, 256])
def test_an_index_knows_its_memory(stride):
    tracemalloc.start()
    try:
        index = SerialMap()
        for number in range(10_000):
            index.add(oid(number * stride), oid(0))
        allocated_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert index.memory_bytes == pytest.approx(allocated_bytes, rel=0.3)


@pytest.mark.parametrize(("records", "stride"), [(20_000_000, 1), (1_000_000, 20)])
def test_the_largest_ordinary_transactions_fit_beside_other_databases(records, stride):
    """The index grows in proportion, so a sample suffices. A client sends 300 records in a part."""
    assembler, count = PartAssembler(LIMITS), 30
    for number in range(count):
        oids = range(300 * number * stride, 300 * (number + 1) * stride, stride)
        send(assembler, A, number, records=[pb.NewRecord(oid=oid(each)) for each in oids])
    index_bytes = assembler.take(OWNER, A, count).index_bytes * records / (300 * count)
    assert index_bytes < 0.9 * part_memory.MAX_INDEX_BYTES / 2


@pytest.mark.parametrize(
    ("order", "reason"),
    [("RRRRRC", None), ("CRR", None), ("BRR", None), ("CRRR", pb.TOO_LARGE), ("RCBCBB", pb.TOO_LARGE),
     ("RCCCCCRR", None)],
)  # fmt: skip
def test_only_few_records_may_follow_a_read_check(monkeypatch, order, reason):
    """A part has a record (R), checks that are as large (C), or both (B)."""
    monkeypatch.setattr(parts, "MAX_RECORD_BYTES_AFTER_CHECK", 2.5 * RECORD_BYTES)
    assembler, reasons = PartAssembler(LIMITS), []
    for number, kind in enumerate(order):
        records = [data_record(number)] if kind in "RB" else []
        checks = [{"oid": oid(1000 * (number + 1) + each)} for each in range(500)] if kind in "CB" else []
        reasons.append(send(assembler, A, number, records=records, checks=checks))
    assert reasons == [None] * (len(order) - 1) + [reason]
