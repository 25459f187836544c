"""A merge of BTree buckets follows BTrees' rules, and equals applying both transactions in turn."""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from contextlib import closing
from decimal import Decimal
from itertools import permutations

import pytest
import raftstorage.client
import transaction
import ZODB
from BTrees.check import check
from BTrees.IFBTree import IFBTree
from BTrees.IIBTree import IIBTree
from BTrees.IOBTree import IOBTree, IOBucket, IOBucketPy
from BTrees.LOBTree import LOBTree
from BTrees.OOBTree import OOBTree, OOBucket, OOBucketPy
from persistent import Persistent
from persistent.wref import WeakRef
from raftstorage.client.memory import MemoryStorage
from raftstorage.client.zodb.bucket_merge import find_resolver
from raftstorage.client.zodb.conflict_resolution import REFERENCES
from ZODB.ConflictResolution import BadClass, PersistentReference
from ZODB.POSException import ConflictError

NAN = float("nan")


class Target(Persistent):
    def __init__(self, name):
        self.name = name

    def __repr__(self):
        return f"Target({self.name})"


class Incomparable:
    """An application's value, which a merge must never compare."""

    def __init__(self, content):
        self.content = content

    def __eq__(self, other):
        raise AssertionError("the merge compared a value")

    __lt__ = __gt__ = __eq__
    __hash__ = None

    def __repr__(self):
        return f"Incomparable({self.content!r})"


def make_values(root):
    """Return values that all differ in `describe`, although many are equal."""
    one, other = root["targets"]
    plain = [1, 1.0, True, Decimal("1.0"), Decimal("1.00"), 0.0, -0.0, NAN, None, "a", b"a", (), [], one, other]
    return [
        *plain,
        *({7: each} for each in plain),
        *([{"deep": (each,)}] for each in plain[:3]),
        *map(Incomparable, (1, True, one, other)),
        *({1: 1, 2: 2}, {2: 2, 1: 1}, OrderedDict({1: 1, 2: 2}), {1.0: 1, 2: 2}),
        *({"set": each} for each in ({1}, {True}, frozenset({1}))),
        *(WeakRef(each) for each in (one, other)),
    ]


def make_floats(root):
    return [1.0, 2.0, 0.0, -0.0, NAN, float("inf")]


def describe(value):
    return f"WeakRef({value()})" if isinstance(value, WeakRef) else repr(value)


@pytest.fixture(params=["ZODB.DB", "open"])
def db(request, caplog):
    with closing(
        ZODB.DB(MemoryStorage()) if request.param == "ZODB.DB" else raftstorage.client.open("memory:")
    ) as db:
        with db.transaction() as connection:
            connection.root()["targets"] = Target(1), Target(2)
        yield db
    assert [each.exc_text for each in caplog.get_records("call") if each.levelno >= logging.ERROR] == []


def commit_concurrently(db, tree, fill, theirs, ours):
    """Store `tree`, and run two changes of it in the same snapshot. Return its items, or None after a conflict."""
    with db.transaction() as connection:
        connection.root()["tree"] = tree
        fill(tree, connection.root())
    managers = transaction.TransactionManager(), transaction.TransactionManager()
    connect = db.open if isinstance(db, ZODB.DB) else db.connect
    with closing(connect(managers[0])) as first, closing(connect(managers[1])) as second:
        for connection, change in ((first, theirs), (second, ours)):
            change(connection.root()["tree"], connection.root())
        managers[0].commit()
        try:
            managers[1].commit()
        except ConflictError:
            managers[1].abort()
            return None
    with db.transaction() as connection:
        merged = connection.root()["tree"]
        if type(merged) in (IOBTree, LOBTree, OOBTree, IFBTree, IIBTree):
            merged._check(), check(merged)
        return {key: describe(value) for key, value in merged.items()}


def apply_changes(changes, make):
    """Return a function that applies `changes`. They map a key to the index of its value, or to None to delete."""

    def change(tree, root):
        values = make(root)
        for key, index in changes.items():
            if index is None:
                del tree[key]
                continue
            if key in tree and make is make_floats:
                tree[key] = -1.0  # BTrees ignores an assignment of an equal float
            tree[key] = values[index]

    return change


@pytest.mark.parametrize(
    ("cls", "make"),
    [(IOBTree, make_values), (OOBTree, make_values), (LOBTree, make_values), (IFBTree, make_floats)],
)
def test_each_merge_equals_both_transactions_in_turn(db, rng, monkeypatch, cls, make):
    """A twin tree holds the values' indexes. BTrees' own code merges it, and so shows what must merge."""
    for each in (cls, IIBTree):
        monkeypatch.setattr(each, "max_leaf_size", 6)
    names = list(map(describe, make({"targets": (Target(1), Target(2))})))
    assert len(set(names)) == len(names)
    outcomes = Counter()
    for _ in range(60):
        keys = range(rng.choice((4, 8, 20)))
        old = {key: rng.randrange(len(names)) for key in keys if rng.random() < 0.6}

        def draw_change(key, old=old):
            if key not in old:
                return rng.randrange(len(names))
            # Neighbors in the list of values are often equal.
            return None if rng.random() < 0.3 else (old[key] + rng.choice((-2, -1, 1, 2))) % len(names)

        theirs, ours = ({key: draw_change(key) for key in rng.sample(keys, rng.randint(1, 3))} for _ in range(2))
        steps = old, theirs, ours
        merged = commit_concurrently(db, cls(), *(apply_changes(each, make) for each in steps))
        twin = commit_concurrently(db, IIBTree(), *(apply_changes(each, lambda _: range(99)) for each in steps))
        assert (merged is None) == (twin is None), steps
        if merged is not None:
            assert theirs.keys().isdisjoint(ours), steps
            assert merged == {key: names[at] for key, at in (old | theirs | ours).items() if at is not None}, steps
        outcomes[merged is None] += 1
    assert outcomes[True] and outcomes[False]


def merge(old, theirs, ours, cls=IOBucket):
    return find_resolver(cls(), REFERENCES)((old,), (theirs,), (ours,))[0]


@pytest.mark.parametrize("cls", [IOBucket, IOBucketPy])
def test_a_change_between_any_two_values_is_kept_or_conflicts(cls):
    targets = [PersistentReference(bytes([number]) * 8) for number in range(2)]
    olds, copies, news = (make_values_without_weak_references(targets) for _ in range(3))
    for was, now in permutations(range(len(olds)), 2):
        old, changed = (0, 0, 1, olds[was]), (0, 0, 1, news[now])
        inserted = (0, 0, 1, copies[was], 2, 0)
        assert repr(merge(old, changed, inserted, cls)) == repr(merge(old, inserted, changed, cls))
        assert repr(merge(old, changed, inserted, cls)) == repr((*changed, 2, 0))
        for other in ((0, 0), (0, 0, 1, "another value"), changed):
            with pytest.raises(ConflictError):
                merge(old, changed, other, cls)


def make_values_without_weak_references(targets):
    values = make_values({"targets": (Target(1), Target(2))})[:-2]
    return [*(each for each in values if "Target" not in repr(each)), *targets, *({7: each} for each in targets)]


def test_a_reference_is_compared_by_its_object_and_its_class():
    def refer(class_name):  # ZODB creates a placeholder for a missing class in each state
        return PersistentReference((bytes(8), BadClass("missing", class_name)))

    for name in ("Old", "New"):
        merged = merge((1, refer("Old")), (1, refer(name), 2, 0), (1, refer("Old"), 3, 0))
        assert merged[1].klass == ("missing", name) and merged[2:] == (2, 0, 3, 0)


@pytest.mark.parametrize("cls", [OOBucket, OOBucketPy])
def test_a_change_of_a_keys_type_is_kept(cls):
    for changes in permutations([(1.0, {}), (1, {}, 2, {})]):
        assert repr(merge((1, {}), *changes, cls)) == "(1.0, {}, 2, {})"


@pytest.mark.parametrize("make_part", [list, set])
def test_sharing_a_mutable_part_is_a_change(make_part):
    shared = make_part()
    merged = merge((1, [make_part(), make_part()]), (1, [shared, shared]), (1, [make_part(), make_part()], 2, 0))
    assert merged[1][0] is merged[1][1]


class Vertex:
    """A mutable value that can be a member of a set."""

    def __init__(self, *neighbors):
        self.neighbors = set(neighbors)


def test_sharing_a_member_of_a_set_is_a_change():
    shared = Vertex()
    merged = merge((1, [Vertex(), {Vertex()}]), (1, [shared, {shared}]), (1, [Vertex(), {Vertex()}], 2, 0))
    assert merged[1][0] in merged[1][1]


def test_a_cycle_through_a_set_merges():
    def make_cycle():
        vertex = Vertex()
        vertex.neighbors.add(vertex)
        return vertex

    merged = merge((1, make_cycle()), (1, make_cycle(), 2, 0), (1, make_cycle(), 3, 0))
    assert merged[1].neighbors == {merged[1]} and merged[2:] == (2, 0, 3, 0)


def test_the_work_for_nested_sets_is_not_exponential(monkeypatch):
    calls, layer, depth = [], [], 10
    for _ in range(depth):
        layer = [Vertex(*layer), Vertex(*layer)]
    monkeypatch.setattr(Vertex, "__getstate__", lambda self: calls.append(self) or vars(self), raising=False)
    assert merge((1, layer), (1, layer, 2, 0), (1, layer, 3, 0))[2:] == (2, 0, 3, 0)
    assert len(calls) <= 3 * 2 * (2 * depth) ** 2  # three states, each quadratic in the number of vertices


@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: {frozenset(each)}], ids=["plain", "nested"])
def test_the_order_of_a_set_is_no_change(wrap):
    sets = list(map(set, [(0, 8, 16), (8, 16, 0), (16, 0, 8)]))  # the hashes collide, so the orders differ
    assert len(set(map(tuple, sets))) == 3
    old, theirs, ours = ((1, {"tags": wrap(each)}) for each in sets)
    assert merge(old, (*theirs, 2, 0), (*ours, 3, 0)) == (1, {"tags": wrap({0, 8, 16})}, 2, 0, 3, 0)


def test_a_cyclic_value_merges():
    def make_cycle():
        value = {}
        value["self"] = value
        return value

    merged = merge((1, make_cycle()), (1, make_cycle(), 2, 0), (1, make_cycle(), 3, 0))
    assert merged[1]["self"] is merged[1] and merged[2:] == (2, 0, 3, 0)


class PlainTree(IOBTree):
    """A subclass that inherits the merge."""


class RefusingTree(IOBTree):
    def _p_resolveConflict(self, old, theirs, ours):
        assert old == ((((1, {}),),),)
        raise ConflictError


@pytest.mark.parametrize(("cls", "merges"), [(PlainTree, True), (IOBucket, True), (RefusingTree, False)])
def test_a_subclass_keeps_its_own_rules(db, cls, merges):
    changes = (lambda tree, _, key=key: tree.update({key: {}}) for key in (1, 2, 3))
    assert commit_concurrently(db, cls(), *changes) == ({1: "{}", 2: "{}", 3: "{}"} if merges else None)


def test_a_wrapper_transforms_the_merged_record():
    from ZODB.tests.hexstorage import HexStorage

    storage = MemoryStorage()
    with closing(ZODB.DB(HexStorage(storage))) as db:
        tree = IOBTree()
        changes = (lambda tree, _, key=key: tree.update({key: {}}) for key in (1, 2, 3))
        assert commit_concurrently(db, tree, *changes) == {1: "{}", 2: "{}", 3: "{}"}
        assert storage.load(tree._p_oid)[0].startswith(b".h")
