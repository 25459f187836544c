"""When a target may keep a blob file that it finds in place."""

from dataclasses import replace
from io import BytesIO
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.ops.transfer.kinds import Family, identify_storage
from raftstorage.ops.transfer.targets import Target
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.utils import p64

from tests.unit.ops.transfer.histories import make_tid, write_history


@pytest.mark.parametrize(
    ("existing", "mock_facts", "is_kept"),
    [
        (b"data", {}, True),
        (b"else", {}, False),
        (b"data", {"family": Family.RELSTORAGE}, False),
        (b"data", {"blob_helper": None}, False),
    ],
    ids=["equal", "different", "RelStorage must register it", "no blob directory"],
)
def test_only_an_equal_file_beside_a_data_file_is_kept(tmp_path, existing, mock_facts, is_kept):
    storage = FileStorage(str(tmp_path / "target.fs"), blob_dir=str(tmp_path / "blobs"))
    with Target("target", replace(identify_storage(storage), **mock_facts)) as target:
        storage.fshelper.getPathForOID(p64(1), create=True)
        (file := Path(storage.fshelper.getBlobFilename(p64(1), make_tid(1)))).write_bytes(existing)
        inode, source = file.stat().st_ino, Mock(read_blob_of=lambda record: BytesIO(b"data"))
        target.store_transactions(FileIterator(str(write_history(tmp_path / "source.fs", "1: 1"))), source, Mock())
    assert (file.read_bytes(), file.stat().st_ino == inode) == (b"data", is_kept)
