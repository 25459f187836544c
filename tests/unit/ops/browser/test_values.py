"""Tests of decoding, formatting and diffing record values without importing their classes."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.ops.browser.diff import NOTHING, diff_records, diff_text
from raftstorage.ops.browser.render import format_age
from raftstorage.ops.browser.values import Comparator, ComparisonTooLarge, format_value, get_elements, to_python
from raftstorage.ops.inspection.pickle_reader import PickleReader, RecordSummary


class Price:
    def __init__(self, amount: int, currency: str) -> None:
        self.amount, self.currency = amount, currency


def read(value: Any, protocol: int = 3) -> Any:
    return PickleReader(pickle.dumps(value, protocol), lambda reference: reference).load()


PLAIN = (
    datetime(2026, 12, 22, 11, 5, 40, 123), datetime(2026, 1, 2, tzinfo=UTC),
    datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/Paris")),
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=2))), date(1815, 12, 23), time(9, 30), timedelta(3, 4, 5),
    Decimal("12.50"), UUID(int=7), 5, -1.5, "text", b"bytes", None, True, 10**30, 2j,
)  # fmt: skip


@pytest.mark.parametrize("protocol", range(6))
def test_plain_values_of_all_protocols(protocol: int) -> None:
    for value in PLAIN:
        assert to_python(read(value, protocol)) == value, value
    for members in ({1, "a"}, frozenset({1, "a"}), set()):
        shown = format_value(read(members, protocol))
        assert shown.replace("'a', 1", "1, 'a'") == repr(members).replace("'a', 1", "1, 'a'")


def test_values_are_formatted_in_python_syntax() -> None:
    value = {"price": Price(5, "EUR"), "when": (date(2026, 1, 2),), "tags": ["a"]}
    expected = "{'price': Price(amount=5, currency='EUR'), 'when': (2026-01-02,), 'tags': ['a']}"
    assert format_value(read(value), 200) == expected
    assert format_value("x" * 100, 10) == "'xxxxxxxx…"
    assert format_value(1 << 100_000) == "an integer of 100,001 bits…"
    inside = get_elements(read(value))
    assert inside is not None
    assert [part.step for part in inside] == ["['price']", "['when']", "['tags']"]


@given(
    st.recursive(
        st.none() | st.integers() | st.text() | st.floats(), lambda some: st.lists(some) | st.tuples(some)
    )
)
def test_value_equals_a_second_parse_of_itself(value: Any) -> None:
    assert Comparator().is_equal(read(value), read(value))
    assert not Comparator().is_equal(read([value]), read([value, 1]))


def doubled(levels: int) -> Any:
    value: Any = ("a",)
    for _ in range(levels):
        value = (value, value)
    return value


def test_exponentially_expanding_value_is_handled_quickly() -> None:
    one, other = read(doubled(90)), read(doubled(90))
    assert len(format_value(one)) <= 60
    with pytest.raises(ComparisonTooLarge):
        Comparator().is_equal(one, other)
    around: list[Any] = []
    around.append(around)
    assert format_value(read(around)).startswith("[[[")


def record(state: Any, name: str = "cars.Car") -> RecordSummary:
    return RecordSummary(name, read(state))


def changed(old: Any, new: Any) -> set[tuple[str, str, str]]:
    def shown(value: Any) -> str:
        return "-" if value is NOTHING else format_value(value)

    return {(each.step, shown(each.old), shown(each.new)) for each in diff_records([record(old)], [record(new)])}


def test_changes_include_their_path() -> None:
    old = {
        "name": "Beetle",
        "tags": ["a", "b", "c"],
        "price": Price(5, "EUR"),
        "seats": {1: "x", 2: "y"},
        "old": 1,
    }
    new = {"name": "Herbie", "tags": ["a", "c"], "price": Price(6, "EUR"), "seats": {1: "x", 2: "z"}, "new": {2}}
    assert changed(old, new) == {
        (".name", "'Beetle'", "'Herbie'"), (".tags[1]", "'b'", "-"), (".price.amount", "5", "6"),
        (".seats[2]", "'y'", "'z'"), (".old", "1", "-"), (".new", "-", "{2}"),
    }  # fmt: skip
    assert changed(old, old) == set()
    assert changed({"x": 1}, {"x": True}) == {(".x", "1", "True")}
    assert changed({"x": {1, 2}}, {"x": {2, 3}}) == {(".x", "1", "-"), (".x", "-", "3")}


@given(
    st.dictionaries(st.text() | st.integers(), st.integers()),
    st.dictionaries(st.text() | st.integers(), st.integers()),
)
def test_changes_transform_the_old_mapping_into_the_new(old: dict[Any, int], new: dict[Any, int]) -> None:
    """Items are matched by key, and the keys `1` and `True` are treated as different."""
    name = "persistent.mapping.PersistentMapping"
    found = diff_records([record({"data": old}, name)], [record({"data": new}, name)])
    assert len(found) == sum(old.get(key) != new.get(key) for key in old.keys() | new.keys())


def test_text_diff() -> None:
    def render_diff(old: str, new: str) -> str:
        signs = {"old": "-", "new": "+", "same": "=", "gap": "~"}
        return "|".join(signs[kind] + text for kind, text in diff_text(old, new))

    assert render_diff("a cat sat", "a dog sat") == "=a |-cat|+dog|= sat"
    assert render_diff("a", "ab") == "=a|+b"
    assert render_diff("1\n2\n3\n4\n", "1\n2\n3\nfour\n") == "~…\n|=3\n|-4\n|+four\n"
    assert render_diff("x" * 50 + "a", "x" * 50 + "b") == f"~…|={'x' * 30}|-a|+b"


def test_format_age() -> None:
    age: Callable[[float], str] = format_age
    assert [age(each) for each in (5, 60, 7200, 86_400 * 3, 86_400 * 400)] == [
        "just now", "1 minute ago", "2 hours ago", "3 days ago", "1 year ago",
    ]  # fmt: skip
    assert age(-100) == "in the future (clock skew)"


@pytest.mark.parametrize(
    ("pickled", "start"),
    [
        pytest.param(b"cm\nC\n)R2b.", "C(C(", id="its own state"),
        pytest.param(b"cm\nC\n)R" * 2000 + b"b" * 1999 + b".", "C(C(", id="nested states"),
        pytest.param(b"cm\nC\n)Rq\0}h\0Nsb.", "C(C(", id="its own attribute name"),
        pytest.param(b"cuuid\nUUID\n)R}Vint\nF1.5\nsb.", "UUID(int=1.5)", id="a float as a UUID"),
        pytest.param(
            b"cdatetime\ntime\n]q\0Rq\1h\0(C\6\0\0\0\0\0\0cdatetime\ntimezone\nh\1\x85Re0.",
            "time(",
            id="its own time zone offset",
        ),
    ],
)
def test_a_malformed_instance_is_shown_as_a_call(pickled: bytes, start: str) -> None:
    assert format_value(PickleReader(pickled, lambda reference: reference).load()).startswith(start)
