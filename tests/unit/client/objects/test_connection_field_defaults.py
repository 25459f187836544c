"""Objects that were stored before their dataclass gained a field get the field's default."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ConflictError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection


@dataclass
class Before(Persistent):
    name: str


@dataclass
class After(Persistent):
    name: str
    colour: str = "red"
    tags: PersistentList[str] = field(default_factory=PersistentList)
    seen: list[str] = field(default_factory=list)


def opened(directory: Path) -> Any:
    return open_database(
        f"embedded:{directory}/db", renamed={f"{__name__}.Before": f"{__name__}.After"}, strict=True
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    with open_database(f"embedded:{tmp_path}/db") as db, db.transaction() as connection:
        connection.root["herbie"], connection.root["other"] = Before("Herbie"), Before("Other")
    return tmp_path


def test_old_objects_get_the_new_field(directory: Path) -> None:
    with opened(directory) as db, db.transaction() as connection:
        herbie = connection.root["herbie"]
        assert herbie == After("Herbie")
        assert herbie.tags is not connection.root["other"].tags
        assert not herbie._p_changed, "reading a default must not mark the object as changed"


def test_change_to_the_default_value_is_stored(directory: Path) -> None:
    with opened(directory) as db:
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("beetle")
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("1963")
    with opened(directory) as db, db.transaction() as connection:
        assert connection.root["herbie"].tags == ["beetle", "1963"]
        assert connection.root["other"].tags == []


def test_aborted_change_to_the_default_value_is_discarded(directory: Path) -> None:
    with opened(directory) as db, db.transaction() as connection:
        connection.root["herbie"].tags.append("beetle")
        connection.abort()
        assert connection.root["herbie"].tags == []


@dataclass(eq=False)
class Garage(Persistent):
    tags: Any = field(default_factory=PersistentList)
    nested: Any = field(default_factory=lambda: {"lists": PersistentList([PersistentList()])})


@pytest.fixture
def db():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root.garage = Garage.__new__(Garage)  # as stored before the fields existed
            connection.savepoint()
            connection.cache.minimize()
        yield db


@pytest.mark.parametrize("get", [lambda garage: garage.tags, lambda garage: garage.nested["lists"][0]])
@pytest.mark.parametrize("event", ["evicted", "reloaded", "shared", "added"])
def test_a_default_stays_with_its_owner(db, get, event):
    with db.transaction() as connection:
        value = get(connection.root.garage)
        if event == "shared":
            connection.root.shared = value
        elif event == "added":
            connection.add(value)
        connection.savepoint()
        connection.cache.minimize()
        if event == "reloaded":
            assert get(connection.root.garage) is value
        value.append("used")
    with db.at(db.storage.lastTransaction()) as connection:
        assert get(connection.root.garage) == ["used"]


@pytest.mark.parametrize("get", [lambda garage: garage.tags, lambda garage: garage.nested["lists"][0]])
def test_a_kept_default_follows_savepoints_and_aborts(db, get, rng):
    with db.transaction() as connection:
        for _ in range(60):
            garage = connection.root.garage = Garage.__new__(Garage)
            connection.transaction_manager.commit()
            connection.cache.minimize()
            kept, expected, savepoints = get(garage), [], []
            for step in range(10):
                match rng.randrange(8):
                    case 0:
                        kept.append(step)
                        expected.append(step)
                    case 1:
                        rng.choice([garage, connection.root]).note = step
                    case 2 | 3:
                        savepoints.append((connection.savepoint(), list(expected)))
                    case 4 | 5 if savepoints:
                        del savepoints[rng.randrange(len(savepoints)) + 1 :]
                        savepoints[-1][0].rollback()
                        expected = list(savepoints[-1][1])
                    case 6:
                        connection.cache.minimize()
                    case 7:
                        connection.abort()
                        expected, savepoints = [], []
            kept.append("last")
            connection.transaction_manager.commit()
            connection.cache.minimize()
            assert get(garage) == [*expected, "last"]


def test_an_index_can_refer_to_a_default(db):
    with db.transaction() as connection:
        garages = connection.root.garages = Collection(Garage, indexes=["tags"])
        value = (connection.root.garage.tags,)
        assert garages.add(Garage(value)) is garages.find(tags=value).one()


def test_a_default_that_another_transaction_replaced_cannot_be_changed(db):
    with db.transaction() as connection:
        kept = connection.root.garage.tags
        db.run(lambda other: other.root.garage.tags.append("theirs"))
        connection.sync()
        with pytest.raises(ConflictError, match="read the attribute again"):
            kept.append("ours")


def test_a_default_that_this_transaction_replaced_is_an_ordinary_object(db):
    with db.transaction() as connection:
        garage = connection.root.garage
        old, garage.tags = garage.tags, None
        connection.savepoint()
        old.append("unrelated")
        assert not garage._p_changed


@pytest.mark.parametrize("factory", [uuid4, date.today, lambda: [datetime.now().date()], count().__next__])
def test_a_default_that_varies_needs_a_migration(monkeypatch, factory):
    new = [
        ("id", Any, field(default_factory=factory)),
        ("day", Any, field(default_factory=lambda: date(2020, 1, 1))),
    ]
    cls = make_dataclass("Garage", new, bases=(Persistent,), eq=False)
    cls.__module__ = __name__
    monkeypatch.setitem(globals(), "Garage", cls)
    with open_database("memory:") as db, db.transaction() as connection:
        garage = connection.root.garage = cls.__new__(cls)  # as stored before the fields existed
        connection.savepoint()
        garage._p_deactivate()
        assert garage.day == date(2020, 1, 1)
        with pytest.raises(AttributeError, match="migration step"):
            _ = garage.id
        garage.id = value = factory()
        connection.savepoint()
        garage._p_deactivate()
        assert garage.id == value
        assert cls().id is not None


def test_pure_python_refuses_a_default_whose_changes_it_would_lose():
    script = """
import dataclasses, persistent.list, raftstorage.client

@dataclasses.dataclass(eq=False)
class Shelf(persistent.Persistent):
    books: list = dataclasses.field(default_factory=persistent.list.PersistentList)

with raftstorage.client.open("memory:") as db:
    db.run(lambda connection: setattr(connection.root, "shelf", Shelf.__new__(Shelf)))
    with db.transaction() as connection:
        connection.root.shelf._p_invalidate()
        connection.root.shelf.books.append(1)
"""
    environment = os.environ | {"PURE_PYTHON": "1"}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True)
    assert "AttributeError" in done.stderr
    assert "C extension" in done.stderr
