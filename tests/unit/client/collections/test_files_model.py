"""Compares dumps and loads with the `csv` module and plain dictionaries, and with faults of other libraries."""

import csv
import io
import random
from dataclasses import InitVar, dataclass, field
from decimal import Decimal

import pytest
from persistent import Persistent
from raftstorage.client.collections import Collection, InvalidFile, dump_csv, dump_jsonl, load_csv, load_jsonl


@dataclass(eq=False)
class Item(Persistent):
    code: int
    name: str = "unnamed"
    price: Decimal | None = Decimal(9)
    is_active: bool = True
    nickname: str = field(default="", init=False)


CHOICES = {
    "name": ["", "NA", "NaN", "007", 'a "b", c', "a\r\nb", " é "],
    "price": [None, Decimal(0), Decimal("1.50"), Decimal("-12345678901234567890.01")],
    "is_active": [False, True],
    "nickname": ["", "0"],
}


def test_random_edits_of_a_dump_agree_with_dictionaries(connection, seed):
    rng, expected = random.Random(seed), {}
    items = connection.root.items = Collection(Item, key="code", indexes=["name"])
    for _ in range(25):
        dump_csv(items, file := io.StringIO(newline=""), escape_text=False)
        rows = {int(row["code"]): row for row in csv.DictReader(io.StringIO(file.getvalue(), newline=""))}
        code = rng.randrange(8)
        edit = {name: rng.choice(each) for name, each in CHOICES.items() if code not in rows or rng.random() < 0.5}
        rows[code] = rows.get(code, {"code": code}) | edit
        if is_invalid := rng.random() < 0.2:
            rows[99] = rows[code] | {"code": 99, "price": "free"}
        writer = csv.DictWriter(file := io.StringIO(newline=""), ["code", *CHOICES])
        writer.writeheader()
        writer.writerows(rows.values())
        file.seek(0)
        if is_invalid:
            with pytest.raises(InvalidFile, match="cannot read price"):
                load_csv(items, file, update=True, escape_text=False)
        else:
            load_csv(items, file, update=True, escape_text=False)
            expected[code] = expected.get(code, {}) | edit
        connection.transaction_manager.commit()
        connection.cache.minimize()
        assert repr({each.code: {name: getattr(each, name) for name in CHOICES} for each in items}) == repr(
            expected
        )
    assert items.check() == []


def test_a_false_or_unusual_cell_is_not_taken_for_a_missing_value(connection):
    items = connection.root.items = Collection(Item)
    load_csv(items, io.StringIO("code,name,price,is_active,nickname\n1,NA,0,0,Jack"))
    assert [vars(each) for each in items] == [
        {"code": 1, "name": "NA", "price": 0, "is_active": False, "nickname": "Jack"}
    ]


@dataclass(eq=False)
class Tagged(Persistent):
    tags: list[str] = field(default_factory=list)


@dataclass(eq=False, kw_only=True)
class Greeting(Tagged):
    name: InitVar[str]
    text: str = field(init=False)

    def __post_init__(self, name):
        self.text = f"Welcome {name}"


def test_an_init_variable_is_required_and_an_inherited_factory_applies(connection):
    greetings = connection.root.greetings = Collection(Greeting)
    load_jsonl(greetings, io.StringIO('{"name": "Ada"}'), types={"name": str})
    assert [vars(each) for each in greetings] == [{"tags": [], "text": "Welcome Ada"}]
    dump_jsonl(greetings, file := io.StringIO())
    with pytest.raises(InvalidFile, match="requires 'name'"):
        load_jsonl(greetings, io.StringIO(file.getvalue()))
