"""Tests of collection pages, which search by index without importing the members' classes."""

from __future__ import annotations

import re
import sys
import types
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from enum import Enum
from html import unescape
from typing import Any

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import Database
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, each
from raftstorage.ops.browser import search
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source

pytestmark = pytest.mark.integration

SHOP = "shop_of_the_browser"


@pytest.fixture(scope="module")
def shop() -> Iterator[Any]:
    """A module with the members' classes. It is removed before the pages are rendered."""
    module: Any = types.ModuleType(SHOP)
    for name in ("Author", "Book"):
        start = {"__module__": SHOP, "__init__": lambda self, **all_: vars(self).update(all_)}
        made = type(name, (Persistent,), start)
        setattr(module, name, made)
    module.Status = Enum("Status", {"PAID": "paid", "OPEN": "open", "VOID": 7}, module=SHOP)  # type: ignore[misc]
    sys.modules[SHOP] = module
    yield module
    sys.modules.pop(SHOP, None)


@pytest.fixture(scope="module")
def db(shop: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    with open_database(f"embedded:{tmp_path_factory.mktemp('shop') / 'data'}") as db:
        with db.transaction("the shop opens") as connection:
            authors = connection.root["authors"] = Collection(shop.Author, indexes=["name"])
            books = connection.root["books"] = Collection(
                shop.Book,
                key="isbn",
                indexes=["author", "published", "price", each("tags"), "status", "tax"],
                text=["title"],
            )
            ada, jane = (authors.add(shop.Author(name=name)) for name in ("Ada", "Jane"))
            for number in range(120):
                books.add(
                    shop.Book(
                        isbn=f"{number:03}",
                        title=f"Book {number}" if number else "<b>Emma</b> of Highbury",
                        author=ada if number % 3 else jane,
                        published=date(1990 + number // 12, 1 + number % 12, 5),
                        price=number / 2,
                        tags=["novel", "old"][: number % 3],
                        status=shop.Status("paid" if number < 3 else 7 if number < 5 else "open"),
                        tax=Decimal(number) / 100,
                    )
                )
        with db.transaction("cheaper") as connection:
            connection.root["books"]["007"].price = 1000
        with db.transaction("sold out") as connection:
            connection.root["books"].remove(connection.root["books"]["119"])
        del sys.modules[SHOP]
        yield db


def page_text(db: Database, path: str, **query: str) -> str:
    """Return the text of a page."""
    response = create_app(Source(db.storage)).test_client().get(path, query_string=query)
    assert response.status_code == 200, response.text
    body = re.sub(r"<[^>]+>", " ", response.text.split("<main>")[1])
    return " ".join(unescape(body).split())


@pytest.fixture(scope="module")
def books(db: Database) -> str:
    page = create_app(Source(db.storage)).test_client().get("/").text
    found = re.search(r'href="(/object/\w+)[^"]*">&#39;books&#39;', page)
    assert found is not None
    return found[1]


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ({}, 119),
        ({"is_isbn": "005"}, 1),
        ({"is_isbn": "01*"}, 10),
        ({"is_published": "1990"}, 12),
        ({"is_published": "1990-02"}, 1),
        ({"is_published": "1990-02-05"}, 1),
        ({"is_published": "1990..1991"}, 24),
        ({"is_price": "..2"}, 5),
        ({"is_price": "1000"}, 1),
        ({"is_price": "50..", "is_tags": "old"}, 6),
        ({"is_tags": "none of them"}, 0),
        ({"words": "highbury"}, 1),
        ({"is_status": "paid"}, 3),
        ({"is_status": "PAID"}, 3),
        ({"is_status": "Status.PAID"}, 3),
        ({"is_status": "Status('paid')"}, 3),
        ({"is_status": "Status(7)"}, 2),
        ({"is_status": "late"}, 0),
        ({"is_author": "Jane"}, 40),
        ({"is_author": "Nobody"}, 0),
        ({"is_tax": "0.07"}, 1),
        ({"is_tax": "0.07..0.09"}, 3),
        ({"is_tax": "..0.03"}, 4),
    ],
)
def test_search_finds_the_matching_members(db: Database, books: str, query: dict[str, str], count: int) -> None:
    assert f" {count} of {SHOP}.Book" in page_text(db, books, **query)


def test_table_is_sorted_and_paginated(db: Database, books: str) -> None:
    page = page_text(db, books, by="-price")
    assert "Book title author published price status tax '007'" in page
    assert re.search(r"'007' Book 7 Ada 1990-08-05 1000 Status(\.OPEN|\('open'\)) 0.07 '118'", page)
    assert "'000' <b>Emma</b> of Highbury Jane 1990-01-05 0.0" in page_text(db, books, by="price")
    assert "'050'" not in page_text(db, books)
    assert "'050'" in page_text(db, books, first="50")


def test_a_large_collection_is_searched_by_id_instead_of_label(
    db: Database, books: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "MAX_LABEL_SEARCH_MEMBERS", 100)
    assert "Enter the id of the referenced object" in page_text(db, books, is_author="Jane")
    assert f" 0 of {SHOP}.Book" in page_text(db, books, is_status="late")


def test_table_shows_persistent_lists_and_zope_dates(tmp_path: Any) -> None:
    from DateTime import DateTime

    zope_date = DateTime("2026-12-26 11:30:00 GMT+1")
    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        with db.transaction() as connection:
            for name in "ab":
                connection.root[name] = row = PersistentMapping()
                row.tags, row.created = PersistentList(["rush"]), zope_date
        assert "tags created 'a' ['rush'] 2026-12-26 10:30:00+00:00" in page_text(db, "/")


def test_invalid_search_shows_an_error(db: Database, books: str) -> None:
    assert "is not a valid range" in page_text(db, books, is_price="..")
    assert f"0 of {SHOP}.Book" in page_text(db, books, is_author="0x999999")
    page_text(db, books, words='"')
    page_text(db, books, by="nothing")
    page_text(db, books, is_nothing="5")


def test_members_have_paths_and_indexes_are_hidden(db: Database, books: str) -> None:
    _, cheaper, opened = db.undo_log()[:3]
    page = page_text(db, f"/transactions/{cheaper.tid.hex()}")
    assert "root['books']['007'] Book" in page
    assert ".price 3.5 → 1000" in page
    assert "index" not in page
    assert "Leaf" not in page
    history = page_text(db, f"{books}/history")
    assert "sold out" in history
    assert "Book isbn='119'" in history
    then = page_text(db, books, at=opened.tid.hex())
    assert f" 120 of {SHOP}.Book" in then


def test_no_class_is_imported(db: Database, books: str) -> None:
    page_text(db, books, words="book")
    assert SHOP not in sys.modules


def test_invalid_collection_record_shows_an_error(tmp_path: Any) -> None:
    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        with db.transaction() as connection:
            fake = connection.root["fake"] = Collection.__new__(Collection)
            vars(fake).update(_counts=5, _members={1: 2})
        client = create_app(Source(db.storage)).test_client()
        assert "Collection" in client.get("/").text
        assert client.get("/object/1").status_code == 400
        for page in ("/object/1/history", "/object/1/references"):
            assert client.get(page).status_code == 200
