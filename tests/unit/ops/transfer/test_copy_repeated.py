"""A repeated import reports every problem that is still there, and no other."""

from __future__ import annotations

import json
import os
import time
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer import findings, resume
from raftstorage.ops.transfer.receipt import ReceiptFile
from zc.zlibstorage import ZlibStorage
from ZODB.blob import Blob
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.tests.hexstorage import HexStorage

from tests.unit.ops.transfer.blob_files import writable
from tests.unit.ops.transfer.files import run_export, run_import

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


class Source:
    """A Data.fs with a blob in its early history, which an import opens in one of the ways of `KINDS`."""

    KINDS = ("path", "read-only directory", "configuration", "uri")

    def __init__(self, directory, db_address, kind, wrap):
        self.path, self.blobs = directory / "Data.fs", directory / "blobs"
        self._db_address, self._kind, self._wrap = db_address, kind, wrap
        self.change(file=Blob(b"content"), text="a long page " * 100)
        for number in range(5):
            self.change(number=number)

    def open(self):
        return closing(ZODB.DB(self._wrap(FileStorage(str(self.path), blob_dir=str(self.blobs)))))

    def change(self, **items):
        with self.open() as db, db.transaction() as connection:
            connection.root().update(items)

    def run_import(self, blobs=None, **options):
        blobs = blobs or self.blobs
        if self._kind == "uri":
            return run_import(f"file://{self.path}?blobstorage_dir={blobs}", self._db_address, **options)
        if self._kind != "configuration":
            return run_import(self.path, self._db_address, blob_dir=blobs, **options)
        file = self.path.with_suffix(".conf")
        text = f"<filestorage>\n path {self.path}\n blob-dir {blobs}\n</filestorage>"
        if not file.exists() or file.read_text() != text:
            file.write_text(text)
        return run_import(file, self._db_address, **options)


@pytest.fixture(params=Source.KINDS)
def make_source(request, tmp_path, db_address, monkeypatch):
    monkeypatch.setattr(resume, "OVERLAP_TRANSACTIONS", 2)
    if request.param == "read-only directory":  # a mock, because root can write anywhere
        monkeypatch.setattr(ReceiptFile, "is_writable", False)
        monkeypatch.setattr(ReceiptFile, "save", lambda *_: None)
    return lambda wrap=lambda storage: storage: Source(tmp_path, db_address, request.param, wrap)


def test_a_lost_blob_is_reported_until_a_pack_of_the_source_removes_it(make_source):
    source = make_source()
    writable(source.blobs, len(b"content")).unlink()
    for number, verify in enumerate((None, None, True)):
        (problem,) = source.run_import(verify=verify).problems
        assert "file is missing" in problem
        source.change(number=-number)
    source.change(file=None)
    assert source.run_import().problems, "the history still has the revision"
    with source.open() as db:
        db.pack(time.time() + 1)
    source.change(number="after the pack")
    for verify in (None, None, True):
        assert source.run_import(verify=verify).problems == []


@pytest.mark.parametrize("wrap", [lambda storage: storage, HexStorage], ids=["plain", "encoded"])
def test_an_import_with_the_right_blobs_refuses_a_target_that_lacks_them(make_source, tmp_path, wrap):
    source = make_source(wrap)
    (wrong := tmp_path / "wrong").mkdir()
    source.run_import(wrong)
    with pytest.raises(CommandError, match="import into an empty database") as caught:
        source.run_import()
    assert caught.value.exit_code == 2


@pytest.mark.parametrize(("wrap", "advice"), [(ZlibStorage, "<zlibstorage>"), (HexStorage, "the same wrapper")])
def test_every_import_names_the_wrapper_that_the_application_needs(make_source, wrap, advice):
    source = make_source(wrap)
    for _ in range(2):
        (note,) = source.run_import().notes
        assert advice in note


@pytest.mark.parametrize("kind", ["path", "configuration"])
def test_a_receipt_saves_the_reading_of_the_target(tmp_path, db_address, monkeypatch, kind):
    source = Source(tmp_path, db_address, kind, lambda storage: storage)
    writable(source.blobs, len(b"content")).unlink()
    source.run_import()
    source.change(number="later")
    monkeypatch.delattr(resume.ResumeCheck, "_inspect_target")
    assert len(source.run_import().problems) == 1


def test_verify_reports_a_lost_blob_that_the_receipt_does_not_list(tmp_path, db_address):
    source = Source(tmp_path, db_address, "path", lambda storage: storage)
    writable(source.blobs, len(b"content")).unlink()
    source.run_import()
    receipt = tmp_path / "Data.fs.position"
    receipt.write_text(json.dumps(json.loads(receipt.read_text()) | {"missing_blobs": []}))
    assert source.run_import(verify=True).problems == ["both sides are missing 1 blob file"]


def test_missing_blobs_beyond_the_list_are_counted_by_every_run(tmp_path, db_address, monkeypatch):
    monkeypatch.setattr(findings, "MAX_LISTED_BLOBS", 1)
    source = Source(tmp_path, db_address, "path", lambda storage: storage)
    source.change(second=Blob(b"2"), third=Blob(b"3"))
    (wrong := tmp_path / "wrong").mkdir()
    for _ in range(2):
        assert source.run_import(wrong).problems[1:] == ["the files of 2 more blobs are missing"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another account")
def test_an_export_warns_if_another_account_owns_the_target(tmp_path, db_address):
    source = Source(tmp_path, db_address, "path", lambda storage: storage)
    source.run_import()
    assert run_export(source.path, db_address, blob_dir=source.blobs).notes == []
    for path in (source.path, source.blobs):
        os.chown(path, 65534, 65533)
    notes = run_export(source.path, db_address, blob_dir=source.blobs).notes
    assert [note.rpartition(": ")[2] for note in notes] == [
        f"chown -R 65534:65533 {source.path}*",
        f"chown -R 65534:65533 {source.blobs}",
    ]
