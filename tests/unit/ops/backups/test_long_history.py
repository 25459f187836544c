"""Backups with a long history: their requests, their repairs, and readers that outlast their segments."""

import os
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from raftstorage.client import BackupStorage, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import Cut, CutEntry, CutFiles
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.stores import DirectoryStore, Missing, Refused
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.ops.backups import cleanup, compaction, job
from raftstorage.ops.backups.backup_set import BackupSet, RestorePoint
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.ops.backups.job import FilesLost, start_backup_job
from raftstorage.ops.backups.restore import restore_into
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto.records import references
from raftstorage.proto.tids import Z64, timestamp_tid
from ZODB.Connection import TransactionMetaData

from tests.unit.ops.backups.comparison import digest
from tests.unit.ops.backups.runs import commit_blob, run_cli

pytestmark = pytest.mark.integration


class ObservedStore(DirectoryStore):
    """A directory that records the files that are read, and can refuse segments or deletions."""

    accepts_segments = allows_deletions = True

    def __init__(self, path):
        super().__init__(path)
        self.reads, self.deletions, self.before_read = [], [], lambda name: None

    def read(self, name, start, size):
        self.reads.append(name)
        self.before_read(name)
        return super().read(name, start, size)

    def stream(self, name):
        self.reads.append(name)
        self.before_read(name)
        return super().stream(name)

    def open_writer(self, name, size_hint=0):
        if not self.accepts_segments:
            raise Refused(f"{name}: permission denied")
        return super().open_writer(name, size_hint)

    def remove(self, name):
        self.deletions.append(name)
        if not self.allows_deletions:
            raise Refused(f"{name} is locked")
        super().remove(name)


@pytest.fixture
def address(tmp_path):
    return f"embedded:{tmp_path}/data"


@pytest.fixture
def db(address, tmp_path):
    with open_database(address, blob_dir=tmp_path / "blobs") as db:
        yield db


@pytest.fixture
def store(tmp_path):
    return ObservedStore(tmp_path / "backup")


@pytest.fixture
def back_up(db, store):
    return lambda: start_backup_job(Archive(store), db.storage.cluster, require_existing=False).run()


def corrupt(store, part):
    with Path(store.name, part.name).open("r+b") as file:
        file.seek(part.size - 1 if part.after != Z64 else 40)
        file.write(b"\xaa\x55")


def test_packs_wait_until_a_corrupt_segment_is_repaired(db, store, back_up, monkeypatch):
    monkeypatch.setattr(job, "MAX_ALWAYS_VERIFIED_BYTES", 0)
    first = commit_blob(db)
    back_up()
    commit_blob(db)
    back_up()
    archive = Archive(store)
    corrupt(store, archive.manifest.parts[0])
    archive.publish(lambda old: replace(old, verified=time.time() - 86400))
    store.accepts_segments = False
    for _ in range(2):
        with pytest.raises(FilesLost):
            back_up()
        db.pack()
        assert [each.tid for each in list_subscriptions(db.storage.cluster)] == [Z64]
        assert db.storage.loadSerial(Z64, first)
    store.accepts_segments = True
    assert [back_up().last] == [each.tid for each in list_subscriptions(db.storage.cluster)]
    assert verify(Archive(store)) == []


@pytest.mark.parametrize("reader", ["restore", "in place", "iterator", "verify"])
def test_a_reader_outlasts_its_segments(db, address, store, back_up, tmp_path, monkeypatch, reader):
    with monkeypatch.context() as patch:
        patch.setattr(compaction, "MAX_MERGE_BYTES", 0)
        for _ in range(3):
            point = commit_blob(db)
            back_up()
    archive, expected = Archive(store), digest(db.storage, point)
    parts = archive.manifest.parts

    def merge_and_delete(name=None):
        if name in (None, parts[1].name):
            store.before_read = lambda name: None
            commit_blob(db)
            back_up()
            for part in parts:
                store.remove(part.name)

    store.before_read = merge_and_delete
    if reader == "restore":
        assert restore_into(archive, point, tmp_path / "restored") == point
        with closing(ClientStorage(f"embedded:{tmp_path}/restored", blob_dir=tmp_path / "read")) as restored:
            assert digest(restored, point) == expected
    elif reader == "in place":
        with open_cluster(address, "restore", 60, read_only=False) as target:
            restore_in_place([(RestorePoint("1", archive, point), target)], lambda plans: True)
        assert db.storage.load(Z64)[0] == db.storage.loadSerial(Z64, point)
        assert db.storage.lastTransaction() > Archive(store).manifest.last
    elif reader == "iterator":
        with closing(BackupStorage(store.name)) as storage:
            tids = [next(transactions := storage.iterator()).tid]
            merge_and_delete()
            tids += [each.tid for each in transactions]
        assert tids == [each.tid for each in db.storage.iterator(None, point)]
    else:
        assert verify(archive) == []
    assert store.stat(parts[1].name) is None


def test_a_restore_that_loses_its_shortcut_keeps_the_gap_open(db, store, back_up, tmp_path):
    """The restore continues in the full history, but lacks the revisions that the shortcut has omitted so far."""
    for _ in range(4):
        commit_blob(db)
    db.run(lambda connection: connection.root().update(padding=os.urandom(5000)))
    db.run(lambda connection: connection.root().update(padding=b""))
    point = back_up().last
    archive = Archive(store)
    full = list(map(compaction.Slice.of, archive.manifest.parts))
    shortcut = compaction.write_segment(archive, full, compaction.thin_items(archive, full, point, []), point)
    archive.publish(lambda old: replace(old, parts=[*old.parts, shortcut]))
    assert archive.manifest.restore_chain(point) == [shortcut]

    def drop_shortcut(name):
        if name.startswith("blobs/") and sum(each.startswith("blobs/") for each in store.reads) == 3:
            store.before_read = lambda name: None
            Archive(store).publish(lambda old: old.without_segments([shortcut.name]))
            raise Missing(f"{shortcut.name} is missing", file=shortcut.name)

    store.before_read = drop_shortcut
    restore_into(archive, point, tmp_path / "restored")
    with closing(ClientStorage(f"embedded:{tmp_path}/restored", blob_dir=tmp_path / "read")) as restored:
        assert digest(restored, point) == digest(db.storage, point)
        second = Archive(DirectoryStore(tmp_path / "second"))
        start_backup_job(second, restored.cluster, require_existing=False).run()
        assert second.spans() == [(point, point, False)]


def test_only_a_new_pack_makes_a_run_read_the_old_indexes(db, store, back_up, monkeypatch):
    monkeypatch.setattr(job, "MAX_ALWAYS_VERIFIED_BYTES", 0)
    monkeypatch.setattr(compaction, "MAX_MERGE_BYTES", 0)
    db.run(lambda connection: connection.root().update(number=0))
    back_up()
    db.pack()
    for number in (1, 2):
        db.run(lambda connection, number=number: connection.root().update(number=number))
        store.reads.clear()
        back_up()
        assert any(name.startswith("segments/") for name in store.reads) == (number == 1)


@pytest.mark.parametrize("allows_deletions", [True, False])
def test_an_idle_run_cleans_up_unless_the_store_has_refused(db, store, back_up, monkeypatch, allows_deletions):
    monkeypatch.setattr(cleanup, "MAX_CONSECUTIVE_REFUSALS", 3)
    monkeypatch.setattr("raftstorage.proto.stores.window.MAX_WINDOW_REQUESTS", 2)
    commit_blob(db)
    back_up()
    archive = Archive(store)
    for _ in range(30):
        archive.publish(lambda old: old)
    for _, file in archive.list_manifests():
        os.utime(f"{store.name}/{file.name}", (file.time - 86400,) * 2)
    store.allows_deletions = allows_deletions
    back_up()
    back_up()
    # When the third refusal arrives, one more request is in flight.
    assert len(store.deletions) == (archive.manifest.number - 20 if allows_deletions else 4)


def test_readers_skip_the_obsolete_cuts_of_a_store_that_keeps_them(store):
    files = CutFiles(store)
    for name in "a" * 30 + "b" * 30 + "c" * 30:
        files.publish(Cut(0.0, [CutEntry("", name, Z64, Z64)]))
    store.reads.clear()
    assert [each.number for each in files.read_all()] == [*range(90, 70, -1), 60, 30]
    assert len(store.reads) == 22


def test_times_before_a_restarted_backup_are_neither_listed_nor_restored(db, store, back_up):
    earlier = commit_blob(db)
    back_up()
    files = CutFiles(store)
    files.publish(Cut(time.time(), [CutEntry("", "1", earlier, Z64, "moved away")]))
    between = timestamp_tid(time.time())
    later = commit_blob(db)
    back_up()
    for _ in range(2):
        files.publish(Cut(time.time(), [CutEntry("", "1", later, Z64, Archive(store).manifest.backup)]))
    for _ in range(2):
        backups = BackupSet(store)
        assert backups.common_ranges()[0][0] == backups.resolve(later)[0].point == later
        for at in (earlier, between):
            with pytest.raises(NoSuchMoment):
                backups.resolve(at)
        store.remove("CUT-999999999998.json")


@pytest.mark.parametrize("source_lacks_it", [True, False])
def test_a_test_restore_finds_the_dangling_references_that_the_source_lacks(
    db, address, store, back_up, source_lacks_it
):
    def commit(oid, data, serial=Z64):
        db.storage.tpc_begin(transaction := TransactionMetaData())
        db.storage.store(oid, serial, data, "", transaction)
        db.storage.tpc_vote(transaction)
        db.storage.tpc_finish(transaction)

    db.run(lambda connection: connection.root().update(child=type(connection.root())()))
    data, serial = db.storage.load(Z64)
    (child,), missing = references(data), db.storage.new_oid()
    db.pack()
    commit(Z64, data.replace(child, missing), serial)
    back_up()
    if not source_lacks_it:
        commit(missing, db.storage.load(child)[0])
    assert "--cluster" in run_cli(1, "backup", "try", store.name)
    output = run_cli(int(not source_lacks_it), "backup", "try", store.name, "--cluster", address)
    assert ("the database itself" if source_lacks_it else missing.hex()) in output


def test_a_restore_that_skips_a_corrupt_segment_finishes_and_fails(db, store, back_up, tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "MAX_MERGE_BYTES", 0)
    tids = []
    for _ in range(2):
        tids.append(commit_blob(db))
        back_up()
    corrupt(store, part := Archive(store).manifest.parts[1])
    assert part.name in run_cli(1, "restore", store.name, "--at", tids[0].hex(), "--dir", tmp_path / "new")
    with closing(ClientStorage(f"embedded:{tmp_path}/new")) as restored:
        assert restored.lastTransaction() == tids[0]
