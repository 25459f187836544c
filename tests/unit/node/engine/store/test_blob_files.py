"""Tests of blob files that are hard-linked into the database directory."""

from contextlib import closing
from unittest import mock

import pytest
from raftstorage.node.engine.store import blob_files
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import RocksEngine
from tests.unit.node.engine.blob_commands import DATA, UP, chunk, commit, with_blob
from tests.unit.node.engine.blob_model import crc
from tests.unit.node.engine.catalog_commands import LEVEL
from tests.unit.node.engine.commands import feed, p64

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
