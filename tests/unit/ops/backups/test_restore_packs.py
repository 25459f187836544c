"""A pack of the target must not silently remove objects that the rest of a restore needs."""

from __future__ import annotations

from contextlib import closing, nullcontext

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls import admin
from raftstorage.client.cluster.calls.filling import end_filling
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.cluster_restore import restore_database
from raftstorage.ops.backups.writer import back_up

pytestmark = pytest.mark.integration


def save_history(tmp_path):
    """Return a backup, and a tid at which a copy cannot reach an object that its latest state needs."""
    with open_database(f"embedded:{tmp_path}/source") as db:
        with db.transaction() as connection:
            connection.root["folder"] = PersistentMapping()
        with db.transaction() as connection:
            connection.root["folder"].update(a=PersistentMapping(), b=PersistentMapping())
        with db.transaction() as connection:
            del connection.root["folder"]["a"]
        db.undo(deleted := db.storage.lastTransaction())
        back_up(archive := Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
    return archive, deleted


def restore(archive, point, target, on_progress=None):
    restore_database(RestorePoint("1", archive, point), target.cluster, lambda _: nullcontext(on_progress))


@pytest.mark.parametrize("collect", [True, False])
def test_a_restore_does_not_resume_after_garbage_collection(tmp_path, collect):
    archive, tid = save_history(tmp_path)
    with closing(ClientStorage(f"embedded:{tmp_path}/target")) as target:
        restore(archive, tid, target)
        admin.pack(target.cluster, tid, collect)
        with pytest.raises(BackupError, match="missing earlier records") if collect else nullcontext():
            restore(archive, archive.manifest.last, target)
        assert target.cluster.read_point() == (tid if collect else archive.manifest.last)


def test_a_restore_notices_garbage_collection(tmp_path, monkeypatch):
    """Older nodes do not refuse it, and neither do newer nodes after an operator's `end-copy`."""
    monkeypatch.setattr("raftstorage.client.storage.commit.restore.WINDOW_TRANSACTIONS", 1)
    archive, tid = save_history(tmp_path)

    def pack(*_):
        if target.cluster.read_point() == tid:
            end_filling(target.cluster, tid)
            admin.pack(target.cluster, tid, True)

    with (
        closing(ClientStorage(f"embedded:{tmp_path}/target")) as target,
        pytest.raises(BackupError, match="a pack has removed objects"),
    ):
        restore(archive, archive.manifest.last, target, pack)
