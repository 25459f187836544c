"""Tests of the features that `Database` adds to ZODB's API, and of its error messages for invalid input."""

from __future__ import annotations

import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from typing import Any
from unittest import mock

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.client import ConflictError, POSKeyError, RecordTooLarge
from raftstorage.client import open as open_database
from raftstorage.client.objects import mvcc
from raftstorage.client.objects.error_context import CannotBeStored
from transaction.interfaces import DoomedTransaction, NoTransaction
from ZODB.FileStorage import FileStorage
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import (
    ConnectionStateError,
    InvalidObjectReference,
    ReadConflictError,
    ReadOnlyHistoryError,
    StateLoadError,
)
from ZODB.tests.util import P
from ZODB.utils import z64

from tests.support.commits import commit
from tests.unit.client.objects.sample_classes import (
    CallsWhenStored,
    Car,
    Counter,
    FailsToLoad,
    OtherDataManager,
    Plain,
)


@pytest.fixture
def db() -> Any:
    with open_database("memory:") as db:
        yield db


def test_a_transaction_commits_or_aborts(db: Any) -> None:
    with db.transaction("a car") as connection:
        connection.root["car"] = Car("one")
    with pytest.raises(RuntimeError, match="mine"), db.transaction() as connection:
        connection.root["car"].name = "two"
        raise RuntimeError("mine")
    with db.transaction() as connection:
        assert connection.root.car.name == "one"
        assert connection.root["car"] is connection.root.car
        assert "car" in connection.root
        assert list(connection.root) == ["car"]


def test_hooks_synchronizers_and_data_managers_join_transactions(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["car"] = Car("old")
    seen: list[str] = []

    def see(status: bool) -> None:
        """An after-commit hook that loads the committed objects."""
        car = connection.root.car
        car._p_deactivate()
        seen.append(car.name)

    class Witness:
        """A synchronizer."""

        def newTransaction(self, _: Any) -> None:
            pass

        def beforeCompletion(self, _: Any) -> None:
            connection.root.car.name = "completed"

        def afterCompletion(self, _: Any) -> None:
            see(True)

    witness = Witness()  # otherwise only the transaction manager's weak reference would remain

    def change() -> None:
        connection.root.car.name = "before the commit"

    class Refusing(OtherDataManager):
        def tpc_vote(self, _: Any) -> None:
            raise RuntimeError("no vote")

    for name, prepare in {
        "after": lambda begun: begun.addAfterCommitHook(see),
        "two": lambda begun: (begun.join(OtherDataManager()), begun.addAfterCommitHook(see)),
        "while stored": lambda begun: connection.add(CallsWhenStored(lambda: begun.addAfterCommitHook(see))),
        "completed": lambda _: connection.transaction_manager.registerSynch(witness),
        "before the commit": lambda begun: (begun.addBeforeCommitHook(change), begun.addAfterCommitHook(see)),
    }.items():
        with db.transaction() as connection:
            connection.root.car.name = name
            begun = connection.transaction_manager.get()
            prepare(begun)
        assert seen.pop() == name
        assert not seen
        assert begun.status == "Committed"

    with pytest.raises(RuntimeError, match="no vote"), db.transaction() as connection:
        connection.root.car.name = "refused"
        connection.transaction_manager.get().join(Refusing())
    with pytest.raises(DoomedTransaction), db.transaction() as connection:
        connection.root.car.name = "doomed"
        connection.transaction_manager.doom()
    with db.transaction() as connection:
        assert connection.root.car.name == "before the commit"
        savepoint = connection.transaction_manager.savepoint()
    assert not savepoint.valid


def test_conflicts_are_retried(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["car"] = Car("a")
    calls = []

    def work(connection: Any) -> str:
        calls.append(connection.root["car"].name)
        if len(calls) < limit:
            with db.transaction() as other:
                other.root["car"].name += "b"
        connection.root["car"].name = f"seen {calls[-1]}"
        return calls[-1]

    limit = 3
    assert db.run(work) == "abb"
    assert calls == ["a", "ab", "abb"]
    limit = 100
    calls.clear()
    with pytest.raises(ConflictError):
        db.run(work, tries=2)
    assert len(calls) == 2
    with pytest.raises(ValueError, match="tries"):
        db.run(work, tries=0)


def test_error_names_the_unpicklable_attribute(db: Any) -> None:
    manager = transaction.TransactionManager()
    connection = db.connect(manager)
    connection.root["car"] = Car("one", parts={"engine": [1, Plain(threading.Lock())]})
    with pytest.raises(CannotBeStored, match=r"sample_classes\.Car 0x01 .* in \.parts\['engine'\]\[1\]: .*lock"):
        manager.commit()
    manager.abort()
    connection.root["car"] = deep = []
    for _ in range(100_000):
        deep.append([])
        deep = deep[0]
    with pytest.raises(CannotBeStored, match=r"PersistentMapping 0x00 .* in .*\['car'\].*nested too deeply"):
        manager.commit()
    manager.abort()
    connection.root["car"] = 1
    manager.commit()


def test_a_weak_reference_is_stored_again_after_a_conflict(db: Any) -> None:
    car = Car("one")
    weak = WeakRef(car)
    calls = []

    def work(connection: Any) -> None:
        connection.root["car"], connection.root["weak"] = car, weak
        calls.append(car)
        if len(calls) == 1:
            with db.transaction() as other:
                other.root["x"] = 1

    db.run(work)
    db.connect(transaction.TransactionManager())  # the idle connection, which has the objects in its cache
    with db.transaction() as connection:
        assert connection.root["weak"]() is connection.root["car"]


def put(db: Any, oid: int, record: bytes) -> None:
    """Store a raw record."""
    commit(db.storage, {oid.to_bytes(8): (bytes(8), record)})


def test_error_names_the_object_that_cannot_be_loaded(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["bad"], connection.root["good"] = FailsToLoad(), Car("one")
    put(db, 80, b"no pickle")
    put(db, 81, pickle.dumps(Car, 3) + b"no pickle")
    with db.transaction() as connection:
        connection.root["bad"]._p_deactivate()
        with pytest.raises(StateLoadError, match=r"FailsToLoad 0x0\d cannot be loaded: RuntimeError: not today"):
            connection.root["bad"]._p_activate()
        with pytest.raises(StateLoadError, match="cannot instantiate the class at the start of a record"):
            connection.get((80).to_bytes(8))
        with pytest.raises(StateLoadError, match=r"sample_classes\.Car 0x51 cannot be loaded: UnpicklingError"):
            connection.get((81).to_bytes(8))._p_activate()
        ghost = Car.__new__(Car)
        connection.cache.new_ghost((90).to_bytes(8), ghost)
        with pytest.raises(POSKeyError) as caught:
            ghost._p_activate()
        assert "Car 0x5a" in caught.value.__notes__[0]
        assert connection.root["good"].name == "one"
        connection.root["good"].name = "two"


def test_state_nested_a_million_levels_deep(db: Any) -> None:
    """The state can be read, because unpickling does not recurse, but it cannot be written."""
    deep = b"]" * 1_000_000 + b"a" * 999_999
    put(db, 80, pickle.dumps(Car, 3) + b"\x80\x03}X\x04\0\0\0deep" + deep + b"s.")
    connection = db.connect(transaction.TransactionManager())
    car = connection.get((80).to_bytes(8))
    assert len(car.deep) == 1
    car.name = "x"
    with pytest.raises(CannotBeStored, match=r"Car 0x50 .* in \.deep.*nested too deeply"):
        connection.transaction_manager.commit()
    connection.transaction_manager.abort()
    connection.root["fine"] = True
    connection.transaction_manager.commit()


@pytest.mark.integration
def test_a_state_that_is_too_large(db_address: str) -> None:
    with open_database(db_address, max_record_bytes=100_000) as db:
        connection = db.connect(transaction.TransactionManager())
        connection.root["car"] = Car("x" * 200_000)
        with pytest.raises(RecordTooLarge, match="0000000001 has 200"):
            connection.transaction_manager.commit()
        connection.transaction_manager.abort()
        connection.root["car"] = Car("x")
        connection.transaction_manager.commit()


def test_objects_stay_in_their_connection_and_thread(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["car"] = car = Car("one")
    with pytest.raises(ConnectionStateError, match=r"Car 0x01 cannot be loaded: its connection is closed"):
        car._p_deactivate() or car.name
    one, two = db.connect(transaction.TransactionManager()), db.connect(transaction.TransactionManager())
    two.root["mine"] = one.root["car"]
    with pytest.raises(InvalidObjectReference):
        two.transaction_manager.commit()
    two.transaction_manager.abort()

    loading, resume = threading.Event(), threading.Event()
    load = one.load

    def slowly(oid: bytes) -> tuple[bytes, bytes]:
        loading.set()
        resume.wait(30)
        return load(oid)  # type: ignore[no-any-return]

    car = one.root["car"]
    car._p_deactivate()
    one.load = slowly
    thread = threading.Thread(target=lambda: car.name)
    thread.start()
    loading.wait(30)
    with pytest.raises(ConnectionStateError, match="another thread"):
        one.setstate(car)
    resume.set()
    thread.join()
    assert car.name == "one"


def test_a_closed_database(db: Any) -> None:
    connection = db.connect(transaction.TransactionManager())
    connection.root["x"] = 1
    db.close()
    db.close()
    for call in (
        lambda: connection.root,
        db.connect,
        lambda: db.at(bytes(8)),
        lambda: db.transaction().__enter__(),
    ):
        with pytest.raises(ConnectionStateError, match="closed"):
            call()


def test_closing_the_database_within_a_transaction(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["x"] = 1
    with pytest.raises(ConnectionStateError, match="closed before the"), db.transaction() as connection:
        connection.root["x"] = 2
        db.close()


def test_another_database_is_closed_within_a_transaction(db: Any) -> None:
    other = open_database(MappingStorage(), database_name="other", databases=db.databases)
    with pytest.raises(ConnectionStateError, match="closed before the"), db.transaction() as connection:
        connection.root["x"] = connection.get_connection("other").root["x"] = 1
        other.close()
    with db.transaction() as connection:
        assert not connection.root()


def test_another_thread_closes_the_database_during_a_commit(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The whole transaction is stored, because this storage lets the commit finish."""
    with db.transaction() as connection:
        connection.root().update({str(number): Car("old") for number in range(3)})
    store = db.storage.store

    def closed_meanwhile(*arguments: Any) -> None:
        thread = threading.Thread(target=db.close)
        thread.start()
        thread.join()
        store(*arguments)

    monkeypatch.setattr(db.storage, "close", lambda: None)
    monkeypatch.setattr(db.storage, "store", closed_meanwhile)
    with db.transaction() as connection:
        for car in connection.root().values():
            car.name = "new"
    with open_database(db.storage).transaction() as connection:
        assert [car.name for car in connection.root().values()] == ["new"] * 3


def test_bad_arguments(db: Any) -> None:
    with pytest.raises(TypeError, match="embedded"):
        open_database(5)
    with pytest.raises(ValueError, match=r'"embedded:\./garage"'):
        open_database("./garage")
    with pytest.raises(TypeError, match="read_ahead"):
        open_database(MappingStorage(), read_ahead=5)
    with pytest.raises(TypeError, match="list of names"):
        open_database(MappingStorage(), allowed="app")
    with pytest.raises(ValueError, match="wheels"):
        open_database("raftstorage://127.0.0.1:1/?wheels=4")
    with pytest.raises(TypeError, match="8-byte tid"):
        db.at("yesterday")
    with pytest.raises(ValueError, match="does not exist yet"):
        db.at(b"\x7f" * 8)
    with pytest.raises(TypeError, match=r"as in `db\.undo\(change\.tid\)`, not 'two'"):
        db.undo("two")
    with pytest.raises(TypeError, match="`run` requires a regular function"):
        db.run(in_loop)
    with pytest.raises(ValueError, match=r"in the future \(a time without a time zone is interpreted as UTC\)$"):
        db.at(datetime(2100, 1, 1))
    with pytest.raises(ValueError, match=r"2100-01-01 00:00:00\+00:00 is in the future$"):
        db.at(datetime(2100, 1, 1, tzinfo=UTC))


def test_naive_pack_time_does_not_pack_more_than_intended(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with db.transaction() as connection:
        connection.root["a"] = 1
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    try:
        with pytest.raises(
            ValueError, match=r"has no time zone.* write .*Z for UTC, or .*Z if .* datetime\.now\(\)"
        ):
            db.pack(datetime.now() - timedelta(hours=1))
        with pytest.raises(ValueError, match="is in the future"):
            db.pack(datetime.now().replace(tzinfo=UTC))
        assert len(list(db.changes(bytes(8), wait=False))) == 2
        db.pack(datetime.now(UTC) - timedelta(hours=1))
        assert len(list(db.changes(bytes(8), wait=False))) == 2
        with pytest.raises(ValueError, match=r"days=-7: .* 0 or more"):
            db.pack(days=-7)
        for wrong in (date.today(), "2026-12-01", timedelta(days=7)):
            with pytest.raises(TypeError, match="a datetime or a Unix timestamp, not"):
                db.pack(wrong)
        assert len(list(db.changes(bytes(8), wait=False))) == 2
    finally:
        monkeypatch.undo()
        time.tzset()


@pytest.mark.integration
@pytest.mark.parametrize("open_it", [open_database, ZODB.DB])
@pytest.mark.parametrize("when", ["loadBefore", "tpc_begin"])
def test_another_process_creates_the_root(
    embedded: Any, when: str, open_it: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The root is created after this process took its snapshot, or even after it found no root."""
    original = getattr(embedded, when)

    def make() -> None:
        with open_database(embedded).transaction() as connection:
            connection.root["first"] = True

    def contended(*arguments: Any) -> Any:
        monkeypatch.undo()
        with ThreadPoolExecutor(1) as another:
            another.submit(make).result()
        return original(*arguments)

    monkeypatch.setattr(embedded, when, contended)
    connection = open_it(embedded).open() if open_it is ZODB.DB else open_it(embedded).connect()
    assert connection.root()["first"]
    connection.close()


def test_two_processes_open_a_new_database_concurrently() -> None:
    class Contended(MappingStorage):
        others = 1

        def tpc_begin(self, transaction: Any, tid: bytes | None = None) -> None:
            if self.others:
                self.others = 0
                with open_database(self).transaction() as connection:
                    connection.root["first"] = True
            super().tpc_begin(transaction, tid)

    with open_database(Contended()).transaction() as connection:
        assert connection.root["first"]


@pytest.mark.integration
def test_many_threads(db_address: str) -> None:
    with open_database(db_address, pool_size=2) as db:
        with db.transaction() as connection:
            connection.root["car"], connection.root["counter"] = Car(""), Counter()

        def work(connection: Any) -> None:
            connection.root["car"].name += "x"  # causes conflicts
            connection.root["counter"].count += 1  # causes no conflicts

        def work_often() -> None:
            for _ in range(10):
                db.run(work, tries=1000)

        threads = [threading.Thread(target=work_often) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        with db.transaction() as connection:
            assert connection.root["car"].name == "x" * 40
            assert connection.root["counter"].count == 40


@pytest.mark.integration
def test_two_databases_cannot_share_one_cluster(db_address: str) -> None:
    databases: dict[str, Any] = {}
    with open_database(db_address, database_name="one", databases=databases):
        with pytest.raises(ValueError, match="'one' and 'two' have the same location"):
            open_database(db_address, database_name="two", databases=databases)
        assert list(databases) == ["one"]


def test_databases_that_refer_to_each_other() -> None:
    databases: dict[str, Any] = {}
    cars, people = (
        open_database(MappingStorage(), database_name=name, databases=databases) for name in ("cars", "people")
    )
    with people.transaction() as connection:
        connection.root["ada"] = Car("Ada")
        assert not connection.get_connection("cars").root()
    # the connection above is idle, and has its own secondary connection to `cars`
    with cars.transaction() as connection:
        beetle = connection.root["beetle"] = Car("Beetle")
        connection.add(beetle)
        beetle.owner = connection.get_connection("people").root["ada"]
        beetle.owner.car = beetle
    then = max(cars.storage.lastTransaction(), people.storage.lastTransaction())
    with people.transaction() as connection:
        assert connection.root["ada"].car.owner is connection.root["ada"]
        connection.root["ada"].name = "Ada L."
    with cars.transaction() as connection:
        connection.root["x"] = 1
        assert connection.root["beetle"].owner.name == "Ada L."
    with cars.at(then) as past:
        assert past.root["beetle"].owner.name == "Ada"

    people.close()
    with cars.transaction() as connection:
        assert connection.root["x"] == 1
    cars.close()


def test_two_connections_cannot_change_one_database_in_one_transaction(db: Any) -> None:
    manager = transaction.TransactionManager()
    one, two = db.connect(manager), db.connect(manager)
    one.root["x"] = two.root["x"] = 1
    with pytest.raises(ConnectionStateError, match="two connections"):
        manager.commit()
    manager.abort()
    one.root["x"] = 2
    manager.commit()
    assert two.root["x"] == 2


def test_idle_connection_with_many_invalidations(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection stops tracking individual oids, and stays in the pool if it cannot begin a transaction."""
    with db.transaction() as idle:
        idle.root().update({number: Car("old") for number in range(3)})
    monkeypatch.setattr(mvcc, "MAX_PENDING_INVALIDATIONS", 2)
    connection = db.connect(transaction.TransactionManager())
    other = db.connect(transaction.TransactionManager())
    connection.close()
    for car in other.root().values():
        car.name = "new"
    other.transaction_manager.commit()
    assert idle.snapshot._changes is None
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(db.storage, "lastTransaction", lambda: 1 / 0)
        db.connect(transaction.TransactionManager())
    assert db.connect(transaction.TransactionManager()) is idle
    assert [car.name for car in idle.root().values()] == ["new"] * 3


def test_reading_between_the_transactions_of_an_explicit_manager(db: Any) -> None:
    db.connect(transaction.TransactionManager())  # so that the pool has no idle connection
    manager = transaction.TransactionManager(explicit=True)
    connection = db.connect(manager)
    assert not connection.root()
    manager.begin()
    car = connection.root["car"] = Car("old")
    manager.commit()
    manager.begin()
    car.name = "new"
    manager.commit()
    car._p_deactivate()
    assert car.name == "new"
    manager.begin()
    assert car.name == "new"


def test_historical_views(tmp_path: Any) -> None:
    with open_database(FileStorage(str(tmp_path / "data.fs"))) as db:
        for name in ("a", "b"):
            with db.transaction(f"named {name}") as connection:
                car = connection.root["car"] = Car(name)
                connection.root["cars"], connection.root["tree"] = PersistentMapping(a=1), OOBTree({"a": 1})
        entry = db.undo_log()[1]
        assert (entry.description, entry.user) == ("named a", "")
        assert abs((datetime.now(UTC) - entry.time).total_seconds()) < 3600
        assert db.history(car)[0].tid == db.undo_log()[0].tid
        with db.at(entry.tid) as past:
            assert past.root.car.name == "a"
            with pytest.raises(ReadOnlyHistoryError):
                past.root.car.name = "x"
            assert past.root.car.name == "a"
            for collection in (past.root.cars, past.root.tree):
                with pytest.raises(ReadOnlyHistoryError):
                    collection["b"] = 2
                assert dict(collection) == {"a": 1}
        db.undo(db.undo_log()[0].tid, note="a mistake")
        with db.transaction() as connection:
            assert connection.root.car.name == "a"


def test_classes_that_were_moved() -> None:
    storage = MappingStorage()
    with open_database(storage).transaction() as connection:
        connection.root["car"], connection.root["part"] = P("x"), Car("one", part=Plain(5))
        connection.root["counter"] = Counter()
    moved = {
        "ZODB.tests.util.P": "persistent.mapping.PersistentMapping",
        "tests.unit.client.objects.sample_classes": "new.home",
    }
    with open_database(storage, renamed=moved).transaction() as connection:
        assert type(connection.root["car"]) is PersistentMapping
        assert type(connection.root["part"]).__module__ == "new.home"
    with open_database(
        storage, renamed=lambda module, name: (module, {"P": "Q"}.get(name, name))
    ).transaction() as c:
        assert type(c.root["part"]) is Car
        assert repr(c.root["car"]).startswith("<persistent broken ZODB.tests.util.Q")


async def in_loop(connection: Any) -> None:
    connection.root["never"] = True


class Harmful:
    """An object whose pickle names a function that must not be called."""

    def __reduce__(self) -> Any:
        return print, ("harm",)


def test_an_allow_list(capsys: Any) -> None:
    storage = MappingStorage()
    with open_database(storage).transaction() as connection:
        connection.root["car"] = Car("one", harm=Harmful(), when=datetime(2020, 1, 1), some={1})
        connection.root["p"] = P("x")
    with open_database(storage, allowed=["tests.unit.client.objects.sample_classes"]).transaction() as connection:
        car = connection.root["car"]
        assert (type(car), car.when, car.some) == (Car, datetime(2020, 1, 1), {1})
        assert repr(car.harm) == "<broken builtins.print instance>"
        assert repr(connection.root["p"]).startswith("<persistent broken ZODB.tests.util.P")
    assert capsys.readouterr().out == ""


def test_savepoint_of_the_thread_transaction_is_rejected_within_a_block(db: Any) -> None:
    transaction.manager.clearSynchs()  # Ignore the connections and the transaction that other tests have left.
    transaction.abort()
    for name, instead in {
        "savepoint": r"connection\.savepoint",
        "abort": r"connection\.abort",
        "commit": r"manager\.commit",
        "doom": r"manager\.doom",
    }.items():
        for own in (lambda: transaction, transaction.get):
            with pytest.raises(NoTransaction, match=instead), db.transaction() as connection, db.transaction():
                connection.root["paid"] = True
                getattr(own(), name)()
    transaction.abort()
    with db.transaction() as connection:
        assert "paid" not in connection.root
        connection.root["first"] = True
        savepoint = connection.savepoint()
        connection.root["paid"] = True
        savepoint.rollback()
    with db.transaction() as connection:
        assert list(connection.root) == ["first"]
        connection.root["paid"] = True
        connection.abort()
        connection.root["second"] = True
    # this connection joins the thread's default transaction
    with db.connect() as outer, db.transaction() as connection:
        assert list(connection.root) == ["first", "second"]
        outer.root["third"] = True
        transaction.savepoint()
        outer.root["fourth"] = True
        transaction.commit()
    with transaction.manager, db.transaction() as connection:
        transaction.savepoint()
        assert list(connection.root) == ["first", "second", "third", "fourth"]
    transaction.abort()


@pytest.mark.parametrize("error", [ReadConflictError, POSKeyError, ConflictError])
def test_opening_gives_up_and_keeps_a_root_that_it_cannot_read(error):
    """The mock storage hides its root, and its conflicts show no removal that a new root could replace."""
    storage = MappingStorage()
    with open_database(storage).transaction() as connection:
        connection.root["kept"] = True
    before = storage.load(z64)
    load_error = ReadConflictError() if error is ReadConflictError else POSKeyError(z64)
    conflict = ConflictError(oid=z64, serials=(z64, z64) if error is ConflictError else None)
    with (
        mock.patch.object(storage, "loadBefore", side_effect=load_error),
        mock.patch.object(storage, "store", side_effect=[conflict]) as store,
        mock.patch.object(storage, "close"),
        mock.patch("raftstorage.client.objects.database.RetryPolicy.next_delay", side_effect=[0, None]),
        pytest.raises(error),
    ):
        open_database(storage)
    assert store.call_count == (error is not ReadConflictError)
    assert storage.load(z64) == before
