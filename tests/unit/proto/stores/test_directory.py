"""A directory store never replaces a file by accident. Mocks imitate the limits of some file systems."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.proto.stores.interface import Exists, Refused, StoreError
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
