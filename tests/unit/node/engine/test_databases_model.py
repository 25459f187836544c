"""A seeded model test of several databases on RocksDB and a real log, against an oracle of plain dictionaries.

The oracle predicts the result of each commit and the visible data, and shares no code with the engine.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from raftstorage.node.engine.blob_data.chunk_store import ChunkStore
from raftstorage.node.engine.catalog import Catalog
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.store.blob_files import SUFFIX
from raftstorage.node.engine.store.kv import NAMED_FAMILIES
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.wal import Wal
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import entry, in_fragments, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import upload
from tests.unit.node.engine.blob_model import crc
from tests.unit.node.engine.catalog_commands import LEVEL, create, drop, rename, to

STEPS = 250
RETENTION = 12
SLOTS = 3
CHUNK_BYTES = 512
SEGMENT_BYTES = 8 << 10
OIDS = range(1, 6)


@dataclass
class Revision:
    tid: int
    data: bytes
    blob: bytes | None


@dataclass
class ModelDatabase:
    """What one database must contain.

    `entries` is an upper bound for the number of its log entries. `recent` has the command, the tid and the value
    of `entries` for each small commit. `unfinished` is the last command of an open fragment sequence, with its tid
    and revisions.
    """

    name: str
    objects: dict[int, list[Revision]] = field(default_factory=dict)
    last_tid: int = 0
    entries: int = 0
    recent: list[tuple[bytes, int, int]] = field(default_factory=list)
    unfinished: tuple[bytes, int, dict[int, Revision]] | None = None

    def serial(self, oid: int) -> int:
        return self.objects[oid][-1].tid if oid in self.objects else 0

    def commit(self, tid: int, revisions: dict[int, Revision]) -> None:
        self.last_tid = tid
        for oid, revision in revisions.items():
            self.objects.setdefault(oid, []).append(revision)

    def pack(self, tid: int) -> None:
        for revisions in self.objects.values():
            while len(revisions) > 1 and revisions[1].tid <= tid:
                del revisions[0]


class Run:
    """Three replicas of one random log.

    `node` applies it in batches of random length, and also restarts, compacts its log and reclaims space. `plain`
    applies one entry at a time in memory. `lagging` only installs snapshots of `node`.
    """

    def __init__(self, seed: int, directory: Path) -> None:
        self.rng = random.Random(seed)
        self.directory = directory
        self.model = {0: ModelDatabase("1")}
        self.dropped: list[int] = []
        self.created = self.snapshots = 0
        self.queue: list[
            tuple[Entry, bytes | None]
        ] = []  # Unapplied entries, with the tids that they must return.
        self.plain = Databases(MemoryStore(), RETENTION)
        self.lagging = Databases(MemoryStore(), RETENTION)
        self.open()
        membership = Entry(1, 1, EntryKind.MEMBERSHIP, LEVEL)
        self.wal.write(None, [membership])
        self.queue.append((membership, None))

    def open(self) -> None:
        self.wal = Wal.open(self.directory / "log", segment_bytes=SEGMENT_BYTES)
        self.node = Databases(open_store(self.directory / "db"), RETENTION)
        self.node.linked_files.log_segments = self.wal

    def close(self) -> None:
        self.node.close()
        self.lagging.close()
        self.wal.close()

    # ---- log entries -----------------------------------------------------------------------------------

    def append(self, command: bytes, tid: int | None = None) -> None:
        made = entry(self.wal.last_index() + 1, command)
        self.wal.write(None, [made])
        self.queue.append((made, None if tid is None else p64(tid)))

    def send(self, number: int, *commands: bytes, tid: int | None = None) -> None:
        self.model[number].entries += len(commands)
        for command in to(number, list(commands)):
            self.append(command, tid)

    def change_catalog(self) -> None:
        number = self.rng.choice(list(self.model))
        name = f"name-{self.wal.last_index()}"
        self.model[0].entries += 1
        self.finish_transaction(0)
        if len(self.model) <= SLOTS and self.rng.random() < 0.7:
            self.created += 1
            self.model[self.created] = ModelDatabase(name)
            self.append(create(name))
        elif number and self.rng.random() < 0.7:
            self.dropped.append(number)
            self.append(drop(self.model.pop(number).name))
        else:
            self.append(rename(self.model[number].name, name))
            self.model[number].name = name

    def elect_leader(self) -> None:
        self.append(b"")
        for number, database in self.model.items():
            database.entries += 1
            if database.unfinished is not None:
                self.send(number, database.unfinished[0])
                database.unfinished = None

    def finish_transaction(self, number: int) -> None:
        database = self.model[number]
        if database.unfinished is not None:
            (command, tid, revisions), database.unfinished = database.unfinished, None
            self.send(number, command, tid=tid)
            database.commit(tid, revisions)

    def write_record(self, number: int, oid: int, tid: int) -> tuple[pb.NewRecord, Revision]:
        database, rng = self.model[number], self.rng
        revision = Revision(tid, rng.randbytes(20), None)
        record = pb.NewRecord(oid=p64(oid), base_serial=p64(database.serial(oid)), data=revision.data)
        with_blobs = [each for each in database.objects.get(oid, ()) if each.blob is not None]
        if with_blobs and rng.random() < 0.2:
            source = rng.choice(with_blobs)
            record.blob.same_as, revision.blob = p64(source.tid), source.blob
        elif rng.random() < 0.3:
            blob, upload_id = rng.randbytes(rng.randrange(1, 3 * CHUNK_BYTES)), rng.randbytes(16)
            self.send(number, *upload(blob, upload_id, size=CHUNK_BYTES))
            record.blob.CopyFrom(pb.Blob(upload_id=upload_id, size=len(blob), crc32c=crc(blob)))
            revision.blob = blob
        return record, revision

    def commit(self, number: int) -> None:
        database, rng = self.model[number], self.rng
        tid = database.last_tid + 1  # The databases use the same tids, oids and transaction ids.
        written = {oid: self.write_record(number, oid, tid) for oid in rng.sample(OIDS, 2)}
        records, revisions = (
            [each[0] for each in written.values()],
            {oid: each[1] for oid, each in written.items()},
        )
        if rng.random() < 0.15:
            parts = [pb.Transaction(records=[record]) for record in records]
            first, last = in_fragments(p64(tid) * 2, tid, *parts)
            self.send(number, first)
            database.unfinished = last, tid, revisions
            return
        is_stale = rng.random() < 0.15
        if is_stale:
            records[0].base_serial = p64(database.serial(int.from_bytes(records[0].oid)) - 1 & 0xFFFF)
        (command,) = in_fragments(p64(tid) * 2, tid, pb.Transaction(records=records))
        self.send(number, command, tid=None if is_stale else tid)
        if not is_stale:
            database.commit(tid, revisions)
            database.recent.append((command, tid, database.entries))

    def use_database(self) -> None:
        number = self.rng.choice(list(self.model))
        database, chance = self.model[number], self.rng.random()
        self.finish_transaction(number)
        retryable = [each for each in database.recent if database.entries - each[2] < RETENTION]
        if chance < 0.15 and retryable:
            command, tid, _ = retryable[0]
            self.send(number, command, tid=tid)
        elif chance < 0.3 and database.last_tid:
            tid = self.rng.randint(1, database.last_tid)
            pack = pb.PackCommand(pack_id=self.rng.randbytes(16), tid=p64(tid))
            self.send(number, pb.Command(pack=pack).SerializeToString())
            database.pack(tid)
        else:
            self.commit(number)

    def use_dropped_database(self) -> None:
        if self.dropped:
            late = in_fragments(b"L" * 16, 1 << 40, pb.Transaction(records=[pb.NewRecord(oid=p64(99))]))
            self.append(*to(self.rng.choice(self.dropped), late))

    # ---- local work ------------------------------------------------------------------------------------

    def apply(self) -> None:
        queue, self.queue = self.queue, []
        applied = self.node.apply(made for made, _ in queue)
        assert [outcome.tid for _, outcome in applied] == [tid for _, tid in queue]
        for made, outcome in applied:
            # The oids of a large transaction are read lazily, and a later entry may have dropped the database.
            assert self.plain.apply([made])[0][1]._replace(oids=()) == outcome._replace(oids=())

    def remove_packed_data(self) -> None:
        for engine in self.node.engines.values():
            while engine.packs.pack_step(3) and self.rng.random() < 0.8:
                pass

    def reclaim(self) -> None:
        node = self.node
        node.flush()
        self.wal.write_base(node.durable_index)
        self.wal.compact(node.durable_index)
        self.wal.remove_obsolete_segments()
        deletions = node.reclaimer.pending_deletions()
        for missing_bytes in node.reclaimer.reclaim_space(deletions):
            assert not missing_bytes
            while node.linked_files.has_pending_copies:
                node.linked_files.copy_pending_chunks()
        node.reclaimer.mark_reclaimed(deletions)
        self.check(node)

    def restart(self) -> None:
        self.node.flush()
        self.node.close()
        self.wal.close()
        self.open()
        self.check(self.node)

    def install_snapshot(self) -> None:
        self.snapshots += 1
        directory = self.directory / f"snapshot-{self.snapshots}"
        checkpoint = self.node.checkpoint(directory)
        if checkpoint.finish is not None:
            checkpoint.finish()
        self.lagging.replace_store(open_store(directory)).close()
        self.check(self.lagging)

    # ---- checks ----------------------------------------------------------------------------------------

    def check(self, databases: Databases) -> None:
        names = {number: row.name for number, row in databases.catalog.rows.items()}
        assert names == {number: database.name for number, database in self.model.items()}
        for number, database in self.model.items():
            engine = databases.engines[number]
            assert engine.last_tid == p64(database.last_tid)
            current, _ = engine.scanner.current_page(b"", b"", 1 << 20)
            assert [each.oid for each in current] == [p64(oid) for oid in sorted(database.objects)]
            for oid, revisions in database.objects.items():
                history, _ = engine.reader.history(p64(oid), 500)
                assert [each.tid for each in history] == [p64(each.tid) for each in reversed(revisions)]
                assert engine.reader.load_before(p64(oid), MAX_ID)[0] == revisions[-1].data
                for each in revisions:
                    assert engine.reader.load_serial(p64(oid), p64(each.tid)) == each.data
                    if each.blob is not None:
                        assert engine.blobs.load_blob(p64(oid), p64(each.tid), 0, 1 << 20)[0] == each.blob
        assert databases.digest() == self.plain.digest()

    def step(self) -> None:
        actions = (self.use_database, self.change_catalog, self.use_dropped_database, self.elect_leader)
        self.rng.choices(actions, (40, 3, 1, 1))[0]()
        if self.rng.random() < 0.2:
            self.apply()
            work = (self.remove_packed_data, self.reclaim, self.restart, self.install_snapshot)
            self.rng.choices(work, (12, 3, 1, 1))[0]()

    def drop_named_databases(self) -> None:
        """Drop all named databases, and check that only the default database's data remains."""
        self.finish_transaction(0)
        for number in [number for number in self.model if number]:
            self.append(drop(self.model.pop(number).name))
        self.apply()
        self.reclaim()
        store = self.node.shared.store
        assert not [family for family in NAMED_FAMILIES.values() if any(store.scan(family, b""))]
        needed = {sealed[:16].hex() for _, sealed in store.scan("kept", b"")} | set(self.wal.file_names)
        assert {path.stem for path in (self.directory / "db").glob("*" + SUFFIX)} <= needed


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 200))])
def test_databases_match_the_model(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ChunkStore, "blob_chunk_bytes", CHUNK_BYTES)
    monkeypatch.setattr(ChunkStore, "min_linked_chunk_bytes", CHUNK_BYTES // 4)
    monkeypatch.setattr(Catalog, "slot_count", SLOTS)
    run = Run(seed, tmp_path)
    try:
        for _ in range(STEPS):
            run.step()
        run.apply()
        run.install_snapshot()
        run.drop_named_databases()
    finally:
        run.close()
