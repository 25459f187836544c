"""A repeated import reports every problem that is still there."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import ZODB
from ZODB.blob import Blob
from ZODB.FileStorage import FileIterator, FileStorage

from tests.unit.ops.transfer.blob_files import writable
from tests.unit.ops.transfer.files import run_import

pytestmark = pytest.mark.integration

TRANSACTIONS = 70  # the damage lies before the transactions that a repeated import compares


def make_damaged_source(path: Path, blobs: Path, damage: str) -> str:
    """Create a Data.fs with one kind of damage, and return the start of the message that reports it."""
    db = ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))
    for number in range(TRANSACTIONS):
        with db.transaction() as connection:
            connection.root()["number"] = number
            if not number:
                connection.root()["file"] = Blob(b"content")
    db.close()
    if damage == "blob":
        writable(blobs, len(b"content")).unlink()
        return "object 0000000000000001"
    iterator = FileIterator(str(path))
    transaction = list(iterator)[-1 if damage == "end" else 5]
    iterator.close()
    with path.open("r+b") as file:
        file.seek(transaction._pos + 8 if damage == "record" else transaction._tpos + 8)  # a tid, or a length
        file.write(b"\x7f")
    return f"at {transaction._tpos}:"


@pytest.mark.parametrize("damage", ["length", "record", "end", "blob"])
def test_every_run_reports_the_damage(tmp_path: Path, db_address: str, damage: str) -> None:
    path, blobs, receipt = tmp_path / "Data.fs", tmp_path / "blobs", tmp_path / "Data.fs.position"
    expected = make_damaged_source(path, blobs, damage)

    def assert_reported(verify: bool | None) -> None:
        (problem,) = run_import(path, db_address, blob_dir=blobs, verify=verify).problems
        assert problem.startswith(expected)

    for verify in (None, None, True, False):
        assert_reported(verify)
    fields = json.loads(receipt.read_text())
    del fields["corruptions"]  # as release 0.4.0 wrote it
    receipt.write_text(json.dumps(fields))
    assert_reported(None)
    receipt.unlink()
    assert_reported(None)
    if damage != "end":
        db = ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))
        with db.transaction() as connection:
            connection.root()["number"] = "later"
        db.close()
        assert_reported(None)
        assert_reported(None)
