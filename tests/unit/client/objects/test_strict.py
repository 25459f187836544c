"""`open(..., strict=True)` detects changes that appear to be saved but are not."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import cached_property
from ipaddress import ip_network
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import transaction
from BTrees.Length import Length
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.client import Blob, ConflictError, ConnectionStateError, UntrackedChange
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.client.objects import strict as strict_module
from transaction.interfaces import NoTransaction
from ZODB.POSException import InvalidObjectReference

from tests.unit.client.objects.sample_classes import Car

pytestmark = pytest.mark.integration


class Order(Persistent):
    def __init__(self) -> None:
        self.prices = [1, 2]
        self.notes = PersistentList()

    @cached_property
    def total(self) -> int:
        return sum(self.prices)


@dataclass
class Line:
    price: int
    tags: list[Any] = field(default_factory=list)


class Stamped(Persistent):
    """Defines its own `__getstate__`."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.seen: list[str] = []
        self.lock = threading.Lock()

    @cached_property
    def total(self) -> int:
        return len(self.names)

    def __getstate__(self) -> Any:
        self.stored = time.perf_counter_ns()  # a side effect that merely reading the object must not trigger
        return {"names": self.names, "stored": self.stored}

    def __setstate__(self, state: Any) -> None:
        super().__setstate__({**state, "seen": [], "lock": threading.Lock()})


class Slotted(Persistent):
    __slots__ = ("tags",)


def things() -> Car:
    """Return values that stay equal to themselves after use, although their pickles change."""
    made = Car(
        lines=[Line(1), Line(2)],
        lists=defaultdict(list, a=[1]),
        counts=Counter("abc"),
        numbers=set(range(9)),
        network=ip_network("10.0.0.0/8"),
        path=Path("/a/b/a.txt"),
        by={date(2020, 1, 1): {"id": UUID(int=1)}, UUID(int=2): [Decimal("1.50")]},
        floats=[float("nan"), -0.0],
        failure=ValueError("no"),
        recent=deque([1, 2], 5),
        itself=[],
    )
    made.itself.append(made.itself)
    return made


def use(root: Any) -> None:
    """Use the objects without changing anything that needs to be stored."""
    made = root["things"]
    assert made.lists["none"] == [] and made.counts["none"] == 0
    assert made.network.num_addresses == 1 << 24 and made.network.broadcast_address  # cached properties
    assert made.path.name and made.path.parent.parts and hash(made.path)
    for number in range(9, 1000):
        made.numbers.add(number)
    made.numbers.difference_update(range(9, 1000))
    with pytest.raises(ValueError, match="no"):
        raise made.failure
    made._v_seen = [1]
    made._v_seen.append(2)
    assert made.by[UUID(int=2)] == [Decimal("1.5")] and made.recent[0] == 1 and math.isnan(made.floats[0])
    assert root["stamped"].names == [] and root["stamped"].total == 0
    root["stamped"].seen.append("now")
    assert root["slotted"].tags == [] and root["weak"]() is root["order"]
    with root["blob"].open() as file:
        assert file.read() == b"data"
    if root["jobs"]:
        root["jobs"].pop().name.append("taken")


def new_with_total(root: Any) -> None:
    new = Order()
    assert new.total == 3
    root["new"] = new


def after_a_savepoint(root: Any) -> None:
    order = root["order"]
    order.prices.append(3)
    order._p_changed = True
    order._p_jar.savepoint()
    order.prices.append(4)


@pytest.fixture
def db(tmp_path: Path) -> Any:
    with open_database(f"embedded:{tmp_path}/db", blob_dir=str(tmp_path / "blobs"), strict=True) as db:
        with db.transaction() as connection:
            connection.root["things"], connection.root["blob"] = things(), Blob(b"data")
            connection.root["stamped"], connection.root["slotted"] = Stamped(), Slotted()
            connection.root["slotted"].tags = []
            connection.root["jobs"] = PersistentList([Car(name=[]) for _ in range(3)])
            connection.root["order"] = Order()
            connection.root["weak"] = WeakRef(connection.root["order"])
            connection.root["tree"] = OOBTree({number: {"n": number} for number in range(100)})
            connection.root["names"] = PersistentMapping(all={"ada"})
        yield db


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda root: root["order"].prices.append(3),
            r"^root\['order'\]\.prices, in .*Order 0x0\d, was changed in place.* make it a PersistentList, or "
            r"reassign root\['order'\]\.prices after each change",
        ),
        (
            lambda root: root["order"].__getstate__() and vars(root["order"]).update(paid=1),
            r"root\['order'\]\.paid, in .*, was changed in place",
        ),
        (lambda root: root["tree"][70].update(n=0), r"root\['tree'\]\[70\], in .* make it a PersistentMapping"),
        (lambda root: root["names"]["all"].add("bob"), r"root\['names'\]\['all'\], in .* make it an OOTreeSet"),
        (
            lambda root: root["order"].total,
            r"root\['order'\]\.total, in .* is a cached_property, .* rename it to _v_total",
        ),
        (lambda root: setattr(root["order"], "paid", root["order"].total), r"\.total, in .* is a cached_property"),
        (lambda root: new_with_total(root), r"root\['new'\]\.total, in .* is a cached_property"),
        (lambda root: after_a_savepoint(root), r"root\['order'\]\.prices, in .* was changed in place"),
        (lambda root: root["things"].lines[1].tags.append(1), r"root\['things'\]\.lines\[1\]\.tags, in "),
        (
            lambda root: setattr(root["things"].lines[1], "price", 9),
            r"\.lines\[1\], in .* derive Line from Persis",
        ),
        (lambda root: root["things"].lists["a"].append(1), r"root\['things'\]\.lists\['a'\], in "),
        (lambda root: root["things"].lists["new"].append(1), r"root\['things'\]\.lists, in "),
        (lambda root: root["things"].numbers.add("new"), r"root\['things'\]\.numbers, in "),
        (
            lambda root: root["stamped"].names.append("new"),
            r"root\['stamped'\]\.names, in .* make it a PersistentL",
        ),
        (lambda root: root["things"].itself.append(1), r"root\['things'\]\.itself, in "),
    ],
)
def test_untracked_change_is_reported(db: Any, change: Callable[[Any], object], message: str) -> None:
    with pytest.raises(UntrackedChange, match=message), db.transaction() as connection:
        change(connection.root)
    connection = db.connect()
    change(connection.root)
    with pytest.raises(UntrackedChange, match=message):
        transaction.commit()
    transaction.abort()
    assert connection.root["order"].prices == [1, 2]
    connection.close()


def test_tracked_change_is_not_reported(db: Any) -> None:
    def change(root: Any) -> None:
        root["order"].prices.append(3)
        root["order"]._p_changed = True
        root["order"].notes.append("paid")
        root["tree"][200] = {}
        del root["tree"][5]

    with db.connect() as connection:
        for _ in range(2):
            change(connection.root)
            transaction.savepoint()
            root = connection.root
            assert (len(root["order"].prices), len(root["order"].notes)) in [(3, 1), (4, 2)]
            transaction.commit()
            root["tree"][5] = {}
            transaction.commit()
    with db.transaction() as connection:
        assert connection.root["order"].prices == [1, 2, 3, 3]


def test_read_only_use_is_not_reported(db: Any) -> None:
    stored = len(db.undo_log())
    with db.transaction() as connection:
        use_again = connection.root["stamped"].names
        assert use_again == []
    assert len(db.undo_log()) == stored
    for _ in range(2):
        with db.transaction() as connection:
            use(connection.root)
        with db.connect() as connection:
            for _ in range(2):
                use(connection.root)
                transaction.savepoint()
                transaction.commit()


def test_errors_do_not_name_the_internals_of_a_collection(db: Any) -> None:
    with db.transaction() as connection:
        connection.root["orders"] = Collection(Order)
        kept = connection.root["orders"].add(Order())
    with pytest.raises(ConnectionStateError, match="get it from the current connection, or copy"):
        kept.paid = True
    with (
        pytest.raises(ConflictError) as raised,
        db.transaction() as first,
    ):
        first.root["orders"].find().one().paid = True
        db.run(lambda second: setattr(second.root["orders"].find().one(), "paid", False))
    assert "the object is root['orders'][...]" in raised.value.__notes__


def test_an_object_is_used_in_its_transaction_only(db: Any) -> None:
    with db.transaction() as connection:
        kept, new = connection.root["tree"], Order()
        connection.root["new"] = new
    message = r"^root\['%s'\], .* was kept from a transaction that has ended: .* connection\.root\['%s'\]"
    with db.transaction() as connection:
        connection.root["order"].paid = False
        for use in (lambda: new.prices, lambda: setattr(new, "paid", True)):
            with pytest.raises(ConnectionStateError, match=message % ("new", "new")):
                use()
        with (
            ThreadPoolExecutor(1) as thread,
            pytest.raises(ConnectionStateError, match=message % ("tree", "tree")),
        ):
            thread.submit(kept.get, 1).result()
    with pytest.raises(InvalidObjectReference, match=r"for example with `connection\.root\['new'\]`"):  # noqa: SIM117
        with db.transaction() as connection:
            connection.root["names"]["new"] = new


def test_each_thread_needs_its_own_connection(db: Any) -> None:
    def rival() -> None:
        with db.transaction():
            order.paid = True

    with db.connect() as connection, ThreadPoolExecutor(1) as thread:
        order = connection.root["order"]
        assert order.prices == [1, 2]
        transaction.commit()
        # a helper thread without its own connection may use the object
        assert thread.submit(lambda: order.prices).result() == [1, 2]
        transaction.commit()
        with pytest.raises(
            ConnectionStateError, match=r"^root\['order'\], .* belongs to another thread's connection"
        ):
            thread.submit(rival).result()


def test_read_only_connection_leaves_no_open_transaction(db: Any) -> None:
    transaction.abort()
    with db.connect() as connection:
        assert connection.root["order"].prices == [1, 2]
    with pytest.raises(NoTransaction), db.transaction():
        transaction.savepoint()
    begun = transaction.begin()
    with db.connect() as connection:
        assert connection.root["order"].prices == [1, 2]
    assert transaction.get() is begun
    transaction.abort()


def test_environment_variable_enables_strict_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    for setting, strict in (("yes", True), ("0", False)):
        monkeypatch.setenv("RAFTSTORAGE_STRICT", setting)
        for given, expected in ((None, strict), (True, True), (False, False)):
            with open_database("memory:", strict=given) as db:
                assert db.strict == expected
    monkeypatch.setenv("RAFTSTORAGE_STRICT", "perhaps")
    with pytest.raises(ValueError, match="RAFTSTORAGE_STRICT: not a valid boolean value: 'perhaps'"):
        open_database("memory:")


def test_workers_take_jobs(db: Any) -> None:
    def take(connection: Any) -> bool:
        jobs = connection.root["waiting"]
        if not jobs:
            return False
        job = jobs.pop(jobs.minKey())
        job.name.append("done")  # a plain list in an object that was removed
        connection.root["done"].change(1)
        return True

    def work() -> None:
        while db.run(take, timeout=60):
            pass

    with db.transaction() as connection:
        connection.root["waiting"], connection.root["done"] = OOBTree({n: Car([]) for n in range(40)}), Length()
    with ThreadPoolExecutor(3) as threads:
        for each in [threads.submit(work) for _ in range(3)]:
            each.result()
    with db.transaction() as connection:
        assert connection.root["done"]() == 40


def test_object_created_outside_the_transaction_is_stored_after_a_conflict(db: Any) -> None:
    made, tries = Order(), []

    def put(connection: Any) -> None:
        connection.root["new"] = made
        tries.append(made.prices)
        if len(tries) == 1:
            with db.transaction() as other:
                other.root["rival"] = True

    db.run(put)
    assert len(tries) == 2


def test_nested_transactions_and_two_databases() -> None:
    databases: dict[str, Any] = {}
    with (
        open_database("memory:", strict=True, databases=databases, database_name="one") as one,
        open_database("memory:", strict=True, databases=databases, database_name="two") as two,
    ):
        with one.transaction() as connection:
            second = connection.get_connection("two")
            second.add(car := Car("one"))
            second.root["car"] = connection.root["car"] = car
        with one.transaction() as outer:
            car = outer.root["car"]
            with two.transaction() as inner:
                inner.root["seen"] = car.name
            car.name = "two"
        with two.transaction() as connection:
            assert (connection.root["car"].name, connection.root["seen"]) == ("two", "one")


def test_an_interrupt_while_guards_are_installed_does_not_break_the_next_block(monkeypatch) -> None:
    install = strict_module._install_guards

    def install_and_interrupt(*arguments):
        install(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(strict_module, "_install_guards", install_and_interrupt)
    with pytest.raises(KeyboardInterrupt), strict_module.guard_thread_transaction():
        pass
    with strict_module.guard_thread_transaction():
        assert strict_module.is_guarded(transaction.manager.manager)
    assert not strict_module.is_guarded(transaction.manager.manager)
