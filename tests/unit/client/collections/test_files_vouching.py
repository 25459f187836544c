"""A load refuses a value on evidence of a conversion, and warns if it has no evidence."""

import io
import logging  # noqa: F401 - the constructors in the tables use it
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pytest
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, InvalidFile, dump_csv, dump_jsonl, load_csv, load_jsonl
from raftstorage.client.collections.files import evidence

from tests.unit.client.collections.invoices import Status, Thing

Made = None  # the class that a test has defined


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
    "code,digest,price,tags,status\n3,5,1,[],paid": "stores a Status",
    "code,secret,price,status\n3,x,1,paid": "stores a Status",
    "code,secret,price,tags\n3,x,1,": "replaces None",
    "code,status\n1,paid": "stores a Status",
    "code,status\n2,paid": "stores a Status",
    "code,tags\n1,": lambda things: things[1].tags is None,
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
        ("code,name,price,status\n3,a,1,paid", "stores a Status"),
        ("code,status\n1,paid", "stores a Status"),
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


@pytest.fixture
def define(monkeypatch):
    """Return a function that defines a class from the arguments and the body of its constructor."""

    def define(body, arguments="secret: str, status: str | None", base="Persistent", **annotations):
        base = "Stored" if "__init__(code" in body or "__init__(self, code" in body else base
        source = f"class Made({base}):\n def __init__(self, code: int, {arguments}):\n  {body}"
        exec(source, names := dict(globals()))  # noqa: S102
        names["Made"].__annotations__ = annotations
        monkeypatch.setitem(globals(), "Made", names["Made"])
        return names["Made"]

    evidence._warn_once.cache_clear()
    return define


def load_new(connection, cls, text, **options):
    things = connection.root.things = Collection(cls, key="code")
    (load_jsonl if text.startswith("{") else load_csv)(things, io.StringIO(text), **options)
    return things


def validate(value):
    assert value != "invalid"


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
    "secret, status = convert(None), convert(status); self.code = code; self.status = status",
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
    "self.code, self.status = code, status; logging.debug('created %r', self)",
    "validate(status); self.code, self.status = code, status",
    "self.code, self.status = code, status; self.parts = [f'{self.code}-{part}' for part in 'ab']",
    "vars(self).update(code=code, status=status)",
]


@pytest.mark.parametrize("has_evidence", [False, True])
@pytest.mark.parametrize("body", INDIRECT + DIRECT)
def test_an_empty_attribute_is_compared_with_other_members(connection, define, caplog, body, has_evidence):
    cls = define(body)
    members = [cls(1, "x", None), cls(2, "x", None), *[cls(3, "y", "open")] * has_evidence]
    is_refused = has_evidence and body in INDIRECT
    with pytest.raises(InvalidFile, match="stores a Status") if is_refused else nullcontext():
        load(connection, members, "code,status\n1,paid\n2,paid")
    assert members[0].status == (None if is_refused else "paid")
    assert ["Made.status" in each and "Annotate" in each for each in caplog.messages] == [True] * (
        not has_evidence
    )


@pytest.mark.parametrize("body", INDIRECT)
def test_a_row_needs_the_attributes_that_all_members_have(connection, define, body):
    cls = define(body, code=int, stock=int)
    with pytest.raises(InvalidFile, match="requires 'status'"):
        load(connection, [cls(1, "x", "open")], "code,stock\n2,5")


def test_a_row_that_skips_the_constructor_warns_without_evidence(connection, define, caplog):
    body = "self.code, self.status = code, status"
    assert len(load_new(connection, define(body, code=int, stock=int), "code,stock\n2,5\n3,5")) == 2
    assert ["without calling Made()" in each for each in caplog.messages] == [True]
    with pytest.raises(InvalidFile, match="requires 'status'"):
        load_new(connection, define(body, stock=int, status=str), "code,stock\n2,5")


@pytest.mark.parametrize("body", ["if status: self.status = status", "self.extra = {}; self.extra.update(a=1)"])
def test_an_annotated_class_loads_its_own_dump(connection, define, body):
    annotations = {"code": int, "digest": int, "status": str, "extra": dict}
    cls = define(f"self.code, self.digest = code, len(secret)\n  {body}", "secret, status=None", **annotations)
    cls.update = lambda self: setattr(self, "updated", True)
    members = [cls(1, "x", "open"), cls(2, "x")]
    dump_jsonl(members, file := io.StringIO())
    assert [vars(each) for each in load_new(connection, cls, file.getvalue())] == [vars(each) for each in members]


def test_a_mapping_can_fill_an_empty_attribute(connection, define):
    cls = define("super().__init__(); self.code, self.due = code, due", "due: date | None", "PersistentMapping")
    assert load(connection, [cls(1, None)], "code,due\n1,2026-01-02")[1].due == date(2026, 1, 2)


#: The annotation of an argument, what the constructor stores, a value of the argument, and an edited cell.
CONVERSIONS = [
    ("list[str]", "[Status(each) for each in value]", ["open"], '["paid"]'),
    ("list[str]", "PersistentList(map(Status, value))", ["open"], '["open", "paid"]'),
    ("set[str]", "{Status(each) for each in value}", {"open"}, '["paid"]'),
    ("dict", "{key: Decimal(each) for key, each in value.items()}", {"a": "1.5"}, '{"a": "2.5"}'),
    ("dict", "{**value, 'b': Decimal(value['b'])}", {"a": "x", "b": "1.5"}, '{"a": "x", "b": "2.5"}'),
    ("dict", "{int(key): each for key, each in value.items()}", {"1": "x"}, '{"2": "x"}'),
    ("dict", "{'a': [Decimal(each) for each in value['a']]}", {"a": ["1.5"]}, '{"a": ["2.5"]}'),
]


@pytest.mark.parametrize("mode", ["add", "edit", "fill", "skip the constructor"])
@pytest.mark.parametrize(("hint", "expression", "value", "cell"), CONVERSIONS)
def test_a_load_keeps_the_types_of_items(connection, define, mode, hint, expression, value, cell):
    cls = define(f"self.code, self.value = code, value and {expression}", f"secret: str, value: {hint}", n=int)
    row = {"add": '3, "secret": ""', "edit": "1", "fill": "2", "skip the constructor": '3, "n": 0'}[mode]
    with pytest.raises(InvalidFile, match="in an item of 'value'"):
        load(connection, [cls(1, "", value), cls(2, "", None)], f'{{"code": {row}, "value": {cell}}}')


@pytest.mark.parametrize("code", [1, 2])
def test_a_declared_container_without_item_types_is_compared_too(connection, define, code):
    cls = define("self.code, self.value = code, value", "value", value=dict)
    text = f'{{"code": {code}, "value": {{"price": "2.5", "size": "large"}}}}'
    with pytest.raises(InvalidFile, match="stores a Decimal"):
        load(connection, [cls(1, {"price": Decimal(1), "size": 1})], text)
    assert load(connection, [cls(1, {"price": "1", "size": 1})], text)[code].value["size"] == "large"


@pytest.mark.parametrize("row", ["2", '3, "n": 0'])
def test_a_container_gets_the_persistent_type_of_other_members(connection, define, row):
    cls = define("self.code, self.tags = code, tags", "secret, tags", n=int, tags=list[str])
    members = [cls(1, "", PersistentList("a")), cls(2, "", None)]
    tags = load(connection, members, f'{{"code": {row}, "tags": ["a"]}}')[int(row[0])].tags
    assert (type(tags), tags, tags is members[0].tags) == (PersistentList, ["a"], False)


@pytest.mark.parametrize(
    ("annotations", "types", "is_refused"),
    [
        ({}, {}, True),
        ({"day": date}, {}, True),
        ({"day": date | None}, {}, False),
        ({}, {"day": date | None}, False),
    ],
)
def test_only_a_declared_none_overrides_the_constructor(connection, define, annotations, types, is_refused):
    cls = define("self.code, self.day = code, day or date.min", "day: date | None = None", **annotations)
    with pytest.raises(InvalidFile, match="replaces None") if is_refused else nullcontext():
        assert load_new(connection, cls, "code,day\n1,", types=types)[1].day is None


@pytest.mark.parametrize("code", [1, 2], ids=["update", "add"])
@pytest.mark.parametrize("stored", ["value or FALLBACK", "value"])
@pytest.mark.parametrize(
    ("hint", "fallback", "text"),
    [
        (str, "x", "code,value\n%d,"), (bytes, b"x", "code,value\n%d,"), (int, 1, "code,value\n%d,"),
        (list[int], [1], "code,value\n%d,"), (str, "x", '{"code": %d, "value": null}'),
    ],
)  # fmt: skip
def test_an_argument_overrides_a_declaration_only_on_evidence(
    connection, define, caplog, hint, fallback, text, stored, code
):
    body = f"self.code, self.value = code, {stored.replace('FALLBACK', repr(fallback))}"
    cls = define(body, "value=None", value=hint)
    members = [cls(0), cls(1, fallback)]
    is_doubtful = members[0].value is not None
    with pytest.raises(InvalidFile, match="cannot store None") if is_doubtful and code == 2 else nullcontext():
        assert load(connection, members, text % code)[code].value is None
    assert ["| None" in each for each in caplog.messages] == [True] * (is_doubtful and code == 1)


@pytest.mark.parametrize("evidence_in", ["member", "member that the file fills", "earlier row", "later row"])
@pytest.mark.parametrize("is_property", [False, True])
@pytest.mark.parametrize(("hint", "empty"), [(str, None), (str, ""), (bytes, None), (bytes, b"")])
def test_an_empty_cell_gets_what_the_constructor_stores(connection, define, hint, empty, is_property, evidence_in):
    cls = define(f"self.code, self.value = code, value or {empty!r}", "value=None", value=hint)
    if is_property:
        cls.value = property(lambda self: self._value, lambda self, value: setattr(self, "_value", value))
    members = [cls(1, "a" if hint is str else b"a"), *([cls(2)] if "member" in evidence_in else [])]
    rows = {"member": "1,", "member that the file fills": "2,AAAA\n1,", "earlier row": "2,\n1,"}
    things = load(connection, members, "code,value\n" + rows.get(evidence_in, "1,\n2,"))
    assert things[1].value == empty
    assert "fills" in evidence_in or things[2].value == empty


class Person(Persistent):
    """Its label has the title that the person had when the surname was assigned."""

    title: str
    note: str

    def __init__(self, code: int, surname: str, title=None, note=None):
        self.code, self.title, self.note, self.surname = code, title or "", note, surname

    @property
    def surname(self):
        return self._surname

    @surname.setter
    def surname(self, value):
        self._surname, self.label = value, f"{self.title} {value}".strip()


@pytest.mark.parametrize("new_row", ["", "3,Prof,Other", "3,,Other"])
@pytest.mark.parametrize("is_title_first", [True, False])
@pytest.mark.parametrize("unique", [[], ["label"]])
def test_an_update_assigns_the_columns_in_the_order_of_the_file(connection, unique, is_title_first, new_row):
    people = connection.root.people = Collection(Person, key="code", unique=unique)
    people.update([Person(1, "Old", "Dr"), Person(2, "Plain")])
    rows = [row.split(",")[:: 1 if is_title_first else -1] for row in ("code,title,surname", "1,,New", new_row)]
    load_csv(people, io.StringIO("\n".join(map(",".join, rows))), update=True)
    assert (people[1].title, people[1].label) == ("", "New" if is_title_first else "Dr New")


def test_a_new_row_takes_a_unique_value_that_a_column_after_a_cleared_cell_frees(connection):
    people = connection.root.people = Collection(Person, key="code", unique=["label"])
    people.add(Person(1, "Old", note="text"))
    load_csv(people, io.StringIO("code,note,surname\n1,,New\n2,,Old"), update=True)
    assert [(each.note, each.label) for each in (people[1], people[2])] == [(None, "New"), (None, "Old")]


@pytest.mark.parametrize(("empty", "other"), [(None, ""), ("", None)])
def test_other_members_do_not_decide_an_empty_cell(connection, define, empty, other):
    cls = define(f"self.code, self.value = code, value or {empty!r}", "value=None", value=str)
    members = [cls(0), cls(1, "a")]
    members[0].value = other
    assert load(connection, members, "code,value\n1,")[1].value == empty


def test_an_empty_cell_needs_a_type_if_the_constructor_needs_a_stored_object(connection, define):
    body = "self.code, self.owner, self.value = code, owner, value; owner.append(code)"
    cls = define(body, "owner, value=None", value=str)
    members = [cls(1, owner := PersistentList(), "a")]
    with pytest.raises(InvalidFile, match="types="):
        load(connection, members, "code,value\n1,")
    assert load(connection, members, "code,value\n1,", types={"value": str | None})[1].value is None
    assert owner == [1]


@pytest.mark.parametrize(("empty", "other"), [(None, ""), ("", None)])
def test_a_new_row_outweighs_a_member_with_another_empty_value(connection, define, empty, other):
    cls = define(f"self.code, self.value = code, value or {empty!r}", "value=None", value=str)
    members = [cls(0), cls(1, "a")]
    members[0].value = other
    things = load(connection, members, "code,value\n1,\n2,")
    assert [things[code].value for code in range(3)] == [other, empty, empty]


@pytest.mark.parametrize("old_values", [["a"], ["a", None]])
def test_a_new_row_with_explicit_empty_text_does_not_decide_an_empty_cell(connection, define, old_values):
    cls = define("self.code, self.value = code, value", "value=None", value=str)
    dump_csv([cls(0), cls(2, "")], file := io.StringIO())
    things = load(connection, [cls(*each) for each in enumerate(old_values)], file.getvalue())
    assert (things[0].value, things[2].value) == (None, "")


@pytest.mark.parametrize("escape_text", [False, True])
def test_dumped_empty_text_that_the_constructor_replaces_can_be_loaded(connection, define, escape_text):
    cls = define("self.code, self.value = code, value or 'x'", "value=None", value=str)
    (member := cls(1)).value = ""
    dump_csv([member], file := io.StringIO(), escape_text=escape_text)
    options = {"escape_text": escape_text}
    if not escape_text:  # the file then has the same cell for None
        with pytest.raises(InvalidFile, match=r"pass types=\{'value': str\}"):
            load(connection, [cls(0)], file.getvalue(), **options)
        options["types"] = {"value": str}
    assert load(connection, [cls(0)], file.getvalue(), **options)[1].value == ""


@pytest.mark.parametrize("stored", ["value", "value or 'x'"])
def test_an_update_without_evidence_warns_and_names_a_remedy(connection, define, caplog, stored):
    cls = define(f"self.code, self.value = code, {stored}", "value=None", value=str)
    assert load(connection, [cls(1, "a")], "code,value\n1,")[1].value is None
    assert ["types=" in each for each in caplog.messages] == [True]
    things = load(connection, [cls(1, "a")], "code,value\n1,\n2,", types={"value": str})
    assert (things[1].value, things[2].value) == ("", "")


def test_a_new_row_takes_a_unique_value_that_the_file_clears(connection, define):
    cls = define("self.code, self.value = code, value", "value=None", value=str)
    things = connection.root.things = Collection(cls, key="code", unique=["value"])
    things.update([cls(1, "a"), cls(2, "b")])
    load_csv(things, io.StringIO("code,value\n3,a\n1,\n2,"), update=True)
    assert [things[code].value for code in (1, 2, 3)] == [None, None, "a"]


@pytest.mark.parametrize("arguments", ["value=None", "secret, value=None"])
@pytest.mark.parametrize(("dump", "load_file"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
@pytest.mark.parametrize(("hint", "values"), [(str, [None, "", "x"]), (int, [None, 0])])
def test_a_dump_keeps_a_none_that_the_annotation_omits(
    connection, define, hint, values, dump, load_file, arguments
):
    cls = define("self.code, self.value, self.digest = code, value, 1", arguments, value=hint, digest=int)
    secret = {"secret": "x"} if "secret" in arguments else {}  # a dump lacks it, and so skips the constructor
    dump([cls(code, value=value, **secret) for code, value in enumerate(values)], file := io.StringIO())
    things = connection.root.things = Collection(cls, key="code")
    load_file(things, io.StringIO(file.getvalue()))
    assert [things[code].value for code in range(len(values))] == values


def define_dataclass(monkeypatch, *value):
    """Define a dataclass with a code, and with a field `value` that has this type and default."""
    cls = make_dataclass("Made", [("code", int), ("value", *value)], bases=(Persistent,), eq=False)
    cls.__module__ = __name__
    monkeypatch.setitem(globals(), "Made", cls)
    evidence._warn_once.cache_clear()
    return cls


@pytest.mark.parametrize("code", [1, 2], ids=["update", "add"])
@pytest.mark.parametrize("value", ["x", date.min])
def test_a_field_that_defaults_to_none_is_optional(connection, monkeypatch, caplog, value, code):
    cls = define_dataclass(monkeypatch, type(value), None)
    assert load(connection, [cls(1, value)], f"code,value\n{code},")[code].value is None
    assert not caplog.messages


@pytest.mark.parametrize("state", ["empty", "no items", "evidence", "types="])
@pytest.mark.parametrize(("dump", "load_file"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
@pytest.mark.parametrize(
    ("hint", "typed", "value"),
    [
        (list, list[Decimal], [Decimal(1)]), (list[Any], list[date], [date.min]),
        (tuple, tuple[date, ...], (date.min,)), (set, set[date], {date.min}),
        (PersistentList, PersistentList[date], PersistentList([date.min])),
        (dict, dict[int, int], {10: 1}), (dict[str, Any], dict[str, date], {"a": date.min}),
        (PersistentMapping, PersistentMapping[int, int], PersistentMapping({10: 1})),
        (list[list] | None, list[list[date]], [[date.min]]),
    ],
    ids=str,
)  # fmt: skip
def test_untyped_items_never_change_silently(
    connection, monkeypatch, caplog, hint, typed, value, dump, load_file, state
):
    cls = define_dataclass(monkeypatch, hint)
    dump([cls(1, value)], file := io.StringIO())
    things = connection.root.things = Collection(cls, key="code")
    things.update({"no items": [cls(0, type(value)())], "evidence": [cls(0, value)]}.get(state, []))
    with pytest.raises(InvalidFile, match="in an item of 'value'") if state == "evidence" else nullcontext():
        load_file(things, io.StringIO(file.getvalue()), types={"value": typed} if state == "types=" else None)
        assert (things[1].value == value) == (state == "types=")
    assert ["Made.value" in each for each in caplog.messages] == [True] * (state in ("empty", "no items"))


def test_json_values_can_be_loaded_without_a_warning(connection, monkeypatch, caplog):
    cls = define_dataclass(monkeypatch, dict)
    things = load_new(connection, cls, '{"code": 1, "value": {"a": 1}}', types={"value": dict})
    assert (things[1].value, caplog.messages) == ({"a": 1}, [])


@pytest.mark.parametrize(
    ("hint", "factory", "cell", "is_right"),
    [
        (list[str], lambda: PersistentList(["new"]), '["a"]', lambda value: type(value) is PersistentList),
        (list[str], PersistentList[str], "[]", lambda value: type(value) is PersistentList),
        (dict, lambda: PersistentMapping(a=1), '{"b": 2}', lambda value: value.data == {"b": 2}),
        (dict[str, int], OOBTree, '{"b": 2}', lambda value: (type(value), dict(value)) == (OOBTree, {"b": 2})),
        (dict[str, list], lambda: {"a": PersistentList()}, '{"a": [1]}', lambda value: value["a"].data == [1]),
        (list[int], tuple, "[1]", lambda value: value == [1]),
        (list[int], lambda: 1 / 0, "[1]", lambda value: value == [1]),
    ],
)
def test_a_container_gets_the_type_of_its_factory(connection, monkeypatch, hint, factory, cell, is_right):
    cls = define_dataclass(monkeypatch, hint, field(default_factory=factory))
    assert is_right(load_new(connection, cls, f'{{"code": 1, "value": {cell}}}')[1].value)


def test_a_cell_keeps_a_type_that_the_application_assigned(connection):
    product = Product(1, "x", 0)
    product.price = Decimal("1.10")
    with pytest.raises(InvalidFile, match="cannot store a float in 'price'"):
        load(connection, [product], "code,price\n1,2.5")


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
