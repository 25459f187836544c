"""Pages and their cursors."""

import base64
import math
import pickle
import re
from datetime import date, time, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from raftstorage.client.collections import Collection, InvalidCursor, nocase
from raftstorage.client.collections.query import pages

from tests.unit.client.collections.invoices import Status, Thing


def store(connection, values, **declaration):
    things = connection.root["things"] = Collection(Thing, **declaration)
    things.update(Thing(value=value) for value in values)
    return things


def values_of(page):
    return [thing.value for thing in page]


@pytest.mark.parametrize("indexes", [[], ["value"]])
def test_a_cursor_holds_every_kind_of_value(connection, indexes):
    values = [
        None, math.nan, -math.inf, Decimal("0.1"), 0.2, 10**30, "", "a&b=/?\ud800é", b"\xff", date(2026, 1, 1),
        time(1, 2, 3, 4), timedelta.max, UUID(int=1), Thing(), (1, ("a", None)), Status.OPEN, Status.PAID,
    ]  # fmt: skip
    query = store(connection, reversed(values), indexes=indexes).find().order_by("value")
    page, seen = query.page(1, cursor=""), []
    while page.next:
        assert re.fullmatch(r"[A-Za-z0-9_-]+", page.next)
        seen += values_of(page)
        page = query.page(1, page.next)
    assert seen + values_of(page) == values


def test_editing_the_last_member_skips_nothing(connection):
    query = store(connection, range(6), indexes=["value"]).find().order_by("value")
    first = query.page(2)
    first.items[-1].value = 100
    assert values_of(query.page(2, first.next)) == [2, 3]


@pytest.mark.parametrize("order", [("value",), ("-value",), ()])
def test_an_empty_page_leads_back(connection, order):
    query = store(connection, [1, 1, 1], indexes=["value"]).find().order_by(*order)
    first = query.page(2)
    query[2:].delete()
    empty = query.page(2, first.next)
    assert (empty.items, empty.next) == ([], None)
    assert query.page(2, empty.previous).items == first.items


def test_invalid_cursors(connection):
    things = store(connection, range(3), indexes=["value"])
    query = things.find().order_by("value")
    good = query.page(1).next

    def with_checksum(body):
        context = things._p_oid + b"[('value', False, False)]"
        return base64.urlsafe_b64encode(pages._checksum(context, body) + body).decode().rstrip("=")

    assert values_of(query.page(5, with_checksum(b"[0,0,[2,1]]"))) == [1, 2]
    bodies = [
        pickle.dumps(Thing), b"[0,0]", b"[2,0,[2,1]]", b"[0,-1,[2,1]]", b"[0,1e3,[2,1]]", b"[0,0,[3,1]]",
        b"[0,0,[2,NaN]]", b'[0,0,[2,"sNaN"]]', b'[0,0,[2,"x"]]', b'[0,0,[5,"x"]]', b"[0,0,[10,[1]]]",
        b"[0,0,[99,0]]", b"[0,0,[7,1" + b"0" * 30 + b"]]", b"[" * 20_000, b"[0,1" + b"0" * 20 + b",[2,1]]",
    ]  # fmt: skip
    other_order = things.find().order_by("-value").page(1).next
    other_collection = store(connection, range(3)).find().order_by("value").page(1).next
    altered = [good[:-1], good + "A", good.swapcase(), "é", " ", "A" * 10**6, 5, good.encode()]
    for cursor in [*altered, other_order, other_collection, *map(with_checksum, bodies)]:
        with pytest.raises(InvalidCursor, match="or None for the first page"):
            query.page(1, cursor)


def test_queries_that_cannot_be_paged(connection):
    things = store(connection, ["a " * 40_000, "b"], text=["value"])
    with pytest.raises(ValueError, match="positive integer, not '20'"):
        things.find().page("20")
    with pytest.raises(ValueError, match="by relevance"):
        things.search("b").page(1)
    with pytest.raises(ValueError, match="cannot follow a slice"):
        things.find()[:5].page(1)
    with pytest.raises(ValueError, match="Sort by shorter attributes"):
        things.find().order_by("value").page(1)


def test_a_cursor_is_refused_after_the_collation_has_changed(connection):
    things = connection.root["things"] = Collection(Thing, indexes=[nocase("name")])
    things.update(Thing(name=name) for name in ("Ada", "Bob"))
    query = things.find().order_by("name")
    cursor = query.page(1).next
    things.declare(indexes=["name"])
    with pytest.raises(InvalidCursor):
        query.page(1, cursor)
