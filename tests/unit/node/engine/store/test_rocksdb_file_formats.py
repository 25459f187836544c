"""Tests that an older release can read the RocksDB files, in a Raft snapshot or after a downgrade."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
from raftstorage.node.engine.schema import FORMAT, STATE_KEY, seal
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.types import EngineError

from tests.support.engine_commands import change, feed, in_fragments
from tests.support.engines import RocksEngine


def test_files_are_readable_by_the_previous_release(tmp_path: Path) -> None:
    """This must not depend on RocksDB's current defaults. A table ends with its format version and a magic
    number.
    """
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *in_fragments(b"A" * 16, 10, change(*range(5))))
    engine.flush()
    engine.close()
    options = dict(
        line.strip().split("=", 1)
        for path in (tmp_path / "db").glob("OPTIONS-*")
        for line in path.read_text().splitlines()
        if "=" in line
    )
    expected = {
        "format_version": "6",
        "checksum": "kXXH3",
        "index_type": "kTwoLevelIndexSearch",
        "data_block_index_type": "kDataBlockBinarySearch",
        "compression": "kLZ4Compression",
        "bottommost_compression": "kDisableCompressionOption",
        "blob_compression_type": "kLZ4Compression",
        "comparator": "leveldb.BytewiseComparator",
    }
    assert {name: options.get(name) for name in expected} == expected
    tables = [path.read_bytes() for path in (tmp_path / "db").glob("*.sst")]
    assert tables and {int.from_bytes(table[-12:-8], "little") for table in tables} == {6}


def test_file_formats_are_set_explicitly() -> None:
    with mock.patch.object(rocksdb, "rocksdict") as rocksdict:
        options = rocksdb._options(1 << 20)
        tables = rocksdict.BlockBasedOptions.return_value
        tables.set_format_version.assert_called_once_with(6)
        tables.set_checksum_type.assert_called_once_with(rocksdict.ChecksumType.xxh3())
        options.set_compression_type.assert_called_once_with(rocksdict.DBCompressionType.lz4())
        options.set_blob_compression_type.assert_called_once_with(rocksdict.DBCompressionType.lz4())


def test_format_file_that_cannot_be_updated_is_removed(tmp_path):
    (tmp_path / rocksdb.FORMAT_FILE).write_text("1")
    (tmp_path / "CURRENT").touch()
    with mock.patch("raftstorage.proto.util.files.sync", side_effect=OSError):
        rocksdb.update_format_file(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["CURRENT"]


@pytest.mark.parametrize("marker", [b"", b"1", b"%d" % (FORMAT - 1), b"%d" % (FORMAT + 1)])
def test_format_file_is_updated_before_the_database_is_written(tmp_path, marker):
    """An older release trusts this file, and would rewrite a database that it cannot read."""
    RocksEngine(tmp_path).close()
    assert rocksdb.read_format_file(tmp_path) == FORMAT
    (tmp_path / rocksdb.FORMAT_FILE).write_bytes(marker)
    rocksdb.check_format(tmp_path)
    assert rocksdb.read_format_file(tmp_path) == FORMAT


@pytest.mark.parametrize("marker", [b"", b"%d" % (FORMAT + 1)])
def test_newer_format_is_refused_without_a_change_to_any_file(tmp_path, marker):
    store = rocksdb.open_store(tmp_path)
    store.write([("meta", STATE_KEY, seal((FORMAT + 1).to_bytes(4) + bytes(100)))])
    store.close()
    (tmp_path / rocksdb.FORMAT_FILE).write_bytes(marker)
    before = {path: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()}
    with pytest.raises(EngineError, match=f"format {FORMAT + 1}"):
        rocksdb.open_store(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()} == before
