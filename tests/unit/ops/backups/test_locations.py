"""Backup locations as users type them, and the one-line errors for unusable locations."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError, DirectoryStore, Unavailable
from raftstorage.ops.cli import app
from typer.testing import CliRunner


@pytest.mark.parametrize(
    ("location", "message"),
    [
        ("", "no backup location given"),
        ("file", "file is a file: a backup location must be a directory"),
        ("file/below", "Not a directory"),
        ("s3:/bucket/x", "use a directory, or s3://BUCKET/FOLDER"),
        ("s3:bucket", "use a directory, or s3://BUCKET/FOLDER"),
        ("s3://", "use a directory, or s3://BUCKET/FOLDER"),
        ("http://bucket/x", "use a directory, or s3://BUCKET/FOLDER"),
        ("S3://bucket/x", "use a directory, or s3://BUCKET/FOLDER"),
        ('"s3://bucket/x"', "use a directory, or s3://BUCKET/FOLDER"),
        ("backup:s3://bucket/x", "use a directory, or s3://BUCKET/FOLDER"),
        ("user@host:/backups", "use a directory, or s3://BUCKET/FOLDER"),
        ("12:00/x", "there is no backup"),
        ("s3://bucket/x", "s3://bucket/x: no credentials found: set AWS_ACCESS_KEY_ID"),
        ("s3://bucket/x", "env-no-export` prints. In a file such as store.env, write NAME=value without `export`"),
        ("nothing", "there is no backup"),
    ],
)
def test_invalid_locations(location: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    Path("file").touch()
    done = CliRunner().invoke(app, ["backup", "list", location])
    assert done.exit_code in (1, 2)
    assert message in done.output
    assert done.output.count("\n") == 1


@pytest.mark.parametrize(
    "location", ["~/a b/ü/", "file://{home}/a%20b/%C3%BC", "file:{home}/a b/ü", "{home}//a b/ü"]
)
def test_different_spellings_name_the_same_directory(
    location: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    open_store(location.format(home=tmp_path)).create("x", b"1")
    assert (tmp_path / "a b" / "ü" / "x").read_bytes() == b"1"


def test_full_disk_and_inaccessible_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DirectoryStore(tmp_path)
    with pytest.raises(Unavailable, match="segments/x: No space left"), store.open_writer("segments/x"):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    assert list(store.files("segments/")) == []

    def closed(*_: object, **__: object) -> bool:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with monkeypatch.context() as patch, pytest.raises(BackupError, match=f"^{tmp_path}: Permission denied$"):
        patch.setattr(Path, "stat", closed)
        open_store(str(tmp_path))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["directory", "bucket"])
def test_new_backup_requires_an_empty_location(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    location = f"{tmp_path}/backup" if kind == "directory" else request.getfixturevalue("bucket")
    args = ["backup", location, f"--cluster=embedded:{tmp_path}/data"]

    def run(status: int, *more: str) -> str:
        done = CliRunner().invoke(app, [*args, *more])
        assert done.exit_code == status, done.output
        return done.output

    ClientStorage(f"embedded:{tmp_path}/data").close()
    store = open_store(location)
    for name in ("lost+found/1", ".snapshot/a", ".DS_Store", "letters/one.txt"):
        store.create(name, b"1")
    assert "is not empty and is not a backup (it contains letters): use a new directory" in run(2)
    store.remove("letters/one.txt")
    if kind == "directory":
        Path(location, "letters").rmdir()
    assert "no new transactions: the database is empty" in run(0), (
        "an empty database must not be reported with the date 1900"
    )
    store.create("README.txt", b"1")
    with open_database(f"embedded:{tmp_path}/data") as db:
        db.run(lambda connection: connection.root().update(n=1))
        assert "2 transactions" in run(0)

    store.remove("README.txt")
    for file in [*store.files("BACKUP-")]:
        store.remove(file.name)
    assert "backup files but no manifest (BACKUP-*.json)" in run(2)


def test_repeated_blob_is_synced_before_it_replaces_the_existing_copy(tmp_path, monkeypatch):
    store, target, synced = open_store(str(tmp_path)), tmp_path / "blobs/1", []
    monkeypatch.setattr("raftstorage.proto.stores.directory.sync", lambda _: synced.append(target.stat().st_ino))
    store.move_in(store.create_temporary_file(), "blobs/1")
    first = target.stat().st_ino
    store.move_in(store.create_temporary_file(), "blobs/1")
    assert synced == [first], "expected one sync, before the first copy is replaced"
    assert target.stat().st_ino != first
