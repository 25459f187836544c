"""Every value that pickle can store gives a page, and different values look different or are marked as cut."""

from __future__ import annotations

import re
from collections import OrderedDict, defaultdict
from contextlib import closing
from datetime import datetime, timedelta, timezone

import pytest
import ZODB
from BTrees.IOBTree import IOBTree
from BTrees.OOBTree import OOBTree
from hypothesis import given, settings
from hypothesis import strategies as st
from ZODB.FileStorage import FileStorage

from tests.unit.ops.browser.pages import Page

HOURS = timedelta(hours=2)
TEXTS = st.text(st.characters(exclude_categories=()), max_size=4) | st.sampled_from(
    ["1", "None", "a" * 700, "\\n"]
)
SCALARS = st.one_of(
    st.sampled_from([None, True, 0, 1, 1.0, -0.0, 1j, 1 << 9000]),
    TEXTS,
    st.binary(max_size=70),
    st.decimals(allow_nan=False),
    st.uuids(),
    st.dates(),
    st.timedeltas(),
    st.datetimes(timezones=st.sampled_from([None, timezone(HOURS), timezone(HOURS, "CEST")])),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        st.dictionaries(SCALARS, inner, max_size=3),
        st.dictionaries(SCALARS, inner, max_size=3).map(OrderedDict),
        st.sets(SCALARS, max_size=1),
        st.frozensets(SCALARS, max_size=1),
    ),
    max_leaves=6,
)


@pytest.fixture(scope="module")
def browse(tmp_path_factory):
    """Return a function that stores a value as root["value"], and returns the root's page."""
    storage = FileStorage(str(tmp_path_factory.mktemp("values") / "Data.fs"))
    with closing(ZODB.DB(storage)) as db:
        root = Page.open_root(storage)

        def store(value):
            with db.transaction() as connection:
                connection.root()["value"] = value
            return root.open("/")

        yield store


def read_cell(page):
    """Return the value's markup without its links. Its classes and attributes select the quotes and type names."""
    return re.sub(r'href="[^"]*"', "", page.html.split("<td>")[1])


@settings(deadline=None, max_examples=60)
@given(VALUES, VALUES)
def test_different_values_look_different_or_are_marked(browse, one, other):
    cells = []
    for value in (one, other):
        root = browse(value)
        assert root.status == root.click("'value'").status == 200
        cells.append(read_cell(root))
    assert cells[0] != cells[1] or repr(one) == repr(other) or 'class="more"' in cells[0]


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (OrderedDict(host="db1"), "OrderedDict({'host': 'db1'})"),
        (defaultdict(list, host=[1]), "{'host': [1]}"),
        ("file\udcff", "file\\udcff"),
        (set(), "set()"),
        ({None: 1}, "{None: 1}"),
        (datetime(2026, 7, 1, 12, tzinfo=timezone(HOURS, "CEST")), "2026-07-01 12:00:00+02:00 CEST"),
    ],
    ids=["OrderedDict", "defaultdict", "surrogate", "empty set", "None as a key", "time zone"],
)
def test_a_value_is_readable(browse, value, shown):
    assert shown in browse(value).text


def test_a_pytz_time_is_readable(browse):
    pytz = pytest.importorskip("pytz")
    value = pytz.timezone("Europe/Paris").localize(datetime(2026, 7, 1, 12))
    assert "2026-07-01 12:00:00+02:00 Europe/Paris" in browse(value).text


def test_a_long_value_is_reachable_to_its_end(browse):
    assert "END" in browse(b"x" * 2048 + b"END").click("'value'").text
    first = browse("x" * 250_000 + "END").click("'value'")
    assert "200,000 of 250,003" in first.text and "END" in first.click("next").text
    page = browse({"a": {"a": {"a": {"a": {"a": {"a": {"a": "END"}}}}}}})
    assert "END" in page.click("open").click("'a'").click("'a'").text


def test_long_keys_with_one_prefix_are_distinct(browse):
    page = browse(OOBTree({f"{'a' * 100}{number}{'b' * 100}": number for number in range(20)})).click("'value'")
    assert len(set(re.findall(r'<th scope="row"><a [^>]*>(.*?)</a>', page.html))) == 20


@pytest.mark.parametrize(
    ("tree", "typed", "first_row", "is_found"),
    [
        (OOBTree({"a": 1, "c": 2}), "c", "'c' 2", True),
        (OOBTree({"a": 1, "c": 2}), "'c'", "'c' 2", True),
        (OOBTree({"a": 1, "c": 2}), "b", "'c' 2", False),
        (OOBTree({None: 1, "c": 2}), "None", "None 1", True),
        (IOBTree({1: 1, 7: 2}), "007", "7 2", True),
        (IOBTree({1: 1, 7: 2}), "seven", "1 1", False),
    ],
)
def test_a_search_finds_the_key_or_says_that_it_is_absent(browse, tree, typed, first_row, is_found):
    page = browse(tree).click("'value'").ask(f"find={typed}")
    assert ("no such key" not in page.text) == is_found
    assert (
        " ".join(re.sub("<[^>]+>", " ", page.html.split("<tr>")[1]).split())
        .replace("&#39;", "'")
        .startswith(first_row)
    )
