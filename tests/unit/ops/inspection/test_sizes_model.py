"""Tests of `raftstorage show --sizes`. The oracle is the test's own list of the revisions that it has stored."""

from __future__ import annotations

import json
import random
import time
import tracemalloc
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.inspection import sizes
from raftstorage.ops.output.errors import CommandError
from ZODB.utils import p64, z64

from tests.support.commands import run_command
from tests.support.commits import commit, commit_blob, commit_new, commit_with
from tests.support.memory import measure_in_new_process

pytestmark = pytest.mark.integration


class Revision(NamedTuple):
    class_name: str
    size: int
    blob_size: int


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[ClientStorage]:
    with closing(ClientStorage(f"embedded:{tmp_path}/database", blob_dir=str(tmp_path / "blobs"))) as opened:
        yield opened


def make_record(class_name: str, size: int = 0) -> bytes:
    module, _, name = class_name.rpartition(".")
    return f"c{module}\n{name}\n.V{'x' * size}\n.".encode()


class Model:
    """Changes a storage, and records each object's revisions. None is a deletion."""

    def __init__(self, storage: ClientStorage, directory: Path, seed: int) -> None:
        self.storage, self.blob_path, self.random = storage, directory / "upload", random.Random(seed)
        self.revisions: defaultdict[bytes, list[Revision | None]] = defaultdict(list)
        self.serials: defaultdict[bytes, bytes] = defaultdict(lambda: z64)

    def change(self) -> None:
        live = [oid for oid, revisions in self.revisions.items() if revisions[-1]]
        oids = [self.storage.new_oid(), *self.random.sample(live, min(len(live), 4))]
        tid = commit_with(self.storage, lambda transaction: [self._store(oid, transaction) for oid in oids])
        if self.random.random() < 0.2:
            tid = commit_with(self.storage, partial(self.storage.undo, self.storage.undoLog(0, 1)[0]["id"]))
            for oid in oids:
                self.revisions[oid].append([None, *self.revisions[oid]][-2])
        self.serials.update(dict.fromkeys(oids, tid))

    def pack(self) -> None:
        self.storage.pack(time.time(), None, gc=False)
        for revisions in self.revisions.values():
            del revisions[:-1]

    def _store(self, oid: bytes, transaction: Any) -> None:
        serial, kind = self.serials[oid], self.random.choice(["plain"] * 6 + ["zlib", "encrypted", "deletion"])
        if kind == "deletion" and serial != z64:
            self.storage.deleteObject(oid, serial, transaction)
            self.revisions[oid].append(None)
            return
        name, blob_size = f"missing.addon.Class{self.random.randrange(4)}", 0
        data = make_record(name, self.random.randrange(3 << 20 if self.random.random() < 0.02 else 3000))
        if oid[-1] % 4 == 0:
            data = make_record(name := "ZODB.blob.Blob")
            blob_size = self.blob_path.write_bytes(self.random.randbytes(self.random.randrange(5000)))
            self.storage.storeBlob(oid, serial, data, str(self.blob_path), "", transaction)
        else:
            if kind == "zlib":
                data = b".z" + zlib.compress(data)
            elif kind == "encrypted":
                name, data = "(unreadable)", b".e" + data[::-1]
            self.storage.store(oid, serial, data, "", transaction)
        self.revisions[oid].append(Revision(name, len(data), blob_size))

    def check(self) -> None:
        expected: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for revisions in self.revisions.values():
            for age, selected in (("history", revisions[:-1]), ("current", revisions[-1:])):
                for name, size, blob_size in filter(None, selected):
                    expected[name].update(
                        {f"{age}_records": 1, f"{age}_bytes": size, f"{age}_blob_bytes": blob_size}
                    )
        report = sizes.measure_sizes(self.storage).as_json()
        assert {row.pop("class"): Counter(row) for row in report["classes"]} == expected
        assert Counter(report["total"]) == sum(expected.values(), Counter())
        current = {oid.hex(): last for oid, revisions in self.revisions.items() if (last := revisions[-1])}
        largest = sorted((each.size + each.blob_size for each in current.values()), reverse=True)[:20]
        assert [row["size"] + row["blob_size"] for row in report["largest"]] == largest
        for row in report["largest"]:
            assert current.pop(row["oid"]) == (row["class"], row["size"], row["blob_size"])


def test_the_report_agrees_with_the_model(
    storage: ClientStorage, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizes, "MAX_LOAD_MANY_OIDS", 37)
    model = Model(storage, tmp_path, request.config.getoption("--seed"))
    model.check()
    for _ in range(20 if request.config.getoption("--thorough") else 3):
        for _ in range(40):
            model.change()
        model.check()
        model.pack()
        model.check()


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize("batch_size", [1, 2])
def test_a_concurrent_commit_is_ignored_unless_a_pack_follows_it(
    storage: ClientStorage, monkeypatch: pytest.MonkeyPatch, packs: bool, batch_size: int
) -> None:
    oids = [commit_new(storage, make_record("a.Old")) for _ in range(4)]
    before, add_record = sizes.measure_sizes(storage).as_json(), sizes.SizeReport.add_record

    def interfere(*arguments: Any, **options: Any) -> None:
        add_record(*arguments, **options)
        commit(storage, {oid: (storage.getTid(oid), make_record("a.New")) for oid in oids})
        if packs:
            storage.pack(time.time(), None, gc=False)

    monkeypatch.setattr(sizes, "MAX_LOAD_MANY_OIDS", batch_size)
    monkeypatch.setattr(sizes.SizeReport, "add_record", interfere)
    if packs:
        with pytest.raises(CommandError, match="Run the command again"):
            sizes.measure_sizes(storage)
    else:
        assert sizes.measure_sizes(storage).as_json() == before


def measure_report_memory(records: int) -> int:
    tracemalloc.start()
    report = sizes.SizeReport(z64)
    for n in range(records):
        report.add_record(sizes.RecordSize(p64(n), z64, f"a.Class{n}", n, 0), is_current=True)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert sum(row["current_records"] for row in report.as_json()["classes"]) == records
    return peak


def test_memory_is_bounded_even_if_each_object_has_its_own_class() -> None:
    small, large = measure_in_new_process(measure_report_memory, (11_000,), (16_000,))
    assert large < 1.05 * small


def test_the_command_names_the_largest_object_and_changes_nothing(storage: ClientStorage, tmp_path: Path) -> None:
    commit_new(storage, make_record("this.Evil\x1b[2J", 2000))  # importing `this` would print a text
    oid, tid = commit_blob(storage, tmp_path / "upload", bytes(1 << 20))
    storage.close()
    show = partial(run_command, "show", "--cluster", f"embedded:{tmp_path}/database", timeout=120)
    text = show("--sizes").stdout
    _, first, second, _, _, _, largest, _ = text.splitlines()
    assert "1.0 MiB" in first and first.endswith("ZODB.blob.Blob") and "this.Evil" in second
    assert oid.hex() in largest and "\x1b" not in text
    assert json.loads(show("--sizes", "--json").stdout)["tid"] == tid.hex()
    for wrong in ([], ["--sizes", "0"], ["--sizes", "--at", "now"]):
        done = show(*wrong)
        assert done.returncode == 2 and "--sizes" in done.stderr
