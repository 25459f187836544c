"""The shop example in docs/examples, tested through its web pages."""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).parents[4] / "docs" / "examples"
TITLE = re.compile(r'action="/sell/(\d+)">\s*(.*), by')


@pytest.fixture
def shop(tmp_path, monkeypatch, import_from):
    import_from(EXAMPLES)
    monkeypatch.setenv("DATABASE", f"embedded:{tmp_path}/shop")
    shop = importlib.import_module("shop")
    filled = shop.app.test_cli_runner().invoke(args=["fill", "200"])
    assert filled.exit_code == 0, filled.output
    yield shop
    shop.db.close()


def test_books_are_found_and_sold(shop: Any) -> None:
    browser = shop.app.test_client()
    page = browser.get("/").text
    assert "<p>200 books</p>" in page
    seen = TITLE.findall(page)
    while more := re.search(r'<a href="(/\?[^"]*)">More', page):
        page = browser.get(more[1].replace("&amp;", "&")).text
        seen += TITLE.findall(page)
    assert len(seen) == len(set(seen)) == 200
    back = re.search(r'<a href="(/\?[^"]*)">Back', page)
    assert back
    assert TITLE.findall(browser.get(back[1]).text) == seen[-40:-20]
    assert browser.get("/?cursor=forged").status_code == 400

    page = browser.get("/?words=tea+music").text
    titles = [title for _, title in TITLE.findall(page)]
    assert titles
    assert all({"tea", "music"} <= set(title.lower().split()) for title in titles)
    author, subject = re.findall(r'href="(/\?(?:author|subject)=[^"]+)"', page)[:2]
    assert "<p>0 books" not in browser.get(author).text
    assert "<p>0 books" not in browser.get(subject).text
    assert "<p>0 books" in browser.get("/?author=nobody").text

    (isbn, _), *_ = seen
    statuses = [browser.post(f"/sell/{isbn}").status_code for _ in range(4)]
    assert statuses == [302, 302, 302, 409]
    assert "<p>597 copies" in browser.get("/").text
    assert browser.post("/sell/none").status_code == 404
    with shop.db.transaction() as connection:
        assert connection.root["books"].check() == []
