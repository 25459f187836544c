"""Running migration steps: each object is migrated exactly once, despite concurrent activity and failures."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import (
    ClientDisconnected,
    ClientStorage,
    CommitOutcomeUnknown,
    ConflictError,
    Connection,
    Database,
    StepFailed,
    Steps,
    StepState,
    migrate,
    step_states,
)
from raftstorage.client import open as open_database
from raftstorage.client.migrations import runner
from raftstorage.client.migrations.state import ROOT_KEY
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import ReadConflictError

from tests.unit.client.objects.storages import relstorage

pytestmark = pytest.mark.integration

MANY = 500
PRICES = [float(n + 1) for n in range(MANY)]
DOUBLED = [2 * price for price in PRICES]


class Car(Persistent):
    def __init__(self, price: float = 1.0) -> None:
        self.price = price


class Van(Car):
    pass


class Other(Persistent):
    price = 1.0


@pytest.fixture(autouse=True)
def _ignore_batch_duration(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests act between batches, so the size of a batch must not depend on the speed of the host."""
    monkeypatch.setattr(runner, "TARGET_BATCH_SECONDS", float("inf"))


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with open_database(f"embedded:{tmp_path}/db") as db:
        fill(db)
        yield db


def fill(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["cars"] = IOBTree({n: (Car, Van)[n % 2](price) for n, price in enumerate(PRICES)})
        connection.root["other"] = Other()


def prices(db: Database) -> list[float]:
    with db.transaction() as connection:
        return [car.price for car in connection.root["cars"].values()]


def doubling() -> Steps:
    """Return a step that doubles each price, so that applying it twice is detectable."""
    steps = Steps()

    @steps.each(1, Car)
    def double(car: Car) -> None:
        car.price *= 2

    return steps


def test_steps_run_once_and_in_order(db: Database) -> None:
    steps = doubling()

    @steps.once(0)
    def add(connection: Connection) -> None:
        for car in connection.root["cars"].values():
            car.price += 1

    states: list[StepState] = []
    done = migrate(db, steps, progress=states.append)
    assert [(state.number, state.name, state.objects) for state in done] == [(0, "add", 0), (1, "double", MANY)]
    assert prices(db) == [2 * (price + 1) for price in PRICES]
    assert [state.objects for state in states if state.number == 1] == sorted(
        state.objects for state in states if state.number == 1
    )
    assert states[-1] == done[-1]
    assert migrate(db, steps) == []
    assert step_states(db, steps) == done
    with db.transaction() as connection:
        assert connection.root["other"].price == 1
        assert set(connection.root[ROOT_KEY][1]) == {"name", "done", "objects", "read", "of"}, (
            "the bitmap must be deleted"
        )


def test_a_dry_run_changes_nothing_and_its_steps_see_each_other(db: Database) -> None:
    steps = doubling()
    found = []

    @steps.once(2)
    def read_prices(connection: Connection) -> None:
        found.extend(car.price for car in connection.root["cars"].values())
        connection.root["new"] = Car(7.0)

    @steps.each(3, Car)
    def collect(car: Car) -> None:
        found.append(car.price)

    before = db.storage.lastTransaction()
    done = migrate(db, steps, dry_run=True)
    assert [state.objects for state in done] == [MANY, 0, MANY + 1]
    assert found[:MANY] == DOUBLED
    assert sorted(found[MANY:]) == sorted([*DOUBLED, 7.0])
    assert db.storage.lastTransaction() == before
    assert prices(db) == PRICES
    assert [state.done for state in step_states(db, steps)] == [None] * 3


def test_a_failed_step_names_the_object_and_resumes_there(db: Database) -> None:
    steps = Steps()
    culprits = [21.0]

    @steps.each(1, Car)
    def double(car: Car) -> None:
        if car.price in culprits:
            raise RuntimeError("too dear")
        car.price *= 2

    with db.transaction() as connection:
        connection.root["dear"] = connection.root["cars"][20]
    with pytest.raises(
        StepFailed, match=r"^step 1, double, at .*\.Car 0x\w+, which is root\['dear'\]: Run"
    ) as caught:
        migrate(db, steps)
    with db.transaction() as connection:
        assert caught.value.oid == connection.root["dear"]._p_oid
    assert caught.value.step == 1
    (state,) = step_states(db, steps)
    assert 0 < state.objects < MANY
    assert sum(one == two for one, two in zip(prices(db), DOUBLED, strict=True)) == state.objects
    culprits.clear()
    migrate(db, steps)
    assert prices(db) == DOUBLED


def test_concurrent_changes_to_the_same_objects(db: Database) -> None:
    """Other threads increment counters on the objects, which conflicts with the step's batches."""
    stop = threading.Event()
    added = [0] * MANY

    def change() -> None:
        n = 0
        while not stop.is_set():
            n = (n + 7) % MANY

            def add(connection: Connection, n: int = n) -> None:
                connection.root["cars"][n].wheels = getattr(connection.root["cars"][n], "wheels", 0) + 1

            db.run(add)
            added[n] += 1

    threads = [threading.Thread(target=change) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        migrate(db, doubling())
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert prices(db) == DOUBLED
    with db.transaction() as connection:
        assert sum(getattr(car, "wheels", 0) for car in connection.root["cars"].values()) >= sum(added) - 2


def test_objects_created_during_the_step_are_migrated(tmp_path: Path) -> None:
    """After each batch, a client creates an object with an oid that the scan has already passed."""
    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            ids = [db.storage.new_oid() for _ in range(MANY)]
            connection.root["cars"] = PersistentMapping()
        fill(db)
        steps, seen = Steps(), []

        @steps.each(1, Car)
        def double(car: Car) -> None:
            car.price *= 2

        def on_progress(state: StepState) -> None:
            if state.done or not ids:
                return
            with db.transaction() as connection:
                new, oid = Car(1000.0), ids.pop()
                connection.adopt(new, implicitly=False, oid=oid)
                connection.root[f"new {oid.hex()}"] = new
                seen.append(oid)
            with db.transaction() as connection:
                connection.get(oid).is_changed = True

        (state,) = migrate(db, steps, progress=on_progress)
        assert len(seen) > 2
        with db.transaction() as connection:
            late = [connection.get(oid).price for oid in seen]
        assert late[:-1] == [2000.0] * (len(seen) - 1), "the last object was created after the step"
        assert prices(db) == DOUBLED
        assert state.objects in (MANY + len(seen), MANY + len(seen) - 1)


def test_objects_created_by_the_step_are_not_migrated(db: Database) -> None:
    steps = Steps()

    @steps.each(1, Car)
    def double(car: Car) -> None:
        car.price *= 2
        car.twin = Car(car.price)  # type: ignore[attr-defined]

    (state,) = migrate(db, steps)
    assert state.objects == MANY
    with db.transaction() as connection:
        assert [car.twin.price for car in connection.root["cars"].values()] == DOUBLED


def test_a_pack_during_the_step_causes_another_scan(db: Database) -> None:
    """The pack removes the changes that the step would catch up on, so the step scans all objects again."""
    with db.transaction() as connection:
        oid = connection.root["cars"][3]._p_oid

    def on_progress(state: StepState) -> None:
        if state.done is None and state.objects < MANY:
            with db.transaction() as connection:
                connection.get(oid).wheels = state.objects
            db.pack()

    (state,) = migrate(db, doubling(), progress=on_progress)
    assert state.objects == MANY
    assert prices(db) == DOUBLED


def test_two_concurrent_runs_migrate_each_object_once(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """The later run takes over the step. The earlier run waits as long as the later run makes progress."""
    monkeypatch.setattr(runner, "TAKEOVER_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(runner, "POLL_SECONDS", 0.01)
    begun, taken_over, reported = threading.Event(), threading.Event(), []

    def first(state: StepState) -> None:
        reported.append(state)
        if not begun.is_set():
            begun.set()
            second.start()
            assert taken_over.wait(60)

    results: list[list[StepState]] = []
    second = threading.Thread(
        target=lambda: results.append(migrate(db, doubling(), progress=lambda _: taken_over.set()))
    )
    results.append(migrate(db, doubling(), progress=first))
    second.join()
    assert results[0] == results[1] != []
    assert prices(db) == DOUBLED
    assert results[0][0].objects == MANY


def test_a_stalled_run_is_taken_over(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "TAKEOVER_TIMEOUT_SECONDS", 0.1)

    class Killed(BaseException):
        pass

    def take(state: StepState) -> None:
        """Simulate another process that takes over the step and is then killed."""
        if state.objects and not state.waits and not taken:
            taken.append(state)
            with pytest.raises(Killed):
                migrate(db, doubling(), progress=die)

    def die(state: StepState) -> None:
        if state.objects > taken[0].objects:
            raise Killed

    taken: list[StepState] = []
    on_progress: list[StepState] = []
    (state,) = migrate(db, doubling(), progress=lambda state: (take(state), on_progress.append(state)))
    assert any(state.waits for state in on_progress)
    assert all((state.is_waiting, state.total) == (state.waits, state.of) for state in on_progress)
    assert state.objects == MANY
    assert prices(db) == DOUBLED


@pytest.mark.parametrize(
    "make",
    [
        lambda path: FileStorage(f"{path}/data.fs"),
        lambda path: MappingStorage(),
        lambda path: DemoStorage(),
        lambda path: "memory:",
        lambda path: relstorage(path / "with", history=True),
        lambda path: relstorage(path / "without", history=False),
        lambda path: ClientStorage(f"embedded:{path}/db"),
    ],
    ids=["FileStorage", "MappingStorage", "DemoStorage", "memory", "RelStorage", "without history", "embedded"],
)
def test_steps_run_on_any_storage(make: Callable[[Path], Any], tmp_path: Path) -> None:
    with open_database(make(tmp_path)) as db:
        fill(db)
        steps = doubling()
        fail = [True]

        @steps.each(2, Van)
        def add(van: Van) -> None:
            if fail and van.price == 2 * 334:
                raise RuntimeError
            van.price += 1

        with pytest.raises(StepFailed):
            migrate(db, steps)
        fail.clear()
        migrate(db, steps)
        assert prices(db) == [price + n % 2 for n, price in enumerate(DOUBLED)]


def test_a_step_number_cannot_be_reused(db: Database) -> None:
    migrate(db, doubling())
    steps = Steps()

    @steps.once(1)
    def other(connection: Connection) -> None:
        raise AssertionError

    with pytest.raises(
        ValueError, match=r"^step 1, other: the database has already recorded step 1 as double\. Give the"
    ):
        migrate(db, steps)


def test_the_to_and_fake_arguments(db: Database) -> None:
    steps = doubling()

    @steps.each(2, Car)
    def fail(car: Car) -> None:
        raise AssertionError

    assert [state.number for state in migrate(db, steps, to=1)] == [1]
    assert [state.done is None for state in step_states(db, steps)] == [False, True]
    (state,) = migrate(db, steps, fake=True)
    assert (state.number, state.objects) == (2, 0)
    assert migrate(db, steps) == []
    assert prices(db) == DOUBLED


def test_steps_run_in_a_strict_database() -> None:
    """Applications use strict mode in their tests."""
    with open_database("memory:", strict=True) as db:
        fill(db)
        for dry_run in (True, False):
            (state,) = migrate(db, doubling(), dry_run=dry_run)
            assert state.objects == MANY
        assert prices(db) == DOUBLED


def test_the_scan_skips_objects_whose_creation_was_undone(tmp_path: Path) -> None:
    with open_database(FileStorage(f"{tmp_path}/data.fs")) as db:
        fill(db)
        with db.transaction() as connection:
            connection.root["one"], connection.root["two"] = Car(), Car()
        db.undo(db.undo_log()[0].tid)
        with db.transaction() as connection:
            connection.root["three"] = Car(3.0)
        (state,) = migrate(db, doubling())
        assert state.objects == MANY + 1
        assert prices(db) == DOUBLED


def test_the_step_restarts_if_its_first_batch_is_undone(db: Database) -> None:
    undone: list[bytes] = []

    def undo(state: StepState) -> None:
        if not undone:
            undone.append(db.undo_log()[0].tid)
            db.undo(*undone)

    (state,) = migrate(db, doubling(), progress=undo)
    assert (state.objects, prices(db)) == (MANY, DOUBLED)


def test_a_step_for_all_objects_skips_the_migration_state(db: Database) -> None:
    steps, found = Steps(), []

    @steps.each(1, Persistent)
    def mark(obj: Persistent) -> None:
        found.append(type(obj))
        if isinstance(obj, PersistentMapping):
            obj["visited"] = "by the application"

    migrate(db, steps, dry_run=True)
    tried = sorted(map(str, found))
    found.clear()
    migrate(db, steps)
    assert sorted(map(str, found)) == tried
    assert (found.count(Car), found.count(PersistentMapping)) == (MANY // 2, 1)


def test_a_step_that_sets_an_unstorable_value_fails(db: Database) -> None:
    steps = Steps()

    @steps.each(1, Car)
    def lock(car: Car) -> None:
        car.lock = threading.Lock()  # type: ignore[attr-defined]

    @steps.once(0)
    def also(connection: Connection) -> None:
        connection.root["other"].price = lambda: 1

    with pytest.raises(StepFailed, match=r"^step 0, also: .*\.Other 0x\w+ cannot be stored, in \.price: "):
        migrate(db, steps)
    migrate(db, steps, to=0, fake=True)
    with pytest.raises(StepFailed, match=r"^step 1, lock: .* cannot be stored, in \.lock: TypeError"):
        migrate(db, steps)


class Fleet:
    class Bus(Persistent):
        pass

    class Tram(Persistent):
        pass


def test_step_distinguishes_nested_classes() -> None:
    steps, buses, trams = Steps(), [], []
    steps.each(1, Fleet.Bus)(lambda bus: buses.append(type(bus)))
    steps.each(2, Fleet.Tram)(lambda tram: trams.append(type(tram)))
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["fleet"] = [Fleet.Bus(), Fleet.Tram()]
        migrate(db, steps)
    assert (buses, trams) == ([Fleet.Bus], [Fleet.Tram])


@pytest.mark.parametrize("is_committed", [False, True])
def test_unknown_commit_outcomes_do_not_repeat_or_skip_objects(db: Database, is_committed: bool) -> None:
    run, steps = db.run, doubling()

    @steps.once(2)
    def add(connection: Connection) -> None:
        connection.root["other"].price += 1

    def lose_every_other_response(function, **options):
        if not options.get("note") or mock_run.call_count % 2:
            return run(function, **options)
        if is_committed:
            run(function, **options)
        raise CommitOutcomeUnknown("no response")

    with mock.patch.object(db, "run", side_effect=lose_every_other_response) as mock_run:
        migrate(db, steps)
    assert prices(db) == DOUBLED
    assert db.run(lambda connection: connection.root["other"].price) == 2


@pytest.mark.parametrize("error", [ConflictError, ClientDisconnected])
def test_a_failed_batch_does_not_repeat_or_skip_objects(db: Database, monkeypatch, error) -> None:
    monkeypatch.setattr(runner, "MAX_BATCH_ATTEMPTS", 1)
    steps, errors = Steps(), [error()]

    @steps.each(1, Car)
    def double(car: Car) -> None:
        car.price *= 2
        if car.price == DOUBLED[MANY // 2] and errors:
            raise errors.pop()

    if error is ClientDisconnected:
        with pytest.raises(ClientDisconnected):
            migrate(db, steps)
    migrate(db, steps)
    assert not errors and prices(db) == DOUBLED


def test_a_dry_run_skips_an_object_that_is_newer_than_its_snapshot(db, monkeypatch):
    iter_records = runner.iter_records

    def add_and_scan(*arguments):
        with db.transaction() as connection:
            connection.root["cars"][MANY] = Car(0.5)
        return iter_records(*arguments)

    monkeypatch.setattr(runner, "iter_records", add_and_scan)
    assert [each.objects for each in migrate(db, doubling(), dry_run=True)] == [MANY]
    assert prices(db) == [*PRICES, 0.5]


def test_an_object_is_not_skipped_after_a_read_conflict(db, monkeypatch):
    conflicting = {db.run(lambda connection: connection.root["cars"][3]._p_oid)}
    migrate_object = runner._StepRunner._migrate_object

    def conflict_once(self, connection, oid):
        if oid in conflicting:
            conflicting.remove(oid)
            connection = mock.Mock(load=mock.Mock(side_effect=ReadConflictError(oid=oid)))
        return migrate_object(self, connection, oid)

    monkeypatch.setattr(runner._StepRunner, "_migrate_object", conflict_once)
    migrate(db, doubling())
    assert not conflicting and prices(db) == DOUBLED


def test_a_scan_ends_if_the_creation_of_the_last_object_was_undone(tmp_path):
    with open_database(FileStorage(f"{tmp_path}/Data.fs")) as db:
        for name in ("kept", "undone"):
            with db.transaction() as connection:
                connection.root[name] = Car()
        db.undo(db.undo_log()[0].tid)
        assert [int.from_bytes(oid) for oid, _ in runner.iter_records(db.storage, bytes(8))] == [0, 1]
