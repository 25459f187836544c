"""An index never changes an answer: every kind of value against every kind of index and query.

Member 1 has a low value, member 2 a high value, and member 3 has None. An expected result has one word for each
of QUERIES: the numbers of the members that it finds, "-" for none, or "!" for an error.
"""

from collections import deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from itertools import product
from uuid import UUID

import pytest
from BTrees.OOBTree import OOTreeSet
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, StillReferred, at_least, each, nocase, not_, one_of
from raftstorage.client.collections.indexing import repair

from tests.unit.client.collections.invoices import Thing
from tests.unit.client.collections.thresholds import each_threshold, sample, set_thresholds


class Color(Enum):
    BLUE, RED = "blue", "red"


class Folder(PersistentMapping):
    __hash__, __eq__ = Persistent.__hash__, Persistent.__eq__

    def __init__(self, *names):
        super().__init__(dict.fromkeys(names))
        self.title = "folder"


def numbers(members):
    return [member.n for member in members]


QUERIES = {
    "equal": lambda find, low, high: sorted(numbers(find(v=low))),
    "not": lambda find, low, high: sorted(numbers(find(v=not_(low)))),
    "one of": lambda find, low, high: sorted(numbers(find(v=one_of([low, high])))),
    "none": lambda find, low, high: sorted(numbers(find(v=None))),
    "range": lambda find, low, high: sorted(numbers(find(v=at_least(high)))),
    "order": lambda find, low, high: numbers(find().order_by("-v").page(5)),
    "groups": lambda find, low, high: list(find().group_by("v").min("n").values()),
}
INDEXES = {
    "none": {},
    "plain": {"indexes": ["v"]},
    "unique": {"unique": ["v"]},
    "nocase": {"indexes": [nocase("v")]},
    "composite": {"indexes": [("v", "n")]},
    "each": {"indexes": [each("v")]},
}
ORDERED = "1 23 12 3 2 213 312"
UNORDERED = "1 23 12 3 ! 213 312"
ITEMS = "1 23 12 3 2 ! 312"
#: The collection does not accept the member.
REFUSED = "refused"


def scalar(low, high, expected=ORDERED):
    return lambda: (low, high, low, high), expected, expected, REFUSED


def container(cls, undeclared=ORDERED, whole=REFUSED, by_item=ITEMS):
    return lambda: (cls(["a"]), cls(["b"]), "a", "b"), undeclared, whole, by_item


def container_of_references(cls):
    def create():
        low, high = Thing(), Thing()
        return cls([low]), cls([high]), low, high

    return create, UNORDERED, "! ! ! 3 ! 213 !", "1 23 12 3 ! ! 312"


def reference(create_low, create_high, by_item=REFUSED):
    return lambda: (create_low(), create_high()) * 2, UNORDERED, UNORDERED, by_item


#: For each kind: a function that returns the two values and the two values to search for, and the results without
#: an index, with an index of whole values, and with `each`.
VALUES = {
    "int": scalar(1, 2),
    "mixed numbers": scalar(Decimal("1.5"), 2.5),
    "bool": scalar(False, True),
    "str": scalar("a", "b"),
    "bytes": scalar(b"a", b"b"),
    "date": scalar(date(2020, 1, 1), datetime(2020, 1, 2, 12, tzinfo=UTC)),
    "time": scalar(time(1), time(2)),
    "timedelta": scalar(timedelta(1), timedelta(2)),
    "UUID": scalar(UUID(int=1), UUID(int=2)),
    "enum": scalar(Color.BLUE, Color.RED, UNORDERED),
    "Fraction": (lambda: (Fraction(1, 2), Fraction(3, 2), 0.5, 1.5), "! ! ! 3 ! ! !", REFUSED, REFUSED),
    "tuple": (lambda: (("a",), ("b",)) * 2, ORDERED, ORDERED, "- 123 - 3 - ! 312"),
    "items of a tuple": container(tuple, "- 123 - 3 - 213 312", "- 123 - 3 - 213 312"),
    "list": container(list),
    "set": container(set),
    "dict": container(dict.fromkeys),
    "deque": container(deque, "! ! ! 3 ! ! !", by_item=REFUSED),
    "PersistentList": container(PersistentList, whole="! ! ! 3 ! 213 !"),
    "PersistentMapping": container(PersistentMapping.fromkeys, whole="! ! ! 3 ! 213 !"),
    "PersistentList of references": container_of_references(PersistentList),
    "PersistentMapping of references": container_of_references(PersistentMapping.fromkeys),
    "OOTreeSet": container(OOTreeSet, "! ! ! 3 ! 213 312", "! ! ! 3 ! 213 312", REFUSED),
    "reference": reference(Thing, Thing),
    "folder": reference(lambda: Folder("a"), lambda: Folder("b"), "- 123 - 3 ! ! 312"),
    "empty folder": reference(Folder, Folder, "- 123 - 123 ! ! 1"),
}
#: The index has the members from the start, before or after their commit; is still empty; or has been rebuilt.
STATES = ("uncommitted", "committed", "scanned", "rebuilt")


def run_cell(connection, kind, index, state):
    first, second, low, high = VALUES[kind][0]()
    for value in (first, second, low, high):
        if isinstance(value, Persistent):
            connection.add(value)
    is_declared_later = state in ("scanned", "rebuilt")
    things = connection.root.things = Collection(Thing, **({} if is_declared_later else INDEXES[index]))
    try:
        things.update(Thing(n=n, v=value) for n, value in enumerate((first, second, None), 1))
        if is_declared_later:
            connection.transaction_manager.commit()
            things.declare(**INDEXES[index])
        if state != "uncommitted":
            connection.transaction_manager.commit()
        if state == "rebuilt":
            things.rebuild()
            connection.sync()
    except TypeError:
        connection.abort()
        return REFUSED
    return " ".join(run_query(query, things, low, high) for query in QUERIES.values())


def run_query(query, things, low, high):
    try:
        return "".join(map(str, query(things.find, low, high))) or "-"
    except (TypeError, ValueError):
        return "!"


@each_threshold
@pytest.mark.parametrize("kind", VALUES)
def test_each_cell_has_its_answers(request, rng, monkeypatch, connection, kind, threshold):
    set_thresholds(monkeypatch, threshold)
    _, undeclared, whole, by_item = VALUES[kind]
    actual, expected = {}, {}
    for index, state in sample(request, rng, product(INDEXES, STATES), 4):
        actual[index, state] = run_cell(connection, kind, index, state)
        expected[index, state] = {"none": undeclared, "each": by_item}.get(index, whole)
        if state == "scanned" and expected[index, state] == REFUSED:  # the members predate the declaration
            expected[index, state] = " ".join("!" * len(QUERIES))
    assert actual == expected


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("kind", [kind for kind in VALUES if kind != "reference"])
def test_a_value_that_an_index_accepts_is_a_key(connection, kind, is_committed):
    """The kind "reference" has the members' own class, so `in` tests whether the object itself is a member."""
    first, second, _, _ = VALUES[kind][0]()
    things = connection.root.things = Collection(Thing, key="v")
    for value in (first, second):
        if isinstance(value, Persistent):
            connection.add(value)
    if VALUES[kind][2] == REFUSED:
        with pytest.raises(TypeError):
            things.add(Thing(v=first))
        return
    member = things.add(Thing(v=first))
    if is_committed:
        connection.transaction_manager.commit()
    assert (first in things, things[first], second in things, things.get(second)) == (True, member, False, None)
    assert (things.discard(second), things.discard(first), len(things)) == (False, True, 0)


@each_threshold
@pytest.mark.parametrize("cls", [str, list, tuple, set, dict.fromkeys, PersistentList, PersistentMapping.fromkeys])
def test_a_text_index_and_a_scan_agree(monkeypatch, connection, cls, threshold):
    set_thresholds(monkeypatch, threshold)
    things = connection.root.things = Collection(Thing)
    things.update([Thing(n=1, v=cls(["red tea"])), Thing(n=2, v=cls(["tea red"])), Thing(n=3, v=None)])
    connection.transaction_manager.commit()
    things.declare(text=["v"])
    for _ in ("scanned", "rebuilt"):
        found = [sorted(numbers(things.search(text))) for text in ("tea", '"red tea"', "red -coffee", "re*")]
        assert found == [[1, 2], [1], [1, 2], [1, 2]]
        connection.transaction_manager.commit()
        things.rebuild()
        connection.sync()


class Defaulted(Thing):
    """Each test gives this class a default for `v`."""


class DefaultedPart(Defaulted):
    pass


def test_a_new_subclass_with_a_default_leaves_the_index_in_use(monkeypatch, connection):
    things = connection.root.things = Collection(Defaulted, **INDEXES["plain"])
    things.add(Defaulted(n=1, v="b"))
    connection.transaction_manager.commit()
    monkeypatch.setattr(DefaultedPart, "v", "a", raising=False)
    things.add(DefaultedPart(n=2))
    assert not things.declare(**INDEXES["plain"])
    assert (things.find(v="a").count(), "scanning" in things.find(v="a").explain()) == (1, False)


@pytest.mark.parametrize("cls", [Defaulted, DefaultedPart])
@pytest.mark.parametrize("moment", ["before the members", "after the members", "before a second declare"])
@pytest.mark.parametrize(
    ("default", "index"),
    [
        *product(["a"], ["none", "plain", "unique", "nocase", "composite"]),
        *product([["a"], frozenset("a"), {"a": 1}], ["none", "each"]),
    ],
    ids=str,
)
def test_a_class_default_is_found_whenever_the_class_gained_it(
    monkeypatch, connection, default, index, moment, cls
):
    if moment == "before the members":
        monkeypatch.setattr(cls, "v", default, raising=False)
    things = connection.root.things = Collection(Defaulted, **INDEXES[index])
    things.add(cls(n=1))
    connection.transaction_manager.commit()
    monkeypatch.setattr(cls, "v", default, raising=False)
    if moment == "before a second declare":
        assert things.declare(**INDEXES[index]) == (index != "none")
    for _ in ("scanned", "rebuilt"):
        connection.transaction_manager.commit()
        assert [things.find(v=value).count() for value in ("a", None)] == [1, 0]
        things.rebuild()
        connection.sync()
    assert things.check() == []


@pytest.mark.parametrize("index", ["none", "plain", "nocase", "composite"])
@pytest.mark.parametrize("defaults", ["ab", ("a", None), "abc"], ids=str)
def test_a_changed_default_applies_to_members_that_an_older_class_added(monkeypatch, connection, index, defaults):
    monkeypatch.setattr(Defaulted, "v", defaults[0], raising=False)
    things = connection.root.things = Collection(Defaulted, **INDEXES[index])
    for n, default in enumerate(defaults[1:]):
        del Defaulted.v
        things.add(Defaulted(n=n))
        connection.transaction_manager.commit()
        Defaulted.v = default
        for _ in ("scanned", "rebuilt"):
            for value in defaults:
                assert sorted(numbers(things.find(v=value))) == [each.n for each in things if each.v == value]
            things.rebuild()
            connection.sync()
    assert index == "none" or "scanning" not in things.find(v="a").explain()


@pytest.mark.parametrize("moment", ["before a rebuild", "during a rebuild", "after a rebuild"])
@pytest.mark.parametrize("cls", [Defaulted, DefaultedPart])
@pytest.mark.parametrize(
    ("index", "first", "last"),
    [*product(["plain", "nocase", "composite"], [None, "a"], ["b"]), ("plain", "a", None), ("each", None, ["b"])],
    ids=str,
)
def test_a_default_applies_whenever_an_older_class_adds_a_member(
    monkeypatch, connection, index, first, last, cls, moment
):
    def add_with_older_class():
        with monkeypatch.context() as patch, connection.db().transaction() as other:
            for owner in (Defaulted, DefaultedPart):
                patch.delattr(owner, "v", raising=False)
            other.root.things.add(cls(n=len(other.root.things)))

    def add_and_finish(*arguments, finish=repair._finish):
        monkeypatch.setattr(repair, "_finish", finish)
        add_with_older_class()
        return finish(*arguments)

    monkeypatch.setattr(Defaulted, "v", first, raising=False)
    things = connection.root.things = Collection(Defaulted, **INDEXES[index])
    connection.transaction_manager.commit()
    add_with_older_class()
    monkeypatch.setattr(cls, "v", last, raising=False)
    if moment == "during a rebuild":
        monkeypatch.setattr(repair, "_finish", add_and_finish)
    if moment != "before a rebuild":
        things.rebuild()
    if moment == "after a rebuild":
        add_with_older_class()
    for _ in ("as it is", "rebuilt"):
        connection.sync()
        assert [things.find(v=value).count() for value in (last and "b", first)] == [len(things), 0]
        things.rebuild()
    connection.sync()
    assert ("scanning" in things.find(v="b").explain(), things.check()) == (False, [])


@dataclass(eq=False)
class Vehicle(Persistent):
    wheels: int = 4


class Truck(Vehicle):
    wheels = 6  # without an annotation, this does not replace the field's default


@pytest.mark.parametrize("indexes", [[], ["wheels"]], ids=str)
def test_a_member_without_a_field_has_the_attribute_of_its_class(connection, indexes):
    vehicles = connection.root.vehicles = Collection(Vehicle, indexes=indexes)
    truck = vehicles.add(Truck.__new__(Truck))
    assert (list(vehicles.find(wheels=6)), truck.wheels) == ([truck], 6)


@pytest.mark.parametrize("state", ["uncommitted", "committed", "scanned", "rebuilt"])
@pytest.mark.parametrize("index", ["plain", "composite"])
@pytest.mark.parametrize("create", [Thing, lambda: "a"], ids=["reference", "text"])
def test_one_container_among_other_values_is_noticed(connection, create, index, state):
    values = [item := create(), PersistentList([item]), create()]
    for value in values:
        if isinstance(value, Persistent):
            connection.add(value)
    is_declared_later = state in ("scanned", "rebuilt")
    things = connection.root.things = Collection(Thing, **({} if is_declared_later else INDEXES[index]))
    _, owner, _ = (things.add(Thing(n=n, v=value)) for n, value in enumerate(values))
    if state != "uncommitted":
        connection.transaction_manager.commit()
        things.declare(**INDEXES[index])
        connection.transaction_manager.commit()
    if state == "rebuilt":
        things.rebuild()
        connection.sync()
    with pytest.raises(TypeError, match="a member has a PersistentList"):
        list(things.find(v=item))
    assert {0, 1} <= set(numbers(things.find(v=one_of(item, values[1]))))  # nothing can be missed
    assert list(things.find(v=values[1])) == [owner]
    things.remove(owner)
    assert 0 in numbers(things.find(v=item))


def test_undoing_the_first_container_leaves_later_containers_noticed(connection):
    things = connection.root.things = Collection(Thing, **INDEXES["plain"])
    item, tids = things.add(Thing(n=0)), []
    for n, value in enumerate([item, PersistentList(), PersistentList([item])], 1):
        connection.add(value)
        things.add(Thing(n=n, v=value))
        connection.transaction_manager.commit()
        tids.append(connection.db().storage.lastTransaction())
    connection.db().undo(tids[1])
    connection.sync()
    assert (sorted(numbers(things)), things.check()) == ([0, 1, 3], [])
    with pytest.raises(TypeError, match="a member has a PersistentList"):
        things.find(v=item).count()


@pytest.mark.parametrize("index", ["plain", "unique", "each"])
@pytest.mark.parametrize("shape", ["object", "tuple", "list", "list of tuples"])
def test_a_reference_is_protected_or_refused(connection, index, shape):
    targets = connection.root.targets = Collection(Thing)
    things = connection.root.things = Collection(Thing, protects=["v"], **INDEXES[index])
    target = targets.add(Thing())
    connection.transaction_manager.commit()
    value = {"object": target, "tuple": (target,), "list": [target], "list of tuples": [(target, "role")]}[shape]
    if shape in (("tuple", "list") if index == "each" else ("object",)):
        things.add(Thing(v=value))
        with pytest.raises(StillReferred):
            targets.remove(target)
    else:
        with pytest.raises(TypeError):
            things.add(Thing(v=value))
    connection.abort()


@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: [each], lambda each: (each,)])
def test_a_scan_does_not_confuse_objects_of_two_databases(wrap):
    with (
        open_database("memory:") as db,
        open_database("memory:", database_name="other", databases=db.databases),
        db.transaction() as connection,
    ):
        jars = connection, connection.get_connection("other")
        for jar in jars:
            jar.root.targets = Collection(Thing)
        own, foreign, other = (jar.root.targets.add(Thing()) for jar in (*jars, jars[1]))
        assert own._p_oid == foreign._p_oid
        things = connection.root.things = Collection(Thing)
        things.update(Thing(n=n, v=wrap(value)) for n, value in enumerate((own, foreign, other), 1))
        low, high = (wrap(value) if type(wrap(value)) is tuple else value for value in (own, other))
        assert numbers(things.find(v=high)) == [3]
        for query in ("equal", "not", "one of", "groups"):
            assert run_query(QUERIES[query], things, low, high) == "!"
        with pytest.raises(TypeError, match="two databases"):
            things.find(v=one_of(connection.root.targets.find())).count()
