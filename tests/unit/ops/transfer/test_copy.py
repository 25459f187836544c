"""Tests of import and export: full, repeated and incremental copies, rejected targets, and interruptions."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer import copy, resume
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.endpoints import FileEndpoint
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.importer import import_database
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.FileStorage.format import DATA_HDR_LEN
from ZODB.serialize import referencesf
from ZODB.utils import p64

from tests.unit.ops.transfer.files import append_changes, content_of, make_datafs, offsets, run_export, run_import
from tests.unit.ops.transfer.histories import copy_between, make_tid, write_history

pytestmark = pytest.mark.integration

Z64 = b"\0" * 8

# ---- Complete copies -------------------------------------------------------------------------------------------


def test_import_then_export_preserves_everything(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    outcome = run_import(path, db_address)
    assert (outcome.resumed_after, outcome.last) == (Z64, original[-1][0])
    assert outcome.copied.transactions == outcome.compared.transactions == len(original)
    assert outcome.copied.records == sum(len(each[5]) for each in original)
    size = sum(len(record[2] or b"") for each in original for record in each[5])
    assert outcome.copied.bytes == outcome.compared.bytes == size
    assert outcome.problems == outcome.notes == []
    assert stored() == original

    out = tmp_path / "out.fs"
    outcome = run_export(out, db_address, verify=True)
    assert outcome.compared.transactions == len(original)
    assert content_of(out) == original
    assert any(record[3] for each in original for record in each[5]), "the test data has no undo"
    assert sorted(each.name for each in tmp_path.iterdir() if each.name.startswith("out")) == [
        "out.fs",
        "out.fs.position",
    ]


def test_a_second_run_copies_only_new_transactions(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path, out = make_datafs(tmp_path / "Data.fs"), tmp_path / "out.fs"
    run_import(path, db_address)
    run_export(out, db_address)
    before = content_of(path)
    append_changes(path, 100, 60)
    outcome = run_import(path, db_address)
    assert outcome.resumed_after == before[-1][0]
    assert outcome.copied.transactions == outcome.compared.transactions == 60
    assert stored() == content_of(path)
    outcome = run_export(out, db_address)
    assert outcome.copied.transactions == 60
    assert content_of(out) == content_of(path)

    again = run_import(path, db_address)
    assert again.copied.transactions == again.compared.transactions == 0
    everything = run_import(path, db_address, verify=True)
    assert everything.copied.transactions == 0
    assert everything.compared.transactions == len(content_of(path))
    assert run_export(out, db_address, verify=False).compared.transactions == 0


def test_an_incremental_copy_works_after_the_source_is_packed(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address)
    db = ZODB.DB(FileStorage(str(path)))
    db.storage.pack(db.storage._ts.timeTime() + 1, referencesf)
    db.close()
    append_changes(path, 50, 3)
    outcome = run_import(path, db_address, verify=True)
    assert outcome.copied.transactions == 3
    assert outcome.compared.transactions == len(content_of(path))


@pytest.mark.parametrize("copied_by", ["an earlier run", "this run"])
def test_a_copy_of_current_revisions_deletes_an_object_that_it_has_copied(tmp_path: Path, copied_by: str) -> None:
    source, target = write_history(tmp_path / "Data.fs", "1: 0 1; 2: 1-"), tmp_path / "copy.fs"
    if copied_by == "an earlier run":
        copy_between(source, write_history(target, "1p: 0 1"), current_only=True)
    else:  # as if a pack had overtaken the copy
        with (
            mock.patch.object(FileEndpoint, "complete_tid", return_value=make_tid(1)),
            mock.patch.object(FileEndpoint, "consistent_tid", return_value=make_tid(2)),
        ):
            copy_between(source, target, current_only=True)
    assert content_of(target)[-1][5] == [(p64(1), make_tid(2), None, None)]


def test_a_copy_gets_the_keep_garbage_mark_or_a_warning(tmp_path: Path, db_address: str) -> None:
    run_import(make_datafs(tmp_path / "Data.fs"), db_address)
    with ClusterEndpoint(db_address, 30.0) as source, ClusterEndpoint(f"embedded:{tmp_path}/copy", 30.0) as target:
        source.store_mark()
        assert not export_database(source, target).notes
        assert target.keeps_garbage()
    (note,) = run_export(tmp_path / "out.fs", db_address).notes
    assert "never pack" in note


# ---- Rejected copies -------------------------------------------------------------------------------------------


def test_an_unrelated_database_is_not_modified(tmp_path: Path, db_address: str, stored: Callable[[], Any]) -> None:
    db = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        connection.root()["mine"] = 1
    db.close()
    before = stored()
    with pytest.raises(
        CommandError, match=r"not empty, and is not an earlier state of .*Nothing was written"
    ) as caught:
        run_import(make_datafs(tmp_path / "Data.fs"), db_address)
    assert caught.value.exit_code == 2
    assert stored() == before


def test_a_later_state_is_refused(tmp_path: Path, db_address: str, stored: Callable[[], Any]) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    old = tmp_path / "old.fs"
    old.write_bytes(path.read_bytes())
    append_changes(path, 100, 1)
    run_import(path, db_address)
    with pytest.raises(CommandError, match="only up to"):
        run_import(old, db_address)
    assert stored() == content_of(path)


def test_diverged_databases_report_the_first_difference(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    other = tmp_path / "other.fs"
    other.write_bytes(path.read_bytes())
    run_import(path, db_address)
    append_changes(other, 200, 1)
    append_changes(path, 300, 2)
    run_import(other, db_address)
    before = stored()
    with pytest.raises(CommandError, match=r"has transaction [0-9a-f]{16}, .* does not\. Nothing"):
        run_import(path, db_address)
    assert stored() == before


def test_a_difference_in_recent_transactions_is_found(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address)
    data = path.read_bytes()
    at = data.rindex(b"x" * 5)
    path.write_bytes(data[:at] + b"y" * 5 + data[at + 5 :])
    append_changes(path, 100, 1)
    with pytest.raises(CommandError, match=r"object 0{15}1 of transaction [0-9a-f]{16} differs"):
        run_import(path, db_address)


def test_verify_finds_a_difference_in_old_transactions(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs", count=80)
    run_import(path, db_address)
    data = path.read_bytes()
    at = data.index(b"x" * 5)
    path.write_bytes(data[:at] + b"y" * 5 + data[at + 5 :])
    assert run_import(path, db_address).copied.transactions == 0
    with pytest.raises(CommandError, match=r"the copy differs from the source: object 0{15}1 of transaction"):
        run_import(path, db_address, verify=True)


@pytest.fixture
def repeated(tmp_path: Path) -> Path:
    """A Data.fs in which an undo sets an object back to its second "plum" revision, followed by many commits."""
    path = tmp_path / "Data.fs"
    db = ZODB.DB(FileStorage(str(path)))
    with db.transaction() as connection:
        connection.root()["fruit"] = PersistentMapping()
    for name in ("plum", "pear", "plum", "pear"):
        with db.transaction() as connection:
            connection.root()["fruit"]["name"] = name
    db.undo(db.undoInfo(0, 1)[0]["id"])
    transaction.commit()
    for n in range(resume.OVERLAP_TRANSACTIONS + 1):
        with db.transaction() as connection:
            connection.root()["n"] = n
    db.close()
    return path


def test_verify_finds_a_different_back_pointer(repeated: Path, db_address: str) -> None:
    run_import(repeated, db_address, verify=True)
    found = {each.tid: record for each in FileIterator(str(repeated)) for record in each if b"plum" in record.data}
    first, second, undo = found.values()
    assert undo.data_txn == second.tid
    assert first.data == second.data
    data = bytearray(repeated.read_bytes())
    at = undo.pos + DATA_HDR_LEN
    data[at : at + 8] = p64(first.pos)
    repeated.write_bytes(data)
    assert run_import(repeated, db_address).compared.transactions == 0
    with pytest.raises(
        CommandError,
        match=f"differs from the source: object .* a different revision .*: {second.tid.hex()}, not "
        f"{first.tid.hex()}",
    ):
        run_import(repeated, db_address, verify=True)


def test_a_missing_back_pointer_is_not_a_difference(repeated: Path, db_address: str) -> None:
    run_import(repeated, db_address)
    db = ZODB.DB(FileStorage(str(repeated)))
    db.pack()
    db.close()
    left = [record for each in content_of(repeated) for record in each[5]]
    assert [record[3] for record in left if b"plum" in record[2]] == [None]
    assert run_import(repeated, db_address, verify=True).compared.records == len(left)


def test_an_empty_source_is_reported(tmp_path: Path, db_address: str) -> None:
    ClientStorage(db_address).close()
    FileStorage(str(tmp_path / "Data.fs")).close()
    with pytest.raises(CommandError, match="is empty"):
        run_import(tmp_path / "Data.fs", db_address)
    with pytest.raises(CommandError, match="is empty"):
        run_export(tmp_path / "out.fs", db_address)
    assert not (tmp_path / "out.fs.part").exists()


def test_missing_or_invalid_paths_are_rejected(tmp_path: Path, db_address: str) -> None:
    ClientStorage(db_address).close()
    with pytest.raises(CommandError, match="no such file"):
        run_import(tmp_path / "missing.fs", db_address)
    with pytest.raises(CommandError, match="no such directory"):
        run_export(tmp_path / "no" / "out.fs", db_address)
    letter = tmp_path / "letter.txt"
    letter.write_text("Dear Sir or Madam")
    with pytest.raises(CommandError, match=r"neither a Data.fs nor a configuration file"):
        run_import(letter, db_address)
    with pytest.raises(CommandError, match=r"neither a Data.fs nor a configuration file"):
        run_export(letter, db_address)
    assert letter.read_text() == "Dear Sir or Madam"
    with pytest.raises(CommandError, match="No resolver found"):
        run_import("nothing://here", db_address)


def test_a_corrupt_target_is_not_modified(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address)
    data = path.read_bytes()[:-5]
    path.write_bytes(data)
    with pytest.raises(CommandError, match=r"is corrupt at .* It was not modified"):
        run_export(path, db_address)
    assert path.read_bytes() == data


def test_a_target_in_use_is_not_modified(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address)
    storage = FileStorage(str(path))
    try:
        with pytest.raises(CommandError, match="in use by another process"):
            run_export(path, db_address)
    finally:
        storage.close()


# ---- Corruption and interruptions ------------------------------------------------------------------------------


def test_corrupt_transactions_are_skipped_and_reported(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    data = bytearray(path.read_bytes())
    record_offset = offsets(path)[5]
    data[record_offset + 8 : record_offset + 60] = b"\xff" * 52
    path.write_bytes(data)
    outcome = run_import(path, db_address)
    (problem,) = outcome.problems
    assert problem.startswith(f"at {record_offset}: ")
    assert problem.endswith(" bytes skipped")
    assert stored() == original[:5] + original[6:]
    assert outcome.compared.transactions == len(original) - 1


def test_an_incremental_copy_works_with_a_corrupt_source(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    """This holds even if the corruption makes a tid greater than all others."""
    path = make_datafs(tmp_path / "Data.fs")
    record_offset = offsets(path)[5]
    for run in range(2):
        original = content_of(path)
        data = path.read_bytes()
        path.write_bytes(data[:record_offset] + b"\x7f" + data[record_offset + 1 :])
        outcome = run_import(path, db_address)
        assert outcome.copied.transactions == (3 if run else len(original) - 1)
        assert len(outcome.problems) == 1
        assert stored() == original[:5] + original[6:]
        path.write_bytes(data)
        append_changes(path, 100, 3)


def test_an_unfinished_last_transaction_is_only_a_note(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    with path.open("ab") as file:
        file.write(b"\x7f" * 8 + (1000).to_bytes(8) + b"c" + bytes(6))
    outcome = run_import(path, db_address)
    assert outcome.problems == []
    assert "unfinished transaction" in outcome.notes[0]
    assert stored() == original


@pytest.mark.parametrize("then", ["finished", "aborted", "replaced"])
def test_a_transaction_being_written_is_not_corruption(
    tmp_path: Path, db_address: str, stored: Callable[[], Any], then: str
) -> None:
    """This holds whatever has happened to the transaction by the time the copy reaches it."""
    path = make_datafs(tmp_path / "Data.fs", count=60)
    original = content_of(path)
    append_changes(path, 100, 1)
    later, at = path.read_bytes(), offsets(path)[-1]
    begun = bytearray(later[:-20])
    begun[at + 16] = ord("c")
    path.write_bytes(begun if then == "finished" else begun + bytes(20) + b"more of it" * 9)
    with FileEndpoint(path, None) as source, ClusterEndpoint(db_address, 30.0) as target:
        path.write_bytes(later[:at] if then == "aborted" else later)
        outcome = import_database(source, target)
    assert outcome.problems == []
    assert "unfinished transaction" in outcome.notes[0]
    assert stored() == original


def test_a_back_pointer_to_a_lost_revision_can_be_exported(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path, out = make_datafs(tmp_path / "Data.fs"), tmp_path / "out.fs"
    original = content_of(path)
    pointed = {record[3] for each in original[-2:] for record in each[5]} - {None}
    index = next(i for i, each in enumerate(original) if each[0] in pointed)
    data = bytearray(path.read_bytes())
    data[offsets(path)[index] + 16] = 0x7F  # its status
    path.write_bytes(data)
    assert len(run_import(path, db_address).problems) == 1
    assert stored() == original[:index] + original[index + 1 :]
    run_export(out, db_address, verify=True)
    assert [[record[:3] for record in each[5]] for each in content_of(out)] == [
        [record[:3] for record in each[5]] for each in stored()
    ]


def test_an_interrupted_import_resumes(
    tmp_path: Path, db_address: str, stored: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_datafs(tmp_path / "Data.fs", count=100)
    original = content_of(path)
    count_records = copy._CheckedTransactions._count_records
    seen = []

    def look_at(self: Any, each: Any) -> Any:
        seen.append(each)
        if len(seen) == 70:
            raise KeyboardInterrupt
        return count_records(self, each)

    monkeypatch.setattr(copy._CheckedTransactions, "_count_records", look_at)
    with pytest.raises(KeyboardInterrupt):
        run_import(path, db_address)
    half = stored()
    assert 0 < len(half) < len(original)
    assert half == original[: len(half)]
    outcome = run_import(path, db_address)
    assert outcome.copied.transactions == len(original) - len(half)
    assert stored() == original


def test_an_interrupted_export_resumes(tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path, out = make_datafs(tmp_path / "Data.fs", count=30), tmp_path / "out.fs"
    run_import(path, db_address)
    finish = FileStorage.tpc_finish
    done = []

    def tpc_finish(self: Any, *args: Any) -> Any:
        done.append(finish(self, *args))
        if len(done) == 20:
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(FileStorage, "tpc_finish", tpc_finish)
    with pytest.raises(
        CommandError, match=r"no disk space for .*out.fs.part: No space left .* run the command again to resume"
    ):
        run_export(out, db_address)
    assert not out.exists()
    assert len(content_of(tmp_path / "out.fs.part")) == 20
    outcome = run_export(out, db_address, verify=True)
    assert outcome.copied.transactions == len(content_of(path)) - 20
    assert content_of(out) == content_of(path)
    assert not (tmp_path / "out.fs.part").exists()


def test_a_file_created_during_the_export_is_not_overwritten(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, out = make_datafs(tmp_path / "Data.fs"), tmp_path / "out.fs"
    run_import(path, db_address)
    close = FileStorage.close

    def closed(self: Any) -> None:
        close(self)
        out.write_text("old")

    monkeypatch.setattr(FileStorage, "close", closed)
    with pytest.raises(CommandError, match="was not modified"):
        run_export(out, db_address)
    assert out.read_text() == "old"
    assert content_of(tmp_path / "out.fs.part") == content_of(path)


@pytest.mark.parametrize("current_only", [False, True])
def test_an_export_is_complete_if_a_pack_removes_the_state_that_it_started_with(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch, current_only: bool
) -> None:
    method = "transactions" if current_only else "transactions_with_blobs"
    read = getattr(ClusterEndpoint, method)

    def pack_before_reading(self: ClusterEndpoint, *bounds: bytes) -> Any:
        monkeypatch.setattr(ClusterEndpoint, method, read)
        db.run(lambda connection: connection.root()["changed"].update(value=2))
        db.pack()
        return read(self, *bounds)

    with open_database(db_address) as db:
        db.run(lambda connection: connection.root().update(changed=PersistentMapping(value=1)))
        monkeypatch.setattr(ClusterEndpoint, method, pack_before_reading)
        outcome = run_export(tmp_path / "Data.fs", db_address, current_only=current_only)
        assert outcome.last == db.storage.lastTransaction()
    exported = ZODB.DB(FileStorage(str(tmp_path / "Data.fs"), read_only=True))
    with exported.transaction() as connection:
        assert connection.root()["changed"]["value"] == 2
    exported.close()


def test_a_source_that_repeats_a_tid_is_refused(tmp_path, db_address, stored, monkeypatch):
    path, transactions = make_datafs(tmp_path / "Data.fs"), FileEndpoint.transactions

    def mock_transactions(*arguments, **options):
        for each in transactions(*arguments, **options):
            yield from (each, each)

    with monkeypatch.context() as patch, pytest.raises(CommandError, match="is out of order"):
        patch.setattr(FileEndpoint, "transactions", mock_transactions)
        run_import(path, db_address)
    assert stored() in ([], content_of(path)[:1])
    run_import(path, db_address)
    assert stored() == content_of(path)
