"""Tests of moving object graphs between databases, with our export and import and with ZODB's."""

from __future__ import annotations

import io
import pickle
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.wref import WeakRef
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.objects.export import rewrite_record
from ZODB.FileStorage import FileStorage
from ZODB.POSException import ExportError

from tests.unit.client.objects.sample_classes import Car, Plain, WithArguments


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Any]:
    with open_database(FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "blobs"))) as db:
        yield db


def garage() -> Any:
    """Build a graph with a cycle, many objects, a blob, and an instance of each kind of class."""
    cars = OOBTree({f"car {number}": Car(str(number)) for number in range(100)})
    first = cars["car 0"]
    first.garage, first.leaves, first.sized = cars, Plain({first: [1]}), WithArguments(3)
    first.photo = Blob(b"a photo" * 1000)
    return cars


def check(cars: Any) -> None:
    assert [car.name for car in cars.values()] == [cars[key].name for key in sorted(cars)]
    assert len(cars) == 100
    first = cars["car 0"]
    assert first.garage is cars
    assert first.leaves.value == {first: [1]}
    assert first.sized.size == 3
    with first.photo.open() as photo:
        assert photo.read() == b"a photo" * 1000


def test_export_matches_zodb(db: Any, tmp_path: Path) -> None:
    path = tmp_path / "garage.zexp"
    with db.transaction() as connection:
        connection.root["garage"] = garage()
        count = connection.export(connection.root.garage, path)  # uncommitted changes are exported
        assert count > 103
    with db.transaction() as connection:
        file = io.BytesIO()
        assert connection.export(connection.root.garage, file) == count
        connection.root["again"] = again = connection.import_(path)
        check(again)  # the import is visible before the commit
        assert again._p_oid != connection.root.garage._p_oid
    with db.transaction() as connection:
        check(connection.root.again)

    theirs = ZODB.DB(FileStorage(str(tmp_path / "theirs.fs"), blob_dir=str(tmp_path / "their blobs")))
    with theirs.transaction() as connection:
        file.seek(0)
        connection.root()["garage"] = connection.importFile(file)
    with theirs.transaction() as connection:
        check(connection.root()["garage"])
        with db.transaction() as ours:
            ours.root["from theirs"] = ours.copy(connection.root()["garage"])
    with db.transaction() as connection:
        check(connection.root["from theirs"])
        with open_database("memory:") as other, other.transaction() as target:
            target.root["car"] = target.copy(connection.root.garage["car 1"])
            assert target.root.car.name == "1"
    theirs.close()


def test_weak_references_and_missing_classes(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.ModuleType("gone_soon")
    gone = type("Gone", (Persistent,), {"__module__": "gone_soon"})
    module.Gone = gone  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "gone_soon", module)
    file = io.BytesIO()
    with db.transaction() as connection:
        one, other = Car("one"), Car("other")
        connection.root["car"] = Car("car", one=one, strange=gone(), weak=[WeakRef(one), WeakRef(other)])
        connection.root["other"] = other
        connection.root.car.strange.value = 7
    monkeypatch.delitem(sys.modules, "gone_soon")
    with db.transaction() as connection:
        connection.cache.minimize()
        assert connection.export(connection.root.car, file) == 3
    with open_database("memory:") as target:
        with target.transaction() as connection:
            file.seek(0)
            connection.root["car"] = connection.import_(file)
        monkeypatch.setitem(sys.modules, "gone_soon", module)
        with target.transaction() as connection:
            connection.cache.minimize()
            car = connection.root.car
            assert [each() for each in car.weak] == [car.one, None]
            assert connection.get(car.strange._p_oid).__getstate__() is not None


def test_invalid_or_truncated_export_changes_nothing(db: Any) -> None:
    file = io.BytesIO()
    with db.transaction() as connection:
        connection.root["car"] = Car("one", other=Car("two"), photo=Blob(b"1234"))
        connection.export(connection.root.car, file)
    intact = file.getvalue()
    with db.transaction() as connection:
        connection.root["mine"] = "stays"
        for broken, reason in (
            (b"", "header"),
            (b"PK" + intact, "header"),
            (b"ZEXP" + b"\xff" * 16, "no objects"),
            (intact[:-1], "Truncated"),
            (intact[:30], "Truncated"),
            (intact.replace(b"\0BLOBSTART", b"\0BLOBSTOP!"), "not followed by its data"),
            (b"ZEXP" + bytes(15) + b"\x03abc" + b"\xff" * 16, "cannot rewrite a record"),
            (b"ZEXP" + bytes(8) + b"\xff" * 8, "Truncated"),
        ):
            with pytest.raises(ExportError, match=reason):
                connection.import_(io.BytesIO(broken))
        with pytest.raises(ValueError, match="add it first"):
            connection.export(Car("new"), file)
        with pytest.raises(ValueError, match="not in a database"):
            connection.copy(Car("new"))
        for take in (connection.copy, lambda part: connection.export(part, file)):
            with pytest.raises(
                TypeError, match=r"a dict is not persistent, but is stored inside the object that holds it"
            ):
                take({"a": 1})
    with db.transaction() as connection:
        assert connection.root.mine == "stays"
        check_size = len(db.storage)
        connection.import_(io.BytesIO(intact))
    assert len(db.storage) == check_size + 3


def test_import_of_a_truncated_blob_leaves_no_file(db: Any) -> None:
    file = io.BytesIO()
    with db.transaction() as connection:
        connection.root["blob"] = Blob(bytes(1000))
        connection.export(connection.root["blob"], file)
    with db.transaction() as connection, pytest.raises(ExportError):
        connection.import_(io.BytesIO(file.getvalue()[:-500]))
    assert not list(Path(db.storage.temporaryDirectory()).glob("import-*"))


@pytest.mark.parametrize(
    ("reference", "expected"),
    [
        ("original", b"ORIGINAL"),
        ([b"original"], ["w", (b"ORIGINAL",)]),
        (["m", ("other", b"original", Car)], ["m", ("other", b"original", Car)]),
    ],
    ids=["Python 2", "old weak", "other database"],
)
def test_rewritten_record_keeps_uncommon_references(db: Any, reference: Any, expected: Any) -> None:
    class Pickler(pickle.Pickler):
        def persistent_id(self, value):
            return reference if value is ... else None

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, value):
            return value

    pickler = Pickler(file := io.BytesIO(), 3)
    pickler.dump(Car)
    pickler.dump({"next": ...})
    with db.transaction() as connection:
        unpickler = Unpickler(io.BytesIO(rewrite_record(file.getvalue(), connection, bytes.upper)))
    assert (unpickler.load(), unpickler.load()) == (Car, {"next": expected})
