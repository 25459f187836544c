"""Tests of `export --since`, as used to save the last commits of an old primary site after a failover."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.proto.tids import next_tid
from ZODB.FileStorage import FileStorage

from tests.support.commands import run_command
from tests.unit.ops.transfer.histories import copy_between, make_tid, write_history

pytestmark = pytest.mark.integration


def test_since_exports_only_later_transactions_with_blobs_and_undone_data(tmp_path: Path, db_address: str) -> None:
    file, blobs = tmp_path / "only.fs", str(tmp_path / "blobs")

    def export(since: bytes) -> int:
        args = ["export", str(file), "--cluster", db_address, "--blob-dir", blobs, "--since", since.hex()]
        return run_command(*args, timeout=60).returncode

    def change(*values: object) -> list[bytes]:
        with open_database(db_address, blob_dir=str(tmp_path / "cache")) as db:
            tids = []
            for value in values:
                if isinstance(value, bytes):
                    db.undo(value)
                else:
                    db.run(lambda connection, value=value: connection.root().update(value=value))
                tids.append(db.storage.lastTransaction())
            return tids

    _, common = change("first", "second")
    assert export(next_tid(common)) == 2 and not file.exists(), "there is nothing to export"
    own = change(common, Blob(b"blob"))
    assert export(next_tid(common)) == 0
    own += change("later", "and later")
    assert export(own[-1]) == 2, "the file would have a gap"
    assert export(bytes(8)) == 2, "the file would be mistaken for a complete database"
    assert export(next_tid(common)) == 0
    with closing(FileStorage(str(file), read_only=True, blob_dir=blobs)) as only:
        found = {each.tid: list(each) for each in only.iterator()}
        assert list(found) == own
        assert b"first" in found[own[0]][0].data
        (blob,) = (record for record in found[own[1]] if b"ZODB.blob\nBlob\nq\x00.\x80" in record.data)
        assert Path(only.loadBlob(blob.oid, own[1])).read_bytes() == b"blob"


def test_since_may_be_later_than_the_target_if_it_skips_no_transaction(tmp_path):
    source, target = write_history(tmp_path / "a.fs", "1: 0; 5: 0"), write_history(tmp_path / "b.fs", "1: 0")
    outcome = copy_between(source, target, since=make_tid(5))
    assert outcome.copied.transactions == outcome.compared.transactions == 1


def test_a_packed_file_without_a_receipt_is_continued_with_since(tmp_path):
    source = write_history(tmp_path / "a.fs", "1p: 1; 2p: 0>1; 3: 0")
    target = write_history(tmp_path / "b.fs", "2p: 0>1")
    assert copy_between(source, target, since=make_tid(2)).copied.transactions == 1
