"""Threads warm the records of a cold copy, on real RocksDB. They decide no result, and never outlive their store.

The slow disk is a mock: it advances the node's clock for each record that the event loop reads unwarmed.
"""

from __future__ import annotations

import asyncio
import random
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineError, append_page
from raftstorage.node.service.reads import transaction_pages, warming
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from tests.support.engine_commands import everything, p64
from tests.support.engine_writer import EngineWriter
from tests.unit.node.engine.catalog_commands import apply, create, drop, enable_databases
from tests.unit.node.service.harness import run

READ_SECONDS = 0.001
TRANSACTION_SIZES = [1, 3, 700, 40, *[5] * 100]
RECORDS = sum(TRANSACTION_SIZES)


def list_warming_threads():
    return [each for each in threading.enumerate() if each.name.startswith("raftstorage-warming")]


class MockDisk:
    """`on_warming` runs in the thread before each of its reads."""

    def __init__(self, monkeypatch):
        self.now, self.read_seconds, self.cold_reads, self.warmed = 0.0, READ_SECONDS, 0, set()
        self.is_warming, self.is_released = threading.Event(), threading.Event()
        self.on_warming = lambda: None
        get_many = RocksStore.get_many

        def read(store, family, keys):
            if threading.current_thread() in list_warming_threads():
                self.is_warming.set()
                self.on_warming()
                self.warmed.update(keys)
            elif family.endswith("records"):
                self.cold_reads += (count := len(set(keys) - self.warmed))
                self.now += count * self.read_seconds
            return get_many(store, family, keys)

        monkeypatch.setattr(RocksStore, "get_many", read)

    def hang(self):
        assert self.is_released.wait(60)


@pytest.fixture(params=[0, 1], ids=["default", "named"])
def node(request, tmp_path, monkeypatch):
    earlier_threads = list_warming_threads()
    with closing(enable_databases(Databases(RocksStore(tmp_path / "db")))) as databases:
        apply(databases, create("shop"))
        writer = EngineWriter(databases, request.param)
        for size in TRANSACTION_SIZES:
            writer.commit(pb.NewRecord(oid=p64(n), data=b"%d" % n) for n in writer.allocate(size))
        engine = databases.engines[request.param]
        engine.state.shared.on_failed_read = lambda error: None
        expected = everything(engine)
        disk = MockDisk(monkeypatch)
        databases.shared.time_budget.clock = lambda: disk.now
        yield SimpleNamespace(
            databases=databases,
            engine=engine,
            disk=disk,
            expected=expected,
            reads=ReadScheduler(engine, pytest.fail),
            list_threads=lambda: [each for each in list_warming_threads() if each not in earlier_threads],
        )
        disk.is_released.set()


async def read_page(node, request):
    response = asyncio.get_running_loop().create_future()
    node.reads.read(transaction_pages.read_transactions, request, response.set_result)
    return await response


async def copy(node, *, in_pieces=True, with_ids=False, max_bytes=4 << 20):
    """Return all transactions, and the time that each page took on the mock disk."""
    request = pb.ReadTransactions(in_pieces=in_pieces, with_ids=with_ids, max_bytes=max_bytes)
    found, durations = [], []
    while True:
        begun, page = node.disk.now, (await read_page(node, request)).transactions
        durations.append(node.disk.now - begun)
        append_page(found, page.transactions[:], request.position)
        if not page.more:
            return found, durations
        request.start, request.position = page.next or next_tid(found[-1].tid), page.position


@run
async def test_threads_do_nearly_all_reads_of_a_cold_copy(node):
    assert (await copy(node))[0] == node.expected
    assert node.disk.cold_reads < RECORDS / 10
    assert len(node.list_threads()) <= rocksdb.WARMING_THREADS


@run
async def test_a_warm_copy_starts_no_thread(node):
    node.disk.read_seconds = READ_SECONDS / 50
    assert (await copy(node))[0] == node.expected
    assert not node.list_threads()


@pytest.mark.parametrize("in_pieces", [True, False])
@run
async def test_a_page_ends_after_a_second_even_if_no_thread_helps(node, monkeypatch, in_pieces):
    """An old client, which accepts no pieces, must get at least one whole transaction."""
    monkeypatch.setattr(rocksdb, "MAX_WARMING_BATCHES", 0)
    node.disk.read_seconds = 3 * READ_SECONDS
    found, durations = await copy(node, in_pieces=in_pieces)
    assert found == node.expected
    assert len(durations) >= 3
    assert sorted(durations)[-1 if in_pieces else -2] < 1.1


@run
async def test_the_reads_of_transaction_ids_count_towards_a_pages_second(node, monkeypatch):
    """Ids are random, so each takes a read of its own. No thread warms them."""
    get = RocksStore.get

    def read(store, family, key):
        node.disk.now += 30 * READ_SECONDS * family.endswith("ids")
        return get(store, family, key)

    monkeypatch.setattr(RocksStore, "get", read)
    monkeypatch.setattr("raftstorage.node.engine.reads.reader.MAX_PAGE_ITEMS", 50)  # a warm slice ends, too
    found, durations = await copy(node, with_ids=True)
    assert [node.engine.reader.transaction_tid(each.transaction_id) for each in found] == [
        each.tid for each in node.expected
    ]
    assert max(durations) < 2


@run
async def test_many_copies_finish_while_the_threads_hang_and_their_queue_stays_bounded(node, monkeypatch):
    monkeypatch.setattr(transaction_pages, "MAX_PAGE_SECONDS", 0.05)
    node.disk.on_warming, store, batches, warm = node.disk.hang, node.databases.shared.store, [], RocksStore.warm

    def record(*arguments):
        batches.extend(started := warm(*arguments))
        return started

    monkeypatch.setattr(RocksStore, "warm", record)
    for found, _ in await asyncio.gather(*(copy(node) for _ in range(5))):
        assert found == node.expected
    assert (len(batches), len(node.list_threads())) == (rocksdb.MAX_WARMING_BATCHES, rocksdb.WARMING_THREADS)
    node.disk.is_released.set()
    await asyncio.wait(map(asyncio.wrap_future, batches))
    assert store.warm("records", [bytes(16)])


@pytest.mark.parametrize("damage", ["only in the threads", "only in the listing", "everywhere"])
@run
async def test_only_the_real_read_reports_damage(node, monkeypatch, damage):
    def fail(*_):
        raise EngineError("a mock of a corrupt block")

    node.disk.on_warming, get_many = fail, RocksStore.get_many
    if damage == "only in the listing":
        monkeypatch.setattr(type(node.engine.reader), "list_record_keys", fail)
    if damage != "everywhere":
        assert (await copy(node))[0] == node.expected
        return
    monkeypatch.setattr(
        RocksStore, "get_many", lambda *given: (fail if node.disk.is_warming.is_set() else get_many)(*given)
    )
    assert (await read_page(node, pb.ReadTransactions(in_pieces=True))).failure.is_corrupt


@pytest.mark.parametrize("event", ["snapshot or repair", "drop"])
@run
async def test_a_read_ends_and_no_thread_outlives_its_store(node, tmp_path, monkeypatch, event):
    monkeypatch.setattr(warming, "GROUP_RECORDS", 100)
    node.disk.on_warming, old = node.disk.hang, node.databases.shared.store
    node.databases.flush()
    old.checkpoint(tmp_path / "snapshot")
    response = asyncio.create_task(read_page(node, pb.ReadTransactions(in_pieces=True, max_bytes=4 << 20)))
    assert await asyncio.to_thread(node.disk.is_warming.wait, 60)
    threads = node.list_threads()
    if event == "drop":
        apply(node.databases, drop("shop"))
        node.disk.is_released.set()
        assert (await response).failure.reason == (pb.STOPPING if node.engine.number else 0)
        return
    node.databases.replace_store(RocksStore(tmp_path / "snapshot"))
    closed = asyncio.create_task(asyncio.to_thread(old.close))
    assert not (await asyncio.wait([closed], timeout=0.05))[0], "closing must wait for the running reads"
    node.disk.is_released.set()
    await closed
    assert (await response).transactions.transactions[:2] == node.expected[:2]
    assert not any(each.is_alive() for each in threads)
    assert old.warm("records", [bytes(16)]) == []


@run
async def test_cold_pages_match_a_model_of_commits_and_packs(request, tmp_path, monkeypatch):
    """The oracle is a plain list of what was committed. A pack keeps the last revision of each object."""
    rng, disk = random.Random(request.config.getoption("--seed")), MockDisk(monkeypatch)
    model: list[tuple[bytes, bytes, bytes, bytes]] = []  # tid, transaction id, oid, data
    with closing(enable_databases(Databases(RocksStore(tmp_path / "db")))) as databases:
        writer, engine = EngineWriter(databases), databases.engines[0]
        node, oids = SimpleNamespace(disk=disk, reads=ReadScheduler(engine, pytest.fail)), writer.allocate(300)
        databases.shared.time_budget.clock = lambda: disk.now
        for _ in range(8):
            for _ in range(rng.randint(1, 12)):
                tid, transaction_id = next_tid(engine.last_tid), writer.new_id()
                serials = {oid: serial for serial, _, oid, _ in model}
                records = [
                    pb.NewRecord(oid=oid, base_serial=serials.get(oid), data=rng.randbytes(rng.randint(1, 60)))
                    for oid in map(p64, rng.sample(oids, rng.choice([1, 2, 9, 150])))
                ]
                size = rng.choice([40, 200])
                *parts, rest = (
                    pb.Transaction(records=records[at : at + size]).SerializeToString()
                    for at in range(0, len(records), size)
                )
                for number, part in enumerate(parts):
                    fields = {"transaction_id": transaction_id, "tid": tid, "transaction": part}
                    writer.apply(fragment=pb.FragmentCommand(number=number, **fields))
                fields = {"transaction_id": transaction_id, "tid": tid, "transaction": rest}
                writer.apply(commit=pb.CommitCommand(fragments=len(parts), **fields))
                model += [(tid, transaction_id, each.oid, each.data) for each in records]
            if rng.random() < 0.4:
                writer.begin_pack()
                engine.packs.pack_step(rng.choice([1, 100, 10_000]))
                model = list({each[2]: each for each in model}.values())
            disk.warmed.clear()
            monkeypatch.setattr(transaction_pages, "MAX_PAGE_SECONDS", rng.choice([0, 0.02, 1]))
            monkeypatch.setattr(warming, "GROUP_RECORDS", rng.choice([3, 50, 256]))
            options = {"in_pieces": rng.random() < 0.7, "max_bytes": rng.choice([500, 1 << 20])}
            found, _ = await copy(node, with_ids=True, **options)
            assert [each.tid for each in found] == sorted({each[0] for each in model})
            assert sorted(
                (each.tid, each.transaction_id, record.oid, record.data)
                for each in found
                for record in each.records
            ) == sorted(model)
    assert disk.is_warming.is_set()


@pytest.mark.integration
def test_an_embedded_database_starts_no_thread_that_a_fork_gevent_or_the_exit_could_meet(tmp_path, monkeypatch):
    started, warm = [], RocksStore.warm
    monkeypatch.setattr(RocksStore, "warm", lambda *arguments: started.append(warm(*arguments)) or started[-1])
    with open_database(f"embedded:{tmp_path}/data") as db:
        with db.transaction() as connection:
            connection.root["pages"] = [PersistentMapping() for _ in range(100)]
        monkeypatch.setattr("raftstorage.node.engine.time_budget.SLICE_SECONDS", -1)
        assert sum(1 for each in db.storage.iterator() for _ in each) > 100
    assert started and not any(started)
