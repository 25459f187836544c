"""Whatever a command reports as written survives a power cut, and nothing is published before it is durable."""

import errno
import os
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import ZODB
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.announcements import announce
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import blob_name
from raftstorage.ops.backups import writer
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.local import LocalCluster
from raftstorage.ops.offloading import offloader
from raftstorage.ops.offloading.cluster import OffloadClient
from raftstorage.ops.offloading.offloader import Offloader, Settings
from raftstorage.ops.transfer.blob_directory import CLAIM_FILE, release_claim, write_claim
from raftstorage.ops.transfer.datafs_writer import publish
from raftstorage.ops.transfer.filestorage import prepare_target
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import StoreError
from raftstorage.proto.stores.locations import open_blob_store
from raftstorage.proto.util import files
from ZODB.FileStorage import FileStorage

from tests.support.in_process import start_nodes
from tests.support.offloading import Site, run
from tests.support.power_cuts import PowerCutModel
from tests.unit.ops.backups.segments import make_archive, store_blob
from tests.unit.ops.transfer.histories import copy_between, write_history

pytestmark = pytest.mark.integration

#: Files beside a Data.fs that are checked or rebuilt when they are used.
REBUILT = ("Data.fs.*",)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    (root := tmp_path.resolve() / "disk").mkdir()
    with closing(PowerCutModel(root, monkeypatch)) as model:
        yield model


@pytest.fixture(params=["individual syncs", "one sync"])
def batch_size(request, monkeypatch):
    if request.param == "one sync":
        monkeypatch.setattr(files, "MAX_INDIVIDUAL_SYNCS", 2)


@pytest.fixture
def source(tmp_path):
    add_blobs(address := f"embedded:{tmp_path}/source", tmp_path)
    return address


def add_blobs(address, directory, count=4):
    with open_database(address, blob_dir=directory / "cache") as db, db.transaction() as connection:
        for _ in range(count):
            connection.root()[len(connection.root())] = Blob(os.urandom(100))


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_backup_publishes_only_durable_files(disk, source, tmp_path, monkeypatch, batch_size, is_encrypted):
    backup, manifests, losses = disk.root / "new" / "backup", [], []
    if is_encrypted:
        run("backup", "keygen", tmp_path / "key")
        monkeypatch.setenv("RAFTSTORAGE_BACKUP_KEY_FILE", str(tmp_path / "key"))

    def check(partial, path):
        if (path.exists() or not path.match("blobs/*/*")) and not disk.has_durable_contents(partial):
            losses.append(f"contents of {path}")
        if path.match("BACKUP-*"):
            manifests.append(path)
            losses.extend(disk.find_losses(ignore=[".*"]))

    disk.before_naming(check)
    for _ in range(2):
        add_blobs(source, tmp_path)
        manifests.clear()
        run("backup", backup, "--cluster", source)
        assert manifests
        assert losses + disk.find_losses() == []


def test_only_an_announced_blob_gets_a_spare_and_the_spare_is_durable(disk):
    archive = make_archive(disk.root)
    digests = [store_blob(archive, data).digest for data in (b"announced", b"other")]
    archive.store.flush()
    archive.save_spares(replace(archive.manifest, deleting=announce({}, "id", [blob_name(digests[0])])), digests)
    assert [each.read_bytes() for each in disk.root.glob("blobs/*/*-*")] == [b"announced"]
    assert disk.find_losses() == []


def test_repaired_blob_is_durable(disk, source):
    run("backup", disk.root, "--cluster", source)
    (blob := next(disk.root.glob("blobs/*/*"))).unlink()
    run("backup", disk.root, "--cluster", source)
    assert blob.exists()
    assert disk.find_losses() == []


def test_backup_syncs_the_manifest_of_a_killed_run(disk, source):
    run("backup", disk.root, "--cluster", source)
    disk.forget(disk.root)
    with mock.patch.object(writer, "_refresh_idle", return_value=None):  # the manifest is recent enough
        run("backup", disk.root, "--cluster", source)
    assert disk.find_losses() == []


def test_backup_syncs_the_blob_of_a_killed_repair(disk, source):
    run("backup", disk.root, "--cluster", source)
    (blob := next(disk.root.glob("blobs/*/*"))).unlink()
    flush = DirectoryStore.flush

    def kill_after_repair(store):
        if blob.exists():
            raise SystemExit(137)
        flush(store)

    with mock.patch.object(DirectoryStore, "flush", kill_after_repair):
        run("backup", disk.root, "--cluster", source, status=137)
    assert not disk.has_durable_contents(blob)
    run("backup", disk.root, "--cluster", source)
    assert disk.find_losses() == []


def test_store_syncs_the_directories_of_a_killed_run(disk):
    (disk.root / "store/blobs/database").mkdir(parents=True)
    with DirectoryStore(disk.root / "store").open_writer("blobs/database/epoch/blob") as file:
        file.write(b"blob")
    assert disk.find_losses() == []


@pytest.mark.parametrize("command", ["backup", "restore", "export", "keygen", "certs", "embedded"])
def test_directories_that_were_just_created_become_durable(disk, source, tmp_path, command):
    (directory := disk.root / "new" / "directory").mkdir(parents=True)
    if command == "embedded":
        open_database(f"embedded:{directory}").close()
        assert disk.has_durable_name(directory / "node.json")
        return
    if command == "restore":
        run("backup", tmp_path / "backup", "--cluster", source)
    commands = {
        "backup": ("backup", directory, "--cluster", source),
        "restore": ("restore", tmp_path / "backup", "--dir", directory),
        "export": ("export", directory / "Data.fs", "--blob-dir", directory / "blobs", "--cluster", source),
        "keygen": ("backup", "keygen", directory / "key"),
        "certs": ("certs", "init", "--dir", directory),
    }
    run(*commands[command])
    assert disk.find_losses(ignore=REBUILT) == []


@pytest.mark.parametrize(("code", "status"), [(errno.EINVAL, 0), (errno.EACCES, 0), (errno.EIO, 1)])
def test_only_a_directory_that_can_never_be_synced_is_skipped(source, tmp_path, monkeypatch, code, status):
    (share := tmp_path.resolve() / "share").mkdir()
    sync_directory = files.sync_directory

    def refuse(directory):
        if directory.is_relative_to(share):
            raise OSError(code, "mock refusal")
        sync_directory(directory)

    monkeypatch.setattr(files, "sync_directory", refuse)
    run("export", tmp_path / "Data.fs", "--blob-dir", share / "blobs", "--cluster", source, status=status)
    run("certs", "token", "shop", "--role", "reader", "--file", share / "tokens", status=status)


def fail_syncs(monkeypatch, share, code, *, of_directories=True):
    """Mock a file system at `share` on which each sync of a directory, or else of a file, fails with `code`."""

    def sync_or_fail(real, descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").resolve()
        if path.is_relative_to(share.resolve()) and path.is_dir() is of_directories:
            raise OSError(code, "mock refusal")
        real(descriptor)

    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, partial(sync_or_fail, getattr(os, name)))


def write_file(store):
    with store.open_writer("segments/file") as file:
        file.write(b"data")


def move_in_file(store):
    store.move_in(store.create_temporary_file(), "blobs/00/0")
    store.flush()


@pytest.mark.parametrize("write", [lambda store: store.create("file", b"data"), write_file, move_in_file])
@pytest.mark.parametrize("open_", [open_store, open_blob_store])
@pytest.mark.parametrize("of_directories", [True, False])
@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.EIO])
def test_only_a_backup_skips_an_impossible_directory_sync(
    tmp_path, monkeypatch, write, open_, of_directories, code
):
    store = open_(str(tmp_path / "store"))
    fail_syncs(monkeypatch, tmp_path, code, of_directories=of_directories)
    is_impossible = of_directories and code != errno.EIO
    if is_impossible and open_ is open_store:
        write(store)
    else:
        with pytest.raises(StoreError, match="mock refusal") as failure:
            write(store)
        assert ("cannot sync the directory" in str(failure.value)) is is_impossible


def test_a_share_without_directory_syncs_can_hold_a_backup_but_no_node(source, tmp_path, monkeypatch):
    fail_syncs(monkeypatch, share := tmp_path / "share", errno.EINVAL)
    for _ in range(2):
        run("backup", share / "backup", "--cluster", source)
    run("backup", "try", share / "backup")
    assert "cannot sync the directory" in run("restore", share / "backup", "--dir", share / "node", status=1)
    assert "cannot sync the directory" in run("shell", f"embedded:{share}/new", "-c", "pass", status=1)
    with (
        pytest.raises(OSError, match="cannot sync"),
        files.open_durably(share / "file", temporary=share / "new-file"),
    ):
        pass


def test_blob_is_replaced_only_by_a_durable_copy(disk):
    store = DirectoryStore(disk.root / "new")
    for _ in range(2):
        store.flush()
        (path := store.create_temporary_file()).write_bytes(b"blob")
        store.move_in(path, "blobs/00/0")
    assert disk.has_durable_contents(disk.root / "new/blobs/00/0")
    store.flush()
    assert disk.find_losses() == []


def test_backup_does_not_sync_each_of_many_blobs(disk, source, tmp_path):
    add_blobs(source, tmp_path, 100)
    run("backup", disk.root, "--cluster", source)
    assert disk.syncs < 20


def fail_syncs_of_objects(*errors):
    """Return a mock that raises each error once, after the first object of a blob store has got its name."""
    sync_directory, errors = files.sync_directory, list(errors)

    def sync_or_fail(directory):
        if errors and directory.match("blobs/*/????????????") and any(directory.iterdir()):
            raise errors.pop()
        sync_directory(directory)

    return mock.patch("raftstorage.proto.stores.directory.sync_directory", sync_or_fail)


@pytest.mark.parametrize("failed_syncs", [0, 1, 2])
def test_nodes_drop_only_durable_blobs(disk, tmp_path, monkeypatch, failed_syncs):
    store, mark, losses = disk.root / "new" / "store", OffloadClient.mark, []

    def check_and_mark(*arguments):
        losses.extend(disk.find_losses())
        mark(*arguments)

    monkeypatch.setattr(OffloadClient, "mark", check_and_mark)
    with start_nodes(tmp_path, 1, blob_store=str(store)) as nodes:
        site = Site(nodes.addresses, tmp_path)
        site.store = store
        if failed_syncs:  # the retry finds the object intact, and has no other object to write
            site.write(first=b"1" * 70_000)
            monkeypatch.setattr(offloader, "POLL_SECONDS", 0.01)
            with (
                open_cluster(site.addresses, "offload", 60.0, read_only=False) as cluster,
                fail_syncs_of_objects(*[OSError(errno.EIO, "mock failure")] * failed_syncs),
            ):
                next(Offloader(cluster, None, DirectoryStore(store), Settings(after_seconds=0)).follow())
        else:
            site.write(first=b"1" * 70_000, second=b"2" * 80_000)
            site.offload()
    assert len(site.objects()) == (1 if failed_syncs else 2)
    assert losses + disk.find_losses() == []


@pytest.mark.parametrize("ending", [SystemExit(1), OSError(errno.EIO, "mock failure")], ids=["killed", "failed"])
def test_repeated_repair_syncs_the_object_of_the_first(disk, tmp_path, ending):
    with start_nodes(tmp_path, 1, blob_store=str(disk.root)) as nodes:
        site = Site(nodes.addresses, tmp_path)
        site.store = disk.root
        site.write(first=b"1" * 70_000)
        run("backup", tmp_path / "backup", "--cluster", site.addresses)
        site.offload()
        (blob := site.objects()[0]).unlink()
        disk.sync_all()
        with fail_syncs_of_objects(ending):
            site.blobs("repair", "--backup", tmp_path / "backup", status=1)
        assert "repaired 0 objects" in site.blobs("repair", "--backup", tmp_path / "backup")
    assert disk.has_durable_name(blob)


@pytest.mark.parametrize("is_prepared", [False, True])
def test_restored_directory_is_durable_before_it_can_be_opened(disk, source, tmp_path, is_prepared):
    run("backup", tmp_path / "backup", "--cluster", source)
    target, checks = disk.root / "new" / "node", []
    if is_prepared:
        target.mkdir(parents=True)
        disk.sync_all()

    def check(built, path):
        if path == target:
            checks.append(all(disk.has_durable_contents(each) for each in built.rglob("*") if each.is_file()))
        elif path == target / "node.json":
            checks.append(not disk.find_losses(ignore=[f"{target}/.*/*", f"{target}/.*/*/*"]))

    disk.before_naming(check)
    run("restore", tmp_path / "backup", "--dir", target)
    assert checks == [True]
    assert disk.find_losses() == []


@pytest.mark.parametrize("has_config", [False, True])
def test_export_is_durable(disk, source, tmp_path, batch_size, has_config):
    path, blobs = disk.root / "data" / "Data.fs", disk.root / "new" / "blobs"
    path.parent.mkdir()
    target = [path, "--blob-dir", blobs]
    if has_config:
        blobs.parent.mkdir()
        target = [tmp_path / "target.conf"]
        target[0].write_text(f"<filestorage>\npath {path}\nblob-dir {blobs}\n</filestorage>\n")
    disk.sync_all()
    for count in (4, 8):
        run("export", *target, "--cluster", source)
        assert len(list(blobs.rglob("*.blob"))) == count
        assert disk.find_losses(ignore=REBUILT) == []
        add_blobs(source, tmp_path)


@pytest.mark.parametrize("has_more", [False, True])
@pytest.mark.parametrize("kind", ["new", "empty", "exported", "deleted", "older", "config"])
def test_resumed_export_includes_durable_blobs_of_the_killed_run(disk, source, tmp_path, kind, has_more):
    path, blobs = disk.root / "Data.fs", disk.root / "blobs"
    export = "export", path, "--blob-dir", blobs, "--cluster", source
    if kind == "config":
        (config := tmp_path / "target.conf").write_text(
            f"<filestorage>\npath {path}\nblob-dir {blobs}\n</filestorage>"
        )
        export = "export", config, "--cluster", source
    elif kind == "empty":
        path.touch()
    elif kind == "exported":
        run(*export)
        add_blobs(source, tmp_path)
    elif kind in ("deleted", "older"):  # the killed run ends exactly where the remaining receipt does
        run(*export)
        older, older_blobs = path.read_bytes(), set(blobs.rglob("*.blob") if kind == "older" else ())
        add_blobs(source, tmp_path)
        run(*export)
        for each in {path, disk.root / "Data.fs.index", *blobs.rglob("*.blob")} - older_blobs:
            each.unlink(missing_ok=True)
        if kind == "older":
            path.write_bytes(older)
        disk.sync_all()
    with mock.patch.object(files.SyncBatch, "flush", side_effect=OSError("mock kill")):
        run(*export, status=1)
    if has_more:
        add_blobs(source, tmp_path)
    run(*export)
    assert disk.find_losses(ignore=REBUILT) == []


@pytest.mark.parametrize("is_new", [False, True])
def test_resumed_export_refuses_a_file_whose_blob_was_lost(disk, source, tmp_path, is_new):
    export = "export", disk.root / "Data.fs", "--blob-dir", disk.root / "blobs", "--cluster", source
    if not is_new:
        run(*export)
        add_blobs(source, tmp_path)
    with mock.patch.object(files.SyncBatch, "flush", side_effect=OSError("mock kill")):
        run(*export, status=1)
    next(blob for blob in disk.root.rglob("*.blob") if not disk.has_durable_name(blob)).unlink()
    assert "is missing in" in run(*export, status=2)


def test_repeated_export_syncs_only_its_file_and_name(disk, source, monkeypatch):
    export = "export", disk.root / "Data.fs", "--blob-dir", disk.root / "blobs", "--cluster", source
    run(*export)
    disk.forget(disk.root, disk.root / "Data.fs")
    monkeypatch.setattr(os, "sync", mock.Mock(side_effect=AssertionError("a finished export needs no such sync")))
    run(*export)
    assert disk.find_losses(ignore=REBUILT) == []


def test_claim_of_a_blob_directory_begins_and_ends_durably(disk):
    write_claim(disk.root, "Data.fs")
    assert disk.find_losses() == []
    release_claim(disk.root)
    assert not disk.may_reappear(disk.root / CLAIM_FILE)


def test_published_file_is_durable(disk):
    (partial := disk.root / "Data.fs.part").write_bytes(b"unsynced")
    publish(partial, disk.root / "Data.fs")
    assert disk.find_losses() == []


def test_erased_export_cannot_return_once_its_blobs_are_claimed(disk):
    path, blobs, checks = disk.root / "data" / "Data.fs", disk.root / "blobs", {}
    path.parent.mkdir()
    prepare_target(path, blobs, create=True, is_own_blob_dir=True)
    disk.sync_all()
    disk.before_naming(lambda _, target: checks.setdefault(target.name, disk.may_reappear(path)))
    prepare_target(path, blobs, create=True, is_own_blob_dir=True)
    assert not checks[CLAIM_FILE]


def test_export_syncs_a_blob_file_that_it_reuses(disk, source, tmp_path):
    export = "export", disk.root / "Data.fs", "--blob-dir", disk.root / "blobs", "--cluster", source
    run(*export)
    add_blobs(source, tmp_path, 1)
    run("export", tmp_path / "other.fs", "--blob-dir", tmp_path / "blobs", "--cluster", source)
    newest = max(tmp_path.glob("blobs/**/*.blob"), key=lambda blob: blob.name).parent
    shutil.copytree(newest, disk.root / newest.relative_to(tmp_path))
    run(*export)
    assert disk.find_losses(ignore=REBUILT) == []


def test_export_without_blobs_syncs_the_name_of_an_existing_file(disk, tmp_path):
    (disk.root / "Data.fs").touch()
    copy_between(write_history(tmp_path / "source.fs", "1: 0"), f"file://{disk.root}/Data.fs")
    assert disk.find_losses(ignore=REBUILT) == []


def test_export_repairs_an_empty_layout_marker(disk, source):
    path, blobs = disk.root / "Data.fs", disk.root / "blobs"
    run("export", path, "--blob-dir", blobs, "--cluster", source)
    (blobs / ".layout").write_bytes(b"")
    disk.sync_all()
    run("export", path, "--blob-dir", blobs, "--cluster", source)
    assert disk.find_losses(ignore=REBUILT) == []
    with closing(ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))) as db, db.transaction() as connection:
        assert len(Path(connection.root()[0].committed()).read_bytes()) == 100


def test_keys_certificates_and_tokens_are_durable(disk):
    authority = "--dir", disk.root / "new" / "ca"
    for command in (
        ("certs", "init", *authority),
        ("certs", "issue", "shop", "--role", "writer", *authority),
        ("certs", "issue", "other", "--role", "writer", *authority),
        ("certs", "issue", "shop", *authority),
        ("certs", "withdraw", "shop", *authority),
        ("certs", "token", "first", "--role", "reader", "--file", disk.root / "tokens"),
        ("certs", "token", "second", "--role", "reader", "--file", disk.root / "tokens"),
        ("backup", "keygen", disk.root / "key"),
    ):
        run(*command)
        assert disk.find_losses() == [], command


def test_local_cluster_remembers_its_members(disk):
    LocalCluster(3, directory=disk.root / "new" / "cluster")
    assert disk.find_losses() == []


def test_a_link_keeps_pointing_to_the_durable_file(disk, tmp_path):
    (link := tmp_path / "link").symlink_to(disk.root / "report")
    with files.open_durably(link) as file:
        file.write(b"report")
    assert link.is_symlink()
    assert disk.find_losses() == []


def test_a_device_is_written_without_a_sync():
    with files.open_durably(Path(os.devnull)) as file:
        assert file.write(b"report") == 6
