"""Copies of a database keep its keep-garbage mark, and know which history they lack."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls import admin, gc_marker
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.cluster.calls.times import read_storage_periods
from raftstorage.client.objects.change_feed import ChangeFeed, ChangesLost
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.cluster_restore import restore_database
from raftstorage.ops.backups.gc_mark import has_backup_mark
from raftstorage.ops.backups.restore import run_test_restore
from raftstorage.ops.backups.single import list_points
from raftstorage.ops.backups.writer import back_up
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto.periods import WrongPeriod
from raftstorage.proto.tids import Z64, next_tid
from ZODB.Connection import TransactionMetaData

from tests.unit.ops.backups.segments import make_archive, tid
from tests.unit.ops.transfer.files import run_export, run_import

pytestmark = pytest.mark.integration


@pytest.fixture
def db(tmp_path):
    with open_database(f"embedded:{tmp_path}/source") as db:
        yield db


@pytest.fixture
def archive(tmp_path):
    return Archive(open_store(f"{tmp_path}/backup"))


@pytest.fixture
def target(tmp_path):
    with closing(ClientStorage(f"embedded:{tmp_path}/target")) as storage:
        yield storage


def change(db):
    with db.transaction() as connection:
        connection.root["count"] = connection.root().get("count", 0) + 1
    return db.storage.lastTransaction()


def restore(archive, point, target):
    return restore_database(RestorePoint("1", archive, point), target.cluster, lambda _: nullcontext())


@pytest.mark.parametrize("how", ["not at all", "state", "older client", "older job", "undone"])
def test_a_restore_takes_the_latest_mark(db, archive, target, how):
    cluster, before = db.storage.cluster, change(db)
    back_up(archive, cluster)
    if how == "state":
        gc_marker.store_mark(cluster)
    elif how != "not at all":
        gc_marker._mark_root(cluster)
    if how == "undone":
        db.undo(db.storage.lastTransaction())
    back_up(archive, cluster)
    if how == "older job":
        archive.publish(lambda old: replace(old, keeps_garbage=None))
    for _ in range(2):  # a repeated restore accepts the transaction that has marked the root
        assert restore(archive, before, target) == before
    assert gc_marker.has_mark(target.cluster) == (how != "not at all")
    assert gc_marker.is_marked(target.cluster) == (how != "not at all")  # all that older clients see
    assert len(list(target.iterator(next_tid(before)))) == (how != "not at all")


@pytest.mark.parametrize("kind", ["older nodes", "marked target"])
def test_the_root_is_marked_if_only_the_backup_or_the_target_has_the_mark(db, archive, target, monkeypatch, kind):
    gc_marker.store_mark(target.cluster if kind == "marked target" else db.storage.cluster)
    back_up(archive, db.storage.cluster)
    if kind == "older nodes":
        monkeypatch.setattr(gc_marker, "store_mark", Mock(return_value=False))
    restore(archive, archive.manifest.last, target)
    assert gc_marker.is_marked(target.cluster)


def interrupt_restore(archive, point, target):
    """Restore all transactions, and take none of the later steps."""
    with (
        patch("raftstorage.ops.backups.restore.copy_periods", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        restore(archive, point, target)


def test_a_restore_that_resumes_after_its_last_transaction_copies_the_wrong_periods(tmp_path, target):
    archive = make_archive(tmp_path / "backup", 2, wrong_periods=(WrongPeriod(tid(1), tid(2)),))
    interrupt_restore(archive, tid(2), target)
    restore(archive, tid(2), target)
    assert any(each.start <= tid(1) < each.end for each in read_storage_periods(target))


def test_a_restore_does_not_end_an_unfinished_restore_that_has_overtaken_it(tmp_path, target):
    archive = make_archive(tmp_path / "backup", 2)
    overtake = nullcontext(lambda *_: interrupt_restore(archive, tid(2), target))
    restore_database(RestorePoint("1", archive, tid(1)), target.cluster, lambda _: overtake)
    assert read_fill_state(target.cluster).is_filling


def test_a_restore_does_not_continue_after_it_has_marked_the_root(db, archive, target):
    earlier, later = change(db), change(db)
    gc_marker.store_mark(db.storage.cluster)
    back_up(archive, db.storage.cluster)
    assert run_test_restore(archive).last == later
    restore(archive, earlier, target)
    with pytest.raises(BackupError, match="other data"):
        restore(archive, later, target)


def test_a_test_restore_passes_if_a_pack_has_removed_the_last_transaction(db, archive):
    storage, transaction, kept = db.storage, TransactionMetaData(), change(db)
    storage.tpc_begin(transaction)
    storage.store(storage.new_oid(), Z64, storage.load(Z64)[0], "", transaction)
    storage.tpc_vote(transaction)
    storage.tpc_finish(transaction)
    db.pack()
    back_up(archive, storage.cluster)
    assert run_test_restore(archive).last == kept


@pytest.mark.parametrize("through_backup", [False, True])
def test_a_secondary_site_copies_the_mark(db, archive, target, through_backup):
    gc_marker.store_mark(db.storage.cluster)
    back_up(archive, db.storage.cluster)
    source = BackupSource(archive.store) if through_backup else db.storage.cluster
    replicator = Replicator(source, target.cluster, "backup:there" if through_backup else "127.0.0.1:1")
    replicator.begin()
    replicator.catch_up(refresh=True)
    assert gc_marker.has_mark(target.cluster)


def test_an_import_copies_the_mark_and_an_export_reports_it(db, archive, tmp_path):
    gc_marker.store_mark(db.storage.cluster)
    back_up(archive, db.storage.cluster)
    run_import(f"backup:{tmp_path}/backup", address := f"embedded:{tmp_path}/imported")
    with closing(ClientStorage(address)) as storage:
        assert gc_marker.has_mark(storage.cluster)
    assert "pack-gc false" in run_export(tmp_path / "Data.fs", address, current_only=True).notes[0]


def test_the_listing_of_a_backup_without_transactions_has_no_date(archive):
    assert "no transactions saved yet" in str(list_points(archive, as_json=False))


def test_an_import_from_a_backup_does_not_reissue_oids(db, archive, tmp_path):
    back_up(archive, db.storage.cluster)
    run_import(f"backup:{tmp_path}/backup", address := f"embedded:{tmp_path}/imported")
    with closing(ClientStorage(address)) as storage:
        assert storage.new_oid() > db.storage.new_oid()


@pytest.mark.parametrize("current_only", [False, True])
def test_a_repeated_import_keeps_earlier_history(db, archive, tmp_path, current_only):
    kept = [change(db), change(db)]
    back_up(archive, db.storage.cluster)
    run_import(f"backup:{tmp_path}/backup", address := f"embedded:{tmp_path}/imported")
    lost, last = change(db), change(db)
    if not current_only:
        db.pack()
    back_up(archive, db.storage.cluster)
    run_import(f"backup:{tmp_path}/backup", address, current_only=current_only)
    with closing(ClientStorage(address)) as storage:
        assert [storage.loadAt(Z64, each)[1] for each in (*kept, last)] == [*kept, last]
        assert storage.loadBefore(Z64, next_tid(lost)) is None
        with pytest.raises(ChangesLost), ChangeFeed(storage, kept[-1], is_tid=True, waits=False) as feed:
            list(feed)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_gap_survives_a_restore_and_the_next_backup(db, archive, target, tmp_path, monkeypatch, is_recorded):
    """An older client does not record the end of the gap, and a running restore has not recorded it yet."""
    back_up(archive, db.storage.cluster)
    lost, last = change(db), change(db)
    db.pack()
    back_up(archive, db.storage.cluster)
    with closing(BackupStorage(archive.store.name)) as backup:
        assert backup.loadBefore(Z64, next_tid(lost)) is None
    if not is_recorded:
        monkeypatch.setattr(admin, "record_gap", lambda *_: None)
    for _ in range(2):
        restore(archive, last, target)
    assert target.lastPack() == Z64
    assert target.loadBefore(Z64, next_tid(lost)) is None
    back_up(again := Archive(open_store(f"{tmp_path}/again")), target.cluster)
    with pytest.raises(NoSuchMoment):
        again.manifest.restore_chain(lost)


def test_a_mark_that_cannot_be_read_is_assumed_to_be_set(db, archive, tmp_path, caplog):
    for _ in range(2):
        change(db)
        back_up(archive, db.storage.cluster)
    archive.publish(lambda old: replace(old, keeps_garbage=None))  # as an older release wrote it
    assert not has_backup_mark(archive)
    part = archive.manifest.parts[-1]
    (tmp_path / "backup" / part.name).write_bytes(bytes(part.size))
    assert has_backup_mark(Archive(archive.store))
    assert "keep-garbage mark" in caplog.messages[-1] and part.name in caplog.messages[-1]
