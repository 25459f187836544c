"""An incremental copy of a Data.fs reads only the new part of the file, without missing any corruption."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.ops.transfer import resume
from raftstorage.ops.transfer.datafs_reader import DataFile
from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf

from tests.unit.ops.transfer.files import append_changes, content, content_of, make_datafs, offsets, run_import


@pytest.fixture(autouse=True)
def few_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resume, "OVERLAP_TRANSACTIONS", 3)


@pytest.mark.integration
def test_old_transactions_are_not_read_again(
    tmp_path: Path, db_address: str, stored: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_datafs(tmp_path / "Data.fs", count=40)
    run_import(path, db_address)
    append_changes(path, 100, 2)
    read = DataFile._read_txn_header
    seen = set()

    def read_header(self: Any, position: int, *args: Any) -> Any:
        seen.add(position)
        return read(self, position, *args)

    monkeypatch.setattr(DataFile, "_read_txn_header", read_header)
    outcome = run_import(path, db_address)
    assert outcome.copied.transactions == outcome.compared.transactions == 2
    assert stored() == content_of(path)
    positions = offsets(path)
    assert {positions[0], positions[-1]} <= seen
    assert not seen & set(positions[10:-10])


@pytest.mark.integration
def test_old_corruption_is_reported_again(tmp_path: Path, db_address: str) -> None:
    """The run that skipped the corrupt part may have been interrupted before reporting it."""
    path = make_datafs(tmp_path / "Data.fs", count=40)
    at = offsets(path)[20]
    problems = []
    for _ in range(2):
        intact = path.read_bytes()
        path.write_bytes(intact[:at] + b"\xff" * 20 + intact[at + 20 :])
        problems += run_import(path, db_address).problems
        path.write_bytes(intact)
        append_changes(path, 100, 1)
    assert len(problems) == 2
    assert problems[0] == problems[1]
    assert problems[0].startswith(f"at {at}: ")


def scan(path: Path, start: bytes | None, *, recall: bool) -> tuple[Any, ...]:
    """Return the results of scanning a file, and its transactions from `start` on."""
    with DataFile(path) as file:
        if recall:
            file.load_checkpoint()
        heads, lengths = file.scan_headers(), file.corruptions
        file.save_checkpoint()
        return heads, lengths, content(file.iterator(start)), file.corruptions


def test_resuming_from_a_checkpoint_equals_a_full_scan(tmp_path: Path, rng: random.Random) -> None:
    """This holds wherever the file is corrupt, and whatever was appended since the last scan."""
    path = make_datafs(tmp_path / "Data.fs", count=20)
    original, positions = content_of(path), [*offsets(path), path.stat().st_size]
    intact = path.read_bytes()
    for _ in range(100):
        data = bytearray(intact)
        for _ in range(rng.randrange(3)):
            at = rng.randrange(4, len(data) - 64)
            data[at : at + 64] = rng.randbytes(64)
        path.write_bytes(data[: rng.choice(positions) + rng.choice([0, 0, 30])])
        scan(path, None, recall=False)
        path.write_bytes(data)
        start = rng.choice(original)[0]
        with DataFile(path) as file:
            expected = content(file.iterator(start)), file.corruptions
        again = scan(path, start, recall=True)
        assert again[2:] == expected
        assert again == scan(path, start, recall=False)


def test_new_corruption_in_the_requested_range_is_reported(tmp_path: Path, rng: random.Random) -> None:
    path = make_datafs(tmp_path / "Data.fs", count=20)
    original, positions = content_of(path), offsets(path)
    intact = path.read_bytes()
    scan(path, None, recall=False)
    for n in range(100):
        data = bytearray(intact)
        index = rng.randrange(1, len(original) - 1)
        if n % 2:
            data[positions[index]] = 0  # makes this tid lower than all others
        else:
            at = rng.randrange(4, positions[-1] - 64)
            data[at : at + 64] = rng.randbytes(64)
        path.write_bytes(data)
        start = original[index][0]
        found = []
        for recall in (False, True):
            with DataFile(path) as file:
                if recall:
                    file.load_checkpoint()
                recovered = content(file.iterator(start))
                found.append((recovered, [each for each in file.corruptions if each.offset >= positions[index]]))
        assert found[0] == found[1]


def test_a_pack_invalidates_the_checkpoint(tmp_path: Path) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    scan(path, None, recall=False)
    db = ZODB.DB(FileStorage(str(path)))
    db.storage.pack(db.storage._ts.timeTime() + 1, referencesf)
    db.close()
    append_changes(path, 100, 2)
    assert scan(path, None, recall=True) == scan(path, None, recall=False)


@pytest.mark.parametrize(
    "what", ["empty", "cut", "changed", "of a replaced file", "of another file", "a directory"]
)
def test_an_invalid_checkpoint_is_ignored(tmp_path: Path, what: str) -> None:
    path, other = make_datafs(tmp_path / "Data.fs"), make_datafs(tmp_path / "other.fs", count=3)
    expected = scan(path, None, recall=False)
    kept = tmp_path / "Data.fs.checked"
    data = kept.read_bytes()
    if what == "empty":
        kept.write_bytes(b"")
    elif what == "of a replaced file":  # as after a pack that has only changed a status
        other.write_bytes(path.read_bytes()[:20] + b"p" + path.read_bytes()[21:])
        expected = scan(other, None, recall=False)
        other.replace(path)
    elif what == "cut":
        kept.write_bytes(data[:-1])
    elif what == "changed":
        kept.write_bytes(data[:-5] + bytes([data[-5] ^ 1]) + data[-4:])
    elif what == "of another file":  # with the same inode
        path.write_bytes(other.read_bytes())
        expected = scan(other, None, recall=False)
    else:
        kept.unlink()
        kept.mkdir()
    assert scan(path, None, recall=True) == expected
