"""A repeated import or export is incremental only with proof, and never continues a diverged copy."""

from __future__ import annotations

import json
import random
import shutil
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import admin
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer import copy, resume
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.targets import Target
from raftstorage.proto.epochs import NO_POSITION
from ZODB.blob import Blob, FilesystemHelper
from ZODB.FileStorage import FileStorage
from ZODB.tests.hexstorage import HexStorage
from ZODB.utils import p64

from tests.unit.ops.transfer.files import run_export, run_import
from tests.unit.ops.transfer.histories import copy_between, make_tid, write_history

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def full_comparisons(monkeypatch):
    """Shorten the sampled range, and return a list that gets an item for each full comparison."""
    monkeypatch.setattr(resume, "OVERLAP_TRANSACTIONS", 2)
    found, compare = [], resume.compare

    def record(left, right, progress, **options):
        found.extend([progress] if progress else [])
        return compare(left, right, progress, **options)

    monkeypatch.setattr(resume, "compare", record)
    return found


@contextmanager
def opened(where, wrap=lambda storage: storage, **options):
    storage = (ClientStorage if isinstance(where, str) else FileStorage)(str(where), **options)
    with closing(ZODB.DB(wrap(storage))) as db:
        yield db


def count(db, names):
    for name in names:
        with db.transaction() as connection:
            connection.root().setdefault(name, PersistentMapping(n=0))["n"] += 1


@pytest.mark.parametrize("has_receipt", [True, False])
def test_a_pack_does_not_hide_that_the_source_was_rolled_back(tmp_path, db_address, has_receipt):
    with opened(db_address) as db:
        count(db, "ab")
    shutil.copytree(tmp_path / "database", tmp_path / "older")
    with opened(db_address) as db:
        count(db, "abbb")
    run_export(file := tmp_path / "Data.fs", db_address)
    with opened(older := f"embedded:{tmp_path}/older") as db:
        count(db, "ab" if has_receipt else "b")  # with "a", no record shows the divergence
        db.pack()
    if not has_receipt:
        (tmp_path / "Data.fs.position").write_text("{")
    before = file.read_bytes()
    with pytest.raises(CommandError, match="rolled back" if has_receipt else "cannot have removed"):
        run_export(file, older, same_database=True)
    assert file.read_bytes() == before


@pytest.mark.parametrize("kind", ["path", "configuration"])
def test_an_import_notices_a_file_that_was_rolled_back_and_packed(tmp_path, db_address, config, kind):
    with opened(file := tmp_path / "Data.fs") as db:
        count(db, "ab")
        older = file.read_bytes()
        count(db, "abbb")
    source = file if kind == "path" else config(f"<filestorage>\n path {file}\n</filestorage>")
    run_import(source, db_address)
    file.write_bytes(older)
    with opened(file) as db:
        count(db, "b")
        db.pack()
    with pytest.raises(CommandError, match="not an earlier state"):
        run_import(source, db_address)


@pytest.mark.parametrize(
    ("scheme", "history"),
    [
        pytest.param("", "1: 0>1 1; 3: 2; 4: 2; 5: 2", id="no receipt"),
        pytest.param("file://", "1p: 0>1 1; 5: 2", id="no last transaction"),
        pytest.param("file://", "1p: 0>1 1; 4p: 2; 5p: 3", id="packed since"),
    ],
)
def test_without_proof_a_difference_outside_the_samples_is_found(tmp_path, scheme, history):
    source = write_history(tmp_path / "Data.fs", history)
    target = write_history(tmp_path / "copy.fs", "1: 0>1 1; 2: 1; 3: 2; 4: 2")
    with pytest.raises(CommandError, match=f"not an earlier state .* transaction {make_tid(2).hex()}"):
        copy_between(f"{scheme}{source}", f"{scheme}{target}")


@pytest.mark.parametrize("history", ["1: 0; 2: 0>1", "3p: 2"], ids=["last transaction", "packed beginning"])
def test_a_target_that_lacks_a_record_is_refused(tmp_path, history):
    source = write_history(tmp_path / "Data.fs", "1: 0; 2: 0>1 1; 3: 2")
    target = write_history(tmp_path / "copy.fs", history)
    with pytest.raises(CommandError, match="not an earlier state"):
        copy_between(f"file://{source}", f"file://{target}")


def test_an_export_continues_after_its_file_has_repaired_a_rollback(tmp_path, db_address):
    with opened(db_address) as db:
        count(db, "a")
    shutil.copytree(tmp_path / "database", tmp_path / "older")
    with opened(db_address) as db:
        db.pack()  # no import brings this back, so the epochs stay diverged
    with opened(db_address) as db:
        count(db, "b")
    run_export(file := tmp_path / "Data.fs", db_address)
    run_import(f"file://{file}", older := f"embedded:{tmp_path}/older")  # a URI leaves the receipt alone
    with opened(older) as db:
        count(db, "c")
    assert run_export(file, older).copied.transactions == 1


def test_an_export_during_which_the_source_was_rolled_back_leaves_no_receipt(tmp_path, db_address):
    positions = []
    with ClusterEndpoint(db_address, 30.0) as cluster:
        for name in "ab":
            count(ZODB.DB(cluster.storage), name)
            positions.append(cluster.position())
    with mock.patch.object(ClusterEndpoint, "position", side_effect=reversed(positions)):
        run_export(tmp_path / "Data.fs", db_address)
    assert not (tmp_path / "Data.fs.position").exists()


@pytest.mark.parametrize("kind", ["path", "uri"])
def test_copies_stay_incremental_until_the_other_storage_is_packed(tmp_path, db_address, full_comparisons, kind):
    file = tmp_path / "Data.fs"
    other = file if kind == "path" else f"file://{file}"
    for is_packed, expected in ((True, 0), (False, 0), (True, 1), (False, 1)):
        with opened(file) as db:
            count(db, "abb")
            if is_packed:
                db.pack()
        run_import(other, db_address)
        assert len(full_comparisons) == expected
    with opened(db_address) as db:
        count(db, "ab")
        db.pack()
    assert run_export(other, db_address).copied.transactions == 2
    assert len(full_comparisons) == (1 if kind == "path" else 2)  # only a receipt survives the cluster's pack


def downgrade_receipt(file):
    """Give the receipt the format of 0.9.0."""
    path = file.with_suffix(".fs.position")
    fields = json.loads(path.read_text())
    del fields["has_beginning"]
    path.write_text(json.dumps(fields))


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("history", ["1: 1; 2: 0>1", "1p: 1; 2p: 0>1", "1: 1; 2: 0>1; 3p: 2"])
def test_a_file_from_since_is_continued_only_with_since(tmp_path, db_address, full_comparisons, history, is_older):
    """The last history gives the file that 0.9.0 left if it continued with `--current`."""
    run_import(write_history(tmp_path / "source.fs", history), db_address)
    run_export(file := tmp_path / "Data.fs", db_address, since=make_tid(2))
    if is_older:
        downgrade_receipt(file)
    run_export(file, db_address, since=make_tid(2))
    assert not full_comparisons
    for current_only in (False, True):
        with pytest.raises(CommandError, match=r"missing the first transactions|cannot have removed"):
            run_export(file, db_address, current_only=current_only)


def test_unreadable_records_do_not_hide_that_a_file_is_from_since(tmp_path, db_address):
    with mock.patch("tests.unit.ops.transfer.histories.pickle_references", return_value=b".encrypted"):
        run_import(write_history(tmp_path / "source.fs", "1p: 1; 2p: 0>1"), db_address)
    run_export(file := tmp_path / "Data.fs", db_address, since=make_tid(2))
    with pytest.raises(CommandError, match="missing the first transactions"):
        run_export(file, db_address)
    downgrade_receipt(file)
    assert any("started with --since" in note for note in run_export(file, db_address).notes)


@pytest.mark.parametrize("is_older", [False, True])
def test_a_whole_file_that_starts_late_stays_incremental(tmp_path, db_address, full_comparisons, is_older):
    run_import(write_history(tmp_path / "source.fs", "1: 0; 2: 0>1 1"), db_address)
    run_export(file := tmp_path / "Data.fs", db_address, current_only=True, since=make_tid(1))
    if is_older:
        downgrade_receipt(file)
    for options in ({"current_only": True}, {"since": make_tid(2)}, {}):
        run_export(file, db_address, **options)
        assert len(full_comparisons) == is_older


# FileStorage does not pack a file from `export --current`, because all its transactions have the packed status.
@pytest.mark.parametrize(("is_export", "current_only"), [(True, False), (False, False), (False, True)])
@pytest.mark.parametrize("runs_between", [0, 2])
def test_an_object_that_only_the_target_has_collected_must_not_return(
    tmp_path, db_address, is_export, current_only, runs_between
):
    file = tmp_path / "Data.fs"
    source, target, run = (db_address, file, run_export) if is_export else (file, db_address, run_import)
    with opened(source) as db:
        count(db, "ba")
        with db.transaction() as connection:
            del connection.root()["a"]
        count(db, "bbb")
    run = partial(run, current_only=current_only)
    run(file, db_address)
    with opened(target) as db:
        db.pack()
    for _ in range(runs_between):
        run(file, db_address)
    with opened(source) as db:
        db.undo(db.undoInfo(3, 4)[0]["id"])
        transaction.commit()
    with pytest.raises(CommandError, match=r"refers to it\. Nothing was written"):
        run(file, db_address)


@pytest.mark.parametrize("wrap", [lambda storage: storage, HexStorage])
def test_every_export_checks_the_blobs_of_earlier_runs(tmp_path, db_address, wrap):
    with opened(db_address, wrap, blob_dir=str(tmp_path / "cache")) as db:
        with db.transaction() as connection:
            connection.root()["blob"] = Blob(b"data")
        count(db, "aaa")
    run_export(file := tmp_path / "Data.fs", db_address, blob_dir=tmp_path / "blobs")
    for wrong in (tmp_path / "mistyped", None):
        with pytest.raises(CommandError, match=r"is missing in .* --blob-dir"):
            run_export(file, db_address, blob_dir=wrong)
    assert not run_export(file, db_address, blob_dir=tmp_path / "blobs").notes


@pytest.mark.parametrize(
    ("history", "sides_with_blob"),
    [
        pytest.param("0: 0; 1:; 2: 1; 3: 1 2", ["source", "target"], id="copied"),
        pytest.param("0: 0; 1:; 2: 1; 3: 1 2", ["source"], id="lost"),
        pytest.param("0p: 0; 3p: 1 2", ["source"], id="lost after a packed revision"),
        pytest.param("0p: 0; 4p: 1 2", [], id="removed by a pack"),
    ],
)
def test_the_source_shows_which_encrypted_records_need_a_blob(tmp_path, monkeypatch, history, sides_with_blob):
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr("tests.unit.ops.transfer.histories.pickle_references", lambda: b".encrypted")
    uris = []
    for side, each in (("source", history), ("target", "0: 0; 1:; 2: 1; 3: 1 2")):
        (blobs := FilesystemHelper(str(tmp_path / side))).create()
        if side in sides_with_blob:
            blobs.getPathForOID(p64(1), create=True)
            Path(blobs.getBlobFilename(p64(1), make_tid(3))).write_bytes(b"blob")
        uris.append(f"file://{write_history(tmp_path / f'{side}.fs', each)}?blobstorage_dir={tmp_path / side}")
    if sides_with_blob == ["source"]:
        with pytest.raises(CommandError, match=r"the blob of .* is missing in"):
            copy_between(*uris)
    else:
        outcome = copy_between(*uris)
        assert not outcome.problems and not outcome.findings.unchecked_records


def test_an_import_remembers_the_blobs_that_it_did_not_find(tmp_path, db_address, full_comparisons):
    with opened(file := tmp_path / "Data.fs", blob_dir=str(tmp_path / "blobs")) as db:
        with db.transaction() as connection:
            connection.root()["blob"] = Blob(b"data")
        count(db, "aaa")
    (wrong := tmp_path / "wrong").mkdir()
    assert run_import(file, db_address, blob_dir=wrong).problems
    assert "file is missing" in run_import(file, db_address, blob_dir=wrong).problems[0]
    with pytest.raises(CommandError, match="import into an empty database"):
        run_import(file, db_address, blob_dir=tmp_path / "blobs")
    assert not full_comparisons


@pytest.mark.parametrize("number", [0, *(pytest.param(each, marks=pytest.mark.thorough) for each in range(1, 24))])
def test_repeated_copies_match_a_model_through_packs_and_undos(tmp_path, db_address, seed, number):
    rng, file = random.Random(seed + number), tmp_path / "Data.fs"
    source, target, run = rng.choice([(db_address, file, run_export), (file, db_address, run_import)])
    current_only, is_target_packed = rng.random() < 0.5, False
    other = rng.choice([file, f"file://{file}"])  # a URI has no receipt
    model, before = {}, None  # `before` is the model before the last transaction, if that can be undone
    for _ in range(6):
        with opened(source) as db:
            for name in rng.choices("abc", k=rng.randint(1, 3)):
                if before is not None and rng.random() < 0.4:
                    db.undo(db.undoInfo(0, 1)[0]["id"])
                    transaction.commit()
                    model, before = before, None
                elif name in model and rng.random() < 0.6:
                    with db.transaction() as connection:
                        del connection.root()[name]
                    model, before = {key: n for key, n in model.items() if key != name}, model
                else:
                    count(db, name)
                    model, before = model | {name: model.get(name, 0) + 1}, model
            if rng.random() < 0.2:
                db.pack()
                before = None
        try:
            run(other, db_address, current_only=current_only, same_database=True)
        except CommandError as error:
            if is_target_packed and "refers to it. Nothing was written" in str(error):
                return
            raise
        with opened(target) as db:
            with db.transaction() as connection:
                assert {name: each["n"] for name, each in connection.root().items()} == model
            if rng.random() < 0.3:
                db.pack()
                is_target_packed = True


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_an_interrupted_import_of_current_revisions_needs_the_same_option(
    tmp_path, db_address, monkeypatch, scheme
):
    """With full history, an undo of the last transaction would delete the object that it has changed."""
    with opened(file := tmp_path / "Data.fs") as db:
        count(db, "xabcdbcda")
    store = ClusterEndpoint.store_transactions

    def interrupt(transactions):
        yield from islice(transactions, 5)
        raise OSError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(
            ClusterEndpoint, "store_transactions", lambda self, found, *rest: store(self, interrupt(found), *rest)
        )
        with pytest.raises(OSError, match="interrupted"):
            run_import(f"{scheme}{file}", db_address, current_only=True)
    with pytest.raises(CommandError, match="not an earlier state"):
        run_import(f"{scheme}{file}", db_address)
    assert run_import(f"{scheme}{file}", db_address, current_only=True).copied.transactions == 1


def test_an_import_notices_that_objects_of_an_earlier_run_are_collected(tmp_path, db_address, monkeypatch):
    with opened(file := tmp_path / "Data.fs") as db:
        count(db, "a")
        with db.transaction() as connection:
            del connection.root()["a"]
        run_import(file, db_address)
        with transaction.TransactionManager() as undoing:
            db.undo(db.undoInfo()[0]["id"], undoing)
    store = ClusterEndpoint.store_transactions

    def pack_and_store(self, *arguments):
        admin.pack(self.storage.cluster, self.last_tid(), True)
        store(self, *arguments)

    monkeypatch.setattr(ClusterEndpoint, "store_transactions", pack_and_store)
    with pytest.raises(CommandError, match="the copy differs"):
        run_import(file, db_address)


@pytest.mark.parametrize("how", ["during verification", "current revisions", "both sides packed", "no position"])
def test_an_import_is_not_incremental_after_the_target_has_collected(tmp_path, db_address, monkeypatch, how):
    monkeypatch.setattr(resume, "OVERLAP_TRANSACTIONS", 1)
    with opened(file := tmp_path / "Data.fs") as db:
        count(db, "xab")
        with db.transaction() as connection:
            del connection.root()["a"]
        deletion = db.undoInfo()[0]
    source = file if how == "during verification" else f"file://{file}"  # a URI has no receipt
    run = partial(run_import, source, db_address, current_only=how in ("current revisions", "no position"))
    if how == "no position":  # a mock of a cluster that is read without a majority
        for module in ("transfer.clusters", "connect.ancestry"):
            monkeypatch.setattr(f"raftstorage.ops.{module}.read_position", lambda _: NO_POSITION)
    verify = copy.verify_copy

    def verify_and_pack(source, target, *arguments):
        verify(source, target, *arguments)
        admin.pack(target.storage.cluster, target.last_tid(), True)

    with monkeypatch.context() as patch:
        patch.setattr(copy, "verify_copy", verify_and_pack)
        run()
    with opened(file) as db:
        with transaction.TransactionManager() as undoing:
            db.undo(deletion["id"], undoing)
        if how == "both sides packed":
            db.pack((deletion["time"] + db.undoInfo()[0]["time"]) / 2)
    with pytest.raises(CommandError, match="not an earlier state"):
        run()


def test_an_export_is_not_incremental_because_both_sides_were_packed(tmp_path, db_address):
    with opened(db_address) as db:
        count(db, "bca")
        with db.transaction() as connection:
            del connection.root()["a"]
        count(db, "bc")
        deletion, last = db.undoInfo()[2]["id"], db.lastTransaction()
    run_export(uri := f"file://{tmp_path}/Data.fs", db_address)
    with opened(tmp_path / "Data.fs") as db:
        db.pack()
    with opened(db_address) as db:
        with transaction.TransactionManager() as undoing:
            db.undo(deletion, undoing)
        admin.pack(db.storage.cluster, last, True)
    with pytest.raises(CommandError, match="refers to it"):
        run_export(uri, db_address)


def test_an_export_is_compared_in_full_after_the_source_has_lost_a_pack(tmp_path, db_address, full_comparisons):
    with opened(db_address) as db:
        count(db, "abb")
    shutil.copytree(tmp_path / "database", tmp_path / "older")
    with opened(db_address) as db:
        db.pack()
    run_export(file := tmp_path / "Data.fs", db_address)
    with opened(older := f"embedded:{tmp_path}/older") as db:
        count(db, "a")
    before = file.read_bytes()
    assert run_export(file, older).copied.transactions == 1
    assert len(full_comparisons) == 1 and file.read_bytes().startswith(before)


def test_an_export_that_fails_before_writing_keeps_the_receipt(tmp_path, db_address, full_comparisons):
    run_import(write_history(tmp_path / "source.fs", "1: 0"), db_address)
    run_export(file := tmp_path / "Data.fs", db_address)
    with mock.patch.object(Target, "end_copy", side_effect=OSError("mock")), pytest.raises(OSError, match="mock"):
        run_export(file, db_address)
    run_export(file, db_address)
    assert not full_comparisons
