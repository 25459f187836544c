"""Tests of blob files that are hard-linked into the database directory."""

import os
from contextlib import closing
from unittest import mock

import pytest
from raftstorage.node.engine.store import blob_files
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import feed, p64
from tests.support.engines import RocksEngine
from tests.unit.node.engine.blob_commands import DATA, UP, chunk, commit, with_blob
from tests.unit.node.engine.blob_model import crc
from tests.unit.node.engine.catalog_commands import LEVEL

FILE = b"F" * 16


@pytest.fixture
def source(tmp_path):
    (path := tmp_path / "source").write_bytes(DATA)
    return path


@pytest.fixture
def engine(tmp_path, source):
    with closing(RocksEngine(tmp_path / "db")) as engine:
        assert not engine.chunk_store.enable_dedicated_files()
        engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, LEVEL))
        assert engine.chunk_store.enable_dedicated_files()
        assert engine.state.store.blob_files.link_file(source, FILE.hex())
        yield engine


def upload_file(file=FILE, size=None):
    command = pb.BlobFileCommand(upload_id=UP, file=file, size=size or len(DATA), crc32c=crc(DATA))
    return pb.Command(blob_file=command).SerializeToString()


def test_startup_removes_only_temporary_links(tmp_path, source):
    for name in ("a.kept", "a.linking", "1.sst"):
        (tmp_path / name).hardlink_to(source)
    assert blob_files.LinkedBlobFiles(tmp_path).sizes() == {"a": len(DATA)}
    assert {path.name for path in tmp_path.iterdir()} == {"source", "a.kept", "1.sst"}


def test_failed_sync_removes_the_link_and_keeps_the_source(tmp_path, source):
    with mock.patch.object(blob_files, "sync", side_effect=OSError), pytest.raises(OSError):
        blob_files.LinkedBlobFiles(tmp_path).link_file(source, "a")
    assert list(tmp_path.iterdir()) == [source]
    assert source.read_bytes() == DATA


def test_uploaded_file_cannot_be_extended_or_replaced(engine):
    feed(engine, upload_file())
    assert "already complete" in feed(engine, chunk(len(DATA), b"more"))[0].rejection
    assert "already exists" in feed(engine, upload_file(b"G" * 16))[0].rejection
    assert "malformed" in feed(engine, upload_file(b"G"))[0].rejection
    feed(engine, *commit(10, with_blob(1)))
    assert engine.blobs.load_blob(p64(1), p64(10), 0, len(DATA))[0] == DATA


@pytest.mark.parametrize("fields", [{"file": b"G" * 16}, {"size": len(DATA) - 1}, {"size": len(DATA) + 1}])
def test_missing_or_resized_file_does_not_become_an_upload(engine, fields):
    with pytest.raises(EngineError, match="blob file"):
        feed(engine, upload_file(**fields))
    assert engine.blobs.upload_size(UP) is None


def test_a_link_is_synced_before_it_is_used_and_a_copied_segment_is_linked_again(tmp_path, source):
    (directory := tmp_path / "db").mkdir()
    (directory / "b.kept").write_bytes(b"a copy of an earlier state")
    files, steps = blob_files.LinkedBlobFiles(directory), mock.Mock()
    (directory / "b.linking").touch()  # left by a failed attempt
    with mock.patch.multiple(blob_files, sync=steps.file, sync_directory=steps.directory):
        assert files.link_file(source, "a") and not files.link_file(tmp_path / "missing", "c")
        assert all(files.link_segment(blob_files.LogSegment(source, "b")) for _ in range(2))
    assert [call[0] for call in steps.mock_calls] == ["file", "directory", "directory"]
    assert files.sizes() == {"b": len(DATA)}, "a file that nothing refers to yet must not look unused"
    assert files.path("b").samefile(source)
    files.remove(["b", "b"])
    assert (
        not files.sizes() and files.link_segment(blob_files.LogSegment(source, "b")) and files.path("b").exists()
    )


def test_a_checkpoint_links_finished_files_and_copies_a_prefix_of_the_active_segment(
    tmp_path, source, monkeypatch
):
    monkeypatch.setattr(blob_files, "_COPY_BUFFER_BYTES", 4)
    (target := tmp_path / "checkpoint").mkdir()
    for name in ("removed", "finished", "active"):
        (tmp_path / f"{name}.kept").hardlink_to(source)
    files = blob_files.LinkedBlobFiles(tmp_path)
    files.path("removed").unlink()
    assert files.link_into(target, "active")
    files.copy_into(target, "active", 9)
    assert {path.stem: path.read_bytes() for path in target.iterdir()} == {"finished": DATA, "active": DATA[:9]}


def test_a_checkpoint_syncs_its_copy_of_the_active_segment_as_it_grows(tmp_path, monkeypatch):
    synced_mib = []
    monkeypatch.setattr(
        "raftstorage.proto.util.files.sync",
        lambda descriptor: synced_mib.append(os.fstat(descriptor).st_size >> 20),
    )
    (target := tmp_path / "checkpoint").mkdir()
    (tmp_path / "active.kept").write_bytes(bytes(9 << 20))
    blob_files.LinkedBlobFiles(tmp_path).copy_into(target, "active", 9 << 20)
    assert synced_mib == [4, 8]


def test_any_range_of_an_uploaded_file_can_be_read(engine):
    feed(engine, upload_file(), *commit(10, with_blob(1)))
    files, size = engine.state.store.blob_files, BLOB_CHUNK_BYTES
    assert engine.chunk_store.has_dedicated_files and files.sizes() == {FILE.hex(): len(DATA)}
    assert engine.blobs.find_blob(p64(1), p64(10)) == (files.path(FILE.hex()), len(DATA), crc(DATA))
    assert engine.blobs.find_blob(p64(1), p64(9)) is None
    for start, count in ((1, 5), (len(DATA) - 1, 5), (len(DATA), 5), (len(DATA) + 1, 5)):
        assert engine.blobs.load_blob(p64(1), p64(10), start, count)[0] == DATA[start : start + count]
    assert [engine.chunk_store.read_chunk(2, at) for at in (1, 2)] == [DATA[size : 2 * size], DATA[2 * size :]]
