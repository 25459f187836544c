"""Tests of the pages of `raftstorage browse`, on a database with HTML markup in every string."""

from __future__ import annotations

import re
import sys
import types
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from html import unescape
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from BTrees.OOBTree import OOBTree, OOTreeSet
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source, open_read_only
from werkzeug.test import TestResponse

pytestmark = pytest.mark.integration

MARKUP = "</title></pre><script>alert('x')</script><img src=x onerror=\"alert(1)\">"
#: Every HTML tag that the templates use.
TAGS = """
    html meta link title nav main footer header section h1 h2 p a span form input button table thead tbody tr th td
    dl div dt dd ul li code pre del ins time img b
"""
PNG = b"\x89PNG\r\n\x1a\n" + b"\0" * 20


class Tags(HTMLParser):
    """Collects a page's URLs and link texts. Raises AssertionError on markup that no template contains."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.addresses: set[str] = set()
        self.links: list[list[str]] = []  # (text, URL)
        self.feed(page)

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        assert tag in TAGS.split(), self.get_starttag_text()
        named = dict(attributes)
        assert not any(name.startswith("on") or name == "style" for name in named), self.get_starttag_text()
        for name in ("href", "src", "action"):
            address = named.get(name) or "/"
            assert address == "data:," or re.match("/(?!/)", address), self.get_starttag_text()
            self.addresses.add(address)
        if tag == "a":
            self.links.append(["", named["href"] or ""])

    def handle_data(self, data: str) -> None:
        if self.links:
            self.links[-1][0] += data


def hostile_class() -> type:
    """Return a persistent class whose module and name contain markup."""
    module = types.ModuleType(MARKUP)
    cls = type(MARKUP, (Persistent,), {"__module__": MARKUP})
    setattr(module, MARKUP, cls)
    sys.modules[MARKUP] = module
    return cls


class Book(Persistent):
    def __init__(self, title: str, **more: Any) -> None:
        self.title = title
        vars(self).update(more)


@pytest.fixture(scope="module")
def db_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("browse")
    db_address = f"embedded:{directory / 'data'}"
    hostile = hostile_class()
    with open_database(db_address, blob_dir=str(directory / "blobs")) as db:

        def change(what: Callable[[Any], object]) -> None:
            with db.transaction(MARKUP) as connection:
                connection.transaction_manager.get().user = MARKUP
                connection.transaction_manager.get().setExtendedInfo(MARKUP, MARKUP)
                what(connection.root())

        def begin(root: Any) -> None:
            book = Book("Emma", pages=474, price=Decimal("9.90"), tags=["novel"], blurb="one\ntwo\nthree\n")
            root["books"] = OOBTree({f"{number:04}": Book(f"Book {number}", author=book) for number in range(200)})
            root["books"]["0000"] = book
            root["names"] = OOTreeSet([MARKUP, "a"])
            root["list"] = PersistentList([MARKUP] * 120)
            thing = hostile()
            setattr(thing, MARKUP, MARKUP)
            thing.leaves = {
                MARKUP: [MARKUP, {MARKUP}],
                "when": datetime(2026, 1, 2, tzinfo=UTC),
                "long": "x" * 5000,
            }
            root[MARKUP] = PersistentMapping({MARKUP: thing, MARKUP.encode(): OOBTree({MARKUP: thing})})
            root["picture"], root["page"] = Blob(PNG), Blob(f"<html>{MARKUP}".encode())

        def correct(root: Any) -> None:
            book = root["books"]["0000"]
            book.blurb, book.tags, book.price = "one\n2\nthree\n", ["novel", MARKUP], Decimal("12.50")
            del root["books"]["0007"]
            root["books"]["new"] = Book(MARKUP)
            root[MARKUP][MARKUP].more = MARKUP

        change(begin)
        change(correct)
    yield db_address
    del sys.modules[MARKUP]


Get = Callable[..., TestResponse]


@pytest.fixture(scope="module")
def get(db_address: str) -> Iterator[Get]:
    with open_read_only(db_address, 30.0) as storage:
        client = create_app(Source(storage)).test_client()
        yield lambda path, **query: client.get(path, query_string=query or None)


def text(response: TestResponse) -> str:
    """Return the visible text of a page."""
    assert response.status_code == 200, response.text
    body = response.text.split("<main>")[1].split("<footer>")[0]
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", body)).split())


def link(response: TestResponse, label: str) -> str:
    """Return the URL of the first link whose text starts with the given string."""
    links = Tags(response.text).links
    return next(address for text, address in links if text.startswith(label))


def test_stored_text_is_escaped_on_every_page(get: Get) -> None:
    left, seen = {"/"}, set[str]()
    pages = 0
    while left:
        path = left.pop()
        # Skip further items of the same kind, and other paths to the same object.
        kind = re.sub(r"(way|from|before|at)=[^&]*&?", "", path)
        if kind in seen or path == "data:,":
            continue
        seen.add(kind)
        response = get(path)
        if response.mimetype == "text/html":
            assert response.status_code == (400 if path == "/go" else 200), (path, response.text)
            left |= Tags(response.text).addresses
        pages += 1
    assert pages > 200


def test_invalid_urls_show_escaped_errors(get: Get) -> None:
    for path, status in (
        (f"/object/{MARKUP}", 404),
        ("/object/xyz", 400),
        ("/object/ffffffff", 404),
        ("/object/0?at=never", 400),
        ("/object/0?way=%00&way=5&way=0.99999+x", 404),
        ("/transactions/0000000000000001", 404),
        ("/transactions/x", 400),
        ("/transactions?until=yesterday", 400),
        ("/go?to=<script>", 400),
        ("/blob/0/0000000000000001", 404),
        ("/nothing", 404),
    ):
        response = get(path)
        assert response.status_code == status, (path, response.text)
        Tags(response.text)


def test_navigation_from_the_root(get: Get) -> None:
    root = get("/")
    assert "'books' OOBTree about 200 items" in text(root)
    books = get(link(root, "'books'"))
    assert "200 items" in text(books)
    assert "Book title author '0000' Emma" in text(books)
    book = get(link(books, "'0000'"))
    assert text(book).startswith("root ['books'] ['0000'] Book")
    assert "price 12.50" in text(book)
    assert get(link(book, "['books']")).text == books.text
    assert "author '0100' Book 100 Emma '0101'" in text(get(link(root, "'books'") + "&find=0100"))


def test_history_shows_diffs_and_earlier_revisions(get: Get) -> None:
    book = get(link(get(link(get("/"), "'books'")), "'0000'"))
    history = get(link(book, "history"))
    page = text(history)
    assert ".price 9.90 → 12.50" in page
    assert "<del>two\n</del><ins>2\n</ins>" in history.text
    then = get(link(book, "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK} before"))
    assert "price 9.90" in text(then)
    assert "As it was at" in text(then)
    assert "price 12.50" in text(get(link(then, "next change")))
    of_tree = text(get(link(get(link(get("/"), "'books'")), "history")))
    assert "['new'] Book" in of_tree
    assert "['0007'] Book" in of_tree
    assert of_tree.count("['0008']") <= 1, "a key that moved to another bucket must not be shown as changed"


def test_transaction_page_shows_changes(get: Get) -> None:
    log = get("/transactions")
    page = text(get(link(log, "20")))
    assert "root['books']['0000'] Book" in page
    assert ".tags[1]" in page
    assert page.count("OOBTree") == 1, "the changes to a tree's buckets must be shown together"
    assert len(re.findall("<tr>", get("/transactions", user="nobody").text)) == 0
    tid = link(log, "20").rpartition("/")[2]
    assert get("/go", to=tid).headers["Location"] == f"/transactions/{tid}"
    assert get("/go", to="0x1f").headers["Location"] == "/object/1f"
    assert get("/go", to="2026-01-01").headers["Location"].startswith("/transactions?until=")


def test_references_page_lists_referrers(get: Get) -> None:
    book = get(link(get(link(get("/"), "'books'")), "'0000'"))
    page = text(get(link(book, "referred to by")))
    assert "OOBTree root['books'] ['0000']" in page
    assert re.search(r"Book root\['books'\]\['\d{4}'\] \.author", page)


def test_blobs_are_downloads_except_for_images(get: Get) -> None:
    picture, page = (get(link(get("/"), name)) for name in ("'picture'", "'page'"))
    source = re.search(r'<img src="([^"]+)"', picture.text)
    assert source is not None
    shown = get(unescape(source[1]))
    assert (shown.mimetype, shown.data) == ("image/png", PNG)
    assert "<img" not in page.text.replace("&lt;", "")
    assert "<html>" in text(page)
    kept = get(link(page, "download"))
    assert kept.mimetype == "application/octet-stream"
    assert kept.headers["Content-Disposition"].startswith("attachment;")
    assert get(link(page, "download"), view=1).status_code == 404


def test_classes_named_by_a_record_are_not_imported(db_address: str, get: Get) -> None:
    """A record can name a callable that is dangerous to call."""

    class Harm:
        def __reduce__(self) -> Any:
            return Path.touch, (Path("harm-was-done"),)

    with open_database(db_address) as db, db.transaction() as connection:
        connection.root["harm"] = Harm()
    assert "harm" in text(get("/"))
    assert not Path("harm-was-done").exists()


def test_browsing_a_database_in_use_and_a_backup(db_address: str, tmp_path: Path, get: Get) -> None:
    from raftstorage.ops.cli import app
    from typer.testing import CliRunner

    copied = CliRunner().invoke(app, ["backup", str(tmp_path / "copy"), "--cluster", db_address])
    assert copied.exit_code == 0, copied.output
    with open_read_only(f"backup:{tmp_path / 'copy'}", 30.0) as storage:
        client = create_app(Source(storage)).test_client()
        for path in ("/", "/transactions", "/object/0/history", "/object/0/references"):
            assert text(client.get(path)) != ""
        latest = link(client.get("/transactions"), "20")
        assert "root" in text(client.get(latest))


def test_browsing_never_creates_a_database(tmp_path: Path) -> None:
    with pytest.raises(Exception, match="no") as caught, open_read_only(f"embedded:{tmp_path / 'none'}", 1.0):
        pass
    assert not (tmp_path / "none").exists(), caught
