"""A directory store never replaces a file by accident. Mocks imitate the limits of some file systems."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.proto.stores.interface import Exists, Missing, Refused, StoreError, Unavailable
from raftstorage.proto.stores.locations import open_blob_store


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_without_hard_links_a_backup_keeps_its_files_and_a_blob_store_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "no hard links")))
    backup = open_store(str(tmp_path))
    backup.create("manifest", b"first")
    with pytest.raises(Exists):
        backup.create("manifest", b"second")
    with pytest.raises(StoreError, match="has no hard links"):
        open_blob_store(str(tmp_path)).create("epoch", b"token")
    assert read_files(tmp_path) == {"manifest": b"first"}


def test_write_once_storage_keeps_an_earlier_copy_only_if_it_is_complete(tmp_path, monkeypatch):
    store = open_store(str(tmp_path))
    store.create("complete", b"data")
    store.create("truncated", b"da")
    (new := store.create_temporary_file()).write_bytes(b"data")
    monkeypatch.setattr(Path, "replace", Mock(side_effect=PermissionError))
    for name in ("truncated", "absent"):
        with pytest.raises(Refused):
            store.move_in(new, name)
    store.move_in(new, "complete")
    assert read_files(tmp_path) == {"complete": b"data", "truncated": b"da"}


def test_an_empty_location_is_not_the_working_directory():
    with pytest.raises(StoreError, match="no blob store location"):
        open_blob_store("")


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (errno.ENOENT, Missing),
        (errno.EACCES, Refused),
        (errno.EROFS, Refused),
        (errno.ENOSPC, Unavailable),
        (errno.EIO, Unavailable),
        (errno.ENOTDIR, StoreError),
    ],
)
def test_a_failed_creation_leaves_no_file_and_says_whether_a_retry_may_help(tmp_path, monkeypatch, code, kind):
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(code, "reason")))
    with pytest.raises(StoreError, match="name is missing" if kind is Missing else "name: reason$") as raised:
        open_blob_store(str(tmp_path)).create("name", b"data")
    assert type(raised.value) is kind and not read_files(tmp_path)


def test_a_listing_is_sorted_and_descends_only_below_a_directory(tmp_path):
    store = open_blob_store(str(tmp_path))
    for name in ("b", "a2", "a1", ".hidden", "d/z", "d/.hidden", "d/sub/x", "d/so"):
        store.create(name, b"")
    (tmp_path / "d/link").symlink_to(tmp_path)
    listings = {
        "": ["a1", "a2", "b"],
        "a": ["a1", "a2"],
        "d/": ["d/so", "d/sub/x", "d/z"],
        "d/s": ["d/so"],
        "e/": [],
    }
    assert {prefix: [each.name for each in store.files(prefix)] for prefix in listings} == listings


def test_only_old_partial_files_and_old_empty_epochs_are_removed(tmp_path):
    epoch = "blobs/database/00000000000"
    removed = [f"{epoch}1", ".new.12345678", f"{epoch}3/.{'0' * 16}-{'1' * 16}.12345678"]
    old, recent = [".notes.12345678", f"{epoch}4/blob", f"{epoch}4"], [".new.87654321", f"{epoch}2"]
    for number in range(1, 5):
        (tmp_path / f"{epoch}{number}").mkdir(parents=True)
    for name in (*removed, *old, *recent):
        (tmp_path / name).touch()
        if name not in recent:
            os.utime(tmp_path / name, (0, 0))
    open_blob_store(str(tmp_path)).remove_partial_files()
    assert [name for name in (*removed, *old, *recent) if (tmp_path / name).exists()] == [*old, *recent]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_run_deletes_the_temporary_files_of_killed_runs_after_a_sync(tmp_path, monkeypatch):
    killed_run = (
        "import sys; from raftstorage.client.backup.locations import open_store; "
        "print(open_store(sys.argv[1]).create_temporary_file(), end='')"
    )
    running = open_store(str(tmp_path)).create_temporary_file()
    abandoned = Path(subprocess.check_output([sys.executable, "-c", killed_run, tmp_path], text=True))
    # The same pid has not exited on another machine.
    (remote := tmp_path / f".new.{'0' * 16}-{abandoned.name.partition('-')[2]}").touch()
    existed_at_sync = []
    monkeypatch.setattr(os, "sync", lambda: existed_at_sync.append(abandoned.exists()))
    new = open_store(str(tmp_path)).create_temporary_file()
    assert set(tmp_path.iterdir()) == {running, remote, new} and existed_at_sync == [True]
    os.utime(remote, (0, 0))
    open_store(str(tmp_path)).remove_partial_files()
    assert set(tmp_path.iterdir()) == {running, new}
