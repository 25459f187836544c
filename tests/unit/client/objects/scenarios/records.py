"""Scenarios that compare the records for many kinds of values, byte for byte."""

from __future__ import annotations

import array
import collections
import datetime
import decimal
import enum
import fractions
import functools
import threading
import uuid
from collections.abc import Callable
from pathlib import PurePosixPath

from BTrees.IIBTree import IITreeSet
from BTrees.LLBTree import LLBTree
from BTrees.OOBTree import OOBTree, OOTreeSet
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from persistent.wref import PersistentWeakKeyDictionary, WeakRef

from tests.support.commits import commit
from tests.unit.client.objects.comparison_side import Side
from tests.unit.client.objects.sample_classes import Car, OwnState, Plain, Slotted, WithArguments


class Colour(enum.Enum):
    RED = 1


Point = collections.namedtuple("Point", "x y")
SHARED = ["shared"]


def _slotted() -> Slotted:
    made = Slotted()
    made.left, made.right = 1, [2]
    return made


def _self_referencing_list() -> list[object]:
    made: list[object] = [1]
    made.append(made)
    return made


#: Values that both sides store and read. Each value becomes a scenario.
VALUES: dict[str, Callable[[], object]] = {
    "none": lambda: None,
    "truth": lambda: [True, False],
    "numbers": lambda: [0, 1, -1, 255, 256, 65536, 2**31, 2**63, -(2**70), 2**2100],
    "floats": lambda: [0.5, -1e300, float("inf")],
    "texts": lambda: ["", "a", "ä", "😀", "x" * 300, "\ud800", "a\nb"],
    "bytes": lambda: [b"", b"a", b"\xff\0", b"x" * 300, bytearray(b"abc")],
    "complex": lambda: 1 + 2j,
    "tuples": lambda: [(), (1,), (1, 2), (1, 2, 3), (1, 2, 3, 4), ((),)],
    "sets": lambda: [set(), {1}, frozenset({1}), frozenset()],
    "dictionaries": lambda: [{}, {1: 2}, {(1, 2): {"a": []}}, {str(i): i for i in range(1200)}],
    "long-list": lambda: list(range(2500)),
    "shared-parts": lambda: [SHARED, SHARED, {"again": SHARED}],
    "a-list-in-itself": _self_referencing_list,
    "dates": lambda: [
        datetime.date(2020, 2, 29),
        datetime.datetime(2020, 1, 1, 12, tzinfo=datetime.UTC),
        datetime.timedelta(1, 2, 3),
        datetime.time(1, 2),
    ],
    "decimals": lambda: [decimal.Decimal("1.50"), fractions.Fraction(1, 3)],
    "uuid": lambda: uuid.UUID(int=5),
    "collections": lambda: [
        collections.OrderedDict(a=1),
        collections.defaultdict(list, a=[1]),
        collections.deque([1], 5),
        collections.Counter("aab"),
    ],
    "named-tuple": lambda: Point(1, 2),
    "enum": lambda: [Colour.RED, Colour],
    "range": lambda: [range(3), slice(1, 2)],
    "array": lambda: array.array("d", [1.5]),
    "path": lambda: PurePosixPath("/a/b"),
    "partial": lambda: functools.partial(int, base=2),
    "functions": lambda: [len, opened_by_name],
    "classes": lambda: [int, Car, Plain, type(None)],
    "not-persistent": lambda: [Plain(1), Plain(Plain([1]))],
    "slots": lambda: _slotted(),
    "references": lambda: [Car("a"), {"b": Car("b")}, (Car("c"),), Plain(Car("d"))],
    "with-arguments": lambda: WithArguments(5),
    "own-state": lambda: OwnState(1, Car("a"), [2]),
    "persistent-mapping": lambda: PersistentMapping({"a": 1, 2: PersistentList([1, 2])}),
    "exceptions": lambda: ValueError("a", 1),
    "btree": lambda: OOBTree({str(i): i for i in range(100)}),
    "btree-of-objects": lambda: OOBTree({i: Car(str(i)) for i in range(40)}),
    "btree-of-numbers": lambda: LLBTree({i: i * i for i in range(300)}),
    "tree-sets": lambda: [OOTreeSet("abc"), IITreeSet(range(300))],
    "empty-btree": OOBTree,
    "weak-keys": PersistentWeakKeyDictionary,
}


def opened_by_name() -> None:
    """A function is stored by its name."""


def _stored(make: Callable[[], object]) -> Callable[[Side], None]:
    def scenario(s: Side) -> None:
        c = s.connect()
        c.root()["value"] = make()
        c.transaction_manager.commit()
        seen = s.connect().root()["value"]
        s.note(
            type(seen).__name__, repr(seen) if "object at 0x" not in repr(seen) and "<" not in repr(seen) else ""
        )

    return scenario


#: Values that cannot be stored.
REFUSED: dict[str, Callable[[], object]] = {
    "lock": threading.Lock,
    "lambda": lambda: lambda: None,
    "generator": lambda: (each for each in ()),
    "file-like": lambda: Path_open(),
    "module": lambda: collections,
    "deep": lambda: functools.reduce(lambda inner, _: [inner], range(5000), []),
    "local-class": lambda: type("Local", (), {})(),
    "local-persistent-class": lambda: type("Local", (Car,), {})(),
}


def Path_open() -> object:
    return open("/dev/null")  # noqa: PTH123


def _refused(make: Callable[[], object]) -> Callable[[Side], None]:
    def scenario(s: Side) -> None:
        c = s.connect()
        good = Car("good")
        c.root()["car"] = Car("one", part={"inner": [1, make()]}, good=good)
        s.fails(c.transaction_manager.commit)
        c.transaction_manager.abort()
        s.note(list(c.root()))
        c.root()["fine"] = 1
        c.transaction_manager.commit()

    return scenario


SCENARIOS = {f"stores-{name}": _stored(make) for name, make in VALUES.items()} | {
    f"refuses-{name}": _refused(make) for name, make in REFUSED.items()
}


def a_weak_reference(s: Side) -> None:
    c = s.connect()
    c.root()["car"] = Car("one")
    c.root()["weak"] = WeakRef(c.root()["car"])
    c.transaction_manager.commit()
    two = s.connect()
    s.note(two.root()["weak"]() is two.root()["car"], two.root()["weak"].oid)


def a_weak_reference_alone(s: Side) -> None:
    c = s.connect()
    c.root()["car"] = car = Car("one")
    c.root()["holder"] = Car("two", weak=WeakRef(car))
    c.transaction_manager.commit()
    s.note(s.connect().root()["holder"].weak().name)


def a_class_with_and_without_references(s: Side) -> None:
    c = s.connect()
    for number in range(6):
        c.root()[f"{number}"] = Car(str(number), next=Car("x") if number % 3 else None, kind=Plain(Plain))
    c.transaction_manager.commit()


def a_weak_reference_to_a_stored_object(s: Side) -> None:
    c = s.connect()
    c.root()["car"] = Car("one")
    c.transaction_manager.commit()
    c.root()["weak"] = {"ref": WeakRef(c.root()["car"])}
    c.transaction_manager.commit()
    s.note(s.connect().root()["weak"]["ref"]().name)


def a_weak_reference_to_what_is_referred_to_by_nothing_else(s: Side) -> None:
    c = s.connect()
    car = Car("one")
    c.root()["weak"] = WeakRef(car)
    c.transaction_manager.commit()
    s.note(car._p_oid, s.connect().root()["weak"]().name)


def weak_keys(s: Side) -> None:
    c = s.connect()
    c.root()["car"] = car = Car("one")
    c.root()["weak"] = PersistentWeakKeyDictionary({car: "value"})
    c.transaction_manager.commit()
    two = s.connect().root()
    s.note(two["weak"][two["car"]], [key.name for key in two["weak"]])


def a_class_that_got_arguments_later(s: Side) -> None:
    c = s.connect()
    c.root()["car"] = Car("one")
    c.transaction_manager.commit()
    Car.__getnewargs__ = lambda self: ()  # type: ignore[attr-defined]
    try:
        c.root()["again"] = c.root()["car"]
        c.root()["new"] = Car("two")
        c.transaction_manager.commit()
        s.note([s.connect().root()[name].name for name in ("car", "again", "new")])
    finally:
        del Car.__getnewargs__  # type: ignore[attr-defined]


def records_of_python_2(s: Side) -> None:
    """Python 2 records use the old string opcodes and old module names."""
    record = (
        b"(U" + bytes([len(CAR_MODULE)]) + CAR_MODULE + b"q\x01U\x03Carq\x02tq\x03N\x86q\x04."
        b"}q\x05(U\x04nameq\x06U\x02ABq\x07U\x04rootq\x08U\x08" + bytes(8) + b"q\x09Q"
        b"U\x03setq\x0ac__builtin__\nset\nq\x0b]q\x0cK\x01a\x85Rq\x0dU\x04textq\x0eU\x03abcq\x0fu."
    )
    _put(s, record)
    c = s.connect()
    car = c.get(b"\0" * 7 + b"\x50")
    s.note(type(car).__name__, car.name, car.root is c.root(), car.set, car.text)
    car.more = 1
    c.transaction_manager.commit()


def _put(s: Side, record: bytes, oid: bytes = b"\0" * 7 + b"\x50") -> None:
    commit(s.db.storage, {oid: (bytes(8), record)})


CAR_MODULE = Car.__module__.encode()
#: The class pickle of a record.
CAR = b"\x80\x03c" + CAR_MODULE + b"\nCar\nq\x00."


def _unreadable(record: bytes) -> Callable[[Side], None]:
    def scenario(s: Side) -> None:
        _put(s, record)
        c = s.connect()
        ghost = Car.__new__(Car)
        s.cache(c).new_ghost(b"\0" * 7 + b"\x50", ghost)
        s.fails(lambda: ghost.name)
        s.note(ghost._p_changed)
        c.root()["fine"] = 1
        c.transaction_manager.commit()

    return scenario


SCENARIOS |= {
    "reads-no-pickle": _unreadable(b"no pickle at all"),
    "reads-nothing": _unreadable(b""),
    "reads-half-a-record": _unreadable(CAR),
    "reads-a-state-that-is-cut": _unreadable(CAR + b"\x80\x03}q\x01X\x05\0"),
    "reads-a-state-of-another-kind": _unreadable(CAR + b"\x80\x03K\x01."),
    "reads-a-call-that-fails": _unreadable(CAR + b"\x80\x03cbuiltins\nint\nX\x01\0\0\0x\x85R."),
}
