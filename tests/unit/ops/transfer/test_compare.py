"""Records that a pack removed on one side are not a difference, but any other missing record is."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Container
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.compare import Counts, DatabasesDiffer, Side, compare, references
from raftstorage.ops.transfer.endpoints import FileEndpoint
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.serialize import referencesf
from ZODB.tests.hexstorage import HexStorage
from ZODB.utils import p64

from tests.unit.ops.transfer.files import append_changes, content_of, make_datafs, run_export, run_import
from tests.unit.ops.transfer.histories import copy_between, make_tid, pickle_references, write_history

pytestmark = pytest.mark.integration

Z64 = b"\0" * 8


def history(path: Path, rng: random.Random, steps: int) -> Path:
    """Create a random history in which objects are created, changed, linked, dropped and undone."""
    db = ZODB.DB(FileStorage(str(path)))
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    root = connection.root()
    for n in range(steps):
        name = f"object {rng.randrange(6)}"
        match rng.choice(["new", "change", "change", "drop", "undo", "nothing"]):
            case "new":
                root[name] = PersistentMapping(n=n, inner=PersistentMapping(n=n), peer=root.get("object 0"))
            case "change" if name in root:
                root[name]["inner"]["n"] = root[name]["n"] = n
            case "drop":
                root.pop(name, None)
            case "undo" if len(db.undoInfo(0, 5)) == 5:
                db.undo(db.undoInfo(0, 1)[0]["id"], manager.get())
        manager.get().note(f"step {n}")
        manager.commit()
    connection.close()
    db.close()
    return path


def tids(path: Path) -> list[bytes]:
    return [each.tid for each in FileIterator(str(path))]


def pack(path: Path, tid: bytes) -> None:
    storage = FileStorage(str(path))
    storage.pack(TimeStamp(tid).timeTime() + 1e-6, referencesf)
    storage.close()


def without(path: Path, target: Path, left_out: Container[tuple[bytes, bytes]]) -> Path:
    """Copy a Data.fs, omitting the given records and any transactions that become empty."""
    storage = FileStorage(str(target))
    for each in FileIterator(str(path)):
        records = [record for record in each if (record.oid, record.tid) not in left_out]
        if not records and any(True for _ in each):
            continue
        storage.tpc_begin(each, each.tid, each.status)
        for record in records:
            storage.restore(record.oid, record.tid, record.data, "", None, each)
        storage.tpc_vote(each)
        storage.tpc_finish(each)
    storage.close()
    return target


def required_records(unpacked: Path, packed: Path, at: bytes) -> list[tuple[bytes, bytes]]:
    """Return the records whose absence no pack could explain.

    FileStorage keeps more than these: replaced revisions that a later undo points to, and objects that became
    garbage after the pack time.
    """
    transactions = content_of(packed)
    records = [record for each in transactions for record in each[5]]
    current = {record[0]: tid for tid, *_, found in content_of(unpacked) for record in found if tid <= at}
    existing = [(record[0], record[2]) for record in records if record[1] <= at and record[2]]
    first_later = next((each[0] for each in transactions if each[0] > at), b"")
    return [
        (oid, tid)
        for oid, tid, data, _ in records
        if tid > first_later
        or (
            tid == current.get(oid)
            and data is not None
            and (oid == Z64 or any(oid in referencesf(data) for other, data in existing if other != oid))
        )
    ]


def dangling(path: Path) -> bool:
    records = [record for each in FileIterator(str(path)) for record in each if record.data]
    existing = {record.oid for record in records}
    return any(oid not in existing for record in records for oid in referencesf(record.data))


def compared(one: Path, other: Path) -> Counts:
    with FileEndpoint(one, None) as left, FileEndpoint(other, None) as right:
        return compare(Side(left, left.transactions()), Side(right, right.transactions()))


@pytest.mark.parametrize("number", range(12))
def test_a_pack_is_never_a_difference_and_a_loss_always_is(
    tmp_path: Path, rng: random.Random, number: int
) -> None:
    while True:
        unpacked, packed = history(tmp_path / "whole.fs", rng, 30), tmp_path / "packed.fs"
        shutil.copy(unpacked, packed)
        at = rng.choice(tids(unpacked)[-9:])
        pack(packed, at)
        if not dangling(packed):
            break
        # FileStorage dropped an object that is referenced from a revision restored by an undo after the pack time.
        # That is a real loss, so try another history.
        for file in tmp_path.iterdir():
            file.unlink()
    compared(unpacked, packed)
    counts = compared(packed, unpacked)
    assert counts.transactions == len(content_of(packed)) <= len(content_of(unpacked))
    needed = required_records(unpacked, packed, at)
    for n, lost in enumerate(rng.sample(needed, min(6, len(needed)))):
        less = without(packed, tmp_path / f"less-{n}.fs", {lost})
        with pytest.raises(DatabasesDiffer):
            compared(less, unpacked)
        with pytest.raises(DatabasesDiffer):
            compared(unpacked, less)


def test_a_lost_record_is_reported_with_the_reason(tmp_path: Path) -> None:
    unpacked = make_datafs(tmp_path / "whole.fs")
    packed = tmp_path / "packed.fs"
    shutil.copy(unpacked, packed)
    pack(packed, tids(unpacked)[-1])
    latest = {record.oid: record.tid for each in FileIterator(str(packed)) for record in each}
    root, mapping = Z64, (1).to_bytes(8)
    less = without(packed, tmp_path / "less.fs", {(mapping, latest[mapping])})
    with pytest.raises(DatabasesDiffer, match=rf"a pack cannot have removed it: object {root.hex()} refers to it"):
        compared(unpacked, less)
    append_changes(packed, 50, 2)
    shutil.copy(packed, tmp_path / "later.fs")
    less = without(packed, tmp_path / "less-2.fs", {(mapping, latest[mapping])})
    with pytest.raises(DatabasesDiffer, match=r"object 0000000000000000 refers to it"):
        compared(tmp_path / "later.fs", less)


def test_objects_that_unreadable_records_may_refer_to_are_counted(tmp_path: Path) -> None:
    """With encrypted records, a loss could otherwise be mistaken for a pack."""
    plain, unpacked, packed = tmp_path / "plain.fs", tmp_path / "whole.fs", tmp_path / "packed.fs"
    storage = FileStorage(str(unpacked))
    for each in FileIterator(str(make_datafs(plain))):
        storage.tpc_begin(each, each.tid, "p")
        for record in each:
            data = record.data and bytes(byte ^ 0x55 for byte in record.data)
            storage.restore(record.oid, record.tid, data, "", None, each)
        storage.tpc_vote(each)
        storage.tpc_finish(each)
    storage.close()
    lost = [
        (record.oid, record.tid) for each in FileIterator(str(unpacked)) for record in each if record.oid == p64(1)
    ]
    without(unpacked, packed, lost)
    assert compared(unpacked, packed).unexplained == 1
    assert compared(unpacked, unpacked).unexplained == 0


def test_nothing_may_be_missing_after_the_pack_time(tmp_path: Path) -> None:
    unpacked = make_datafs(tmp_path / "whole.fs")
    pack(unpacked, tids(unpacked)[-1])
    append_changes(unpacked, 50, 3)
    lost = tids(unpacked)[-2]
    less = without(unpacked, tmp_path / "less.fs", {(r.oid, r.tid) for t in FileIterator(str(unpacked)) for r in t
                                                 if r.tid == lost})  # fmt: skip
    with pytest.raises(DatabasesDiffer, match=rf"has transaction {lost.hex()}"):
        compared(unpacked, less)


#: A history, the side that lacks some of it, that side's upcoming transactions, and why no pack explains it.
MISSING_RECORDS = {
    "replaced at the pack time": ("1: 0>1 1; 2: 1; 3: 0", "1p: 0>1; 2p: 1; 3: 0", "", None),
    "garbage at the pack time": ("1: 0; 2: 1; 3: 0", "1p: 0; 3: 0", "", None),
    "reused oid": ("1: 0 1; 2: 0>1 1", "1p: 0; 2: 0>1 1", "", None),
    "deleted root": ("1: 0 1; 2: 0-", "1p: 1", "", None),
    "deleted but referenced": ("1: 0>1 1; 2: 1-", "1p: 0>1", "", None),
    "replaced beyond the range": ("1: 0>1 1", "1p: 0>1; 2p: 1; 3: 0", "", None),
    "upcoming and packed": ("1: 0>1 1", "1p: 0>1", "2p: 1", None),
    "upcoming and undoable": ("1: 0>1 1", "1p: 0>1", "2: 1", "refers to it"),
    "needed at the pack time": ("1: 0>1 1; 2: 1", "1p: 0>1; 2: 1", "", "refers to it"),
    "needed later": ("1: 0 1; 2: 0>1", "1p: 0; 2: 0>1", "", "refers to it"),
    "lost root": ("1: 0 1", "1p: 1", "", "it is the root"),
    "lost deletion": ("1: 0 1; 2: 1-", "1p: 0 1", "", "the older revision"),
}


@pytest.mark.parametrize("case", MISSING_RECORDS)
def test_which_missing_records_a_pack_explains(tmp_path: Path, case: str) -> None:
    *histories, reason = MISSING_RECORDS[case]
    paths = [write_history(tmp_path / f"{n}.fs", each) for n, each in enumerate(histories)]
    with (
        FileEndpoint(paths[0], None) as whole,
        FileEndpoint(paths[1], None) as packed,
        FileEndpoint(paths[2], None) as upcoming,
        pytest.raises(DatabasesDiffer, match=reason) if reason else nullcontext(),
    ):
        side = Side(packed, packed.transactions(Z64, whole.last_tid()), upcoming=upcoming.transactions)
        assert compare(Side(whole, whole.transactions()), side).unexplained == 0


def test_a_pack_may_advance_during_the_comparison(tmp_path: Path) -> None:
    whole, packed = write_history(tmp_path / "a.fs", "1: 0; 2: 0; 3: 0"), write_history(tmp_path / "b.fs", "3p: 0")
    with mock.patch.object(FileEndpoint, "packed_tid", side_effect=[make_tid(1), make_tid(3)]):
        assert compared(whole, packed).transactions == 1


def test_descriptions_must_match_unless_a_side_keeps_no_history(
    tmp_path: Path, relstorage: Callable[..., str]
) -> None:
    path, other = (write_history(tmp_path / name, "1: 0", description=name) for name in ("a.fs", "b.fs"))
    with pytest.raises(DatabasesDiffer, match="has a different description"):
        compared(path, other)
    history_free = relstorage("free", keep_history=False)
    assert copy_between(path, history_free).compared.records == 1
    assert copy_between(history_free, path, verify=True).compared.records == 1


@pytest.mark.parametrize("wrap", [lambda storage: storage, HexStorage], ids=["plain", "encoded"])
def test_a_blob_that_either_side_lacks_is_a_difference(tmp_path: Path, wrap: Any) -> None:
    path, blobs, empty = tmp_path / "Data.fs", tmp_path / "blobs", tmp_path / "empty"
    empty.mkdir()
    with closing(ZODB.DB(wrap(FileStorage(str(path), blob_dir=str(blobs))))) as db, db.transaction() as connection:
        connection.root.file = Blob(b"content")
    with FileEndpoint(path, blobs) as whole, FileEndpoint(shutil.copy(path, tmp_path / "less.fs"), empty) as less:
        for sides in ((whole, less), (less, whole)):
            with pytest.raises(DatabasesDiffer, match=r"is missing in .*less\.fs"):
                compare(*(Side(each, each.transactions()) for each in sides))


# ---- Complete copies -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_advanced", [0, 3])
def test_a_packed_cluster_is_still_a_copy(
    tmp_path: Path, rng: random.Random, db_address: str, has_advanced: int
) -> None:
    path = history(tmp_path / "Data.fs", rng, 40)
    run_import(path, db_address)
    storage = ClientStorage(db_address)
    storage.pack(TimeStamp(rng.choice(tids(path)[-9:])).timeTime() + 1e-6, referencesf)
    storage.close()
    if has_advanced:
        make_datafs(tmp_path / "other.fs")
        db = ZODB.DB(FileStorage(str(path)))
        for n in range(has_advanced):
            with db.transaction() as connection:
                connection.root()["more"] = PersistentMapping(n=n)
        db.close()
    outcome = run_import(path, db_address, verify=True)
    assert outcome.copied.transactions == has_advanced
    assert 0 < outcome.compared.transactions < len(content_of(path))


@pytest.mark.parametrize("kind", ["path", "configuration"])
def test_a_packed_source_can_be_copied_incrementally(
    tmp_path: Path, rng: random.Random, db_address: str, config: Callable[[str], str], kind: str
) -> None:
    """This holds even if only the transaction statuses show that the source was packed."""
    path = history(tmp_path / "Data.fs", rng, 40)
    run_import(path, db_address)
    pack(path, tids(path)[-1])
    before = len(content_of(path))
    db = ZODB.DB(FileStorage(str(path)))
    with db.transaction() as connection:
        connection.root()["more"] = PersistentMapping()
    db.close()
    source: Any = path if kind == "path" else config(f"<filestorage>\n path {path}\n</filestorage>")
    outcome = run_import(source, db_address, verify=True)
    assert outcome.copied.transactions == 1
    assert outcome.compared.transactions == before + 1


def test_an_unrelated_packed_database_is_rejected(tmp_path: Path, db_address: str) -> None:
    """All of the target's transactions predate the source's pack, and none of them is in the source."""
    run_import(make_datafs(tmp_path / "other.fs"), db_address)
    before = tmp_path / "before.fs"
    run_export(before, db_address)
    path = make_datafs(tmp_path / "Data.fs")
    pack(path, tids(path)[-1])
    with pytest.raises(CommandError, match=r"has no transaction in common with .* Nothing was") as caught:
        run_import(path, db_address)
    assert caught.value.exit_code == 2
    assert run_export(before, db_address, verify=True).copied.transactions == 0


def set_root(storage: Any, n: int) -> bytes:
    """Commit a change to the root, which is the only object, and return the tid."""
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        connection.root()["n"] = n
    tid: bytes = db.lastTransaction()
    db.close()
    return tid


def test_same_database_is_required_if_a_pack_left_nothing_in_common(tmp_path: Path, db_address: str) -> None:
    path, out = tmp_path / "Data.fs", tmp_path / "out.fs"
    set_root(FileStorage(str(path)), 1)
    run_import(path, db_address)
    run_export(out, db_address)
    pack(path, set_root(FileStorage(str(path)), 2))
    with pytest.raises(CommandError, match=r"Nothing was written\. If .* --same-database$") as caught:
        run_import(path, db_address)
    assert caught.value.exit_code == 2
    assert run_import(path, db_address, same_database=True, verify=True).copied.transactions == 1

    storage = ClientStorage(db_address)
    storage.pack(time.time() + 1000, referencesf)
    storage.close()
    (tmp_path / "out.fs.position").unlink()  # the receipt would prove it
    with pytest.raises(CommandError, match="--same-database"):
        run_export(out, db_address)
    assert run_export(out, db_address, same_database=True, verify=True).copied.transactions == 1
    set_root(FileStorage(str(path)), 3)
    assert run_import(path, db_address).copied.transactions == run_export(out, db_address).copied.transactions == 1


def test_same_database_does_not_accept_a_different_database(tmp_path: Path, db_address: str) -> None:
    """The source's old transactions lie outside the ranges that are compared first."""
    path, other = make_datafs(tmp_path / "Data.fs"), tmp_path / "other.fs"
    set_root(FileStorage(str(other)), 1)
    run_import(other, db_address)
    pack(path, set_root(FileStorage(str(path)), 2))
    with pytest.raises(CommandError, match=r"not an earlier state of .* does not\. Nothing was written") as caught:
        run_import(path, db_address, same_database=True)
    assert caught.value.exit_code == 2
    assert run_export(other, db_address, verify=True).copied.transactions == 0


def test_a_loss_in_a_packed_cluster_is_found(tmp_path: Path, db_address: str) -> None:
    """The cluster is imported from a copy that has lost a record, and then packed."""
    path = make_datafs(tmp_path / "Data.fs")
    latest = [(record.oid, record.tid) for each in FileIterator(str(path)) for record in each]
    lost = next(key for key in reversed(latest) if key[0] == (2).to_bytes(8))
    run_import(without(path, tmp_path / "less.fs", {lost}), db_address)
    storage = ClientStorage(db_address)
    storage.pack(time.time() + 1000, referencesf)
    storage.close()
    with pytest.raises(CommandError, match=rf"object {lost[0].hex()} .* a pack cannot have removed it"):
        run_import(path, db_address, verify=True)


@pytest.mark.parametrize("years", [0, 3])
def test_incremental_copy_after_a_pack_removed_the_last_transactions(
    tmp_path: Path, db_address: str, years: int
) -> None:
    """Those transactions deleted objects, and the earlier transactions are years old or were removed too."""
    path = tmp_path / "Data.fs"
    storage = FileStorage(str(path))
    tids = [TimeStamp(2020 + years * n, 1, 1, 0, n, 0.0).raw() for n in range(3)]
    changes: list[dict[bytes, bytes | None]] = [{p64(1): b"one", p64(2): b"two"}, {p64(2): None}, {p64(3): b"new"}]
    if not years:
        changes[1] |= {p64(1): None}
    for tid, records in zip(tids, changes, strict=True):
        if tid == tids[-1]:
            run_import(path, db_address)
            target = ClientStorage(db_address)
            target.pack(TimeStamp(tids[1]).timeTime() + 1, None, gc=False)
            assert target.lastPack() == tids[1]
            target.close()
        t = TransactionMetaData()
        storage.tpc_begin(t, tid)
        for oid, data in records.items():
            storage.restore(oid, tid, data, "", None, t)
        storage.tpc_vote(t)
        storage.tpc_finish(t)
    storage.close()
    if years:
        outcome = run_import(path, db_address, verify=True)
        assert (outcome.copied.transactions, outcome.compared.transactions) == (1, 2)
    else:
        with pytest.raises(CommandError, match=r"has no transaction in common with .* Nothing was") as caught:
            run_import(path, db_address)
        assert caught.value.exit_code == 2
        assert run_import(path, db_address, same_database=True).copied.transactions == 1


HOSTILE = {
    "nested": 'b"cx\\ny\\n.})" + b"\\x85" * 1_000_000 + b"Ns."',
    "memo": 'b"cx\\ny\\n.Nr\\xff\\xff\\xff\\x7f."',
    "swollen": 'b".z" + b"".join([*map(machine.compress, [bytes(1 << 20)] * 1024), machine.flush()])',
}


@pytest.mark.parametrize("kind", HOSTILE)
def test_a_malicious_record_does_not_crash_the_process(kind: str) -> None:
    script = f"""
import resource, zlib
from raftstorage.ops.transfer.compare import references
machine = zlib.compressobj(1)
data = {HOSTILE[kind]}
resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
print(references(data) or [])
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=250, check=False)
    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr


def test_references_match_those_that_zodb_finds(tmp_path: Path) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    records = [record.data for each in FileIterator(str(path)) for record in each if record.data]
    assert sum(len(referencesf(data)) for data in records) > 5
    records.append(pickle_references(p64(1), ["w", (p64(2),)], ["n", ("other", p64(3))]))
    for data in records:
        assert references(data) == references(b".z" + zlib.compress(data)) == referencesf(data)
