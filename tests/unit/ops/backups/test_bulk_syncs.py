"""A job syncs a large file as it grows, unless the file is temporary and small. The limits are scaled down."""

from __future__ import annotations

import os
import tempfile

import pytest
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.segment import BlobInfo
from raftstorage.client.cluster.calls import blobs
from raftstorage.ops.backups import reads, writer
from raftstorage.ops.backups.verify import verify
from raftstorage.proto.util import files

pytestmark = pytest.mark.integration

MIB = 1 << 20
MAX_UNSYNCED_BYTES = 3 * MIB


@pytest.fixture
def synced_mib(monkeypatch):
    """The size that each file of at least 1 MiB had at each of its syncs as it grew."""
    sizes, sync = [], files.sync

    def record(descriptor):
        if size := round(os.fstat(descriptor).st_size / MIB):
            sizes.append(size)
        sync(descriptor)

    monkeypatch.setattr(files, "sync", record)
    monkeypatch.setattr(files, "BULK_SYNC_BYTES", 2 * MIB)
    for module in (writer, reads, blobs):
        monkeypatch.setattr(module, "MAX_UNSYNCED_TEMPORARY_BYTES", MAX_UNSYNCED_BYTES)
    return sizes


@pytest.mark.parametrize("size", [MAX_UNSYNCED_BYTES, 5 * MIB])
@pytest.mark.parametrize("job", ["directory backup", "bucket backup", "restore", "offloading or replication"])
def test_a_blob_is_synced_as_it_grows(request, tmp_path, synced_mib, job, size):
    location = request.getfixturevalue("bucket") if job == "bucket backup" else f"{tmp_path}/backup"
    archive = Archive(open_store(location))
    with open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs") as db:
        with db.transaction() as connection:
            connection.root["video"] = blob = Blob(os.urandom(size))
        cluster, tid = db.storage.cluster, db.storage.lastTransaction()
        synced_mib.clear()
        writer.back_up(archive, cluster)
        if job == "restore":
            synced_mib.clear()
            ((digest, _),) = archive.segment(archive.manifest.parts[0]).blobs()
            reads.download_blob(archive, BlobInfo(digest, size, 0)).close()
        elif not job.endswith("backup"):
            synced_mib.clear()
            with tempfile.TemporaryFile() as file:
                blobs.download(cluster, blob._p_oid, tid, tid, file.fileno(), blobs.TemporarySink)
        if size > MAX_UNSYNCED_BYTES:
            assert synced_mib and max(synced_mib) >= 4
        else:
            assert bool(synced_mib) == (job == "directory backup")
    assert verify(archive) == []


def test_a_file_in_a_directory_is_synced_as_it_grows(tmp_path, synced_mib):
    with open_store(str(tmp_path)).open_writer("segment") as file:
        for _ in range(7):
            file.write(bytes(MIB + 1))
    assert synced_mib == [2, 4, 6, 7]
