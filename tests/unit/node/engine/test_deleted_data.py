"""No call of the engine does work that grows with the amount of deleted data.

Every call runs after every kind of mass deletion, in the affected database and in its neighbors. RocksDB's own
statistics count the work of each step. Compaction is off, so every tombstone remains. The results must equal
those of an in-memory copy, which has no tombstones.
"""

from __future__ import annotations

import os
import re
from contextlib import closing

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.bounded_scan import ScanPaused
from raftstorage.node.engine.types import Z64, PackedError
from raftstorage.node.pack.packer import RECORDS_PER_STEP
from raftstorage.node.service.reads import handlers, transaction_pages
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid, previous_tid

from tests.support.engine_commands import finish, p64
from tests.support.engine_writer import EngineWriter, batches
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.catalog_commands import apply, create, drop, enable_databases
from tests.unit.node.engine.offload_commands import TOKEN, offload_command

#: The budget of one step, and the number of range deletions in a whole test.
MAX_SKIPPED_KEYS, MAX_READ_BYTES, MAX_RANGE_DELETIONS = 9000, 1 << 20, 40
#: Transaction ids expire after this many entries.
RETENTION = 50
#: The oids that are read and written: each database's first objects, and the start of the deleted objects.
OIDS = [p64(oid) for oid in range(1, 50)]


class Meter:
    """Collects the steps that exceed the budget."""

    def __init__(self, store, options):
        self.store, self.options = store, options
        self.excesses, self.totals = {}, (0, 0)

    def restart(self):
        self.store.write([])  # Closes the reused iterators. RocksDB counts skipped keys only then.
        text = self.options.get_statistics()
        names = ("number.iter.skip", "last.level.read.bytes", "non.last.level.read.bytes")
        skipped, *read = (int(re.search(rf"rocksdb\.{name} COUNT : (\d+)", text)[1]) for name in names)
        self.totals = skipped, sum(read)

    def check(self, name):
        before = self.totals
        self.restart()
        skipped, read = (now - then for now, then in zip(self.totals, before, strict=True))
        if skipped > MAX_SKIPPED_KEYS or read > MAX_READ_BYTES:
            self.excesses[name] = f"skipped {skipped} keys, read {read} bytes"

    def run(self, name, steps):
        self.restart()
        result = finish(steps, lambda: self.check(name))
        self.check(name)
        return result


def records(oids, size=100):
    return [pb.NewRecord(oid=p64(oid), data=os.urandom(size)) for oid in oids]


def write_blobs(writer, count):
    """Return the oids of new blobs, and the marks that would offload them. The first blobs are larger."""
    oids, marks = writer.allocate(count), []
    for batch in batches(oids, 100):
        blobs = {p64(oid): writer.upload(os.urandom(500 if oid > 300 else 20_000)) for oid in batch}
        tid = writer.commit(pb.NewRecord(oid=oid, data=b"blob", blob=blob) for oid, blob in blobs.items())
        rows = [pb.OffloadedBlob(oid=oid, serial=tid, size=b.size, crc32c=b.crc32c) for oid, b in blobs.items()]
        marks.append(pb.MarkOffloaded(folder=writer.engine.offloading.folder, blobs=rows, cursor=tid))
    writer.databases.flush()
    return oids, marks


def remove_packed(writer):
    while writer.engine.packs.pack_step(RECORDS_PER_STEP):
        yield


# ---- the states. Each writes its data, and returns the steps that delete the data. ----


def interrupted_commit(writer, size):
    transaction_id, tid = writer.new_id(), next_tid(writer.engine.last_tid)
    for number, oids in enumerate(batches(writer.allocate(size), 1000)):
        body = pb.Transaction(records=records(oids)).SerializeToString()
        writer.apply(
            fragment=pb.FragmentCommand(transaction_id=transaction_id, tid=tid, number=number, transaction=body)
        )
    apply(writer.databases, b"")  # a new leader
    assert writer.engine.fragments.has_orphans
    return (writer.apply() for _ in iter(lambda: writer.engine.fragments.has_orphans, False))


def packed_history(writer, size):
    for _ in range(size):
        writer.commit(records([2]))
    writer.begin_pack()
    return remove_packed(writer)


def collected_objects(writer, size):
    garbage = writer.allocate(size)
    for oids in batches(garbage, 100):
        writer.commit(records(oids))
    writer.begin_pack(garbage)
    return remove_packed(writer)


def removed_blobs(writer, size):
    writer.begin_pack(write_blobs(writer, size)[0])
    return remove_packed(writer)


def offload(writer, marks):
    apply(writer.databases, offload_command(begin="store"))
    for mark in marks:
        yield writer.apply(offload=pb.OffloadCommand(request=pb.Tier(epoch=1, token=TOKEN, mark=mark)))


def offloaded_blobs(writer, size):
    return offload(writer, write_blobs(writer, size)[1])


def removed_offloaded_blobs(writer, size):
    oids, marks = write_blobs(writer, size)
    finish(offload(writer, marks))
    writer.begin_pack(oids[1:-1])
    return remove_packed(writer)


def dropped_database(writer, size):
    write_blobs(writer, size)
    return (apply(writer.databases, command) for command in (drop("middle"), create("in the same slot")))


# ---- the calls. Each yields between its steps, and returns its result. ----


def read_objects(writer):
    engine, reader, results = writer.engine, writer.engine.reader, []

    def attempt(read, *arguments):
        try:
            return read(*arguments)
        except (KeyError, PackedError) as error:
            return type(error)

    for tid in (p64(2), previous_tid(engine.last_tid), MAX_ID):
        for read in (
            reader.load_before,
            reader.try_load,
            reader.load_serial,
            lambda oid, tid: reader.history(oid, 9, tid),
        ):
            results += [attempt(read, oid, tid) for oid in OIDS]
            yield
        results.append(reader.try_load_many(OIDS, tid))
        yield
    absent = [p64(engine.state.next_oid + each) for each in range(-10, 10) if engine.state.next_oid + each > 0]
    return results, reader.serials_at(OIDS + absent, MAX_ID), [*map(bool, engine.scanner.load_at_pack(absent))]


def read_transactions(writer):
    return transaction_pages.read_transactions(
        writer.engine, pb.ReadTransactions(with_ids=True, pack_events_after=0, max_bytes=20_000)
    )


def read_undo_log(writer):
    return handlers.transaction_log(writer.engine, pb.TransactionLog(count=100))


def read_current_records(writer):
    return handlers.current_records(writer.engine, pb.CurrentRecords(max_bytes=20_000))


def read_invalidations(writer):
    position, found = Z64, []
    while position < writer.engine.last_tid:
        try:
            found += writer.engine.reader.changed_since(position, 100)
            position = found[-1][0]
        except ScanPaused as pause:
            position = pause.position
        yield
    return found, writer.engine.reader.changed_since(position, 100)


def list_offloaded_blobs(writer):
    return writer.engine.offloading.list_blobs(None, 100)


def find_garbage(writer):
    start, found = Z64, []
    while start:
        oids, start = writer.engine.scanner.scan_unchanged(start, 200)
        found += oids
        yield
    return found, writer.engine.gc_marks.read_pages(0, 10)


def verify(writer):
    scan = writer.engine.start_verification(writer.engine.last_tid, False)
    while scan.step():
        yield
    assert not scan.problems
    return scan.digest


def expire_uploads(writer):
    answers = [writer.engine.blobs.has_stale_uploads(1)]
    upload_id = writer.upload(b"abandoned").upload_id
    answers.append(writer.engine.blobs.has_stale_uploads(1))
    yield writer.apply(expire_uploads=pb.ExpireUploadsCommand(stamp=1))
    assert answers == [False, True] and writer.engine.blobs.upload_size(upload_id) is None


def commit_new_objects(writer):
    yield writer.commit(pb.NewRecord(oid=p64(oid), data=b"new") for oid in writer.allocate(20))
    body = pb.Transaction(records=records(writer.allocate(20))).SerializeToString()
    tid = next_tid(writer.engine.last_tid)
    yield writer.apply(fragment=pb.FragmentCommand(transaction_id=writer.new_id(), tid=tid, transaction=body))
    yield apply(writer.databases, b"")
    return writer.engine.find_expired_ids()


def pack_again(writer):
    yield writer.begin_pack([3, writer.engine.state.next_oid])
    yield from remove_packed(writer)
    return writer.engine.packs.pack_state()


STATES = (
    interrupted_commit,
    packed_history,
    collected_objects,
    removed_blobs,
    offloaded_blobs,
    removed_offloaded_blobs,
    dropped_database,
)
CALLS = (
    read_objects,
    read_transactions,
    read_undo_log,
    read_current_records,
    read_invalidations,
    list_offloaded_blobs,
    find_garbage,
    verify,
    expire_uploads,
    commit_new_objects,
    pack_again,
)
#: The number of deleted items, and the database that has them. A step over 5,000 items exceeds the budget.
SIZES = [
    (5000, 2),
    pytest.param(7500, 0, marks=pytest.mark.nightly),
    *(pytest.param(60_000, number, marks=pytest.mark.thorough) for number in (0, 2)),
]


@pytest.fixture
def meter(tmp_path, monkeypatch):
    options = rocksdb._options(cache_bytes=256 << 10)
    options.enable_statistics()
    options.set_disable_auto_compactions(True)
    options.set_write_buffer_size(1 << 30)
    monkeypatch.setattr(rocksdb, "_options", lambda *_: options)
    with closing(rocksdb.RocksStore(tmp_path / "db")) as store:
        yield Meter(store, options)


@pytest.mark.parametrize(("size", "number"), SIZES)
@pytest.mark.parametrize("state", STATES)
def test_every_call_stays_within_its_budget(meter, state, size, number):
    databases = enable_databases(Databases(meter.store, RETENTION))
    apply(databases, create("before", "middle", "after"))
    for writer in (EngineWriter(databases, each) for each in databases.engines):
        writer.commit(records(writer.allocate(3)))
    deletion = state(EngineWriter(databases, 2 if state is dropped_database else number), size)
    databases.flush()
    meter.run("deletion", deletion)

    copy = MemoryStore()
    copy.load(MemoryStore.dump(meter.store))
    expected = Databases(copy, RETENTION)
    for call in CALLS:
        for each in databases.engines:
            name = f"{call.__name__} in database {each}"
            assert meter.run(name, call(EngineWriter(databases, each))) == finish(
                call(EngineWriter(expected, each))
            ), name
    assert not meter.excesses
    databases.flush()
    tables = meter.store._db.property_value("rocksdb.aggregated-table-properties")
    assert int(re.search(r"range deletions=(\d+)", tables)[1]) <= MAX_RANGE_DELETIONS


def test_a_pack_step_counts_the_bytes_of_large_records(meter):
    writer = EngineWriter(Databases(meter.store))
    oids = writer.allocate(RECORDS_PER_STEP)
    for _ in range(2):
        writer.commit(records(oids, 15_000))
    writer.begin_pack()
    writer.databases.flush()
    meter.run("pack", remove_packed(writer))
    assert not meter.excesses and writer.engine.packs.removal.records == len(oids)
