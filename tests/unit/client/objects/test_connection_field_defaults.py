"""Objects that were stored before their dataclass gained a field get the field's default."""

from __future__ import annotations

import copy
import decimal
import io
import json
import os
import pickle
import subprocess
import sys
import time
from collections import OrderedDict, defaultdict
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import persistent.list
import pytest
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import Blob, ConflictError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, dump_jsonl, each, load_csv, load_jsonl, nocase, type_check
from raftstorage.client.migrations import StepFailed, Steps, defaults, migrate
from raftstorage.client.objects.records import field_defaults
from raftstorage.client.objects.records.field_defaults import FACTORY_SAMPLES
from raftstorage.client.objects.strict import UntrackedChange

from tests.unit.client.collections import invoices
from tests.unit.client.collections.invoices import Status


@dataclass
class Before(Persistent):
    name: str


@dataclass
class After(Persistent):
    name: str
    colour: str = "red"
    tags: PersistentList[str] = field(default_factory=PersistentList)
    seen: list[str] = field(default_factory=list)


def opened(directory: Path) -> Any:
    return open_database(
        f"embedded:{directory}/db", renamed={f"{__name__}.Before": f"{__name__}.After"}, strict=True
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    with open_database(f"embedded:{tmp_path}/db") as db, db.transaction() as connection:
        connection.root["herbie"], connection.root["other"] = Before("Herbie"), Before("Other")
    return tmp_path


@pytest.mark.integration
def test_old_objects_get_the_new_field(directory: Path) -> None:
    with opened(directory) as db, db.transaction() as connection:
        herbie = connection.root["herbie"]
        assert herbie == After("Herbie")
        assert herbie.tags is not connection.root["other"].tags
        assert not herbie._p_changed, "reading a default must not mark the object as changed"


@pytest.mark.integration
def test_change_to_the_default_value_is_stored(directory: Path) -> None:
    with opened(directory) as db:
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("beetle")
        with db.transaction() as connection:
            connection.root["herbie"].tags.append("1963")
    with opened(directory) as db, db.transaction() as connection:
        assert connection.root["herbie"].tags == ["beetle", "1963"]
        assert connection.root["other"].tags == []


@pytest.mark.integration
def test_aborted_change_to_the_default_value_is_discarded(directory: Path) -> None:
    with opened(directory) as db, db.transaction() as connection:
        connection.root["herbie"].tags.append("beetle")
        connection.abort()
        assert connection.root["herbie"].tags == []


@dataclass(eq=False)
class Garage(Persistent):
    tags: Any = field(default_factory=PersistentList)
    nested: Any = field(default_factory=lambda: {"lists": PersistentList([PersistentList()])})


@pytest.fixture
def db():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root.garage = Garage.__new__(Garage)  # as stored before the fields existed
            connection.savepoint()
            connection.cache.minimize()
        yield db


@pytest.mark.parametrize("get", [lambda garage: garage.tags, lambda garage: garage.nested["lists"][0]])
@pytest.mark.parametrize("event", ["evicted", "reloaded", "shared", "added"])
def test_a_default_stays_with_its_owner(db, get, event):
    with db.transaction() as connection:
        value = get(connection.root.garage)
        if event == "shared":
            connection.root.shared = value
        elif event == "added":
            connection.add(value)
        connection.savepoint()
        connection.cache.minimize()
        if event == "reloaded":
            assert get(connection.root.garage) is value
        value.append("used")
    with db.at(db.storage.lastTransaction()) as connection:
        assert get(connection.root.garage) == ["used"]


@pytest.mark.parametrize("get", [lambda garage: garage.tags, lambda garage: garage.nested["lists"][0]])
def test_a_kept_default_follows_savepoints_and_aborts(db, get, rng):
    with db.transaction() as connection:
        for _ in range(60):
            garage = connection.root.garage = Garage.__new__(Garage)
            connection.transaction_manager.commit()
            connection.cache.minimize()
            kept, expected, savepoints = get(garage), [], []
            for step in range(10):
                match rng.randrange(8):
                    case 0:
                        kept.append(step)
                        expected.append(step)
                    case 1:
                        rng.choice([garage, connection.root]).note = step
                    case 2 | 3:
                        savepoints.append((connection.savepoint(), list(expected)))
                    case 4 | 5 if savepoints:
                        del savepoints[rng.randrange(len(savepoints)) + 1 :]
                        savepoints[-1][0].rollback()
                        expected = list(savepoints[-1][1])
                    case 6:
                        connection.cache.minimize()
                    case 7:
                        connection.abort()
                        expected, savepoints = [], []
            kept.append("last")
            connection.transaction_manager.commit()
            connection.cache.minimize()
            assert get(garage) == [*expected, "last"]


def test_an_index_can_refer_to_a_default(db):
    with db.transaction() as connection:
        garages = connection.root.garages = Collection(Garage, indexes=["tags"])
        value = (connection.root.garage.tags,)
        assert garages.add(Garage(value)) is garages.find(tags=value).one()


def test_a_default_that_another_transaction_replaced_cannot_be_changed(db):
    with db.transaction() as connection:
        kept = connection.root.garage.tags
        db.run(lambda other: other.root.garage.tags.append("theirs"))
        connection.sync()
        with pytest.raises(ConflictError, match="read the attribute again"):
            kept.append("ours")


def test_a_default_that_this_transaction_replaced_is_an_ordinary_object(db):
    with db.transaction() as connection:
        garage = connection.root.garage
        old, garage.tags = garage.tags, None
        connection.savepoint()
        old.append("unrelated")
        assert not garage._p_changed


LIMIT, ROLES, SETTINGS = 5, ("reader",), {"language": "en"}


class Counter(Persistent):
    def __init__(self):
        super().__init__()
        self.counts = {name: 0 for name in "ab"}  # noqa: C420


@dataclass
class Nested:
    before: After = field(default_factory=lambda: After("a"))


class Point(NamedTuple):
    x: int = 0


@dataclass(frozen=True)
class Money:
    cents: int = 0

    def __post_init__(self):
        if self.cents < 0:
            raise ValueError("negative")


class Token:
    def __str__(self):
        return uuid4().hex


class Stamped:
    at = property(fset=lambda self, _: vars(self).update(at=time.perf_counter_ns()))

    def __init__(self):
        self.at = None


When = Enum("When", "today later")

STANDARD = [list, dict, set, str, PersistentList, PersistentList[str], OOBTree, OrderedDict, Decimal]
LITERAL = [lambda: [], lambda: {"a": [1]}, lambda: [[] for _ in "ab"], lambda: None]  # noqa: PIE807
CONSTANT = [
    lambda: persistent.list.PersistentList(), lambda: invoices.Status.OPEN, lambda: date.min, lambda: UUID(int=0),
    Counter, Nested, partial(dict, a=1), lambda: When.today, lambda value=1: value, lambda *, value=1: value,
    lambda: [LIMIT for _ in "ab"],
    lambda: Decimal("0.00"), lambda: defaultdict(list), lambda: Status.OPEN, lambda: PersistentList(["a"]),
    lambda: [[] for _ in range(3)], lambda: decimal.Decimal(1), lambda: LIMIT, lambda: list(ROLES), SETTINGS.copy,
    lambda: dict(SETTINGS), lambda: dict.fromkeys(("sold", "returned"), 0), Point, Money, lambda: time.timezone,
    lambda: datetime(1970, 1, 1, tzinfo=UTC), (lambda value: lambda: value)(1), lambda: copy.deepcopy(SETTINGS),
    lambda: {role: [] for role in ROLES}, lambda: "a b".split(), lambda: Path("/srv"),  # noqa: SIM905
]  # fmt: skip
REFUSED = [
    uuid4, partial(uuid4), date.today, partial(date.today), datetime.now, lambda: date.today().year, Stamped,
    lambda: [date.today() for _ in "a"], lambda: str(Token()), count().__next__, time.perf_counter_ns,
    ContextVar("user").get, Blob, lambda: Collection(Before),
]  # fmt: skip


def define(monkeypatch, **factories):
    """Define the class `Garage` with a name and these fields. It replaces any earlier version."""
    new = [(name, Any, field(default_factory=factory)) for name, factory in factories.items()]
    cls = make_dataclass("Garage", [("name", str), *new], bases=(Persistent,), eq=False)
    cls.__module__ = __name__
    monkeypatch.setitem(globals(), "Garage", cls)
    return cls


@pytest.fixture
def upgrade(monkeypatch):
    """Return a function that stores garages without their new fields, and returns the database."""

    def store(size=2, **factories):
        cls = define(monkeypatch, **factories)
        with db.transaction() as connection:
            garages = connection.root.garages = Collection(cls, key="name")
            for number in range(size):
                garage = cls.__new__(cls)
                garage.name = f"g{number}"
                garages.add(garage)
            connection.root.links = Collection(Before)
            connection.root.links.add(Before(garages["g0"]))
            connection.savepoint()
            connection.cache.minimize()
        return db

    with open_database("memory:") as db:
        yield store


@pytest.mark.parametrize("factory", STANDARD + LITERAL + CONSTANT + REFUSED)
def test_a_factory_is_refused_on_evidence_and_warns_on_doubt(upgrade, caplog, factory):
    with upgrade(value=factory).transaction() as connection:
        for garage in connection.root.garages:
            if factory in REFUSED:
                with pytest.raises(AttributeError, match=r"Garage.value.*@steps.each\(N, Garage\)"):
                    _ = garage.value
            else:
                assert pickle.dumps(garage.value) == pickle.dumps(factory())
    assert ["@steps.each(N, Garage)" in each for each in caplog.messages] == [True] * (factory in CONSTANT)


def dump(members, **options):
    dump_jsonl(members, file := io.StringIO(), **options)
    return json.loads(file.getvalue().splitlines()[0])


def indexed(garages, *, rebuilds=True, **declaration):
    garages.declare(key="name", **declaration)
    garages._p_jar.transaction_manager.commit()
    if rebuilds:
        garages.rebuild()
        garages._p_jar.sync()
    return garages


def add_to_index(root):
    root.others = Collection(Garage, indexes=["value"])
    root.garages._p_jar.add(root.others)
    root.others.add(root.garages["g0"])
    return root.others.find(value="a").count() == 1


#: Each path returns whether it sees the value "a".
READ_PATHS = {
    "attribute": lambda root: root.garages["g0"].value == "a",
    "find": lambda root: root.garages.find(value="a").count() == 2,
    "find None": lambda root: root.garages.find(value=None).count() == 0,
    "values": lambda root: root.garages.find().values("value") == [{"value": "a"}] * 2,
    "order": lambda root: root.garages.find().order_by("value").first().value == "a",
    "aggregate": lambda root: root.garages.find().max("value") == "a",
    "group": lambda root: root.garages.find().group_by("value").count() == {"a": 2},
    "path": lambda root: root.links.find().values("name.value") == [{"name.value": "a"}],
    "dump": lambda root: dump(root.garages)["value"] == "a",
    "chosen dump": lambda root: dump(root.garages, attributes=["value"])["value"] == "a",
    "add": add_to_index,
    **{
        f"{declaration}, {rebuilds=}": lambda root, declaration=declaration, rebuilds=rebuilds: (
            indexed(root.garages, rebuilds=rebuilds, **declaration).find(value="a").count() == 2
        )
        for declaration in ({"indexes": ["value"]}, {"indexes": [("value", "name")]})
        for rebuilds in (False, True)
    },
    "text": lambda root: indexed(root.garages, text=["value"]).search("a").count() == 2,
    "unfilled text": lambda root: indexed(root.garages, rebuilds=False, text=["value"]).search("a").count() == 2,
}


@pytest.mark.parametrize("path", READ_PATHS)
@pytest.mark.parametrize("varies", [False, True])
def test_every_read_path_gets_the_same_value_or_error(upgrade, path, varies):
    with upgrade(value=uuid4 if varies else lambda: "a").transaction() as connection:
        with pytest.raises(AttributeError, match="stored without") if varies else nullcontext():
            assert READ_PATHS[path](connection.root)
        connection.abort()


@pytest.mark.parametrize(
    "declaration",
    [
        {"indexes": ["value"]}, {"unique": ["value"]}, {"indexes": [nocase("value")]}, {"text": ["value"]},
        {"indexes": [each("value")]}, {"indexes": [("value", "name")]}, {"unique": [("value", "name")]},
        {"indexes": [("name", "value")]},
    ],
    ids=str,
)  # fmt: skip
@pytest.mark.parametrize("varies", [False, True])
def test_an_index_that_predates_a_field_is_not_trusted(monkeypatch, caplog, declaration, varies):
    def count_matches(connection):
        garages = connection.root.garages
        return (garages.search("a") if "text" in declaration else garages.find(name="g", value="a")).count()

    type_check._warn_once.cache_clear()
    monkeypatch.setitem(globals(), "Garage", old := type("Garage", (Persistent,), {}))
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root.garages = Collection(old, **declaration)
            connection.root.garages.add(old()).name = "g"
        value = ("a",) if declaration == {"indexes": [each("value")]} else "a"
        define(monkeypatch, value=uuid4 if varies else lambda: value)
        outcome = pytest.raises(AttributeError, match="stored without") if varies else nullcontext()
        with db.at(db.storage.lastTransaction()) as new, outcome:
            assert count_matches(new) == 1
        assert "call rebuild()" in caplog.text


@pytest.mark.parametrize("factory", [list, lambda: PersistentList()])
def test_an_index_of_items_needs_no_rebuild_for_an_empty_default(monkeypatch, caplog, factory):
    with open_database("memory:") as db, db.transaction() as connection:
        garages = connection.root.garages = Collection(define(monkeypatch, value=factory), indexes=[each("value")])
        connection.add(garages)
        del garages._stored_defaults  # as earlier releases stored it
        assert "by its index" in garages.find(value="a").explain()
    assert not caplog.messages


def test_a_refused_field_prevents_no_other_work(upgrade):
    with upgrade(value=uuid4).transaction() as connection:
        garages = indexed(connection.root.garages, rebuilds=False, indexes=["value"])
        garages["g1"].name = "g2"
        assert dump(garages.find(name="g2"), attributes=["name"]) == {"name": "g2"}
        load_jsonl(garages, io.StringIO('{"name": "g0", "value": 7}'), update=True)
        assert garages["g0"].value == 7


Address = Outer = None  # the classes that a test has defined


def first_address(connection):
    return connection.root.garages["g0"].address


#: Each path returns whether the field `phones` of the first garage's address has this value.
EMBEDDED_READS = {
    "attribute": lambda now, value: first_address(now).phones == value,
    "repr": lambda now, value: f"phones={value!r}" in repr(first_address(now)),
    "==": lambda now, value: first_address(now) == type(first_address(now))("Lyon", value),
}
EMBEDDED_QUERIES = {
    "values": lambda now, value: now.root.garages.find().values("address.phones") == [{"address.phones": value}],
    "group": lambda now, value: (
        now.root.garages.find().group_by("address.phones").count() == {[*value, None][0]: 1}
    ),
    "dump": lambda now, value: dump(now.root.garages)["address"]["phones"] == list(value),
}
EMBEDDED_PATHS = EMBEDDED_READS | EMBEDDED_QUERIES


@pytest.fixture
def embed(monkeypatch):
    """Return a function that stores a garage whose address lacks `phones`, and returns the database."""

    def store(factory, kind="plain", **options):
        fields = [("city", str), ("phones", list[str], field(default_factory=factory))]
        if kind == "subclass":  # the base class has the descriptor, and another factory
            base = make_dataclass("Outer", [fields[0], ("phones", list, field(default_factory=set))])
            monkeypatch.setitem(globals(), "Outer", base)
            db.classes.find(__name__, "Outer")
            options["bases"] = (base,)
        cls = make_dataclass("Address", fields, frozen=kind == "frozen", slots=kind == "slots", **options)
        cls.__module__ = __name__
        if kind == "nested":
            cls.__qualname__ = "Outer.Address"
            monkeypatch.setitem(globals(), "Outer", type("Outer", (), {"Address": cls, "__module__": __name__}))
        monkeypatch.setitem(globals(), "Address", cls)
        with db.transaction() as connection:
            garages = connection.root.garages = Collection(define(monkeypatch), key="name")
            garages.add(Garage("g0")).address = address = cls.__new__(cls)
            object.__setattr__(address, "city", "Lyon")
        db.run(lambda connection: connection.cache.minimize())
        return db

    with open_database("memory:", strict=True) as db:
        yield store


def sees(db, path, value):
    with db.transaction() as connection:
        connection.cache.minimize()
        return EMBEDDED_PATHS[path](connection, value)


@pytest.mark.parametrize("kind", ["plain", "frozen", "subclass", "nested"])
@pytest.mark.parametrize("factory", [list, lambda: ["1"], lambda: list(ROLES), uuid4, Blob])
def test_every_path_gets_the_same_field_of_an_embedded_dataclass(embed, caplog, factory, kind):
    db = embed(factory, kind)
    before = db.storage.lastTransaction()
    for path in EMBEDDED_PATHS:
        refusal = pytest.raises(AttributeError, match=r"Address\.phones.*step on the class that owns")
        with refusal if factory in (uuid4, Blob) else nullcontext():
            assert sees(db, path, factory())
    assert db.storage.lastTransaction() == before
    assert ["class that owns" in each for each in caplog.messages] == [True] * (factory() == ["reader"])


@pytest.mark.parametrize(
    ("factory", "options", "message"),
    [
        (PersistentList, {}, "changes would be lost.*class that owns"),
        (lambda: [PersistentList()], {}, "changes would be lost.*class that owns"),
        (list, {"namespace": {"__setstate__": lambda self, state: vars(self).update(state)}}, "phones"),
        (list, {"namespace": {"__setattr__": lambda *arguments: object.__setattr__(*arguments)}}, "phones"),
    ],
)
def test_only_queries_and_dumps_get_an_embedded_field_that_is_unsafe_to_keep(embed, factory, options, message):
    db = embed(factory, **options)
    assert sees(db, "values", factory())
    assert sees(db, "dump", factory())
    for path in EMBEDDED_READS:
        with pytest.raises(AttributeError, match=message):
            sees(db, path, factory())


def test_a_dump_warns_about_an_empty_slot(embed, caplog):
    assert embed(list, "slots").run(lambda connection: dump(connection.root.garages))["address"]["phones"] is None
    assert ["step on the class that owns" in each for each in caplog.messages] == [True]


def test_a_persistent_subclass_ignores_the_descriptor_of_its_base(upgrade, monkeypatch):
    base = make_dataclass("Address", [("value", str, field(default_factory=lambda: "a"))], eq=False)
    monkeypatch.setitem(globals(), "Address", base)
    db = upgrade(value=lambda: "a")
    db.classes.find(__name__, "Address")
    cls = type("Garage", (Persistent, base), {"__module__": __name__, "__annotations__": {"name": str}})
    monkeypatch.setitem(globals(), "Garage", cls)
    with db.at(db.storage.lastTransaction()) as connection:
        assert all(READ_PATHS[path](connection.root) for path in ("attribute", "find", "group", "dump"))
    assert not hasattr(cls.__new__(cls), "value")


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_change_to_an_embedded_default_is_stored_with_its_owner(embed, is_marked):
    def change(connection):
        first_address(connection).phones.append("1")
        if is_marked:
            mark(connection.root.garages["g0"])

    db = embed(list)
    with nullcontext() if is_marked else pytest.raises(UntrackedChange, match="changed in place"):
        db.run(change)
    assert all(sees(db, path, ["1"] * is_marked) for path in EMBEDDED_PATHS)


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("factory", [list, lambda: list(ROLES)])
@pytest.mark.parametrize("read", [repr, lambda address: address.phones, partial(replace, city="Nice")])
def test_a_step_that_reads_a_missing_embedded_field_fails_at_once(embed, read, factory, dry_run):
    def step(connection):
        calls.append(mark(connection.root.garages["g0"]))
        read(first_address(connection))

    db, calls = embed(factory, "frozen"), []
    assert sees(db, "attribute", factory())
    before = db.storage.lastTransaction()
    with pytest.raises(StepFailed, match=r"Address\.phones.*Assign the field before"):
        migrate(db, once(step), dry_run=dry_run)
    assert (len(calls), db.storage.lastTransaction()) == (1, before)


@pytest.mark.parametrize("remedy", ["step", "load"])
@pytest.mark.parametrize("kind", ["plain", "frozen", "slots"])
@pytest.mark.parametrize("factory", [list, PersistentList, lambda: list(ROLES), uuid4])
def test_a_step_fills_the_field_of_an_embedded_dataclass(embed, factory, kind, remedy):
    db, steps = embed(factory, kind), Steps()
    file = io.StringIO('{"name": "g0", "address": {"city": "Lyon", "phones": ["1"]}}')
    db.run(lambda connection: hasattr(first_address(connection), "phones"))  # fills the cache

    @steps.each(1, Garage)
    def add_phones(garage):
        if remedy == "load":
            load_jsonl(garage._p_jar.root.garages, file, update=True, types={"address": Address})
        elif not hasattr(garage.address, "phones"):
            garage.address = replace(garage.address, phones=["1"])

    migrate(db, steps)
    assert all(sees(db, path, ["1"]) for path in EMBEDDED_PATHS)


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("path", EMBEDDED_QUERIES)
@pytest.mark.parametrize("factory", [list, lambda: list(ROLES)])
def test_a_query_or_dump_stores_no_embedded_default(embed, factory, path, is_in_step):
    def query(connection):
        answers.append(EMBEDDED_QUERIES[path](connection, factory()))
        mark(connection.root.garages["g0"])

    db, answers = embed(factory), []
    if not is_in_step:
        db.run(query)
    check = lambda connection: answers.append(hasattr(first_address(connection), "phones"))  # noqa: E731
    migrate(db, once(query, check) if is_in_step else once(check))
    assert answers == [True, False]


def mark(garage):
    garage._p_changed = True


def convert(garage):
    garage.name = garage.name.upper()


def fill(garage):
    if not hasattr(garage, "day"):
        garage.day = date(2001, 1, 1)


def read(garage):
    garage.reads = getattr(garage, "reads", 0) + 1
    assert garage.reads == 1
    garage.label = str(garage.token)


def ignore(garage):
    pass


def index(connection):
    connection.root.garages.declare(key="name", unique=["token"])
    connection.root.garages.rebuild()


def mark_all(connection):
    for garage in connection.root.garages:
        mark(garage)


def mark_and_index(connection):
    mark_all(connection)
    index(connection)


def collect(connection):
    others = Collection(Garage, indexes=["token"])
    others.update(connection.root.garages)
    connection.root.others = others


def fill_all(connection):
    for garage in connection.root.garages:
        garage.day = getattr(garage, "day", None) or date(2001, 1, 1)


@pytest.mark.parametrize("varies", [False, True])
@pytest.mark.parametrize("mode", ["together", "one by one", "after a dry run"])
@pytest.mark.parametrize(
    "functions",
    [
        (mark,), (mark_all,), (convert,), (mark, ignore), (convert, fill), (mark, fill), (mark_all, fill, ignore),
        (mark, read, fill), (mark, index, fill), (convert, ignore, fill), (mark_and_index, fill),
        (mark, collect, fill), (convert, fill_all),
    ],
    ids=lambda functions: " ".join(each.__name__ for each in functions),
)  # fmt: skip
def test_a_step_stores_no_default_that_a_later_step_might_fill(upgrade, monkeypatch, functions, mode, varies):
    monkeypatch.setattr(defaults, "BATCH_SIZE", 2)
    db, steps = upgrade(5, token=uuid4, day=date.today if varies else lambda: date.max), Steps()
    db.run(lambda connection: [garage.name for garage in connection.root.garages])  # fills the cache
    for number, function in enumerate(functions):
        is_once = function in (index, mark_all, mark_and_index, collect, fill_all)
        (steps.once(number) if is_once else steps.each(number, Garage))(function)
    if mode == "after a dry run":
        migrate(db, steps, dry_run=True)
    for to in range(len(functions)) if mode == "one by one" else [None]:
        migrate(db, steps, to=to)
        assert varies or db.run(lambda connection: all(garage.day for garage in connection.root.garages))
    with db.at(db.storage.lastTransaction()) as connection:
        garages = list(connection.root.garages)
        assert len({garage.token for garage in garages}) == 5
        assert [garage.day.year == 2001 for garage in garages] == [
            functions[-1] is fill_all or fill in functions
        ] * 5
        assert read not in functions or all(garage.label == str(garage.token) for garage in garages)
        assert not any("deferred" in state for state in connection.root["raftstorage.migrations"].values())


@pytest.mark.parametrize("function", [ignore, mark, read, index, collect])
@pytest.mark.parametrize("dry_run", [False, True])
def test_a_doubted_default_is_withheld_only_from_steps_that_do_not_need_it(upgrade, function, dry_run):
    numbers = count()  # The factory starts to vary only after it has been sampled.
    db, steps = upgrade(token=lambda: max(next(numbers), 2 * FACTORY_SAMPLES)), Steps()
    db.run(lambda connection: connection.root.garages["g0"].token)
    for _ in range(2 * FACTORY_SAMPLES):
        next(numbers)
    (steps.once(1) if function in (index, collect) else steps.each(1, Garage))(function)
    steps.each(2, Garage)(lambda garage: garage.name)
    migrate(db, steps, dry_run=dry_run)
    with db.transaction() as connection:
        tokens = [garage.token for garage in connection.root.garages]
        connection.cache.minimize()
        is_stored = tokens == [garage.token for garage in connection.root.garages]
        assert is_stored == (function is not ignore and not dry_run)


def once(*functions):
    steps = Steps()
    for number, function in enumerate(functions, 1):
        steps.once(number)(function)
    return steps


def read_stored(db, name):
    with db.at(db.storage.lastTransaction()) as connection:
        return [getattr(garage, name, "missing") for garage in connection.root.garages]


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize(
    ("factory", "hint", "text", "expected"),
    [
        (lambda: Decimal(100), Decimal | None, "name,value\ng0,", None),
        (lambda: Decimal(100), Decimal | None, '{"name": "g0", "value": null}', None),
        (lambda: Decimal(100), Decimal, "name,value\ng0,100", Decimal(100)),
        (lambda: "a", str, "name,value\ng0,", ""),
        (lambda: PersistentList("a"), list[str], 'name,value\ng0,"[""b""]"', PersistentList("b")),
        (lambda: PersistentList("a"), list[str], '{"name": "g0", "value": ["b"]}', PersistentList("b")),
        (lambda: {10: date.min}, dict, '{"name": "g0", "value": {"10": "0001-01-01"}}', {10: date.min}),
    ],
)
def test_a_load_has_the_same_result_inside_a_step(upgrade, factory, hint, text, expected, is_in_step):
    def load(connection):
        load_file = load_jsonl if text.startswith("{") else load_csv
        load_file(connection.root.garages, file, update=True, types={"value": hint})

    def fill_missing(connection):
        for garage in connection.root.garages:
            garage.value, garage.day = getattr(garage, "value", "filled"), getattr(garage, "day", "filled")

    db, file = upgrade(value=factory, day=lambda: 1), io.StringIO(text)  # a second attempt would find no rows
    if is_in_step:
        migrate(db, once(load, fill_missing))
        assert (read_stored(db, "value")[1], read_stored(db, "day")) == ("filled", ["filled"] * 2)
    else:
        db.run(load)
    with db.at(db.storage.lastTransaction()) as connection:
        value = connection.root.garages["g0"].value
        assert (type(value), value) == (type(expected), expected)


@pytest.mark.parametrize("state", ["new process", "read before", "step is retried"])
def test_a_load_in_a_step_stores_a_cell_that_equals_the_default(upgrade, monkeypatch, state):
    def load(connection):
        garages = connection.root.garages
        load_csv(garages, io.StringIO("name,value\ng0,2\ng1,1"), update=True, types={"value": int})
        assert state != "step is retried" or garages["g2"].value == 1

    def fill_missing(connection):
        for garage in connection.root.garages:
            garage.value = getattr(garage, "value", "filled")

    db = upgrade(3, value=lambda: 1)
    if state == "new process":
        monkeypatch.setattr(field_defaults, "_doubted", set())
        define(monkeypatch, value=lambda: 1)  # a class whose factory has not been examined
        db = open_database(db.storage)
    elif state == "read before":
        assert read_stored(db, "value") == [1] * 3
    migrate(db, once(load, fill_missing))
    assert read_stored(db, "value") == [2, 1, "filled"]


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("function", [collect, index, mark_and_index])
def test_a_step_that_indexes_a_withheld_field_runs_once(upgrade, function, is_last):
    def step(connection):
        calls.append(function(connection))

    db, calls = upgrade(1, token=lambda: 7, day=lambda: date.max), []
    migrate(db, once(step) if is_last else once(step, fill_all))
    assert len(calls) == 1
    assert read_stored(db, "day") == [date.max if is_last else date(2001, 1, 1)]
    with db.at(db.storage.lastTransaction()) as connection:
        indexed = connection.root["others" if function is collect else "garages"]
        assert (indexed.find(token=7).count(), indexed.check()) == (1, [])


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_withheld_field_is_evidence_for_a_load(upgrade, is_in_step):
    def load(connection):
        load_jsonl(connection.root.garages, io.StringIO('{"name": "new", "value": {"a": "1.5"}}'))

    db = upgrade(value=lambda: {"a": Decimal(1)})
    Garage.__annotations__["value"] = dict
    with pytest.raises(StepFailed if is_in_step else ValueError, match="stores a Decimal"):
        migrate(db, once(load)) if is_in_step else db.run(load)


@pytest.mark.parametrize(("text", "value"), [("name,double\ng0,2", 1), ("name,more\ng0,2", 3)])
def test_a_property_gets_a_withheld_field_during_a_load(upgrade, text, value):
    def load(connection):
        load_csv(connection.root.garages, io.StringIO(text), update=True, types={"double": int, "more": int})

    db = upgrade(1, value=lambda: 1)
    Garage.double = property(lambda self: 2 * self.value)
    Garage.more = property(lambda self: 0, lambda self, more: setattr(self, "value", self.value + more))
    migrate(db, once(load))
    assert read_stored(db, "value") == [value]


@pytest.mark.parametrize(("factory", "expected"), [(Decimal, 0), (lambda: [], "filled")])  # noqa: PIE807
def test_a_step_sees_a_standard_default_but_not_a_lambda(upgrade, factory, expected):
    db, steps = upgrade(1, value=factory), Steps()
    steps.each(1, Garage)(lambda garage: setattr(garage, "seen", getattr(garage, "value", "filled")))
    migrate(db, steps)
    assert read_stored(db, "seen") == [expected]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda garage: setattr(garage, "seen", getattr(garage, "roles", ())), ()),
        (lambda garage: setattr(garage, "seen", vars(garage).get("roles")), None),
        (lambda garage: setattr(garage, "seen", garage.roles and vars(garage).get("roles")), ["reader"]),
    ],
)
def test_only_a_step_that_reads_a_withheld_field_gets_it(upgrade, function, expected):
    db, steps = upgrade(roles=lambda: list(ROLES)), Steps()
    steps.each(1, Garage)(function)
    migrate(db, steps)
    assert read_stored(db, "seen") == [expected] * 2


#: What a step can do after a change, each of which flushes the transaction.
FLUSHES = {
    "savepoint": lambda connection: connection.savepoint(),
    "flush": lambda connection: connection.flush(),
    "eviction": lambda connection: (connection.savepoint(), connection.cache.minimize()),
    "rollback": lambda connection: connection.savepoint().rollback(),
    "load": lambda connection: load_csv(connection.root.garages, io.StringIO("name\n" + uuid4().hex)),
}


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("kind", ["once", "each"])
@pytest.mark.parametrize("flush", FLUSHES)
def test_an_object_gets_its_default_although_the_step_flushes(upgrade, monkeypatch, flush, kind, is_last):
    def change(obj):
        connection = obj if kind == "once" else obj._p_jar
        garages = connection.root.garages
        for name in "g0", "g1":
            mark(garages[name])
            FLUSHES[flush](connection)
        savepoint = connection.savepoint()
        mark(garages["g3"])
        FLUSHES[flush](connection)
        savepoint.rollback()
        mark(garages["g2"])

    monkeypatch.setattr(defaults, "OBJECTS_PER_FLUSH", 2)
    db, steps = upgrade(5, token=uuid4), Steps()
    (steps.once(1) if kind == "once" else steps.each(1, Before))(change)
    if not is_last:
        steps.once(2)(ignore)
    migrate(db, steps)
    assert [type(token) for token in read_stored(db, "token")[:5]] == [UUID] * 3 + [str] * 2


def test_an_object_that_a_step_changes_after_its_own_commit_gets_its_default(upgrade):
    def change(connection):
        connection.savepoint()
        connection.transaction_manager.commit()
        mark(connection.root.garages["g0"])
        connection.savepoint()
        mark(connection.root.garages["g1"])

    migrate(db := upgrade(token=uuid4), once(change))
    assert [type(token) for token in read_stored(db, "token")] == [UUID] * 2


def show(connection):
    return [repr(garage) for garage in connection.root.garages]


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("function", [show, index, ignore])
@pytest.mark.parametrize("factory", [uuid4, lambda: None, lambda: Status.OPEN and None])
def test_a_migration_warns_only_if_a_step_makes_it_store_a_varying_default(
    upgrade, caplog, factory, function, dry_run
):
    migrate(upgrade(token=factory), once(mark_all, function), dry_run=dry_run)
    expected = [f"step 2, {function.__name__} reads or indexes Garage.token"]
    assert [each.partition(", so")[0] for each in caplog.messages] == expected * (
        factory is uuid4 and function is not ignore
    )


@pytest.mark.parametrize("function", [mark_all, show])
def test_a_doubted_default_warns_after_a_migration_that_has_not_stored_it(upgrade, caplog, function):
    migrate(db := upgrade(value=lambda: list(ROLES)), once(function))
    assert not caplog.messages
    assert read_stored(db, "value") == [["reader"]] * 2
    assert len(caplog.messages) == (function is show)


@pytest.mark.parametrize("path", ["query", "declare", "rebuild", "step"])
@pytest.mark.parametrize("state", ["ready", "not ready", "rebuilt"])
def test_only_a_query_warns_that_it_scans_instead_of_using_a_composite_index(upgrade, caplog, state, path):
    def query_and_rebuild(connection):
        assert connection.root.garages.find(name="g0").count() == 1
        connection.root.garages.rebuild()

    type_check._warn_once.cache_clear()
    db, declaration = upgrade(value=str), {"indexes": [("name", "value")]}
    with db.transaction() as connection:
        garages = indexed(connection.root.garages, rebuilds=state != "not ready", **declaration)
        if state == "ready":
            del garages._stored_defaults  # as earlier releases stored it
        connection.transaction_manager.commit()
        if path == "query":
            assert garages.find(name="g0").count() == 1
        elif path != "step":
            indexed(garages, rebuilds=path == "rebuild", **declaration)
    if path == "step":
        migrate(db, once(query_and_rebuild))
    assert ["has a new default" in each for each in caplog.messages] == [True] * (
        path == "query" and state != "rebuilt"
    )


def test_a_step_that_reads_a_field_that_no_step_stores_fails(upgrade):
    db, steps = upgrade(token=uuid4), Steps()
    steps.each(1, Garage)(ignore)
    steps.each(2, Garage)(read)
    with pytest.raises(StepFailed, match=r"stored without Garage\.token"):
        migrate(db, steps)


@pytest.mark.integration
def test_pure_python_refuses_a_default_whose_changes_it_would_lose():
    script = """
import dataclasses, persistent.list, raftstorage.client

@dataclasses.dataclass(eq=False)
class Shelf(persistent.Persistent):
    books: list = dataclasses.field(default_factory=persistent.list.PersistentList)

with raftstorage.client.open("memory:") as db:
    db.run(lambda connection: setattr(connection.root, "shelf", Shelf.__new__(Shelf)))
    with db.transaction() as connection:
        connection.root.shelf._p_invalidate()
        connection.root.shelf.books.append(1)
"""
    environment = os.environ | {"PURE_PYTHON": "1"}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True)
    assert "stored without Shelf.books" in done.stderr
    assert "C extension" in done.stderr
