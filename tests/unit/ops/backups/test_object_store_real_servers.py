"""Backups against real object store servers. A server that is not installed is skipped."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.stores import Exists, Missing
from raftstorage.ops.backups.cleanup import ObsoleteFiles, delete_files
from raftstorage.ops.cli import app
from raftstorage.proto.stores import bucket as object_store
from typer.testing import CliRunner

from tests.unit.ops.backups.real_stores import azurite, seaweedfs

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


@pytest.fixture(scope="module", params=[seaweedfs, azurite])
def server(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp(request.param.__name__)) as found:
        yield found


@pytest.fixture
def location(server, request, monkeypatch):
    url, environment = server
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_"))]:
        monkeypatch.delenv(name)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    return f"{url}/{request.function.__name__}"


def run(*args):
    result = CliRunner().invoke(app, args)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


def commit(source, tmp_path, **values):
    with open_database(source, blob_dir=tmp_path / "blobs") as db:
        with db.transaction() as connection:
            connection.root().update(values)
        return db.storage.lastTransaction()


def test_backup_follow_prune_verify_and_restore(location, tmp_path, rng, caplog):
    source, store = f"embedded:{tmp_path}/data", open_store(location)
    sizes = {
        "empty": 0,
        "small": 100,
        "one part": object_store.PART_BYTES,
        "multipart": object_store.PART_BYTES + 1,
    }
    contents = {name: rng.randbytes(size) for name, size in sizes.items()}
    commit(source, tmp_path, day=1, **{name: Blob(data) for name, data in contents.items()})
    run("backup", location, "--cluster", source)
    files = [*store.files("blobs/"), *store.files("segments/")]
    assert sorted(file.size for file in files[:4]) == sorted(sizes.values())
    assert "no new transactions" in run("backup", location, "--cluster", source)
    assert [*store.files("blobs/"), *store.files("segments/")] == files, "nothing must be uploaded again"

    commit(source, tmp_path, day=2, repeated=Blob(contents["small"]))
    with open_database(source) as db:
        db.pack(time.time())
    run("backup", location, "--cluster", source, "--keep", "7d")

    command = [Path(sys.executable).with_name("raftstorage"), "backup", location, "--cluster", source, "--json"]
    with open_database(source) as db:
        follower = subprocess.Popen([*command, "--follow", "--every", "0.1"], stdout=subprocess.PIPE, text=True)
        with follower:
            try:
                assert follower.stdout.readline(), "the first run did not complete"
                with db.transaction() as connection:
                    connection.root["day"] = 3
                last = db.storage.lastTransaction()
                assert any(last.hex() in line for line in follower.stdout)
            finally:
                follower.terminate()
        assert follower.returncode == 128 + signal.SIGTERM

    run("backup", "prune", location, "--keep", "0d")
    assert [span[:2] for span in Archive(store).spans()] == [(last, last)]
    assert json.loads(run("backup", "verify", location, "--json"))["problems"] == []
    run("restore", location, "--dir", str(tmp_path / "restored"))
    with open_database(f"embedded:{tmp_path}/restored", blob_dir=tmp_path / "read") as db:
        root = db.connect().root
        assert root["day"] == 3
        for name, data in (contents | {"repeated": contents["small"]}).items():
            with root[name].open() as file:
                assert file.read() == data
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []


def test_store_operations(location, monkeypatch, caplog):
    store = open_store(location)
    names = ["BACKUP-1", "BACKUP-2", "BACKUP-3", "blobs/aa/1", "blobs/aa/2", "blobs/bb/1", "segments/1"]
    for name in reversed(names):
        store.create(name, b"data")
    for each in (store, open_store(location)):
        with pytest.raises(Exists):
            each.create("BACKUP-1", b"other")
    assert "conditional" not in caplog.text
    for limit in (100, 2):
        monkeypatch.setattr(object_store, "MAX_BUFFERED_FILES", limit)
        monkeypatch.setattr(object_store, "MAX_SKIPPED_FILES", limit)
        monkeypatch.setattr(object_store, "MAX_BUFFERED_TOP_LEVEL_FILES", limit)
        assert [
            file.name for prefix in ("BACKUP-", "blobs/", "segments/") for file in store.files(prefix)
        ] == names
    assert [store.read("BACKUP-1", start, 10) for start in (0, 3, 4, 5)] == [b"data", b"a", b"", b""]

    with store.open_writer("segments/2") as file:
        for _ in range(9):
            file.write(b"x" * (1 << 20))
    assert store.stat("segments/2")[:2] == ("segments/2", 9 << 20)
    for _ in range(2):
        store.remove("segments/2")
    assert store.stat("segments/2") is None
    with pytest.raises(Missing):
        store.read("segments/2", 0, 1)
    with pytest.raises(KeyError), store.open_writer("segments/3") as file:
        file.write(b"incomplete")
        raise KeyError
    del file
    assert store.stat("segments/3") is None


def test_offload_read_sweep_and_verify(location, tmp_path, rng, monkeypatch):
    monkeypatch.setenv("RAFTSTORAGE_BLOB_STORE", location)
    source, data = f"embedded:{tmp_path / 'data'}", rng.randbytes(object_store.PART_BYTES + 1)
    offload = "blobs", "offload", location, "--cluster", source, "--after", "0", "--grace", "0"
    commit(source, tmp_path, kept=Blob(data), dropped=Blob(data[:70_000]))
    assert "offloaded 2 blobs" in run(*offload)
    commit(source, tmp_path, dropped=None)
    run("pack", source, "--days", "0")
    assert "deleted 0 unused" in run(*offload) and "deleted 1 unused" in run(*offload)
    assert "checked 1 blob (" in run("blobs", "verify", location, "--cluster", source, "--read")
    with open_database(source, blob_dir=tmp_path / "empty") as db, db.transaction() as connection:
        assert Path(connection.root["kept"].committed()).read_bytes() == data


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_prune_that_stalls_and_dies_costs_no_blob(location, tmp_path, request, is_encrypted):
    def stall_delete_and_die(name):
        commit(source, tmp_path, logo=Blob(b"the logo"))
        run("backup", location, "--cluster", source)
        store.remove(name)
        raise SystemExit

    if is_encrypted:
        request.getfixturevalue("key_file")
    source, location = f"embedded:{tmp_path}/data", f"{location}-{is_encrypted}"
    commit(source, tmp_path, day=1)
    run("backup", location, "--cluster", source)
    store, pruning = open_store(location), Archive(open_store(location))
    name = blob_name(pruning.blob_digest(hashlib.sha256(b"the logo").digest()))
    store.create(name, b"the logo")
    pruning.publish(lambda old: old)  # a prune deletes only files that are older than its manifest
    pruning.store.remove = stall_delete_and_die
    with pytest.raises(SystemExit):
        delete_files(pruning, ObsoleteFiles(blobs=[store.stat(name)]))
    assert store.stat(name) is None
    run("backup", "verify", location)

    commit(source, tmp_path, logo=None)
    with open_database(source) as db:
        db.pack(time.time())
    run("backup", location, "--cluster", source)
    assert b"".join(store.stream(name)) == b"the logo", "older releases know only the usual name"
