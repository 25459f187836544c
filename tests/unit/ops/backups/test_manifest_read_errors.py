"""A reader of a backup distinguishes corrupt segments from outages, and never returns to an older manifest."""

from unittest.mock import Mock

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.ops.backups.writer import back_up

from tests.unit.node.databases import write

pytestmark = pytest.mark.integration


@pytest.fixture
def archive(db_address, tmp_path):
    """A newly opened backup with two segments."""
    store = open_store(f"{tmp_path}/backup")
    with open_database(db_address) as db:
        for count in range(2):
            write(db, count=count)
            back_up(Archive(store), db.storage.cluster)
    return Archive(store)


@pytest.mark.parametrize("where", ["transactions", "directory"])
def test_a_corrupt_segment_is_excluded_only_in_memory(archive, tmp_path, where):
    published = archive.manifest
    intact, corrupt = published.parts
    data = bytearray((path := tmp_path / "backup" / corrupt.name).read_bytes())
    data[20 if where == "transactions" else -1] ^= 0xFF
    path.write_bytes(data)
    (problem,) = archive.exclude_corrupt_segments()
    assert corrupt.name in problem
    assert archive.spans()[-1][1] == intact.last
    assert (archive.read_latest_manifest(), path.read_bytes()) == (published, data)


def test_no_segment_is_excluded_without_evidence_of_corruption(archive, monkeypatch):
    parts = list(archive.manifest.parts)
    outage = Unavailable(f"{parts[-1].name}: timed out")
    for method, error in ("segment", outage), ("spans", outage), ("spans", BackupError("names no segment")):
        with monkeypatch.context() as patch, pytest.raises(type(error)):
            patch.setattr(archive, method, Mock(side_effect=[error]))
            archive.exclude_corrupt_segments()
        assert list(archive.manifest.parts) == parts


def test_a_reload_does_not_go_back_if_the_manifest_is_deleted_after_the_listing(archive, tmp_path, monkeypatch):
    known, listings, list_manifests = archive.manifest, [list(archive.list_manifests())], archive.list_manifests
    min((tmp_path / "backup").glob("BACKUP-*")).unlink()
    monkeypatch.setattr(archive, "list_manifests", lambda: listings.pop() if listings else list_manifests())
    with pytest.raises(Unavailable, match="deleted after it was listed"):
        archive.read_latest_manifest()
    with pytest.raises(BackupError, match="older copy"):
        archive.reload()
    assert archive.manifest == known
