"""Objects that were stored before their dataclass gained a field get the field's default."""

from __future__ import annotations

import decimal
import os
import subprocess
import sys
import time
from collections import defaultdict
from contextvars import ContextVar
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import persistent.list
import pytest
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ConflictError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.client.migrations import Steps, migrate
from raftstorage.client.objects.records.field_defaults import add_missing_defaults

from tests.unit.client.collections import invoices
from tests.unit.client.collections.invoices import Status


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


@pytest.mark.integration
def test_old_objects_get_the_new_field(directory: Path) -> None:
    with opened(directory) as db, db.transaction() as connection:
        herbie = connection.root["herbie"]
        assert herbie == After("Herbie")
        assert herbie.tags is not connection.root["other"].tags
        assert not herbie._p_changed, "reading a default must not mark the object as changed"


@pytest.mark.integration
def test_change_to_the_default_value_is_stored(directory: Path) -> None:
    with opened(directory) as db:
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("beetle")
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("1963")
    with opened(directory) as db, db.transaction() as connection:
        assert connection.root["herbie"].tags == ["beetle", "1963"]
        assert connection.root["other"].tags == []


@pytest.mark.integration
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


LIMIT = 5


class Counter(Persistent):
    def __init__(self):
        super().__init__()
        self.counts = {name: 0 for name in "ab"}  # noqa: C420


class Stamped(Counter):
    def __init__(self):
        super().__init__()
        self.at = time.time()


@dataclass
class Nested:
    before: After = field(default_factory=lambda: After("a"))


class Clocked(type):
    def __call__(cls):
        return time.time()


def define_interactively(source):
    exec(source, names := dict(globals()))  # noqa: S102
    return names["Made"]


CONSTANT = [
    lambda: persistent.list.PersistentList(), lambda: invoices.Status.OPEN, lambda: date.min, lambda: UUID(int=0),
    list, PersistentList[str], OOBTree, Counter, Nested, partial(dict, a=1), lambda: [], lambda: {"a": [1]},  # noqa: PIE807
    lambda: Decimal("0.00"), lambda: defaultdict(list), lambda: Status.OPEN, lambda: PersistentList(["a"]),
    lambda: [[] for _ in range(3)], lambda: decimal.Decimal(1),
]  # fmt: skip
UNPROVEN = [
    Clocked("Made", (), {}), lambda: time.timezone, lambda: (date if LIMIT else Status).today(),
    define_interactively("@dataclass\nclass Made:\n def __post_init__(self): self.at = time.time()"),
    Stamped, time.time, ContextVar("user", default=1).get, partial(uuid4), lambda: int(time.time()), lambda: LIMIT,
    lambda: [time.time() for _ in "a"], lambda: os.environ.get("USER"), lambda: date.today().year,
    (lambda value: lambda: value)(1), lambda now=time.time: now(), lambda: __import__("time").time(),
]  # fmt: skip


@pytest.mark.parametrize("factory", CONSTANT + UNPROVEN)
def test_only_code_that_proves_a_default_constant_supplies_it(factory):
    cls = make_dataclass("Garage", [("value", Any, field(default_factory=factory))], bases=(Persistent,))
    assert ("value" in add_missing_defaults(cls.__new__(cls), {})) == (factory in CONSTANT)


@dataclass(eq=False)
class Account(Persistent):
    token: Any = field(default_factory=uuid4)


@pytest.mark.parametrize("is_for_each", [False, True])
def test_a_step_that_marks_an_object_stores_its_varying_default(is_for_each):
    def store_token(target):
        (target if is_for_each else target.root.account)._p_changed = True

    steps = Steps()
    (steps.each(1, Account) if is_for_each else steps.once(1))(store_token)
    with open_database("memory:") as db:
        db.run(lambda connection: setattr(connection.root, "account", Account.__new__(Account)))
        db.run(lambda connection: connection.cache.minimize())
        migrate(db, steps)
        with db.transaction() as connection:
            token = connection.root.account.token
            connection.cache.minimize()
            assert connection.root.account.token == token


@pytest.mark.integration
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
