"""Which objects a path or a depth selects. The connection is a mock that records each round trip."""

from __future__ import annotations

from collections import UserDict
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from ZODB.POSException import POSKeyError

module = import_module("raftstorage.client.storage.read.prefetch")


class Node(Persistent):
    def method(self): ...


class Slotted:
    __slots__ = ("_v_hidden", "filled", "unset")

    def __init__(self):
        self.filled = self._v_hidden = "slot"


class Folder:
    """A container that has the methods of a mapping, but is not a `Mapping`."""

    def keys(self): ...

    def values(self):
        return ["child"]

    def __contains__(self, key):
        if key == "dangling":
            raise POSKeyError(bytes(8))
        return key == "key"

    def __getitem__(self, key):
        return "child"


@pytest.mark.parametrize(
    ("start", "steps", "expected"),
    [
        ({"a": {"b": 1}}, ("a.b",), [1]),
        ({"a.b": {"c": 1}}, ("a.b.c",), [1]),
        ({"a": {"b": 1}, "a.b": 2}, ("a.b",), [1]),
        ({"a.b": 2}, ("a", "b"), []),
        ({"a": [1, 2]}, ("a.-1",), [2]),
        ({"a": [1, 2]}, ("a", 0), [1]),
        ({"a": [1, 2]}, ("a", 2), []),
        ({"a": "text"}, ("a.0",), []),
        ({"a": "text"}, ("a.*",), []),
        ({"1": "text", 1: "number"}, ("1",), ["text"]),
        ({"a": {"x": 1}, "b": {"y": 2}, "c": {"x": 3}}, ("*.x",), [1, 3]),
        ([{"a.b": 1}, {"a": {"b": 2}}], ("*.a.b",), [1, 2]),
        ([{1}, iter([2])], (..., ...), [1, 2]),
        (IOBTree({1: "one"}), ("1",), ["one"]),
        (SimpleNamespace(a=SimpleNamespace(data=1)), ("a", "data"), [1]),
        (SimpleNamespace(a=1, _p_a=2, _v_a=3), ("*",), [1]),
        (SimpleNamespace(_p_a=2), ("_p_a",), []),
        (SimpleNamespace(a=int), ("a",), []),
        (SimpleNamespace(), ((1,),), []),
        (UserDict(a=1), ("data",), []),
        (Node(), ("method",), []),
        (Slotted(), ("*",), ["slot"]),
        (Folder(), ("*",), ["child"]),
        (Folder(), ("key",), ["child"]),
        (Folder(), ("other",), []),
        (1, (), [1]),
    ],
)
def test_a_path_selects_items_before_attributes_and_skips_what_is_missing(start, steps, expected):
    assert module.follow_steps(Mock(), start, module.to_steps(steps)) == (expected, 0)


def test_a_failed_load_is_not_taken_for_a_missing_key():
    with pytest.raises(POSKeyError):
        module.resolve_path(Folder(), "dangling")


def test_a_path_is_resolved_as_far_as_it_exists():
    start = {"a.b": (items := [holder := SimpleNamespace(c=1)])}
    steps = [(start, "a.b", True, items), (items, 0, True, holder), (holder, "c", False, 1)]
    assert module.resolve_path(start, "a.b.0.c.d.e") == (steps, "d.e")
    assert module.resolve_path(start, "") == ([], "")


def attach(jar, number, *, is_ghost=True):
    node = Node()
    node._p_oid, node._p_jar = number.to_bytes(8), jar
    if is_ghost:
        node._p_deactivate()
    return node


@pytest.mark.parametrize(("limit", "reached", "count"), [(9, 4, 3), (3, 2, 3), (2, 1, 2)])
def test_each_step_requests_the_ghosts_of_its_connection_within_the_limit(limit, reached, count):
    jar = Mock()
    holder, ghost = attach(jar, 0, is_ghost=False), attach(jar, 1)
    holder.__dict__["items"] = items = [ghost, ghost, attach(jar, 2, is_ghost=False), attach(Mock(), 3)]
    found = module.follow_steps(jar, [holder], module.to_steps((), "0.items.*"), limit)
    assert found == (items[:reached], count)
    assert [each.args[0] for each in jar.prefetch.call_args_list] == [[], [], [ghost]]
    assert module.list_children(ghost) == [] and jar.setstate.called


@pytest.mark.parametrize(
    ("depth", "limit", "levels"), [(1, 9, [[1, 2]]), (2, 9, [[1, 2], [3, 4]]), (2, 3, [[1, 2], [3]])]
)
def test_a_depth_requests_each_object_once_and_level_by_level(monkeypatch, depth, limit, levels):
    graph = {0: [1, 2], 1: [0, 2, 3], 2: [4]}
    monkeypatch.setattr(module, "references", graph.__getitem__)
    monkeypatch.setattr(module, "MAX_OBJECTS", limit)
    jar = Mock(load=lambda oid: (oid, "serial"))
    assert module.prefetch(SimpleNamespace(_p_jar=jar, _p_oid=0), depth=depth) == sum(map(len, levels))
    assert [each.args[0] for each in jar.prefetch.call_args_list] == levels


@pytest.mark.parametrize(
    ("steps", "options", "text"),
    [
        ((), {"depth": -1}, "depth"),
        (("a",), {"depth": 1}, "depth"),
        ((1,), {"path": "a"}, "not both"),
        ((), {}, "not in"),
    ],
)
def test_contradictory_arguments_and_new_objects_are_refused(steps, options, text):
    with pytest.raises(ValueError, match=text):
        module.prefetch(Node(), *steps, **options)
