"""Randomized test: each object is migrated exactly once, for any sequence of concurrent events."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import Connection, Database, Steps, StepState, migrate
from raftstorage.client import open as open_database
from raftstorage.client.migrations import runner

pytestmark = pytest.mark.integration

MANY = 150


class Car(Persistent):
    visits = 0
    changes = 0
    twin = None


class Killed(BaseException):
    """Simulates SIGKILL: the run cannot catch it and continue."""


class Disruptor:
    """A progress callback that performs a random disruptive action after a migration transaction."""

    def __init__(self, db: Database, rng: random.Random, steps: Steps) -> None:
        self.added = 0
        self._db = db
        self._rng = rng
        self._steps = steps
        with db.transaction() as connection:
            self._early = [db.storage.new_oid() for _ in range(100)]  # lower than the oids of most cars
            connection.root["cars"] = PersistentMapping({n: Car() for n in range(MANY)})

    def __call__(self, state: StepState) -> None:
        if state.done or state.waits or state.read > state.of // 2:
            return
        action = self._rng.choice(
            [self.add, self.change, self.pack, self.kill, self.another, self.undo, None, None]
        )
        if action is not None:
            action()

    def add(self) -> None:
        with self._db.transaction() as connection:
            new = Car()
            connection.adopt(new, implicitly=False, oid=self._early.pop())
            connection.root["cars"][MANY + self.added] = new
        self.added += 1

    def change(self) -> None:
        def change(connection: Connection) -> None:
            connection.root["cars"][self._rng.randrange(MANY)].changes += 1

        self._db.run(change)

    def pack(self) -> None:
        self._db.pack()

    def kill(self) -> None:
        raise Killed

    def another(self) -> None:
        """Start another run, which takes over the step and either finishes or is killed."""
        migrate(self._db, self._steps, progress=self)

    def undo(self) -> None:
        """Sometimes undo the latest batch, including its marks in the bitmap."""
        latest = self._db.undo_log()[:1]
        if latest and latest[0].description.startswith("migrate") and self._rng.random() < 0.5:
            self._db.undo(latest[0].tid)


@pytest.mark.parametrize("number", range(8))
def test_each_object_is_migrated_once(
    number: int, rng: random.Random, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "INITIAL_BATCH_SIZE": 7,
        "MAX_BATCH_SIZE": 7,
        "TARGET_BATCH_SECONDS": float("inf"),  # otherwise the events depend on the speed of the host
        "TAKEOVER_TIMEOUT_SECONDS": 0.02,
        "POLL_SECONDS": 0.005,
    }.items():
        monkeypatch.setattr(runner, name, value)
    steps = Steps()

    @steps.each(1, Car)
    def visit(car: Car) -> None:
        car.visits += 1
        car.twin = Car()
        car.twin.visits = 1  # new objects are created with the new schema

    with open_database(f"embedded:{tmp_path}/db") as db:
        disruptor = Disruptor(db, rng, steps)
        while True:
            try:
                migrate(db, steps, progress=disruptor)
                break
            except Killed:
                pass
        with db.transaction() as connection:
            cars = connection.root["cars"]
            assert len(cars) == MANY + disruptor.added
            assert {n: car.visits for n, car in cars.items() if car.visits != 1} == {}
            assert {car.twin.visits for car in cars.values()} == {1}
            assert {car.twin.twin for car in cars.values()} == {None}
