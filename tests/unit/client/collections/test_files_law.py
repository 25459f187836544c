"""The law of data files, as a table of classes and values by file format and load mode.

Loading an unedited dump with `update=True` changes nothing. A new member gets each cell's value in its
declared type, or the load is refused. Each cell states its outcome: RIGHT, or the text of the refusal.
"""

import io
import pickle
from collections import OrderedDict, namedtuple
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from functools import cached_property, partial
from typing import Any
from uuid import UUID

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, InvalidFile, dump_csv, dump_jsonl, load_csv, load_jsonl

from tests.unit.client.collections.invoices import Thing

RIGHT = None
Pair = namedtuple("Pair", "first second")
FORMATS = {
    "csv": (dump_csv, load_csv),
    "csv with decimal commas": (partial(dump_csv, delimiter=";"), load_csv),
    "unescaped csv": (partial(dump_csv, escape_text=False), partial(load_csv, escape_text=False)),
    "jsonl": (dump_jsonl, load_jsonl),
}


class Color(Enum):
    RED = "red"


class Access(Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Point:
    x: Decimal


#: Values with a type that restores them exactly.
TYPED = [
    ("text", str), (" =1 ", str), ("", str), ("007", str), (0, int), (1000, int), (10**30, int), (True, bool),
    (1.234, float), (float("nan"), float), (1e300, float), (Decimal("1.000"), Decimal),
    (Decimal("-19.99"), Decimal), (Access(3), Access),
    (None, int | None), (b"\xff", bytes), (UUID(int=7), UUID), (date(2026, 1, 2), date), (time(1, 2, 3, 4), time),
    (datetime(2026, 1, 2, 3), datetime), (timedelta(seconds=1.5), timedelta), (Color.RED, Color),
    ([Decimal("1.5")], list[Decimal]), ((1, "a"), tuple[int, str]), ({2}, set[int]), (Point(Decimal(1)), Point),
    ({date(2026, 1, 2): 1.5}, dict[date, float]), (PersistentList(["a"]), PersistentList[str]),
    (PersistentMapping({1: "a"}), PersistentMapping[int, str]),
]  # fmt: skip
#: Values of which a file shows only a part.
LOSSY = [
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET")), {7: Decimal("1.5")}, OrderedDict(b=1, a=2),
    Pair(1, 2), [date(2026, 1, 2), b"x"], bytearray(b"x"), frozenset({1}),
]  # fmt: skip
VALUES = [value for value, _ in TYPED] + LOSSY
#: An annotation may be outdated or wrong, so each value is also loaded under each of these types.
HINTS = [Any, str, str | None, int, float, Decimal, bool, date, list, PersistentList, dict]


@pytest.fixture(params=FORMATS)
def file_format(request):
    return FORMATS[request.param]


def store(connection, members, key="number"):
    """Commit a collection with these members, and return it with an empty collection of the same kind."""
    source, target = (Collection(type(members[0]), key=key) for _ in range(2))
    connection.root.collections = source, target
    source.update(pickle.loads(pickle.dumps(members)))
    connection.transaction_manager.commit()
    return source, target


def reload(source, target, file_format, edit=("", ""), **options):
    """Dump `source`, and load the file into `target`. Returns whether that has stored anything."""
    connection, (dump, load) = source._p_jar, file_format
    before = connection.db().storage.lastTransaction()
    dump(source, file := io.StringIO(newline=""))
    load(target, io.StringIO(file.getvalue().replace(*edit), newline=""), **options)
    connection.transaction_manager.commit()
    connection.cache.minimize()
    return connection.db().storage.lastTransaction() != before


@pytest.mark.parametrize("hint", HINTS, ids=str)
def test_an_unedited_dump_changes_no_value_whatever_its_declared_type(connection, file_format, hint):
    members = [Thing(number=number, value=value) for number, value in enumerate(VALUES)]
    for chosen in (members, [Thing(number=-1), *members[::-1]]):  # the first member lacks the attribute
        source, _ = store(connection, chosen)
        assert not reload(source, source, file_format, update=True, types={"number": int, "value": hint})


@pytest.mark.parametrize("hint", [Any, str, int], ids=str)
def test_an_unedited_dump_adds_no_member_whatever_the_type_of_its_key(connection, file_format, hint):
    for key in (5, "5", 0.1, Decimal("0.10"), date(2026, 1, 2), UUID(int=7), b"\xff", timedelta(1), Color.RED):
        for declared in ("number", ("name", "number")):
            source, _ = store(connection, [Thing(name="a", number=key)], declared)
            assert not reload(source, source, file_format, update=True, types={"name": str, "number": hint}), key


@pytest.mark.parametrize("update", [False, True])
def test_a_new_member_gets_each_value_in_its_declared_type(connection, file_format, update):
    for value, hint in TYPED:
        source, target = store(connection, [Thing(number=1, value=value)])
        reload(source, target, file_format, update=update, types={"number": int, "value": hint})
        assert (type(target[1].value), repr(target[1].value)) == (type(value), repr(value))


@dataclass(eq=False)
class Record(Persistent):
    number: int
    size: int


class Slotted(Persistent):
    __slots__ = ("__dict__", "size")

    def __init__(self, number: int, size: int):
        self.number, self.size = number, size


class Converting(Persistent):
    """Its constructor converts an argument, and stores it under the same name."""

    def __init__(self, number: int, size: int):
        self.number, self.size = number, size * 111


class Private(Persistent):
    size = property(lambda self: self._size, lambda self, size: setattr(self, "_size", size))

    def __init__(self, number: int, size: int):
        self.number, self.size = number, size


class ConvertingPrivate(Private):
    size = property(lambda self: self._size // 111, lambda self, size: setattr(self, "_size", size * 111))


class DeclaredPrivate(ConvertingPrivate):
    _size: int


class ConvertingSpelling(Persistent):
    def __init__(self, number: int, size: int):
        self.number, self.Size = number, size * 111


class ConvertingSetter(Private):
    """Its setter converts a value, and stores it under the property's own name."""

    def _set_size(self, size):
        self._p_changed, vars(self)["size"] = True, size * 111

    size = property(lambda self: vars(self)["size"] // 111, _set_size)


class Clamping(Private):
    size = property(lambda self: self._size, lambda self, size: setattr(self, "_size", min(size, 800)))


CONVERTS = "converts the value"
#: For each class: the argument that stores 777, and the outcomes of adding members and of editing 777 to 888.
CLASSES = {
    Record: (777, RIGHT, 888),
    Slotted: (777, RIGHT, 888),
    Converting: (7, RIGHT, 888),
    Private: (777, RIGHT, 888),
    ConvertingPrivate: (7, CONVERTS, CONVERTS),
    DeclaredPrivate: (7, RIGHT, 888),
    ConvertingSpelling: (7, CONVERTS, "is an argument of the constructor"),
    ConvertingSetter: (7, RIGHT, CONVERTS),
    Clamping: (777, RIGHT, 800),
}


def read_stored(collection):
    file = io.StringIO()
    dump_jsonl(collection, file)
    return file.getvalue()


@pytest.mark.parametrize("mode", ["add", "unedited", "edited"])
@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_no_class_converts_a_stored_value_twice(connection, file_format, cls, mode):
    argument, added, edited = CLASSES[cls]
    source, target = store(connection, [cls(1, argument)])
    before = read_stored(source)
    assert "777" in before
    if mode == "unedited":
        assert not reload(source, source, file_format, update=True)
        return
    outcome, target, edit = (added, target, ("", "")) if mode == "add" else (edited, source, ("777", "888"))
    if isinstance(outcome, str):
        with pytest.raises(InvalidFile, match=outcome) as refusal:
            reload(source, target, file_format, edit, update=mode == "edited")
        assert "rename" not in str(refusal.value)
        assert read_stored(target) == ("" if mode == "add" else before)
    else:
        reload(source, target, file_format, edit, update=mode == "edited")
        assert read_stored(target) == before.replace("777", str(outcome or 777))


@pytest.mark.parametrize("hint", [int, float, Decimal])
@pytest.mark.parametrize("other", ["1", "48.137154", "48,137154"])
@pytest.mark.parametrize("update", [False, True])
def test_only_the_caller_or_its_own_column_can_decide_an_ambiguous_number(connection, hint, other, update):
    things, _ = store(connection, [Thing(number=int(update), value=Decimal("1.000"))])
    text = f"number;value;other\n1;1.000;{other}"
    load = partial(load_csv, things, update=update, types={"number": int, "value": hint, "other": float})
    with pytest.raises(InvalidFile, match="it can mean"):
        load(io.StringIO(text))
    load(io.StringIO(text.replace("48.", "48,")), decimal=",")
    assert things[1].value == 1000


def test_an_ambiguous_integer_in_a_json_string_is_refused(connection):
    things, _ = store(connection, [Thing(number=0)])
    with pytest.raises(InvalidFile, match="may separate thousands"):
        load_jsonl(things, io.StringIO('{"number": "1.000"}'), types={"number": int})


@pytest.mark.parametrize(
    "cells", [("2,5", "3.5", "2.345"), ("2,5", "3", "2.345"), ("2,5", "3.5", "4.567")], ids=" ".join
)
def test_a_mistyped_separator_does_not_multiply_other_cells(connection, cells):
    things, _ = store(connection, [Thing(number=n, value=value) for n, value in enumerate([1.5, 3.5, 2.345])])
    text = "number;value\n" + "".join(f"{number};{cell}\n" for number, cell in enumerate(cells))
    with pytest.raises(InvalidFile, match=r"row 4: .*it can mean"):
        load_csv(things, io.StringIO(text), update=True, types={"number": int, "value": float})


@dataclass(eq=False)
class Appending(Persistent):
    """Its constructor changes its arguments in place."""

    number: int
    events: list[str]
    by_day: PersistentMapping[str, list[str]]

    def __post_init__(self):
        self.events.append("created")
        self.by_day["first"].append("created")


def test_a_constructor_does_not_change_a_stored_container_twice(connection, file_format):
    source, target = store(connection, [Appending(1, [], PersistentMapping(first=[]))])
    reload(source, target, file_format)
    assert read_stored(target) == read_stored(source)
    assert type(target[1].by_day) is PersistentMapping


@dataclass
class Stamp:
    count: int
    notes: list[str]


@dataclass(eq=False)
class Stamping(Persistent):
    number: int
    stamps: dict[str, list[Stamp]]

    def __post_init__(self):
        (stamp,) = self.stamps["first"]
        stamp.count += self.number == 1
        stamp.notes += ["created"] * (self.number == 2)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_a_constructor_does_not_change_an_embedded_dataclass_twice(connection, file_format, number):
    source, target = store(connection, [Stamping(number, {"first": [Stamp(0, [])]})])
    with pytest.raises(InvalidFile, match=r"changes Stamp\.\w+ in place") if number else nullcontext():
        reload(source, target, file_format)
    assert [each.stamps for each in target] == ([] if number else [source[0].stamps])


class Cached(Thing):
    label = cached_property(lambda self: "computed")


class Fallback(Thing):
    def __getattr__(self, name):
        return "computed" if name == "label" else object.__getattribute__(self, name)


class Overriding(Thing):
    label = property(lambda self: "computed", lambda self, label: setattr(self, "cleared", True))


@pytest.mark.parametrize("cls", [Cached, Fallback, Overriding])
def test_an_attribute_that_only_some_members_store_is_not_cleared(connection, file_format, cls):
    source, _ = store(connection, [Thing(number=1, label="stored"), cls(number=2)])
    load = partial(reload, source, source, file_format, update=True, types={"number": int, "label": str})
    if file_format[1] is load_jsonl:
        assert not load()
    else:
        with pytest.raises(InvalidFile, match="row 3: label is computed"):
            load()


def test_an_empty_cell_does_not_reach_a_declared_setter(connection):
    source, _ = store(connection, [Overriding(number=1), Overriding(number=2)])
    source[1].number, vars(source[1])["label"] = 1, "stored before the class had the property"
    with pytest.raises(InvalidFile, match="row 2: label is computed"):
        load_csv(source, io.StringIO("number,label\n2,\n"), update=True, types={"number": int, "label": str})
    assert "cleared" not in vars(source[2])


def test_two_spellings_of_one_key_in_a_mapping_are_refused(connection):
    things, _ = store(connection, [Thing(number=0)])
    text = '{"number": 1, "value": {"1": "a", "01": "b"}}'
    with pytest.raises(InvalidFile, match="repeats a key"):
        load_jsonl(things, io.StringIO(text), types={"number": int, "value": dict[int, str]})
