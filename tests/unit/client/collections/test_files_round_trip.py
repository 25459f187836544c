"""Loading an edited dump with `update=True` changes only what was edited."""

import io
import random
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal, localcontext
from http import HTTPMethod
from typing import Any

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, dump_csv, dump_jsonl, load_csv, load_jsonl

from tests.unit.client.collections.invoices import Thing


@dataclass(eq=False)
class Address(Persistent):
    city: str


@dataclass(eq=False)
class Order(Persistent):
    number: int
    anything: Any
    placed: datetime
    address: Address
    details: dict
    history: list


@pytest.mark.parametrize(("dump", "load"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
def test_unedited_values_keep_their_types_time_zones_and_identities(connection, dump, load):
    orders = connection.root.orders = Collection(Order, key="number")
    day, address = date(2026, 1, 1), Address("Paris")
    placed = datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET"))
    first = orders.add(Order(1, 5, placed, address, {day: {day}}, [Decimal(1), "1"]))
    second = orders.add(Order(2, [day], placed, address, {7: Decimal("1.5"), "to": first, "n": 888}, [999, day]))
    connection.transaction_manager.commit()
    serial, file = first._p_serial, io.StringIO()
    dump(orders, file)
    load(orders, io.StringIO(file.getvalue().replace("888", "0").replace("999, ", "")), update=True)
    connection.transaction_manager.commit()
    assert first._p_serial == serial
    assert (second.anything, second.placed.tzname(), second.address) == ([day], "CET", address)
    assert (second.details, second.history) == ({7: Decimal("1.5"), "to": first, "n": 0}, [day])
    load_jsonl(orders, io.StringIO('{"number": 1, "anything": "5"}'), update=True)
    assert first.anything == "5"


Pair = namedtuple("Pair", "first second")
NOON = datetime(2026, 1, 1, 12, tzinfo=timezone(timedelta(hours=1), "CET"))


@dataclass(frozen=True)
class Line:
    first: Any
    second: Any


def reload(connection, value, hint, edit=("", ""), dump=dump_jsonl, load=load_jsonl, **options):
    """Return a value after dumping it, replacing text in the file and loading the file."""
    things = connection.root.things = Collection(Thing, key="number")
    things.add(Thing(number=1, value=value))
    dump(things, file := io.StringIO(), **options)
    edited = io.StringIO(file.getvalue().replace(*edit))
    load(things, edited, update=True, types={"number": int, "value": hint}, **options)
    connection.cache.minimize()
    return things[1].value


def random_value(rng, number, depth=3):
    if not depth:
        return rng.choice([number, number, Decimal("1.50"), NOON, b"x", None, {NOON.date()}])
    items = [random_value(rng, number, rng.randrange(depth)) for _ in range(2)]
    cls = rng.choice([Line, Pair, list, tuple, PersistentList, dict, OrderedDict])
    return cls(*items) if cls in (Line, Pair) else cls(enumerate(items) if issubclass(cls, dict) else items)


@pytest.mark.parametrize(("dump", "load"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
def test_editing_a_number_in_a_random_value_changes_nothing_else(connection, seed, dump, load):
    for run in range(40):
        old, new = (Line(random_value(random.Random(seed + run), number), NOON) for number in (777, 888))
        assert repr(reload(connection, old, Line, ("777", "888"), dump, load)) == repr(new)


@pytest.mark.parametrize(
    ("value", "hint", "escapes"),
    [
        (None, str, True),
        ("", str | None, False),
        (HTTPMethod.GET, str, True),
        ({NOON: 1}, dict[datetime, int], True),
    ],
)
def test_an_unedited_cell_keeps_its_value(connection, value, hint, escapes):
    assert repr(reload(connection, value, hint, dump=dump_csv, load=load_csv, escape_text=escapes)) == repr(value)


def test_a_new_list_next_to_a_set_keeps_its_items(connection):
    assert reload(connection, {"a": {2}}, dict, ("[2]", '[2], "b": [3, 1, 3]')) == {"a": {2}, "b": [3, 1, 3]}


def test_an_ordered_mapping_can_be_reordered(connection):
    assert list(reload(connection, OrderedDict(a=0, b=0), dict, ('"a": 0, "b"', '"b": 0, "a"'))) == ["b", "a"]


@pytest.mark.parametrize(("cls", "hint"), [(list, PersistentList), (dict, PersistentMapping)])
def test_an_edited_container_that_becomes_persistent_keeps_its_unedited_items(connection, cls, hint):
    old, new = (cls([(7, NOON), (Decimal(1), number)]) for number in (777, 888))
    found = reload(connection, old, hint, ("777", "888"))
    assert (type(found), found) == (hint, new)


def test_a_duration_does_not_depend_on_the_decimal_context(connection):
    with localcontext(prec=4):
        assert reload(connection, timedelta(seconds=12345), timedelta) == timedelta(seconds=12345)
