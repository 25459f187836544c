"""Tests of finding a drill's unique ids in a storage, including ids that were stored twice."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ZODB
from raftstorage.ops.drills import workload
from raftstorage.ops.drills.objects import ROOT_KEY, Mark, Slot
from raftstorage.ops.drills.workload import find_marks, prepare_database
from raftstorage.ops.drills.writer import MARK_PREFIX
from raftstorage.ops.output.errors import CommandError
from ZODB.FileStorage import FileStorage

ONE, TWO = "1" * 32, "2" * 32


def test_marks_are_found_once_for_each_transaction(tmp_path: Path) -> None:
    db = ZODB.DB(FileStorage(str(tmp_path / "Data.fs")))
    with db.transaction() as connection:
        connection.root()["slot"] = Slot()
    tids = []
    for uid in (ONE, TWO, ONE):
        with db.transaction() as connection:
            slot = connection.root()["slot"]
            slot.latest = Mark(MARK_PREFIX + uid, slot.latest)
        tids.append(slot._p_serial.hex())
    found = find_marks(db.storage.iterator())
    db.close()
    assert found == {ONE: [tids[0], tids[2]], TWO: [tids[1]]}


def test_data_of_a_running_drill_is_not_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    root: dict[str, Any] = {}

    def change(addresses: str, wait_timeout: float, change: Callable[[Any], object]) -> bytes:
        change(root)
        return b"tid"

    def work(seconds: float) -> None:
        root[ROOT_KEY]["writer-0"].count += 1

    monkeypatch.setattr(workload, "_update_root", change)
    monkeypatch.setattr(workload, "time", SimpleNamespace(sleep=work))
    assert prepare_database("", 1, 30.0) == b"tid"
    drill_root = root[ROOT_KEY]
    with pytest.raises(CommandError, match="another drill is running"):
        prepare_database("", 1, 30.0)
    assert root[ROOT_KEY] is drill_root
    monkeypatch.setattr(workload, "time", SimpleNamespace(sleep=lambda seconds: None))
    prepare_database("", 1, 30.0)
    assert root[ROOT_KEY] is not drill_root, "the data of a killed drill must be replaced"
