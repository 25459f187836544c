"""What counts as a change of a bucket's item. `tests/conformance` compares whole merges with FileStorage's."""

from __future__ import annotations

import logging
from collections import OrderedDict
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from itertools import permutations
from zoneinfo import ZoneInfo

import pytest
import raftstorage.client
import transaction
import ZODB
from BTrees.IOBTree import IOBTree, IOBucket, IOBucketPy
from BTrees.OOBTree import OOBucket, OOBucketPy
from raftstorage.client.memory import MemoryStorage
from raftstorage.client.zodb.merging import bucket_merge
from raftstorage.client.zodb.merging.bucket_merge import MergeRefused, find_resolver, merging_for_undo
from raftstorage.client.zodb.merging.conflict_resolution import REFERENCES
from ZODB.ConflictResolution import BadClass, PersistentReference
from ZODB.POSException import ConflictError

NAN = float("nan")


class Unordered:
    """An application's value that has neither `__lt__` nor `__eq__`."""

    def __init__(self, content):
        self.content = content

    def __repr__(self):
        return f"Unordered({self.content!r})"


def make_values(one, other):
    """Return values that all differ, although many are equal. `one` and `other` are references."""
    plain = [1, 1.0, True, Decimal("1.0"), Decimal("1.00"), 0.0, -0.0, NAN, None, "a", b"a", (), [], one, other]
    return [
        *plain,
        *({7: each} for each in plain),
        *([{"deep": (each,)}] for each in plain[:3]),
        *map(Unordered, (1, True, one, other)),
        *({1: 1, 2: 2}, {2: 2, 1: 1}, OrderedDict({1: 1, 2: 2}), {1.0: 1, 2: 2}),
        *({"set": each} for each in ({1}, {True}, frozenset({1}))),
    ]


@pytest.fixture(params=["ZODB.DB", "open"])
def db(request, caplog):
    with closing(
        ZODB.DB(MemoryStorage()) if request.param == "ZODB.DB" else raftstorage.client.open("memory:")
    ) as db:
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
        return {key: repr(value) for key, value in merged.items()}


def merge(old, theirs, ours, cls=IOBucket):
    """Return the merged keys and values, or None after a conflict."""
    try:
        return find_resolver(cls(), REFERENCES)((old,), (theirs,), (ours,))[0]
    except (ConflictError, MergeRefused):
        return None


def make_references():
    return [PersistentReference(bytes([number]) * 8) for number in range(2)]


@pytest.mark.parametrize("cls", [IOBucket, IOBucketPy])
def test_a_change_between_any_two_values_is_kept_unless_the_old_value_has_a_reference(cls):
    targets = make_references()
    olds, copies, news = (make_values(*targets) for _ in range(3))
    for was, now in permutations(range(len(olds)), 2):
        # BTrees cannot compare the value of key 0.
        old, changed = (0, Unordered(0), 1, olds[was]), (0, Unordered(0), 1, news[now])
        inserted = (0, Unordered(0), 1, copies[was], 2, 0)
        expected = repr(None if "PR(" in repr(olds[was]) else (*changed, 2, 0))
        assert repr(merge(old, changed, inserted, cls)) == repr(merge(old, inserted, changed, cls)) == expected
        for other in ((0, Unordered(0)), (0, Unordered(0), 1, "another value"), changed):
            assert merge(old, changed, other, cls) is None


@pytest.mark.parametrize(
    ("make_old", "make_new"),
    [
        (lambda a, b: {1: a}, lambda a, b: {0: b, 1: a}),
        (lambda a, b: {1: [a, 1]}, lambda a, b: {1: [a, 2, b]}),
        (lambda a, b: OrderedDict(x=a, y=1), lambda a, b: OrderedDict(x=a, y=2)),
        (lambda a, b: Unordered((a, 1)), lambda a, b: Unordered((a, 2))),
        (lambda a, b: {1: a, 2: b}, lambda a, b: {1: b, 2: a}),
        (lambda a, b: {1: {Unordered(a)}}, lambda a, b: {1: {Unordered(b)}}),
    ],
)
def test_an_item_with_a_reference_merges_only_if_it_is_unchanged(make_old, make_new):
    targets = make_references()
    old, new, copy, other_copy = (make(*targets) for make in (make_old, make_new, make_old, make_old))
    for changes in permutations([(0, {}, 1, new), (0, {}, 1, copy, 2, 0)]):
        assert merge((0, {}, 1, old), *changes) is None
    assert merge((0, {}, 1, old), (0, {1: 1}, 1, other_copy), (0, {}, 1, copy, 2, 0))[::2] == (0, 1, 2)


def test_a_change_of_the_class_in_a_reference_is_not_dropped():
    def refer(class_name):  # ZODB creates a placeholder for a missing class in each state
        return PersistentReference((bytes(8), BadClass("missing", class_name)))

    assert merge((1, refer("Old")), (1, refer("Old"), 2, 0), (1, refer("Old"), 3, 0))[2:] == (2, 0, 3, 0)
    assert merge((1, refer("Old")), (1, refer("New"), 2, 0), (1, refer("Old"), 3, 0)) is None
    assert merge((1, refer("Old")), (1, refer("New"), 2, 0), (1, refer("New"), 3, 0)) is None


@pytest.mark.parametrize("cls", [IOBucket, IOBucketPy])
@pytest.mark.parametrize("first", [int, dict], ids=["ordered", "unordered"])
def test_the_same_change_in_both_transactions_conflicts(cls, first):
    targets = make_references()
    olds, theirs, ours = (make_values(*targets) for _ in range(3))
    for was, now in permutations(range(len(olds)), 2):
        states = ((0, first(), 1, value) for value in (olds[was], theirs[now], ours[now]))
        assert merge(*states, cls) is None, (olds[was], ours[now])


@pytest.mark.parametrize("cls", [IOBucket, IOBucketPy])
def test_a_deletion_between_unordered_values_merges_unless_it_removes_a_reference(cls):
    targets = make_references()
    for old, copy in zip(make_values(*targets), make_values(*targets), strict=True):
        expected = repr(None if "PR(" in repr(old) else (0, Unordered(0), 2, 0))
        for changes in permutations([(0, Unordered(0)), (0, Unordered(0), 1, copy, 2, 0)]):
            assert repr(merge((0, Unordered(0), 1, old), *changes, cls)) == expected


@pytest.mark.parametrize("cls", [OOBucket, OOBucketPy])
def test_a_change_of_a_keys_type_is_not_dropped(cls):
    for changes in permutations([(1.0, 0), (1, 0, 2, 0)]):
        assert repr(merge((1, 0), *changes, cls)) in ("(1.0, 0, 2, 0)", "None")
    for changes in permutations([(1.0, Unordered(0)), (1, Unordered(0), 2, 0)]):
        assert repr(merge((1, Unordered(0)), *changes, cls)) == "(1.0, Unordered(0), 2, 0)"


@pytest.mark.parametrize("first", [int, dict], ids=["ordered", "unordered"])
def test_keys_may_be_none_or_unhashable(first):
    merged = merge((None, first(), [2], 0), (None, first(), [1], 1, [2], 0), (None, first(), [2], 2), OOBucket)
    assert merged == (None, first(), [1], 1, [2], 2)


@pytest.mark.parametrize("make_part", [list, set])
def test_sharing_a_mutable_part_is_a_change(make_part):
    shared = make_part()
    old, theirs, ours = [make_part(), make_part()], [shared, shared], [make_part(), make_part()]
    assert merge((1, old), (1, theirs), (1, ours, 2, 0)) is None
    merged = merge((0, {}, 1, old), (0, {}, 1, theirs), (0, {}, 1, ours, 2, 0))
    assert merged[3][0] is merged[3][1]


@pytest.mark.parametrize("first", [int, dict], ids=["ordered", "unordered"])
def test_a_merge_does_not_separate_a_changed_value_from_a_part_that_it_shares(first):
    def make_state(number):
        shared = []
        return 0, first(), 1, (shared, number), 2, shared

    assert merge(make_state(0), make_state(1), (*make_state(0), 3, 0)) is None
    assert merge(make_state(0), (*make_state(0), 4, 0), (*make_state(0), 3, 0))[6:] == (3, 0, 4, 0)


class Sentinel:
    """A global that is pickled by name, as `Missing.Value` is."""

    def __reduce__(self):
        return "SENTINEL"


SENTINEL = Sentinel()


@pytest.mark.parametrize("first", [int, dict], ids=["ordered", "unordered"])
@pytest.mark.parametrize(
    "make",
    [
        lambda: "ab".upper(),
        lambda: tuple(range(2)),
        lambda: Decimal(1),
        lambda: SENTINEL,
        lambda: Sentinel,
        lambda: datetime(2020, 1, 1, tzinfo=ZoneInfo("Europe/Paris")),  # all such dates share one time zone
    ],
)
def test_sharing_an_immutable_part_or_a_global_is_no_change(first, make):
    shared = make()
    old = 0, first(), 1, (make(), make())
    theirs = 0, first(), 1, (shared, shared), 2, shared
    ours = 0, first(), 1, (make(), make()), 3, 0
    assert merge(old, theirs, ours) == (*theirs, 3, 0)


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


class Incomparable:
    """A key that can be stored in a bucket of its own."""

    def __lt__(self, other):
        raise ConflictError


def store_again(tree, root):
    tree._p_activate()
    tree._p_changed = True


@pytest.mark.parametrize(
    ("cls", "items", "merges"),
    [
        pytest.param(IOBucket, {1: {}, 2: 0}, True, id="bucket"),
        pytest.param(IOBTree, {1: {}, 2: 0}, True, id="inline bucket"),
        pytest.param(IOBucket, {}, False, id="empty bucket"),
        pytest.param(IOBTree, {}, False, id="empty tree"),
        pytest.param(IOBTree, dict.fromkeys(range(100)), False, id="interior node"),
        pytest.param(RefusingTree, {1: {}}, False, id="own resolver"),
        pytest.param(OOBucket, {Incomparable(): 0}, False, id="incomparable key"),
    ],
)
def test_identical_records_merge_as_other_records_but_without_a_comparison(db, monkeypatch, cls, items, merges):
    if merges:
        monkeypatch.delattr(bucket_merge, "Comparer")
    merged = commit_concurrently(db, cls(), lambda tree, _: tree.update(items), store_again, store_again)
    assert merged == ({1: "{}", 2: "0"} if merges else None)


def test_two_identical_records_do_not_hide_the_change_in_the_third(db):
    def insert(tree, root):
        tree[2] = 0

    def race(*changes):
        return commit_concurrently(db, IOBucket({1: {}}), lambda *_: None, *changes)

    assert race(insert, store_again) == race(store_again, insert) == {1: "{}", 2: "0"}
    assert race(insert, insert) is None


def test_an_undo_does_not_merge_identical_records_that_btrees_refuses():
    with closing(ZODB.DB(storage := MemoryStorage())) as db:
        with db.transaction() as connection:
            connection.root()["tree"] = tree = IOBucket({1: Unordered(0)})
        data, serial = storage.load(tree._p_oid)
        assert storage.tryToResolveConflict(tree._p_oid, serial, serial, data, data) == data
        with merging_for_undo(), pytest.raises(ConflictError):
            storage.tryToResolveConflict(tree._p_oid, serial, serial, data, data)


def test_a_wrapper_transforms_the_merged_record():
    from ZODB.tests.hexstorage import HexStorage

    storage = MemoryStorage()
    with closing(ZODB.DB(HexStorage(storage))) as db:
        tree = IOBTree()
        changes = (lambda tree, _, key=key: tree.update({key: {}}) for key in (1, 2, 3))
        assert commit_concurrently(db, tree, *changes) == {1: "{}", 2: "{}", 3: "{}"}
        assert storage.load(tree._p_oid)[0].startswith(b".h")


@pytest.mark.parametrize("deleter", [0, 1])
@pytest.mark.parametrize(("value", "expected"), [(1, (0, 0, 2, 0)), (True, None)])
def test_a_deletion_does_not_drop_a_change_that_leaves_the_value_equal(deleter, value, expected):
    changes = [(0, 0, 1, value, 2, 0)]
    changes.insert(deleter, (0, 0))
    assert merge((0, 0, 1, 1), *changes) == expected
