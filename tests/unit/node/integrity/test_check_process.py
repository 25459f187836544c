"""The check of a closed copy, on real RocksDB."""

import asyncio
import random
import shutil
import sys

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import seal
from raftstorage.node.engine.store.errors import translate_error
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineError
from raftstorage.node.integrity.check_process import check_files, run_check
from raftstorage.node.integrity.checks import CheckFailed, CheckRequest, Damage
from raftstorage.node.raft.types import Entry, EntryKind

from tests.unit.node.integrity.site import flip_bit

VALUES = {
    (n << 8).to_bytes(16, "little"): seal(random.Random(n).randbytes(20 if n else 70_000)) for n in range(1500)
}


@pytest.fixture(params=["flushed", "compacted"])
def copy(request, tmp_path):
    store = RocksStore(tmp_path / "db")
    Databases(store).apply([Entry(index=1, term=1, kind=EntryKind.NOOP, data=b"")])
    store.write([("data", key, value) for key, value in VALUES.items()])
    if request.param == "compacted":
        store._db.compact_range(None, None)
    store.checkpoint(tmp_path / "copy")
    store.close()
    return tmp_path / "copy"


def make_request(copy):
    shutil.rmtree(scratch := copy.with_name("scratch"), ignore_errors=True)
    return CheckRequest(copy, 1, scratch)


def is_usable(copy):
    """The oracle: open the files as a node does, look up every key, and let RocksDB rewrite the tables."""
    shutil.rmtree(clone := copy.with_name("clone"), ignore_errors=True)
    shutil.copytree(copy, clone)
    try:
        store = RocksStore(clone)
        try:
            found = {key: store.get("data", key) for key in VALUES}
            store.write([("data", min(VALUES), b"")])
            store._db.compact_range(None, None)
            store.write([("data", max(VALUES), b"")])
        finally:
            store.close()
    except EngineError:
        return False
    return found == VALUES


@pytest.mark.parametrize("flips", [6, pytest.param(150, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("pattern", ["*.sst", "*.blob", "MANIFEST-*"])
def test_every_flip_that_harms_a_node_is_found_and_the_files_stay_unchanged(copy, rng, pattern, flips):
    before = {path: path.read_bytes() for path in copy.iterdir()}
    (path,) = copy.glob(pattern)
    size = len(before[path])
    for _ in range(flips):
        offset = rng.randrange(rng.choice([0, max(0, size - 6000)]), size)  # filters and indexes are at the end
        flip_bit(path, offset)
        assert check_files(make_request(copy)).tables or is_usable(copy), f"offset {offset} of {size}"
        flip_bit(path, offset)
    assert {path: path.read_bytes() for path in copy.iterdir()} == before
    assert check_files(make_request(copy)) == Damage()


@pytest.mark.integration
@pytest.mark.parametrize("copy", ["flushed"], indirect=True)
def test_the_child_process_reports_damage_and_a_failed_child_proves_nothing(copy, monkeypatch):
    flip_bit(table := next(copy.glob("*.sst")), 1000)
    assert str(table) in asyncio.run(run_check(make_request(copy))).tables
    for program, reason in ((shutil.which("false"), "status 1"), (str(copy / "missing"), "cannot start")):
        monkeypatch.setattr(sys, "executable", program)
        with pytest.raises(CheckFailed, match=reason):
            asyncio.run(run_check(make_request(copy)))


@pytest.mark.parametrize("reason", ["Too many open files", "No space left on device", "Cannot allocate memory"])
def test_exhausted_resources_are_no_damage(copy, monkeypatch, reason):
    def mock_scan(*arguments):
        raise translate_error(
            "read", Exception(f"IO error: While open a file for random read: 000009.sst: {reason}")
        )

    monkeypatch.setattr(RocksStore, "scan", mock_scan)
    with pytest.raises(CheckFailed, match=reason):
        check_files(make_request(copy))
