"""Tests of copying blobs, including their history, undos, packed sources and missing files."""

from __future__ import annotations

import errno
import os
import pickle
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
import ZODB.blob
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.storage.blob_staging import is_blob_record
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.blob_directory import SourceBlobDirectory
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage
from ZODB.serialize import ObjectWriter, referencesf

from tests.unit.ops.transfer.blob_files import files, writable
from tests.unit.ops.transfer.files import content_of, run_export, run_import

pytestmark = pytest.mark.integration

LARGE = os.urandom(700_000)
#: The number of blob revisions that `make_with_blobs` creates.
BLOBS = 6


def make_with_blobs(path: Path) -> tuple[Path, Path]:
    """Create a Data.fs with large, small, empty, changed and undone blobs. Returns it and its blob directory."""
    blobs = path.with_name(path.name + "-blobs")
    db = ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))
    with db.transaction() as connection:
        connection.root()["large"], connection.root()["small"] = Blob(LARGE), Blob(b"small")
        connection.root()["empty"] = Blob(b"")
    with db.transaction() as connection, connection.root()["small"].open("w") as file:
        file.write(b"small, changed")
    with db.transaction() as connection:
        connection.root()["no blob"] = PersistentMapping(x=1)
    _undo(db, 1)
    with db.transaction() as connection:
        connection.root()["late"] = Blob(b"that will not have been")
    _undo(db, 0)
    db.close()
    return path, blobs


def fail(number: int) -> None:
    raise OSError(number, os.strerror(number))


def _undo(db: Any, back: int) -> None:
    db.undo(db.undoInfo(back, back + 1)[0]["id"])
    transaction.commit()


def add_blob(path: Path, blobs: Path, name: str, data: bytes) -> None:
    db = ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))
    with db.transaction() as connection:
        connection.root()[name] = Blob(data)
    db.close()


def test_import_then_export_preserves_blobs(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source has lost its hidden layout marker, and the target's file system has no hard links."""
    monkeypatch.setattr(os, "link", lambda *_, **__: fail(errno.EPERM))
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    (blobs / ".layout").unlink()
    outcome = run_import(path, db_address, blob_dir=blobs)
    assert outcome.problems == []
    assert outcome.copied.blobs == outcome.compared.blobs == BLOBS
    out, out_blobs = tmp_path / "out.fs", tmp_path / "out-blobs"
    outcome = run_export(out, db_address, blob_dir=out_blobs, verify=True)
    assert outcome.compared.blobs == BLOBS
    assert content_of(out) == content_of(path)
    (blobs / ".layout").write_text("bushy")
    records = [record for each in content_of(path) for record in each[5]]
    assert any(record[3] for record in records), "the test data has no undo"
    assert any(record[2] is None for record in records), "the test data has no undone creation"
    assert files(out_blobs) == files(blobs)
    assert sorted(map(len, files(blobs).values())) == [0, 5, 5, 14, 23, len(LARGE)]
    db = ZODB.DB(FileStorage(str(out), blob_dir=str(out_blobs)))
    with db.transaction() as connection, connection.root()["small"].open() as file:
        assert file.read() == b"small"
    db.close()


def test_blobs_require_a_blob_directory(tmp_path: Path, db_address: str, stored: Callable[[], list[Any]]) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    with pytest.raises(CommandError, match=r"is a blob, .* in --blob-dir") as caught:
        run_import(path, db_address)
    assert caught.value.exit_code == 1
    with pytest.raises(CommandError, match="no such directory"):
        run_import(path, db_address, blob_dir=tmp_path / "missing")
    run_import(path, db_address, blob_dir=blobs)
    with pytest.raises(CommandError, match="does not support blobs"):
        run_export(tmp_path / "out.fs", db_address)
    assert not (tmp_path / "out.fs").exists()
    assert run_import(path, db_address, verify=True).notes == [
        f"{BLOBS} blobs could not be compared: one side was opened without blobs"
    ]
    run_export(tmp_path / "out.fs", db_address, blob_dir=tmp_path / "out-blobs")
    assert len(stored()) == len(content_of(tmp_path / "out.fs"))


def test_a_missing_blob_file_is_reported_and_found_by_verify(tmp_path: Path, db_address: str) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    found = writable(blobs, len(LARGE))
    found.rename(tmp_path / "kept")
    outcome = run_import(path, db_address, blob_dir=blobs)
    (problem,) = outcome.problems
    assert "is a blob whose file is missing" in problem
    assert outcome.notes == ["both sides are missing 1 blob file"]
    assert outcome.copied.blobs == BLOBS - 1
    (tmp_path / "kept").rename(found)
    with pytest.raises(CommandError, match=r"the blob of object .* is missing in the database"):
        run_import(path, db_address, blob_dir=blobs, verify=True)


def test_a_blob_that_differs_is_found(tmp_path: Path, db_address: str) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    run_import(path, db_address, blob_dir=blobs)
    found = writable(blobs, len(LARGE))
    found.write_bytes(LARGE[:-1] + b"!" if LARGE[-1:] != b"!" else LARGE[:-1] + b"?")
    with pytest.raises(CommandError, match=r"the blob of object .* differs in the database"):
        run_import(path, db_address, blob_dir=blobs, verify=True)


def test_an_incremental_copy_includes_new_blobs(tmp_path: Path, db_address: str) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    out, out_blobs = tmp_path / "out.fs", tmp_path / "out-blobs"
    run_import(path, db_address, blob_dir=blobs)
    run_export(out, db_address, blob_dir=out_blobs)
    add_blob(path, blobs, "new", LARGE[::-1])
    outcome = run_import(path, db_address, blob_dir=blobs)
    assert outcome.copied.blobs == outcome.compared.blobs == 1
    outcome = run_export(out, db_address, blob_dir=out_blobs)
    assert outcome.copied.blobs == outcome.compared.blobs == 1
    assert content_of(out) == content_of(path)
    assert files(out_blobs) == files(blobs)


def test_an_import_interrupted_at_a_blob_resumes(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    opened = SourceBlobDirectory.open_file
    requested = []

    def breaks(self: Any, oid: bytes, tid: bytes) -> Any:
        requested.append(oid)
        if len(requested) == 7:
            raise KeyboardInterrupt
        return opened(self, oid, tid)

    monkeypatch.setattr(SourceBlobDirectory, "open_file", breaks)
    with pytest.raises(KeyboardInterrupt):
        run_import(path, db_address, blob_dir=blobs)
    outcome = run_import(path, db_address, blob_dir=blobs, verify=True)
    assert outcome.compared.blobs == BLOBS


@pytest.mark.parametrize("where", ["copying", "taking"])
def test_an_export_interrupted_at_a_blob_resumes(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    run_import(path, db_address, blob_dir=blobs)
    out, out_blobs = tmp_path / "out.fs", tmp_path / "out-blobs"
    copy, restore = shutil.copyfileobj, FileStorage.restoreBlob
    with monkeypatch.context() as patch:

        def breaks(source: Any, file: Any, length: int = 0) -> None:
            data = source.read()
            file.write(data[:100])
            file.flush()
            if data == b"small, changed":
                raise OSError(errno.ENOSPC, "No space left on device")
            file.write(data[100:])

        def breaks_later(self: Any, oid: bytes, serial: bytes, data: bytes, filename: str, *rest: Any) -> Any:
            small = Path(filename).read_bytes() == b"small, changed"
            restore(self, oid, serial, data, filename, *rest)
            if small:
                raise KeyboardInterrupt

        if where == "copying":
            patch.setattr(shutil, "copyfileobj", breaks)
        else:
            patch.setattr(FileStorage, "restoreBlob", breaks_later)
        with pytest.raises((KeyboardInterrupt, CommandError)) as caught:
            run_export(out, db_address, blob_dir=out_blobs)
        if where == "copying":
            assert "out.fs.part: No space left on device. Earlier transactions were copied" in str(caught.value)
    assert shutil.copyfileobj is copy
    assert not out.exists()
    kept = {f"0x{tid.hex()}" for tid, *_ in content_of(tmp_path / "out.fs.part")}
    more = {key: data for key, data in files(out_blobs).items() if key[1] not in kept}
    # FileStorage itself leaves behind the complete blob file that it had just stored, without a record.
    assert list(more.values()) == ([b"small, changed"] if where == "taking" else [])
    assert files(out_blobs).items() <= files(blobs).items()
    assert list((out_blobs / "tmp").iterdir()) == []
    (out_blobs / "tmp" / "raftstorage-copy-left").write_text("left by a killed export")
    assert run_export(out, db_address, blob_dir=out_blobs, verify=True).compared.blobs == BLOBS
    assert list((out_blobs / "tmp").iterdir()) == []
    assert content_of(out) == content_of(path)
    assert files(out_blobs) == files(blobs)


def test_only_current_blobs(tmp_path: Path, db_address: str) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    outcome = run_import(path, db_address, blob_dir=blobs, current_only=True)
    assert outcome.copied.blobs == outcome.compared.blobs == 3
    db = ZODB.DB(ClientStorage(db_address, blob_dir=str(tmp_path / "cache")))
    with db.transaction() as connection, connection.root()["small"].open() as file:
        assert file.read() == b"small"
    db.close()


def test_a_packed_cluster_can_be_updated_and_exported(tmp_path: Path, db_address: str) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    run_import(path, db_address, blob_dir=blobs)
    run_export(tmp_path / "before.fs", db_address, blob_dir=tmp_path / "before-blobs")
    storage = ClientStorage(db_address)
    storage.pack(time.time() + 1000, referencesf)
    assert storage.lastPack() != b"\0" * 8
    storage.close()

    add_blob(path, blobs, "later 1", b"later 1")
    # the source still has the revisions that the cluster packed
    outcome = run_import(path, db_address, blob_dir=blobs, verify=True)
    assert outcome.copied.transactions == 1
    outcome = run_export(tmp_path / "before.fs", db_address, blob_dir=tmp_path / "before-blobs", verify=True)
    assert outcome.copied.transactions == 1
    outcome = run_export(tmp_path / "after.fs", db_address, blob_dir=tmp_path / "after-blobs", verify=True)
    assert outcome.copied.transactions < len(content_of(path))
    assert "p" in {each[1] for each in content_of(tmp_path / "after.fs")}
    db = ZODB.DB(FileStorage(str(tmp_path / "after.fs"), blob_dir=str(tmp_path / "after-blobs")))
    with db.transaction() as connection:
        for name, data in (("large", LARGE), ("small", b"small"), ("later 1", b"later 1"), ("empty", b"")):
            with connection.root()[name].open() as file:
                assert file.read() == data
    db.close()


def test_a_configured_storage_with_blobs(tmp_path: Path, db_address: str, config: Callable[[str], str]) -> None:
    path, blobs = make_with_blobs(tmp_path / "Data.fs")
    section = "<filestorage>\n path {}\n blob-dir {}\n</filestorage>"
    assert run_import(config(section.format(path, blobs)), db_address).compared.blobs == BLOBS
    out = tmp_path / "out.fs", tmp_path / "out-blobs"
    assert run_export(config(section.format(*out)), db_address).compared.blobs == BLOBS
    assert files(out[1]) == files(blobs)
    relstorage = config(
        f"%import relstorage\n<relstorage>\n blob-dir {tmp_path}/rel-blobs\n shared-blob-dir true\n"
        f"<sqlite3>\n data-dir {tmp_path}/rel\n</sqlite3>\n</relstorage>"
    )
    assert run_export(relstorage, db_address).compared.blobs == BLOBS
    assert run_import(relstorage, f"embedded:{tmp_path}/back", verify=True).compared.blobs == BLOBS


class Picture(Blob):
    """A Blob subclass. ZODB does not treat it as a blob, because it checks for the exact class."""


@pytest.mark.parametrize("protocol", range(4))
def test_blob_records_are_recognized_as_in_zodb(protocol: int) -> None:
    for made in (Blob, Picture, PersistentMapping, (Blob, ()), "cZODB.blob\nBlob\n."):
        data = pickle.dumps(made, protocol) + pickle.dumps(None, protocol)
        assert ZODB.blob.is_blob_record(data) == (made is Blob)
        assert is_blob_record(data) == (made in (Blob, (Blob, ()))), "ZODB loads both spellings as a blob"
    data = ObjectWriter().serialize(Blob())
    assert is_blob_record(data) and ZODB.blob.is_blob_record(data)


def test_a_malicious_blob_record_does_not_crash_the_process() -> None:
    script = r"""
from raftstorage.client.storage.blob_staging import is_blob_record
print(is_blob_record(b"cZODB.blob\nx\n0})" + b"\x85" * 1_000_000 + b"Ns."))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=250, check=False)
    assert (done.returncode, done.stdout) == (0, "False\n"), done.stderr
