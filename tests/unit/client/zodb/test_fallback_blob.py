"""Tests of the Blob class that is used if ZODB is not installed."""

import errno
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from raftstorage.client.zodb.fallback.blob import Blob, BlobError


@pytest.fixture
def source(tmp_path, monkeypatch):
    """A file that cannot be renamed, as if it were on another file system."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (source := tmp_path / "source").write_bytes(b"new")
    replace = Path.replace

    def mock_replace(path, target):
        if path == source:
            raise OSError(errno.EXDEV, "cross-device link")
        return replace(path, target)

    monkeypatch.setattr(Path, "replace", mock_replace)
    return source


def read(blob):
    with blob.open() as file:
        return file.read()


@pytest.mark.parametrize("data", [None, b"old"])
def test_consumed_file_is_moved(source, data):
    blob = Blob(data)
    blob.consumeFile(str(source))
    assert read(blob) == b"new" and not source.exists()


@pytest.mark.parametrize("data", [None, b"old"])
def test_failed_copy_keeps_the_blob_and_the_source(source, data):
    def copy_partly(_, target):
        Path(target).write_bytes(b"n")
        raise OSError(errno.ENOSPC, "full")

    blob = Blob(data)
    with mock.patch("shutil.copyfile", copy_partly), pytest.raises(OSError, match="full"):
        blob.consumeFile(str(source))
    assert (read(blob), source.read_bytes()) == (data or b"", b"new")


def test_open_blob_is_not_overwritten(source):
    blob = Blob(b"old")
    with blob.open(), pytest.raises(BlobError, match="Already opened"):
        blob.consumeFile(str(source))
    assert (read(blob), source.read_bytes()) == (b"old", b"new")


def test_invalidation_removes_only_the_working_copy(source):
    blob = Blob()
    blob._p_blob_committed = str(source)
    with blob.open("a") as file:
        file.write(b"+")
    assert read(blob) == b"new+"
    blob._p_invalidate()
    assert [path.read_bytes() for path in source.parent.iterdir()] == [b"new"]
