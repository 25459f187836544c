"""Changes stay atomic when a load fails in the middle of a change and the application ignores the error.

The tests cover both our `Database` and ZODB's `DB`.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import transaction
import ZODB
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import ChangeInterrupted, ClientDisconnected, ClientStorage, POSKeyError, ReadConflictError
from raftstorage.client import open as open_database
from raftstorage.proto.records import references
from transaction.interfaces import DoomedTransaction, ITransactionManager, TransientError

from tests.unit.client.objects.sample_classes import Car

pytestmark = pytest.mark.integration

ACCOUNTS, KEYS = 6, 90


class Tree(IOBTree):
    """A BTree with nodes so small that most changes touch several nodes."""

    max_leaf_size = 4
    max_internal_size = 4


class FlakyLoads:
    """Makes each load of a storage fail with probability `failing`, except for loads from the client's cache."""

    def __init__(self, storage: ClientStorage, chance: random.Random) -> None:
        self.failing = 0.0
        self.error: Callable[[], Exception] = lambda: ClientDisconnected("no node answers")
        self._chance = chance
        self._load = storage.cluster.load
        storage.cluster.load = self.load  # type: ignore[method-assign]
        storage.cluster.local_node.load = lambda oid, before: None  # type: ignore[method-assign]

    def load(self, *arguments: Any) -> Any:
        if self.failing and self._chance.random() < self.failing:
            raise self.error()
        return self._load(*arguments)


def change(root: Any, chance: random.Random) -> Callable[[dict[str, Any]], None]:
    """Make a change, and return a function that makes the same change to a dictionary of plain containers."""
    key, value, other = chance.randrange(KEYS), chance.randrange(100), chance.randrange(ACCOUNTS)
    match chance.randrange(7):
        case 0 | 1 | 2:
            root["tree"].pop(key, None)
            return lambda model: model["tree"].pop(key, None)
        case 3:
            root["tree"][key] = value
            return lambda model: model["tree"].update({key: value})
        case 4:
            root["names"].extend(each.name for each in root["cars"])
            return lambda model: model["names"].extend(str(number) for number in range(ACCOUNTS))
        case 5:
            root["names"].append(str(value))
            return lambda model: model["names"].append(str(value))
    root["accounts"][other]["money"] -= value
    root["accounts"][(other + 1) % ACCOUNTS]["money"] += value

    def move(model: dict[str, Any]) -> None:
        model["accounts"][other] -= value
        model["accounts"][(other + 1) % ACCOUNTS] += value

    return move


def plain(root: Any) -> dict[str, Any]:
    root["tree"]._check()
    accounts = [each["money"] for each in root["accounts"]]
    return {"tree": dict(root["tree"].items()), "names": list(root["names"]), "accounts": accounts}


def copied(model: dict[str, Any]) -> dict[str, Any]:
    return {name: each.copy() for name, each in model.items()}


class Client:
    """A connection to our database or ZODB's on a given storage, with read-ahead disabled."""

    def __init__(self, db_address: str, ours: bool) -> None:
        self.storage = ClientStorage(db_address, cache_size=0, read_ahead=0)
        self.loads = FlakyLoads(self.storage, random.Random(7))
        self.db: Any = open_database(self.storage) if ours else ZODB.DB(self.storage)
        self.manager = transaction.TransactionManager()
        self.connection = self.db.connect(self.manager) if ours else self.db.open(self.manager)
        self.forget = self.connection.cache.minimize if ours else self.connection.cacheMinimize
        self.root = self.connection.root()

    def store(self, **named: Any) -> None:
        """Store the data, leaving only the root loaded."""
        self.root.update(named)
        self.manager.commit()
        self.forget()
        self.root._p_activate()

    def close(self) -> None:
        self.manager.abort()
        self.connection.close()
        self.db.close()


@pytest.fixture(params=["ours", "zodb"])
def client(db_address: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    client = Client(db_address, request.param == "ours")
    yield client
    client.close()


def test_partial_change_is_never_committed(client: Client) -> None:
    chance, loads, root = random.Random(3), client.loads, client.root
    model = {"tree": dict.fromkeys(range(KEYS), 0), "names": [], "accounts": [100] * ACCOUNTS}
    client.store(
        tree=Tree(model["tree"]),
        names=PersistentList(),
        cars=PersistentList(Car(str(number)) for number in range(ACCOUNTS)),
        accounts=PersistentList(PersistentMapping(money=100) for _ in range(ACCOUNTS)),
    )
    refused = committed = 0
    for _ in range(100):
        after = {name: each.copy() for name, each in model.items()}
        for _ in range(chance.randrange(1, 5)):
            loads.failing = 0.08
            try:
                done = change(root, chance)
            except ClientDisconnected:
                continue
            finally:
                loads.failing = 0
            done(after)
        try:
            client.manager.commit()
        except ChangeInterrupted:
            client.manager.abort()
            refused += 1
        else:
            model = after
            committed += 1
        assert plain(root) == model  # Compare with the objects that the connection has loaded.
        client.forget()
        assert plain(root) == model  # Compare with the stored objects.
    assert min(refused, committed) > 15


def interrupt(
    client: Client, error: Callable[[], Exception] = lambda: ClientDisconnected("no node answers")
) -> None:
    """Debit one account, and fail before crediting the other account."""
    root = client.root
    root["from"]["money"] -= 10
    client.loads.failing, client.loads.error = 1, error
    with pytest.raises(type(error())):
        root["to"]["money"] += 10
    client.loads.failing = 0


def test_error_gives_the_cause_and_the_transaction_can_be_retried(client: Client) -> None:
    client.store(**{"from": PersistentMapping(money=100), "to": PersistentMapping(money=0)})
    interrupt(client)
    with pytest.raises(
        ChangeInterrupted, match=r"PersistentMapping 0x.* could not be loaded, .* no node"
    ) as refused:
        client.manager.commit()
    assert isinstance(refused.value, DoomedTransaction)
    assert isinstance(refused.value, TransientError)
    assert isinstance(refused.value.__cause__, ClientDisconnected)
    client.manager.abort()
    assert client.root["from"]["money"] == 100
    client.root["from"]["money"] += 1
    client.manager.commit()


def test_rolling_back_to_a_savepoint_clears_the_interruption(client: Client) -> None:
    client.store(**{"from": PersistentMapping(money=100), "to": PersistentMapping(money=0)})
    client.root["note"] = "kept"
    before = client.manager.savepoint()
    interrupt(client)
    before.rollback()
    client.manager.commit()
    assert client.root["note"] == "kept"
    assert client.root["from"]["money"] == 100
    interrupt(client)
    with pytest.raises(ChangeInterrupted):
        client.manager.savepoint()


def test_object_removed_by_a_pack_interrupts_the_change(client: Client) -> None:
    client.store(**{"from": PersistentMapping(money=100), "to": PersistentMapping(money=0)})
    with client.db.transaction() as other:
        (other.root() if callable(other.root) else other.root)["to"]["money"] = 5
    client.storage.pack(time.time(), references)
    client.root["from"]["money"] -= 10
    with pytest.raises(ReadConflictError):
        client.root["to"]["money"] += 10
    with pytest.raises(ChangeInterrupted):
        client.manager.commit()


def test_repairs_continue_past_missing_objects(client: Client) -> None:
    client.store(**{"from": PersistentMapping(money=100), "to": PersistentMapping(money=0)})
    interrupt(client, lambda: POSKeyError(b"12345678"))
    del client.root["to"]
    client.manager.commit()
    assert list(client.root) == ["from"]


@pytest.mark.parametrize("first", ["root", "to"])
def test_changes_after_a_failed_load_are_rejected(db_address: str, first: str) -> None:
    """The missing half of a change may be the first half. A read-only transaction may continue without the
    object.
    """
    storage = ClientStorage(db_address, cache_size=0, read_ahead=0)
    loads = FlakyLoads(storage, random.Random(7))

    def give(connection: Any, step: Callable[[], None]) -> None:
        if first == "to":
            connection.root["to"]
        loads.failing = 1 if len(tried) == 1 else 0
        with contextlib.suppress(ClientDisconnected):
            step()
        loads.failing = 0

    def move(connection: Any) -> None:
        def add() -> None:
            connection.root["to"]["money"] += 10

        tried.append(1)
        give(connection, add)
        connection.root["from"]["money"] -= 10

    def read(connection: Any) -> int:
        tried.append(1)
        give(connection, lambda: connection.root["to"]["money"])
        money: int = connection.root["from"]["money"]
        return money

    def go_back(connection: Any) -> None:
        tried.append(1)
        savepoint = connection.savepoint()
        give(connection, lambda: connection.root["to"]["money"])
        savepoint.rollback()
        connection.root["note"] = "kept"

    with open_database(storage) as db:
        with db.transaction() as connection:
            connection.root().update({"from": PersistentMapping(money=100), "to": PersistentMapping(money=0)})
        for work, tries in ((read, 1), (go_back, 1), (move, 2)):
            tried: list[int] = []
            with db.transaction() as connection:
                connection.cache.minimize()
            db.run(work)
            assert len(tried) == tries
        with db.transaction() as connection:
            assert [connection.root[name]["money"] for name in ("from", "to")] == [90, 10]


class Bag(Persistent):
    """Changes a plain list, and sets `_p_changed` only afterwards."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def put(self, *cars: Car) -> None:
        for car in cars:
            self.names.append(car.name)
        self._p_changed = True


def test_change_that_was_not_yet_registered_is_discarded(client: Client) -> None:
    client.store(bag=Bag(), one=Car("one"), two=Car("two"))
    root = client.root
    root["one"].name, root["two"]._p_changed
    root["bag"].names  # noqa: B018
    root["one"].colour = "red"
    client.loads.failing = 1
    with pytest.raises(ClientDisconnected):
        root["bag"].put(root["one"], root["two"])
    client.loads.failing = 0
    with pytest.raises(ChangeInterrupted):
        client.manager.commit()
    client.manager.abort()
    assert root["bag"].names == []


class DelegatingManager:
    """A transaction manager that offers only the public interface."""

    def __init__(self):
        self._manager = transaction.TransactionManager()

    def __getattr__(self, name):
        if name not in ITransactionManager:
            raise AttributeError(name)
        return getattr(self._manager, name)


MANAGERS = {
    "default": lambda: None,
    "thread-local": lambda: transaction.manager,
    "own": transaction.TransactionManager,
    "explicit": lambda: transaction.TransactionManager(explicit=True),
    "delegating": DelegatingManager,
}


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("kind", MANAGERS)
def test_failed_load_raises_its_own_error_with_every_manager(db_address, kind, strict):
    storage = ClientStorage(db_address, cache_size=0, read_ahead=0)
    loads = FlakyLoads(storage, random.Random(7))
    with open_database(storage, strict=strict) as db:
        db.run(lambda connection: connection.root().update(car=Car("Herbie")))
        with db.connect(MANAGERS[kind]()) as connection:
            manager = connection.transaction_manager
            connection.cache.minimize()
            car = connection.root["car"]
            for has_begun in False, True:
                if has_begun:
                    manager.begin()
                loads.failing = 1
                with pytest.raises(ClientDisconnected):
                    getattr(car, "name", "unknown")
            loads.failing = 0
            car.name = "unknown"
            with pytest.raises(ChangeInterrupted):
                manager.commit()
            manager.abort()
            assert car.name == "Herbie"
