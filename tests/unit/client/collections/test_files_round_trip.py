"""Loading an edited dump with `update=True` changes only what was edited."""

import io
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from persistent import Persistent
from raftstorage.client.collections import Collection, dump_csv, dump_jsonl, load_csv, load_jsonl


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
