"""The position that a backup records, and tids that are not its own."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import Cut, CutEntry
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.ops.backups import writer
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.proto.epochs import NO_POSITION
from raftstorage.proto.tids import Z64, timestamp_tid

pytestmark = pytest.mark.integration


@pytest.fixture
def db(tmp_path):
    with open_database(f"embedded:{tmp_path / 'db'}") as db:
        yield db


@pytest.fixture
def archive(db, tmp_path):
    archive = Archive(open_store(str(tmp_path / "backup")))
    writer.back_up(archive, db.storage.cluster)
    return archive


def commit(db):
    db.run(lambda connection: connection.root().update(changed=True))


@pytest.mark.parametrize("is_packed", [False, True])
def test_only_a_common_transaction_gives_an_old_backup_a_position(db, archive, is_packed):
    archive.publish(lambda old: replace(old, recorded=NO_POSITION))
    commit(db)
    if is_packed:
        db.pack()
    assert writer.back_up(archive, db.storage.cluster).transactions == 1
    expected = NO_POSITION if is_packed else read_position(db.storage.cluster)
    assert Archive(archive.store).manifest.recorded == expected


def test_a_rollback_during_a_run_publishes_nothing(db, archive, monkeypatch):
    before = archive.manifest
    commit(db)
    monkeypatch.setattr(writer, "read_position", lambda _: before.position.begin_epoch(b"mock"))
    with pytest.raises(Unavailable, match="rolled back"):
        writer.back_up(archive, db.storage.cluster)
    assert Archive(archive.store).manifest == before


def test_a_later_tid_is_accepted_as_far_as_the_backup_is_complete(archive, caplog):
    now = time.time()
    archive.publish(lambda old: replace(old, checked=now + 10))
    assert archive.resolve_point(timestamp_tid(now + 5)) == archive.manifest.last
    assert "has no transaction" in caplog.text
    with pytest.raises(NoSuchMoment, match="complete only up to"):
        archive.resolve_point(timestamp_tid(now + 11))


def test_a_future_tid_does_not_extend_the_common_range(archive):
    backups, now, future = BackupSet(archive.store), time.time(), timestamp_tid(3e10)
    archive.publish(lambda old: replace(old, parts=[replace(old.parts[0], last=future)]))
    backups.cuts.publish(Cut(now, [CutEntry("", "1", future, Z64)]))
    assert backups.common_ranges()[-1][1] == timestamp_tid(now)


def test_a_backup_set_is_not_silently_opened_as_one_database(db, tmp_path, caplog):
    backups = BackupSet(open_store(str(tmp_path / "set")))
    named = backups.archive("a" * 32)
    writer.back_up(named, db.storage.cluster)
    BackupStorage(named.store.name).close()
    assert "several databases" not in caplog.text
    with pytest.raises(BackupError, match="its default database is empty"):
        BackupStorage(backups.store.name)
    writer.back_up(backups.archive(""), db.storage.cluster)
    BackupStorage(backups.store.name).close()
    assert "several databases" in caplog.text
