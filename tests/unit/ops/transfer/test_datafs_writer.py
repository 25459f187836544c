"""An export to a Data.fs: its locks, and what it does with the files that it finds."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.datafs_writer import open_datafs_target
from ZODB.blob import FilesystemHelper
from ZODB.utils import p64

from tests.unit.ops.transfer.files import content_of, make_datafs, offsets, run_export, run_import
from tests.unit.ops.transfer.histories import write_history


@pytest.mark.integration
def test_a_lock_failure_is_not_reported_as_in_use(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address)

    def flock(descriptor: int, flags: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr("zc.lockfile.fcntl", SimpleNamespace(flock=flock))
    with pytest.raises(CommandError, match=r"cannot be locked: .*No locks available"):
        run_export(path, db_address)


def test_a_second_export_leaves_the_file_of_a_running_export_alone(tmp_path: Path) -> None:
    directory = tmp_path / "exports"
    directory.mkdir()
    path, partial = directory / "out.fs", directory / "out.fs.part"
    with open_datafs_target(path, None):
        intact = partial.read_bytes()
        partial.write_bytes(intact + b"\x03\xff")  # the first bytes of a transaction
        before = {file: file.read_bytes() for file in directory.iterdir()}
        with pytest.raises(CommandError, match="in use by another process"), open_datafs_target(path, None):
            pass
        assert {file: file.read_bytes() for file in directory.iterdir()} == before
    assert not list(directory.iterdir())


@pytest.mark.parametrize("name", ["out.fs", "out.fs.part"])
def test_a_file_of_another_format_is_not_overwritten(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("notes")
    with pytest.raises(CommandError, match=r"is not a Data\.fs"), open_datafs_target(tmp_path / "out.fs", None):
        pass
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "notes"}


@pytest.mark.integration
@pytest.mark.parametrize("name", ["out.fs", "out.fs.part"])
def test_an_empty_file_is_filled(tmp_path: Path, db_address: str, name: str) -> None:
    run_import(source := make_datafs(tmp_path / "Data.fs"), db_address)
    (tmp_path / name).touch()
    run_export(tmp_path / "out.fs", db_address)
    assert content_of(tmp_path / "out.fs") == content_of(source)


@pytest.mark.integration
@pytest.mark.parametrize("torn_bytes", [2, 60])
def test_a_resumed_export_truncates_only_the_torn_transaction(
    tmp_path: Path, db_address: str, torn_bytes: int
) -> None:
    run_import(source := make_datafs(tmp_path / "Data.fs"), db_address)
    (tmp_path / "out.fs.part").write_bytes(source.read_bytes()[: offsets(source)[4] + torn_bytes])
    assert run_export(tmp_path / "out.fs", db_address).resumed_after == content_of(source)[3][0]
    assert content_of(tmp_path / "out.fs") == content_of(source)
    assert not list(tmp_path.glob("out.fs.part*"))


def test_blobs_stay_readable_in_a_directory_that_has_lost_its_layout_marker(tmp_path: Path) -> None:
    blobs = tmp_path / "blobs"
    blob = Path(FilesystemHelper(str(blobs), "bushy").getBlobFilename(p64(1), p64(2)))
    blob.parent.mkdir(parents=True)
    blob.write_text("kept")
    with open_datafs_target(make_datafs(tmp_path / "Data.fs"), blobs):
        assert Path(FilesystemHelper(str(blobs)).getBlobFilename(p64(1), p64(2))).read_text() == "kept"


@pytest.mark.parametrize("writer", ["Path.write_bytes", "FileStorage"])
def test_a_disk_without_space_for_the_header_is_reported(
    tmp_path: Path, writer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mock_full_disk(path: str, *_: object, **__: object) -> None:
        Path(path).touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(f"raftstorage.ops.transfer.datafs_writer.{writer}", mock_full_disk)
    with pytest.raises(OSError, match="No space"), open_datafs_target(tmp_path / "out.fs", None):
        pass
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("is_placeholder", [False, True])
def test_a_partial_file_replaces_only_an_empty_file(tmp_path: Path, is_placeholder: bool) -> None:
    (path := tmp_path / "out.fs").touch()
    partial = write_history(tmp_path / "out.fs.part", "1: 0")
    expected = content_of(partial if is_placeholder else write_history(path, "2: 0"))
    with open_datafs_target(path, None):
        pass
    assert content_of(path) == expected


def test_only_a_regular_file_is_a_target(tmp_path: Path) -> None:
    """A device has the size 0, and must not be taken for an empty Data.fs."""
    with pytest.raises(CommandError, match=r"is not a Data\.fs"), open_datafs_target(tmp_path, None):
        pass
