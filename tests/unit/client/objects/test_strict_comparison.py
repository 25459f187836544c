"""Tests of which differences between two states strict mode treats as a change."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from copy import deepcopy
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.strict import find_difference, try_pickle, try_unpickle

from tests.unit.client.objects.sample_classes import Plain

PLAIN = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.binary(max_size=3)
KEYS = (
    st.integers() | st.text(max_size=5) | st.dates() | st.uuids() | st.tuples(st.integers(), st.text(max_size=2))
)


def containers(parts: Any) -> Any:
    return (
        st.lists(parts, max_size=4)
        | st.dictionaries(KEYS, parts, max_size=4)
        | st.builds(Plain, parts)
        | st.lists(parts, max_size=3).map(deque)
        | st.dictionaries(KEYS, parts, max_size=3).map(OrderedDict)
        | st.dictionaries(KEYS, parts, max_size=3).map(lambda items: defaultdict(list, items))
        | st.lists(parts, max_size=3).map(tuple)
        | st.sets(KEYS, max_size=6)
    )


VALUES = st.recursive(PLAIN | st.decimals() | st.datetimes() | st.sets(KEYS), containers, max_leaves=12)


def mutable(value: Any) -> list[Any]:
    """Find every nested value that can be changed in place."""
    if isinstance(value, list | tuple | deque):
        inner = [each for part in value for each in mutable(part)]
    elif isinstance(value, dict):
        inner = [each for part in value.values() for each in mutable(part)]
    else:
        inner = mutable(value.value) if isinstance(value, Plain) else []
    return inner + ([] if isinstance(value, tuple) or not isinstance(value, CHANGES) else [value])


CHANGES = (list, dict, deque, set, Plain)


def change(value: Any) -> None:
    if isinstance(value, list | deque):
        value.append("new")
    elif isinstance(value, dict):
        value["new key"] = "new"
    elif isinstance(value, set):
        value.add("new key")
    else:
        value.value = ["new", value.value]


def read_again(value: Any) -> Any:
    return try_unpickle(try_pickle(value), ClassResolver(None, None))


@settings(max_examples=300, deadline=None)
@given(VALUES, st.randoms(use_true_random=False))
def test_every_change_is_found_without_false_positives(value: Any, random: Any) -> None:
    before = read_again(value)
    assert find_difference(before, read_again(value)) is None
    assert find_difference(before, read_again(deepcopy(value))) is None
    if candidates := mutable(value):
        target = random.choice(candidates)
        changed = list if isinstance(target, Plain) and type(target.value) is list else type(target)
        change(target)
        found = find_difference(before, read_again(value))
        assert found is not None
        assert type(found.changed) is changed  # for an object that holds a list, the list is reported


class Joined:
    """Reduces to different arguments after it has been used, like Path in Python 3.14."""

    def __init__(self, *parts: str) -> None:
        self._v_parts = list(parts)

    def __reduce__(self) -> Any:
        return type(self), tuple(self._v_parts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Joined) and "/".join(self._v_parts) == "/".join(other._v_parts)

    def __hash__(self) -> int:
        return hash("/".join(self._v_parts))


def test_using_an_immutable_value_is_not_a_change() -> None:
    assert find_difference(Joined("a", "b"), Joined("a/b")) is None
    assert find_difference([Joined("a", "b")], [Joined("a/c")]) is not None
