"""A rename step makes renames permanent: afterwards no record uses the old names."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.wref import WeakRef
from raftstorage.client import StepFailed, Steps, migrate, step_states
from raftstorage.client import open as open_database

pytestmark = pytest.mark.integration

CLASSES = """
import enum
from persistent import Persistent

class Car(Persistent):
    def __init__(self, name, colour=None, before=None):
        self.name, self.colour, self.before = name, colour, before

class Numbered(Persistent):
    def __new__(cls, number):
        made = Persistent.__new__(cls)
        made.__dict__["number"] = number
        return made
    def __getnewargs__(self):
        return (self.number,)

class Wheel:
    size = 14

class Colour(enum.Enum):
    RED = 1
"""


class Holder(Persistent):
    """A class that is not renamed."""

    held: Any = None


@pytest.fixture
def modules(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Any, Any]]:
    made = []
    for name in ("old_garage", "new_garage"):
        module = ModuleType(name)
        exec(CLASSES, module.__dict__)  # noqa: S102
        monkeypatch.setitem(sys.modules, name, module)
        made.append(module)
    yield made[0], made[1]


def fill(db_address: str, old: Any) -> int:
    """Fill the database, and return the number of objects that refer to the old classes."""
    with open_database(db_address) as db, db.transaction() as connection:
        first = old.Car("first")
        holder = Holder()
        holder.held = old.Car("held", old.Colour.RED, first)
        connection.root["holder"] = holder
        connection.root["tree"] = OOBTree({str(n): old.Car(str(n)) for n in range(100)})
        connection.root["number"] = old.Numbered(7)
        connection.root["colour"] = Holder()
        connection.root["colour"].held = {"of text": old.Colour.RED}
        connection.root["wheel"] = Holder()
        connection.root["wheel"].held = old.Wheel()
        connection.root["wheel"].held.size = 15
        connection.root["plain"] = Holder()
        connection.root["plain"].held = "old_garage\nCar\n and old_garage.Car are texts"
        connection.root["weak"] = Holder()
        connection.root["weak"].held = WeakRef(first)
    return 2 + 100 + 1 + 1 + 1 + 1


@pytest.mark.parametrize(
    "names",
    [
        {"old_garage": "new_garage"},
        {f"old_garage.{name}": f"new_garage.{name}" for name in ("Car", "Numbered", "Colour", "Wheel")},
    ],
    ids=["module", "classes"],
)
@pytest.mark.parametrize("has_old_module", [True, False], ids=["old module exists", "old module removed"])
def test_the_database_opens_without_renames_afterwards(
    tmp_path: Path,
    modules: tuple[Any, Any],
    names: dict[str, str],
    has_old_module: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old, new = modules
    db_address = f"embedded:{tmp_path}/db"
    count = fill(db_address, old)
    if not has_old_module:
        monkeypatch.delitem(sys.modules, "old_garage")
        with (
            open_database(db_address) as db,
            db.transaction() as connection,
        ):  # rewrite while the classes are missing
            for name in ("holder", "wheel", "tree"):
                connection.root[name]._p_changed = True
    steps = Steps()
    steps.renamed(5, names)
    with open_database(db_address) as db:
        (tried,) = migrate(db, steps, dry_run=True)
        with db.transaction() as connection:
            assert type(connection.root["holder"].held) is not new.Car
        (state,) = migrate(db, steps)
        assert count <= state.objects == tried.objects <= count + 10, (
            "the count may also include the buckets and the root"
        )
        with db.transaction() as connection:
            assert type(connection.root["holder"].held) is new.Car
    monkeypatch.delitem(sys.modules, "old_garage", raising=False)
    with open_database(db_address) as db, db.transaction() as connection:
        root = connection.root
        assert type(root["holder"].held) is new.Car
        assert root["holder"].held.colour is new.Colour.RED
        assert root["holder"].held.before is root["weak"].held()
        assert {type(car) for car in root["tree"].values()} == {new.Car}
        assert [root["tree"][str(n)].name for n in range(100)] == [str(n) for n in range(100)]
        assert type(root["number"]) is new.Numbered
        assert root["number"].number == 7
        assert root["colour"].held == {"of text": new.Colour.RED}
        assert (type(root["wheel"].held), root["wheel"].held.size) == (new.Wheel, 15)
        assert root["plain"].held == "old_garage\nCar\n and old_garage.Car are texts"
        following = None
        while True:
            oid, _, record, following = db.storage.record_iternext(following)
            assert b"old_garage" not in record or oid == root["plain"]._p_oid
            if following is None:
                break


def test_other_steps_get_objects_of_the_new_classes(tmp_path: Path, modules: tuple[Any, Any]) -> None:
    """This holds even if the process has already loaded the objects with their old classes."""
    old, new = modules
    steps, found = Steps(), []
    steps.renamed(2, {"old_garage": "new_garage"})
    steps.each(1, new.Car)(lambda car: found.append(type(car)))
    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            connection.root["car"] = old.Car("one")
        for dry_run in (True, False):
            migrate(db, steps, dry_run=dry_run)
            with db.transaction() as connection:
                assert type(connection.root["car"]) is (old.Car if dry_run else new.Car)
    assert found == [new.Car, new.Car]


def test_new_names_must_be_importable(tmp_path: Path) -> None:
    with open_database(f"embedded:{tmp_path}/db") as db:
        for name in ("nowhere.Car", "nowhere", "raftstorage.client.Karr"):
            steps = Steps()
            steps.renamed(1, {"old_garage.Car": name})
            with pytest.raises(
                ValueError, match=f"^step 1, renamed: cannot import the new name {name}: No module named"
            ):
                migrate(db, steps)


def test_objects_of_a_missing_class_are_reported_and_left_unchanged(db_address, modules, monkeypatch, caplog):
    fill(db_address, modules[0])
    steps, visited = Steps(), []

    @steps.each(1, modules[1].Car)
    def visit(car):
        visited.append(car)

    monkeypatch.delitem(sys.modules, "old_garage")
    with open_database(db_address) as db:
        migrate(db, steps)
    assert not visited and "cannot be imported: old_garage.Car" in caplog.text


def test_a_record_that_the_new_class_cannot_load_is_kept_and_fails_the_step(modules):
    old, new = modules
    new.Colour = new.enum.Enum("Colour", {"BLUE": 2})
    steps = Steps()
    steps.renamed(1, {"old_garage": "new_garage"})
    with open_database("memory:") as db:
        with db.transaction() as connection:
            car = connection.root["car"] = old.Car("red", old.Colour.RED)
        before = db.storage.load(car._p_oid)
        with pytest.raises(StepFailed, match=f"{car._p_oid.hex()}: cannot rewrite a record"):
            migrate(db, steps)
        assert db.storage.load(car._p_oid) == before
        assert not step_states(db, steps)[0].done
