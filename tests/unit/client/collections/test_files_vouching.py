"""A load stores only what a declaration or the constructor vouches for."""

import io
from contextlib import nullcontext
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client.collections import Collection, InvalidFile, dump_csv, load_csv, load_jsonl
from raftstorage.client.collections.files.instances import create_instance, update_attribute
from raftstorage.client.collections.files.schema import assigned_attributes

from tests.unit.client.collections.invoices import Status, Thing


class Product(Persistent):
    status = None  # a default declares no type

    def __init__(self, code: int, secret: str, price: float, status: str | None = None, tags: list | None = None):
        self.code, self.digest, self.price, self.tags = code, len(secret), price, PersistentList(tags or ())
        self.status = Status(status) if status else None


def load(connection, members, text, **options):
    things = connection.root.things = Collection(type(members[0]), key="code")
    things.update(members)
    (load_jsonl if text.startswith("{") else load_csv)(things, io.StringIO(text), update=True, **options)
    return things


#: For each file: the text of its refusal, or a test of the result. Product 1 has a status, and product 2 has none.
FILES = {
    "code,digest\n3,5": "requires 'price', 'tags'",
    "code,price\n3,5": "requires 'secret'",
    "code,digest,price,tags,status\n3,5,1,[],paid": "may convert that argument",
    "code,secret,price,status\n3,x,1,paid": "may convert that argument",
    "code,secret,price,tags\n3,x,1,": "may convert that argument",
    "code,status\n1,paid": "may convert that argument",
    "code,status\n2,paid": "may convert that argument",
    "code,tags\n1,": "may convert that argument",
    "code,price\n1,2.5": lambda things: things[1].price == 2.5,
    'code,tags\n1,"[""a""]"': lambda things: (type(things[1].tags), things[1].tags) == (PersistentList, ["a"]),
    "code,secret,price,status\n3,xy,1,": lambda things: (things[3].digest, things[3].status) == (2, None),
}


@pytest.mark.parametrize("text", FILES)
def test_a_row_is_complete_and_keeps_undeclared_types(connection, text):
    members = [Product(1, "x", 0, "open"), Product(2, "x", 0)]
    if isinstance(outcome := FILES[text], str):
        with pytest.raises(InvalidFile, match=outcome):
            load(connection, members, text, types={"digest": int})
    else:
        assert outcome(load(connection, members, text, types={"digest": int}))


def test_the_remedy_of_a_refusal_works(connection):
    types = {"digest": int, "status": Status, "tags": PersistentList[str]}
    things = load(connection, [Product(1, "x", 0)], "code,digest,price,tags,status\n3,5,1,[],paid", types=types)
    assert (things[3].status, type(things[3].tags)) == (Status.PAID, PersistentList)


class Delegating(Persistent):
    """Assigns through a method and a property, and converts an argument after storing it."""

    name = property(lambda self: self._name, lambda self, name: self.rename(name))

    def __init__(self, code: int, name: str, price: float, status: str = "open"):
        self.code, self.name, self.status = code, name, status
        self.set_up(price)

    def rename(self, name):
        self._name = name

    def set_up(self, price):
        self.price, self.status = price, Status(self.status)


@pytest.mark.parametrize(
    ("text", "refusal"),
    [
        ("code,stock\n3,5", "requires '_name', 'price', 'status'"),
        ("code,name,price,status\n3,a,1,paid", "may convert that argument"),
        ("code,status\n1,paid", "may convert that argument"),
    ],
)
def test_what_a_constructor_delegates_counts_as_its_own(connection, text, refusal):
    with pytest.raises(InvalidFile, match=refusal):
        load(connection, [Delegating(1, "a", 1.0)], text, types={"stock": int})


class Stored(Persistent):
    def __init__(self, code, status, raw=None):
        self.code, self.status = code, status


def convert(status):
    return status and Status(status)


def set_status(obj, status):
    obj.status = convert(status)


def define(body, annotations=()):
    """Return a class whose constructor has this body."""
    base = "Stored" if "__init__" in body else "Persistent"
    source = f"class Made({base}):\n def __init__(self, code: int, secret: str, status: str | None):\n  {body}"
    exec(source, names := dict(globals()))  # noqa: S102
    names["Made"].__annotations__ = dict(annotations)
    return names["Made"]


INDIRECT = [
    "self.code = code; setattr(self, 'status', convert(status))",
    "self.code = code; [setattr(self, name, convert(status)) for name in ['status']]",
    "self.code = code; self.__dict__.update(status=convert(status))",
    "self.code = code; vars(self)['status'] = convert(status)",
    "self.code = code; super().__setattr__('status', convert(status))",
    "self.code = code\n  def assign(): self.status = convert(status)\n  assign()",
    "self.code = code; set_status(self, status)",
    "self.code = code; alias = self; alias.status = convert(status)",
    "self.code = code; alias = self; alias.status = status and Status(status)",
    "super().__init__(code, status=Status.OPEN if secret == 'y' else status)",
    "super().__init__(code, convert(status))",
    "super().__init__(code, status=status and Status(status))",
    "super().__init__(code, convert(status), status)",
    "status = convert(status); Stored.__init__(self, code, status)",
]
DIRECT = [
    "self.code = code; setattr(self, 'status', status)",
    "super().__init__(code, status)",
    "super().__init__(code=code, status=status)",
    "super(Made, self).__init__(code, status, **{})",
    "Stored.__init__(self, code, status); self.kind = type(self).__name__",
]


@pytest.mark.parametrize("body", INDIRECT + DIRECT)
def test_only_a_visible_assignment_proves_a_type(body):
    member = define(body)(1, "x", None)
    with pytest.raises(ValueError, match="may convert") if body in INDIRECT else nullcontext():
        update_attribute(member, "status", "paid", repr, set())
    assert member.status == (None if body in INDIRECT else "paid")


@pytest.mark.parametrize("body", INDIRECT)
def test_a_row_needs_the_attributes_that_a_constructor_assigns_indirectly(body):
    for annotations in ({}, {"code": int}):
        with pytest.raises(ValueError, match=r"requires.* 'status'"):
            create_instance(define(body, annotations), {"code": 1, "stock": 5})
    row = {"code": 1, "status": Status.PAID, "stock": 5}
    annotated = define(body, {name: type(value) for name, value in row.items()})
    assert vars(create_instance(annotated, row)) == row


def test_a_cell_keeps_a_type_that_the_application_assigned(connection):
    product = Product(1, "x", 0)
    product.price = Decimal("1.10")
    with pytest.raises(InvalidFile, match="cannot store a float in 'price'"):
        load(connection, [product], "code,price\n1,2.5")


class Base:
    def __init__(self, a):
        self.a = a


class Assigning(Base):
    def __init__(self, a, b, c, d, e, f, g, h, i):
        super().__init__(a)
        self.b, self.c = b, str(c)
        d = str(d)
        self.d, self.e, self.f = d, e, e
        self.g = str(g) if a else g
        self.h = h or ()
        self.i, a.j, self._v_k = i, i, self


def test_only_an_argument_that_is_stored_as_it_is_describes_its_attribute():
    assert assigned_attributes(Assigning) == {name: name in "abei" for name in "abcdefghi"}


@pytest.mark.parametrize(
    ("hint", "cell", "outcome"),
    [
        (float, "NaN", "nan"), (float | None, "nan", "nan"), (Decimal, "nan", "NaN"),
        (float | None, "NaN", InvalidFile), (Decimal, "NaN", InvalidFile), (int, "NaN", InvalidFile),
        (int, "2.500", InvalidFile), (int, '"1,000"', "1000"), (int, "2.0", "2"),
    ],
)  # fmt: skip
def test_a_number_is_read_correctly_or_refused(connection, hint, cell, outcome):
    arguments = connection, [Thing(code=0)], f"code,value,other\n1,{cell},19.99"
    types = {"code": int, "value": hint, "other": float}
    if outcome is InvalidFile:
        with pytest.raises(InvalidFile, match="cannot read value"):
            load(*arguments, types=types)
    else:
        assert str(load(*arguments, types=types)[1].value) == outcome


@dataclass(eq=False)
class Line(Persistent):
    code: int
    value: Any = None


@pytest.mark.parametrize("hint", [list[Line], list, Any], ids=str)
def test_a_cell_cannot_edit_a_member_of_another_collection(connection, hint):
    lines = connection.root.lines = Collection(Line)
    order, text = Line(1, [lines.add(Line(7))]), '{"code": 1, "value": [{"code": 8, "value": null}]}'
    with pytest.raises(InvalidFile, match="it is in a collection"):
        load(connection, [order], text, types={"value": hint})
    assert order.value == list(lines)


@pytest.mark.parametrize("newline", [None, ""])
def test_a_dump_that_is_opened_as_text_changes_nothing(connection, tmp_path, newline):
    things = connection.root.things = Collection(Line, key="code")
    things.update([Line(1, "a\r\nb"), Line(2, "a\rb\n"), Line(3, Decimal("NaN"))])
    dump_csv(things, path := tmp_path / "lines.csv")
    connection.transaction_manager.commit()
    with path.open(encoding="utf-8", newline=newline) as file:
        load_csv(things, file, update=True)
    assert not connection.has_changes


def test_a_point_in_an_integer_is_ambiguous(connection):
    with pytest.raises(InvalidFile, match="it can mean"):
        load(connection, [Thing(code=0)], "code\n2.500", types={"code": int})


class Noted(Thing):
    note = property(lambda self: self._note, lambda self, note: setattr(self, "_note", note))


@pytest.mark.parametrize("text", ["code,note\n1,", '{"code": 1, "note": null}'])
def test_an_empty_value_clears_a_property(connection, text):
    things = load(connection, [Noted(code=1, _note="a")], text, types={"code": int, "note": str | None})
    assert things[1].note is None
