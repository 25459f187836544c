"""Tests of reading a corrupt Data.fs: intact transactions are returned, and the rest is reported by offset."""

from __future__ import annotations

import random
import struct
from itertools import product
from pathlib import Path

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.ops.transfer.datafs_reader import DataFile, NotADataFile
from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf
from ZODB.utils import p64

from tests.unit.ops.transfer.files import content, content_of, make_datafs, offsets
from tests.unit.ops.transfer.histories import make_tid, write_history

Z64 = b"\0" * 8


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return make_datafs(tmp_path / "Data.fs", count=20)


def read(path: Path) -> tuple[list[tuple[object, ...]], list[str]]:
    """Return the file's readable transactions, and a description of each corrupt range, marked if it is
    harmless.
    """
    with DataFile(path) as file:
        found = content(file.iterator())
        return found, [("harmless " if each.harmless else "") + str(each) for each in file.corruptions]


def test_an_intact_file_is_read_as_zodb_reads_it(path: Path) -> None:
    assert read(path) == (content_of(path), [])
    tids = [each[0] for each in content_of(path)]
    with DataFile(path) as file:
        assert file.scan_headers() == (tids[-1], Z64)
        for start, stop in [
            (tids[3], tids[5]),
            (tids[3], None),
            (None, tids[5]),
            (Z64, tids[-1]),
            (tids[-1], Z64),
        ]:
            expected_tids = [tid for tid in tids if (start or Z64) <= tid <= (tids[-1] if stop is None else stop)]
            assert [t.tid for t in file.iterator(start, stop)] == expected_tids


def test_the_pack_bound_is_detected(path: Path) -> None:
    db = ZODB.DB(FileStorage(str(path)))
    tids = [each[0] for each in content_of(path)]
    db.storage.pack(db.storage._ts.timeTime() + 1, referencesf)
    with db.transaction() as connection:
        connection.root()["m"]["after"] = 1
    db.close()
    assert read(path) == (content_of(path), [])
    with DataFile(path) as file:
        last, packed = file.scan_headers()
        assert tids[-1] <= packed == (int.from_bytes(last) - 1).to_bytes(8)


@pytest.mark.parametrize("cut", [1, 7, 8, 9, 60])
def test_a_truncated_file_is_reported(path: Path, cut: int) -> None:
    original, last = content_of(path), offsets(path)[-1]
    path.write_bytes(path.read_bytes()[:-cut])
    found, damage = read(path)
    assert found == original[:-1]
    size = path.stat().st_size - last
    reason = "invalid transaction header" if size < 23 else "invalid transaction length"
    assert damage == [f"at {last}: {reason}; {size} bytes skipped"]


def test_a_transaction_unfinished_at_a_crash_is_harmless(path: Path) -> None:
    original, last = content_of(path), offsets(path)[-1]
    data = bytearray(path.read_bytes())
    data[last + 16] = ord("c")
    for size in (len(data), len(data) - 20):
        path.write_bytes(data[:size])
        found, damage = read(path)
        assert found == original[:-1]
        assert damage == [f"harmless at {last}: unfinished transaction; {size - last} bytes skipped"]


def test_a_corrupt_record_loses_only_its_own_transaction(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    data = bytearray(path.read_bytes())
    header = 23 + sum(struct.unpack(">HHH", data[positions[4] + 17 : positions[4] + 23]))
    data[positions[4] + header + 8] ^= 0xFF  # the record's tid
    path.write_bytes(data)
    found, damage = read(path)
    # Only this transaction is skipped, because no later transaction has a back pointer into it.
    assert found == original[:4] + original[5:]
    (report,) = damage
    assert report.startswith(f"at {positions[4]}: transaction {original[4][0].hex()} has an unreadable record at ")


def test_a_corrupt_record_also_loses_transactions_that_point_to_it(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    # The last two transactions are undos, which point back to the data of earlier transactions.
    pointed = {record[3] for each in original[-2:] for record in each[5]} - {None}
    index = next(i for i, each in enumerate(original) if each[0] in pointed)
    data = bytearray(path.read_bytes())
    data[positions[index] + 4 : positions[index] + 16] = b"\xff" * 12
    path.write_bytes(data)
    found, damage = read(path)
    assert original[index] not in found
    assert len(found) >= len(original) - 3
    assert damage[0].startswith(f"at {positions[index]}: ")


def test_record_lengths_are_validated(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    pointed = {record[3] for each in original[-2:] for record in each[5]} - {None}
    index = next(i for i, each in enumerate(original) if each[0] in pointed)
    data = bytearray(path.read_bytes())
    header = 23 + sum(struct.unpack(">HHH", data[positions[index] + 17 : positions[index] + 23]))
    record = positions[index] + header
    # also read when following back pointers to this record
    data[record + 34 : record + 42] = (1 << 62).to_bytes(8)
    path.write_bytes(data)
    found, damage = read(path)
    assert original[index] not in found
    assert original[-1] not in found or original[-2] not in found
    assert len(damage) > 1


def test_a_back_pointer_cycle_does_not_hang(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    data = bytearray(path.read_bytes())
    records = []
    for offset in positions[-2:]:  # undo records: a 42-byte header, then a back pointer
        header = 23 + sum(struct.unpack(">HHH", data[offset + 17 : offset + 23]))
        records.append(offset + header)
    for record in records:
        data[record + 42 : record + 50] = records[0].to_bytes(8)
    path.write_bytes(data)
    found, damage = read(path)
    assert found == original[:-2]
    assert len(damage) == 2


@pytest.mark.parametrize("offset", ["tid", "length", "status"])
def test_a_corrupt_header_is_skipped(path: Path, offset: str) -> None:
    original, positions = content_of(path), offsets(path)
    begin, end = {"tid": (0, 8), "length": (8, 16), "status": (16, 17)}[offset]
    data = bytearray(path.read_bytes())
    data[positions[9] + begin : positions[9] + end] = b"\x7f" * (end - begin)
    path.write_bytes(data)
    found, damage = read(path)
    assert found == original[:9] + original[10:]
    (report,) = damage
    assert report.startswith(f"at {positions[9]}: ")
    assert report.endswith(f"; {positions[10] - positions[9]} bytes skipped")


def test_an_unfinished_transaction_before_the_end_is_corruption(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    data = bytearray(path.read_bytes())
    data[positions[9] + 8 : positions[9] + 17] = b"\x7f" * 8 + b"c"
    path.write_bytes(data)
    found, damage = read(path)
    assert found == original[:9] + original[10:]
    size = positions[10] - positions[9]
    assert damage == [f"at {positions[9]}: unfinished transaction; {size} bytes skipped"]
    with DataFile(path) as file:
        assert file.scan_headers()[0] == original[-1][0]


def test_zeroed_blocks_are_skipped(path: Path) -> None:
    original, positions = content_of(path), offsets(path)
    data = bytearray(path.read_bytes())
    data[positions[5] + 10 : positions[8] + 30] = bytes(positions[8] + 30 - positions[5] - 10)
    path.write_bytes(data)
    found, damage = read(path)
    assert found == original[:5] + original[9:]
    assert damage == [
        f"at {positions[5]}: invalid transaction length; {positions[9] - positions[5]} bytes skipped"
    ] or damage == [
        f"at {positions[5]}: the transaction's leading and trailing lengths differ; "
        f"{positions[9] - positions[5]} bytes skipped"
    ]


def test_a_data_fs_stored_inside_a_record_is_not_read_as_transactions(tmp_path: Path) -> None:
    inner = make_datafs(tmp_path / "inner.fs")
    path = tmp_path / "Data.fs"
    db = ZODB.DB(FileStorage(str(path)))
    for n in range(3):
        with db.transaction() as connection:
            connection.root()[f"file {n}"] = PersistentMapping(data=inner.read_bytes())
    db.close()
    original, positions = content_of(path), offsets(path)
    data = bytearray(path.read_bytes())
    data[positions[2] : positions[2] + 23] = b"\xff" * 23
    path.write_bytes(data)
    found, damage = read(path)
    assert found == original[:2] + original[3:]
    assert len(damage) == 1


def test_random_corruption_never_crashes_or_invents_transactions(path: Path, rng: random.Random) -> None:
    original = content_of(path)
    intact = path.read_bytes()
    for _ in range(150):
        data = bytearray(intact)
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(4, len(data))
            size = min(rng.choice([1, 8, 64, 900]), len(data) - at)
            data[at : at + size] = rng.randbytes(size) if rng.random() < 0.7 else bytes(size)
        if rng.random() < 0.3:
            del data[rng.randrange(4, len(data)) :]
        path.write_bytes(data)
        found, damage = read(path)
        # Every transaction outside the corrupt ranges is read. Data has no checksum, so corruption within a pickle
        # or a user name is copied undetected.
        ends = [*offsets_in(intact)[1:], len(intact)]
        positions = zip(offsets_in(intact), ends, original, strict=True)
        untouched = [each for start, end, each in positions if data[start:end] == intact[start:end]]
        recovered = {each[0] for each in found}
        for each in untouched:  # only an undo that points to a corrupt record may be missing
            assert each[0] in recovered or any(record[3] is not None for record in each[5]), (each[0], damage)
        assert damage or len(found) == len(original) or len(data) < len(intact)
        assert sorted(recovered) == [each[0] for each in found]


def offsets_in(data: bytes) -> list[int]:
    found, position = [], 4
    while position < len(data):
        found.append(position)
        position += int.from_bytes(data[position + 8 : position + 16]) + 8
    return found


@pytest.mark.parametrize("data", [b"", b"FS", b"Dear Sir or Madam", b"\0" * 100])
def test_other_files_are_rejected(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "x").write_bytes(data)
    with pytest.raises(NotADataFile):
        DataFile(tmp_path / "x")


#: Offsets in a transaction without metadata: of its header's fields, and of those of its first record.
TID, LENGTH, STATUS, USER_LENGTH = 0, 8, 16, 17
RECORD_TID, VERSION_LENGTH, DATA_LENGTH, DATA = 31, 55, 57, 65
PLAIN = "1: 0; 2: 0; 3: 0"
#: A history, and the bytes to overwrite in its second transaction.
DAMAGED_FIELDS = {
    "repeated tid": (PLAIN, {TID: make_tid(1), RECORD_TID: make_tid(1)}),
    "long user": (PLAIN, {USER_LENGTH: b"\0\x70"}),
    "version": (PLAIN, {VERSION_LENGTH: b"\0\1"}),
    "long record": (PLAIN, {DATA_LENGTH: p64(60)}),
    "back pointer": ("1: 0; 2: 0-; 3: 0", {DATA: p64(1)}),
    "before an empty end": ("1: 0; 2: 0; 3:", {LENGTH: Z64}),
    "before an empty transaction": ("1: 0; 2: 0; 3:; 4: 0", {LENGTH: Z64}),
}


def overwrite(path: Path, position: int, fields: dict[int, bytes]) -> None:
    with path.open("r+b") as file:
        for offset, value in fields.items():
            file.seek(position + offset)
            file.write(value)


@pytest.mark.parametrize("case", DAMAGED_FIELDS)
def test_a_damaged_field_costs_exactly_its_transaction(tmp_path: Path, case: str) -> None:
    history, fields = DAMAGED_FIELDS[case]
    first, _, *rest = content_of(path := write_history(tmp_path / "Data.fs", history))
    overwrite(path, offsets(path)[1], fields)
    found, damage = read(path)
    assert (found, len(damage)) == ([first, *rest], 1)


@pytest.mark.parametrize(
    ("history", "fields"),
    [(PLAIN, {LENGTH: Z64}), ("1: 0; 2: 0; 3:", {STATUS: b"?"}), ("1: 0; 2: 0; 3:", {STATUS: b"c"})],
    ids=["length", "status", "unfinished"],
)
def test_a_transaction_between_damage_and_a_torn_end_is_read(tmp_path, history, fields):
    original = content_of(path := write_history(tmp_path / "Data.fs", history))
    overwrite(path, offsets(path)[1], fields)
    path.write_bytes(path.read_bytes() + b"torn")
    assert read(path)[0] == original[::2]


@pytest.mark.parametrize("decoy", ["wrong tid", "stored file"])
def test_the_search_after_damage_is_not_misled_by_a_later_tid(tmp_path: Path, decoy: str) -> None:
    path = write_history(tmp_path / "Data.fs", "1: 0")
    inner = write_history(tmp_path / "inner.fs", "9: 0").read_bytes()
    write_history(path, "2: 0", description=inner if decoy == "stored file" else b"")
    positions = offsets(write_history(path, "3: 0; 4: 0"))
    overwrite(path, positions[1], {LENGTH: Z64})
    if decoy == "wrong tid":
        overwrite(path, positions[2], {TID: make_tid(9)})
    with DataFile(path) as file:
        assert file.scan_headers()[0] == make_tid(4)


def test_a_transaction_with_the_undone_status_is_left_out(tmp_path: Path) -> None:
    original = content_of(path := write_history(tmp_path / "Data.fs", PLAIN))
    overwrite(path, offsets(path)[2], {STATUS: b"u"})
    assert read(path) == (original[:2], [])
    with DataFile(path) as file:
        assert file.scan_headers()[0] == make_tid(2)


def test_a_back_pointer_may_point_to_the_first_possible_record(tmp_path: Path) -> None:
    path = write_history(tmp_path / "Data.fs", "1: 0; 2: 0-")
    overwrite(path, offsets(path)[1], {DATA: p64(4 + 23)})
    assert read(path) == (content_of(path), [])


def test_a_back_pointer_cannot_overlap_its_own_record(tmp_path: Path) -> None:
    path = write_history(tmp_path / "Data.fs", "1: 1; 2: 1- 0-; 3: 1; 4: 1")
    first, _, *rest = content_of(path)
    record = offsets(path)[1] + DATA + 8
    overwrite(path, record, {42: p64(record - 10)})  # the bytes there look like a header of object 0
    assert read(path)[0] == [first, *rest]


def test_a_search_does_not_depend_on_the_previous_search(tmp_path: Path) -> None:
    with DataFile(write_history(tmp_path / "Data.fs", f"{PLAIN}; 4: 0; 5: 0")) as file:
        file.scan_headers()
        for start in (5, 4, 3, 3, 2, 1, 4, 6, 5):
            assert [each.tid for each in file.iterator(make_tid(start))] == list(map(make_tid, range(start, 6)))


def test_a_search_does_not_skip_a_transaction_whose_tid_was_lowered(tmp_path: Path) -> None:
    path = write_history(tmp_path / "Data.fs", f"{PLAIN}; 4: 0; 5: 0; 6: 0; 7: 0")
    with DataFile(path) as file:
        file.scan_headers()
        file.save_checkpoint()
    overwrite(path, position := offsets(path)[5], {TID: make_tid(5)})
    with DataFile(path) as file:
        file.load_checkpoint()
        assert [each.tid for each in file.iterator(make_tid(6))] == [make_tid(7)]
        assert [each.offset for each in file.corruptions] == [position]


def test_only_its_own_end_and_tid_identify_a_transaction(tmp_path: Path) -> None:
    """Checkpoints and receipts rely on this to notice that the file was replaced."""
    path = write_history(tmp_path / "Data.fs", PLAIN)
    (_, second, third), size = offsets(path), path.stat().st_size
    with DataFile(path) as file:
        assert file.has_transaction_ending_at(size, make_tid(3))
    overwrite(path, size, {-8: p64(size - 8 - second)})  # the last trailing length leads to the second header
    with DataFile(path) as file:
        pairs = product(range(size + 9), (1, 2, 3))
        found = [(end, number) for end, number in pairs if file.has_transaction_ending_at(end, make_tid(number))]
    assert found == [(second, 1), (third, 2)]
