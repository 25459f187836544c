"""Tests of blobs whose records a storage wrapper has made unreadable, so that only the blob file reveals them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.storage.blob_staging import may_have_blob
from raftstorage.ops.inspection.undo import undo
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.importer import import_database
from raftstorage.ops.transfer.opening import open_source
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage
from ZODB.utils import load_current, p64

from tests.conformance.cases import Hex
from tests.unit.ops.transfer.blob_files import files, writable
from tests.unit.ops.transfer.files import content_of, run_export, run_import

pytestmark = pytest.mark.integration

LARGE = b"large" * 100_000
#: The number of blob revisions that `make` creates.
BLOBS = 4


def make(path: Path) -> tuple[Path, Path]:
    """Create a Data.fs in which one blob is changed and the change undone. Returns it and its blob directory."""
    blobs = path.with_name(path.name + "-blobs")
    db = ZODB.DB(Hex(FileStorage(str(path), blob_dir=str(blobs))))
    with db.transaction() as connection:
        connection.root()["large"], connection.root()["small"] = Blob(LARGE), Blob(b"small")
        connection.root()["no blob"] = PersistentMapping(x=1)
    with db.transaction() as connection, connection.root()["small"].open("w") as file:
        file.write(b"small, changed")
    db.undo(db.undoInfo(0, 1)[0]["id"])
    transaction.commit()
    db.close()
    return path, blobs


def read(storage: Any) -> dict[str, bytes]:
    """Read each blob's content through the wrapper."""
    db = ZODB.DB(Hex(storage))
    found = {}
    with db.transaction() as connection:
        for name in ("large", "small"):
            with connection.root()[name].open() as file:
                found[name] = file.read()
    db.close()
    return found


@pytest.mark.parametrize("configured", [False, True], ids=["a Data.fs", "a configured storage"])
def test_import_then_export_preserves_wrapped_blobs(
    tmp_path: Path, db_address: str, config: Callable[[str], str], configured: bool
) -> None:
    path, blobs = make(tmp_path / "Data.fs")
    if configured:
        text = config(f"<filestorage>\n path {path}\n blob-dir {blobs}\n</filestorage>")
        outcome = run_import(text, db_address, verify=True)
    else:
        outcome = run_import(path, db_address, blob_dir=blobs, verify=True)
    assert outcome.problems == []
    assert ["the same wrapper" in note for note in outcome.notes] == [True]
    assert outcome.copied.blobs == outcome.compared.blobs == BLOBS
    assert read(ClientStorage(db_address, blob_dir=tmp_path / "cache")) == {"large": LARGE, "small": b"small"}

    out, out_blobs = tmp_path / "out.fs", tmp_path / "out-blobs"
    with pytest.raises(CommandError, match="does not support blobs"):
        run_export(out, db_address)
    outcome = run_export(out, db_address, blob_dir=out_blobs, verify=True)
    assert outcome.problems == outcome.notes == []
    assert outcome.copied.blobs == outcome.compared.blobs == BLOBS
    assert content_of(out) == content_of(path)
    assert files(out_blobs) == files(blobs)
    assert read(FileStorage(str(out), blob_dir=str(out_blobs))) == {"large": LARGE, "small": b"small"}


def test_a_source_that_commits_blobs_during_the_import(tmp_path: Path, db_address: str) -> None:
    """A listing of the blob directory is cached before the new blob exists. The next import copies that blob."""
    path, blobs = make(tmp_path / "Data.fs")
    with closing(ZODB.DB(Hex(FileStorage(str(path), blob_dir=str(blobs))))) as db:
        with open_source(str(path), blobs) as source, ClusterEndpoint(db_address, 30) as cluster:
            assert any(source.has_blob(record) for each in source.transactions() for record in each)
            with db.transaction() as connection:
                connection.root()["small"] = Blob(b"new")
            first = import_database(source, cluster)
        second = run_import(path, db_address, blob_dir=blobs, verify=True)
    assert first.problems == second.problems == []
    assert (first.copied.blobs, second.copied.blobs) == (BLOBS, 1)
    assert read(ClientStorage(db_address, blob_dir=tmp_path / "cache")) == {"large": LARGE, "small": b"new"}


def test_from_one_storage_into_another(tmp_path: Path, db_address: str) -> None:
    path, blobs = make(tmp_path / "Data.fs")
    source, target = (
        FileStorage(str(path), blob_dir=str(blobs)),
        ClientStorage(db_address, blob_dir=tmp_path / "cache"),
    )
    target.copyTransactionsFrom(source)
    source.close()
    assert read(target) == {"large": LARGE, "small": b"small"}


def test_possible_blobs_are_noted_and_later_found_by_verify(tmp_path: Path, db_address: str) -> None:
    path, blobs = make(tmp_path / "Data.fs")
    outcome = run_import(path, db_address)
    note, _about_the_wrapper = outcome.notes
    assert note.startswith(f"no blobs were copied, but {BLOBS} compressed or encrypted records could not")
    with pytest.raises(CommandError, match=r"the blob of object .* is missing in the database"):
        run_import(path, db_address, blob_dir=blobs, verify=True)


def test_a_different_or_missing_blob_is_found(tmp_path: Path, db_address: str) -> None:
    path, blobs = make(tmp_path / "Data.fs")
    run_import(path, db_address, blob_dir=blobs)
    large = writable(blobs, len(LARGE))
    large.write_bytes(LARGE.upper())
    with pytest.raises(CommandError, match=r"the blob of object .* differs in the database"):
        run_import(path, db_address, blob_dir=blobs, verify=True)
    large.unlink()
    with pytest.raises(CommandError, match=r"the blob of object .* is missing in .*Data.fs"):
        run_import(path, db_address, blob_dir=blobs, verify=True)


def test_an_undo_without_the_wrapper_restores_blobs(tmp_path: Path, db_address: str) -> None:
    """`raftstorage undo` has no wrapper. This includes undoing a deletion, whose own record has no blob."""
    db = ZODB.DB(Hex(ClientStorage(db_address, blob_dir=tmp_path / "cache")))
    with db.transaction() as connection:
        connection.root()["large"] = Blob(LARGE)
    with db.transaction() as connection:
        connection.root()["small"] = Blob(b"small")
    created = db.lastTransaction()
    with db.transaction() as connection, connection.root()["small"].open("w") as file:
        file.write(b"small, changed")
    changed = db.lastTransaction()
    db.close()

    storage = ClientStorage(db_address)
    undo(storage, [changed], user="", note="", dry_run=False)
    storage.close()
    assert read(ClientStorage(db_address, blob_dir=tmp_path / "cache"))["small"] == b"small"

    storage = ClientStorage(db_address)
    back = storage.lastTransaction()
    again = undo(storage, [back], user="", note="", dry_run=False).tid
    assert again is not None
    twice = undo(storage, [again, back, changed, created], user="", note="", dry_run=False).tid
    assert twice is not None
    undo(storage, [twice], user="", note="", dry_run=False)
    assert load_current(storage, p64(2))[0].startswith(b".h")
    storage.close()
    assert read(ClientStorage(db_address, blob_dir=tmp_path / "cache")) == {
        "large": LARGE,
        "small": b"small, changed",
    }


def test_only_plain_zodb_records_are_known_to_have_no_blob(tmp_path: Path) -> None:
    db = ZODB.DB(FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "blobs")))
    with db.transaction() as connection:
        connection.root()["a"], connection.root()["b"] = PersistentMapping(), Blob(b"b")
    records = [record.data for each in db.storage.iterator() for record in each]
    db.close()
    assert sorted(map(may_have_blob, records)) == [False] * (len(records) - 1) + [True]
    assert not may_have_blob(None)
    assert not may_have_blob(b"(cmodule\nName\nNt.N.")  # as ZODB wrote it with protocol 1
    for wrapped in (b".h00", b".zxx", b"", b"\x80\x03cmodule", b"\x80\x03X\x03\x00\x00\x00AESC\x01x\x86."):
        assert may_have_blob(wrapped)
