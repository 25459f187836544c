"""`restore --dir` fills a directory that the operator has prepared."""

from __future__ import annotations

import dataclasses
import itertools
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.segment import PackEvent, Revision
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.locks import FileLock
from raftstorage.ops.backups.restore import LOCK, WORK_PREFIX, build_directory, restore_into, run_test_restore
from raftstorage.ops.cli import app
from raftstorage.proto.tids import previous_tid
from typer.testing import CliRunner
from ZODB.POSException import StorageError

from tests.unit.ops.backups.runs import run_cli
from tests.unit.ops.backups.segments import make_archive, tid, update_manifest, write_items

pytestmark = pytest.mark.integration

CONTENT = b"picture" * 300_000


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    path = tmp_path_factory.mktemp("backup")
    with open_database(f"embedded:{path}/data", blob_dir=path / "blobs") as db, db.transaction() as connection:
        connection.root["blob"] = Blob(CONTENT)
    run("backup", path / "backup", "--cluster", f"embedded:{path}/data")
    return str(path / "backup")


@pytest.fixture
def target(tmp_path):
    path = tmp_path / "target"
    path.mkdir()
    return path


def run(*args, status=0):
    result = CliRunner().invoke(app, [str(word) for word in args])
    assert result.exit_code == status, (result.output, result.exception)
    return result.output


def restore(backup, directory, progress=None):
    archive = Archive(open_store(backup))
    restore_into(archive, archive.resolve_point(None), directory, progress)


def assert_restored(directory):
    assert not list(directory.glob(f"{WORK_PREFIX}*"))
    with (
        open_database(f"embedded:{directory}", blob_dir=directory.parent / "blobs") as db,
        db.connect() as connection,
        connection.root["blob"].open() as file,
    ):
        assert file.read() == CONTENT


@pytest.mark.parametrize("name", ["../target", "../link", "."])
def test_prepared_directory_keeps_its_inode_and_mode(backup, target, monkeypatch, name):
    (target / "lost+found").mkdir()
    target.chmod(0o2710)
    link = target.with_name("link")
    link.symlink_to(target)
    before = target.stat()
    monkeypatch.chdir(target)
    run("restore", backup, "--dir", name)
    assert (target.stat().st_ino, target.stat().st_mode) == (before.st_ino, before.st_mode)
    assert link.is_symlink() and (target / "lost+found").is_dir()
    assert_restored(target)


def test_link_to_a_missing_directory_stays_a_link(backup, tmp_path):
    (tmp_path / "link").symlink_to("new")
    run("restore", backup, "--dir", tmp_path / "link")
    assert (tmp_path / "link").is_symlink()
    assert_restored(tmp_path / "new")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can restore for another user")
def test_restored_files_belong_to_the_owner_of_the_directory(backup, target):
    os.chown(target, 12345, 23456)
    run("restore", backup, "--dir", target)
    assert (target / "node.json").exists()
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (target, *target.rglob("*"))} == {(12345, 23456)}


def test_mount_point(backup, target):
    def run_in_namespace(script):
        command = ["sh", "-c", f"unshare -m sh -c {shlex.quote(f'mount -t tmpfs none target && {script}')}"]
        return subprocess.run(command, cwd=target.parent, capture_output=True, text=True, check=False)

    if (probe := run_in_namespace("true")).returncode:
        pytest.skip(f"cannot mount in a private namespace: {probe.stderr}")
    command = shlex.join(
        [str(Path(sys.executable).with_name("raftstorage")), "restore", backup, "--dir", "target"]
    )
    result = run_in_namespace(f"{command} && cp -a target copy")
    assert result.returncode == 0, result.stderr
    assert_restored(target.with_name("copy"))


def test_directory_with_other_files_is_refused(backup, target):
    (target / ".profile").touch()
    assert "not empty" in run("restore", backup, "--dir", target, status=2)


def test_node_that_starts_during_the_restore_is_not_overwritten(backup, target):
    with pytest.raises(BackupError, match="not empty"):
        restore(backup, target, lambda *_: (target / "node.json").write_text("another node"))
    assert [path.read_text() for path in target.iterdir()] == ["another node"]


def test_failure_while_moving_leaves_the_directory_empty(backup, target, monkeypatch):
    original = Path.replace

    def replace(path, destination):
        if destination == target / "node.json":
            raise OSError("disk failure")
        return original(path, destination)

    monkeypatch.setattr(Path, "replace", replace)
    with pytest.raises(OSError, match="disk failure"):
        restore(backup, target)
    assert list(target.iterdir()) == []


ENTRIES = ["db", "lock", "log", "node.json"]


def build_mock_node(target, text):
    with build_directory(target) as node:
        for name in ("db/data", "log/data", "lock", "node.json"):
            (node / name).parent.mkdir(parents=True, exist_ok=True)
            (node / name).write_text(text)


def kill_restore(target, moves):
    """Imitate a restore that is killed after this many moves, and so cleans nothing up."""
    original, counter = Path.replace, itertools.count()

    def replace(path, destination):
        if next(counter) >= moves:
            raise OSError("mock kill")
        return original(path, destination)

    with (
        mock.patch.object(Path, "replace", replace),
        mock.patch.object(shutil, "rmtree"),
        mock.patch.object(FileLock, "release", lambda lock: os.close(lock._descriptor)),
        pytest.raises(OSError, match="mock kill") if moves < len(ENTRIES) else nullcontext(),
    ):
        build_mock_node(target, "killed")


@pytest.mark.parametrize("moves", range(len(ENTRIES)))
def test_restore_that_was_killed_while_moving_can_be_repeated(target, moves):
    kill_restore(target, moves)
    assert not (target / "node.json").exists()
    build_mock_node(target, "repeated")
    assert {path.name for path in target.iterdir()} == set(ENTRIES)
    assert {path.read_text() for path in target.rglob("*") if path.is_file()} == {"repeated"}


def test_a_restore_can_be_repeated_although_a_power_cut_loses_the_times_that_were_not_synced(target, monkeypatch):
    synced = set()  # by mocks; `fdatasync` does not make a modification time durable
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    monkeypatch.setattr("raftstorage.proto.util.files._F_FULLFSYNC", None)
    kill_restore(target, len(ENTRIES) - 1)
    for path in target.rglob("*"):
        if path.stat().st_ino not in synced:
            os.utime(path, (0, 0))
    build_mock_node(target, "repeated")
    assert (target / "db/data").read_text() == "repeated"


def test_the_record_of_the_moves_does_not_grow_with_the_number_of_files(target):
    with mock.patch.object(shutil, "rmtree"), build_directory(target) as node:
        for name in ("log/data", "node.json", *(f"db/{number}" for number in range(50))):
            (node / name).parent.mkdir(parents=True, exist_ok=True)
            (node / name).touch()
    (record,) = target.glob(f"{WORK_PREFIX}*/*.json")
    assert record.stat().st_size < 128 * len(ENTRIES)


def test_command_repeats_a_restore_that_was_killed_while_moving(backup, target):
    kill_restore(target, len(ENTRIES) - 1)
    with pytest.raises(StorageError, match=r"no node\.json"):
        open_database(f"embedded:{target}")
    run("restore", backup, "--dir", target)
    assert_restored(target)


@pytest.mark.parametrize(
    "state",
    [
        "finished",
        "lost identity",
        "both identities",
        "other identity",
        "other log",
        "other file",
        "empty file",
        "locked",
    ],
)
def test_only_the_entries_of_an_unfinished_restore_are_replaced(target, state):
    kill_restore(target, len(ENTRIES) - (state not in ("finished", "lost identity")))
    lock = FileLock.try_acquire(target / "lock") if state == "locked" else None
    if state == "lost identity":
        (target / "node.json").unlink()
    elif state == "both identities":  # a user has linked the file, or a power cut has kept both of its names
        (target / "node.json").hardlink_to(next(target.glob(".*/node/node.json")))
    elif state == "other log":
        shutil.copytree((target / "log").rename(target.with_name("moved")), target / "log")
    elif state == "empty file":
        shutil.rmtree(target / "db")
        (target / "db").touch()
    elif state in ("other identity", "other file"):
        (target / ("node.json" if state == "other identity" else "notes")).touch()
    before = set(target.glob("[!.]*")), set(target.glob("[!.]*/*"))
    with pytest.raises(BackupError, match=r"not empty|in use"):
        build_mock_node(target, "repeated")
    assert (set(target.glob("[!.]*")), set(target.glob("[!.]*/*"))) == before
    if lock is not None:
        lock.release()
        build_mock_node(target, "repeated")
        assert (target / "log/data").read_text() == "repeated"


def test_a_node_that_ran_just_before_the_moves_are_undone_keeps_its_files(target, monkeypatch):
    def run_mock_node_first(path, acquire=FileLock.try_acquire):
        if path == target / "lock":
            (target / "log/data").write_text("committed")
        return acquire(path)

    kill_restore(target, len(ENTRIES) - 1)
    monkeypatch.setattr(FileLock, "try_acquire", run_mock_node_first)
    with pytest.raises(BackupError, match="not empty"):
        build_mock_node(target, "repeated")
    assert (target / "log/data").read_text() == "committed"


def test_the_moves_are_undone_durably_before_their_record_is_deleted(target, monkeypatch):
    kill_restore(target, len(ENTRIES) - 1)
    (record,), synced = target.glob(f"{WORK_PREFIX}*/*.json"), []

    def mock_sync(directory):
        if directory == target and record.exists():
            synced.append(list(target.glob("[!.]*")))

    monkeypatch.setattr("raftstorage.ops.backups.restore.sync_directory", mock_sync)
    build_mock_node(target, "repeated")
    assert [] in synced


def test_a_work_directory_beside_the_target_has_moved_nothing_into_the_parent(target):
    kill_restore(target, 0)
    next(target.glob(f"{WORK_PREFIX}*")).rename(target.with_name(".target-killed"))
    shutil.rmtree(target)
    (file := target.with_name("lock")).touch()
    build_mock_node(target, "repeated")
    assert set(target.parent.iterdir()) == {file, target}


@pytest.mark.parametrize("name", [".target-old/moves.json", f"rescued/{LOCK}"])
def test_a_directory_of_the_user_is_not_taken_for_a_work_directory(target, name):
    (file := target.parent / name).parent.mkdir()
    file.write_text("{}")
    build_mock_node(target, "restored")
    assert file.exists()


def test_a_work_directory_that_cannot_be_removed_does_not_fail_a_complete_restore(target):
    with mock.patch.object(os, "rmdir", side_effect=OSError("mock of NFS, which keeps the open lock file")):
        build_mock_node(target, "restored")
    assert (target / "node.json").read_text() == "restored"


def test_a_test_restore_fails_if_the_last_transaction_is_missing(backup, monkeypatch):
    def restore_too_little(archive, point, *args):
        return restore_into(archive, previous_tid(point), *args)

    monkeypatch.setattr("raftstorage.ops.backups.restore.restore_into", restore_too_little)
    with pytest.raises(BackupError, match="but the restored database ends with"):
        run_test_restore(Archive(open_store(backup)))


def test_the_checksum_of_the_last_segment_is_verified(tmp_path, target):
    archive = make_archive(tmp_path / "backup", 1)
    update_manifest(archive, parts=[dataclasses.replace(archive.manifest.parts[0], sha256="0" * 64)])
    with pytest.raises(BackupError, match="checksum"):
        restore(archive.store.name, target)
    assert list(target.iterdir()) == []


def test_a_pack_to_a_time_between_two_transactions_is_skipped(tmp_path, target):
    archive = make_archive(tmp_path / "backup")
    items = [1, Revision(tid(0), b"a"), PackEvent(tid(2), False), 3, Revision(tid(0), b"b")]
    update_manifest(archive, parts=[write_items(archive, 0, 3, items)])
    assert restore_into(archive, tid(3), target) == tid(3)


def test_work_directory_of_another_restore(backup, target):
    work = target / f"{WORK_PREFIX}other"
    (work / "node").mkdir(parents=True)
    lock = FileLock.try_acquire(work / LOCK)
    with pytest.raises(BackupError, match="another restore"):
        restore(backup, target)
    lock.release()
    (work / LOCK).touch()  # what a killed restore leaves
    run("restore", backup, "--dir", target)
    assert_restored(target)


def test_a_restored_database_reissues_no_oid_of_the_backup_or_of_another_restore(db_address, tmp_path):
    def create_object(location):
        with open_database(location) as db:
            with db.transaction() as connection:
                created = connection.root()["new"] = PersistentMapping()
            return int.from_bytes(created._p_oid), db.storage.lastTransaction().hex()

    (_, point), (later, _) = create_object(db_address), create_object(db_address)
    run_cli(0, "backup", tmp_path / "backup", "--cluster", db_address)
    oids = set()
    for name in ("first", "second"):
        run_cli(0, "restore", tmp_path / "backup", "--at", point, "--dir", tmp_path / name)
        oids.add(create_object(f"embedded:{tmp_path / name}")[0])
    assert len(oids) == 2 and min(oids) > later + (1 << 32)
