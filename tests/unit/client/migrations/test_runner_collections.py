"""Migration steps on the members of a collection keep its indexes up to date."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest
from persistent import Persistent
from raftstorage.client import StepFailed, Steps, migrate, step_states
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, between

pytestmark = pytest.mark.integration

MANY = 400


class Car(Persistent):
    def __init__(self, number: int) -> None:
        self.number = number
        self.name = f"car {number}"
        self.price = number


def test_indexes_are_updated(tmp_path: Path) -> None:
    steps = Steps()

    @steps.each(1, Car)
    def in_cents(car: Car) -> None:
        car.price *= 100

    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            connection.root["cars"] = cars = Collection(Car, key="number", indexes=["price"], text=["name"])
            for number in range(MANY):
                cars.add(Car(number))
        for dry_run in (True, False):
            (state,) = migrate(db, steps, dry_run=dry_run)
            assert state.objects == MANY
            with db.transaction() as connection:
                cars = connection.root["cars"]
                found = sorted(car.number for car in cars.find(price=between(100, 1000)))
                assert found == (list(range(100, MANY)) if dry_run else list(range(1, 11)))
                assert list(cars.check()) == []


@pytest.mark.parametrize("names", [{"former_cars": "present_cars"}, {"former_cars.Car": "present_cars.Car"}])
def test_members_are_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names) -> None:
    for name in ("former_cars", "present_cars"):
        module = ModuleType(name)
        module.Car = type("Car", (Car,), {"__module__": name})  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, name, module)
    former, present = sys.modules["former_cars"], sys.modules["present_cars"]
    steps = Steps()
    steps.renamed(1, names)
    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            connection.root["cars"] = cars = Collection(former.Car, key="number", indexes=["price"])
            for number in range(MANY):
                cars.add(former.Car(number))
        migrate(db, steps)
    monkeypatch.delitem(sys.modules, "former_cars")
    with open_database(f"embedded:{tmp_path}/db") as db, db.transaction() as connection:
        cars = connection.root["cars"]
        assert [type(car) for car in cars.find(price=between(5, 6))] == [present.Car] * 2
        assert list(cars.check()) == []
        cars.add(present.Car(MANY))
        assert repr(cars) == "<Collection of present_cars.Car>"
        with pytest.raises(TypeError, match="another class"):
            cars.add(Persistent())


@pytest.fixture
def db():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["cars"] = Collection(Car, key="number")
            connection.root["cars"].update(map(Car, range(10)))
        yield db


def uses_price_index(db):
    return "by its index" in db.run(lambda connection: connection.root["cars"].find(price=5).explain())


@pytest.mark.parametrize("kind", ["once", "each"])
def test_a_step_builds_an_index_and_resumes_after_a_failure(db, kind):
    steps, calls = Steps(), []

    def index_price(target):
        cars = target if kind == "each" else target.root["cars"]
        calls.append(cars.declare(key="number", unique=["price"]))
        cars.rebuild()

    (steps.once(1) if kind == "once" else steps.each(1, Collection))(index_price)
    db.run(lambda connection: setattr(connection.root["cars"][1], "price", 2))
    for dry_run in (True, False):
        with pytest.raises(StepFailed, match=r"cannot rebuild collection .* price 2"):
            migrate(db, steps, dry_run=dry_run)
        assert step_states(db, steps)[0].done is None
    db.run(lambda connection: setattr(connection.root["cars"][1], "price", 1))
    calls.clear()
    assert migrate(db, steps, dry_run=True)[0].done
    assert not uses_price_index(db)
    assert migrate(db, steps)[0].done
    assert uses_price_index(db)
    assert calls == []
    assert db.run(lambda connection: connection.root["cars"].check()) == []
