"""Reads the browser's pages as a person does, and edits a small site."""

from __future__ import annotations

import re
import time
from html import unescape

from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source


class Page:
    def __init__(self, client, url):
        self._client = client
        self.url = url
        response = client.get(url)
        self.status = response.status_code
        self.html = response.text.split("<main>")[1].split("</main>")[0]
        self.text = strip_tags(self.html)

    @classmethod
    def open_root(cls, storage):
        app = create_app(Source(storage))
        app.testing = True
        return cls(app.test_client(), "/")

    def find_link(self, label):
        links = re.findall(r'<a [^>]*?href="([^"]*)"[^>]*>(.*?)</a>', self.html, re.DOTALL)
        return next((unescape(url) for url, text in links if strip_tags(text).strip("‹› ") == label), None)  # noqa: RUF001

    def click(self, label):
        url = self.find_link(label)
        assert url, f"no link {label!r} in: {self.text}"
        return self.open(url)

    def open(self, url):
        return Page(self._client, url)

    def ask(self, query):
        return self.open(f"{self.url}&{query}")

    def list_sections(self):
        """Return the user and the changes of each section of a history, through all its pages."""
        sections = [
            (
                re.search(r'class="user">(.*?)<', section)[1],
                sorted(map(strip_tags, re.findall(r"<li.*?</li>", section, re.DOTALL))),
            )
            for section in re.findall(r"<section>.*?</section>", self.html, re.DOTALL)
        ]
        return sections + (self.click("older").list_sections() if self.find_link("older") else [])


class SmallTree(OOBTree):
    max_leaf_size = max_internal_size = 4


class Item(Persistent):
    def __init__(self, name, is_sold=False):
        self.name = name
        self.is_sold = is_sold


class Site:
    def __init__(self, db):
        self.db = db
        self.storage = db.storage

    def commit(self, user, change):
        with self.db.transaction() as connection:
            connection.transaction_manager.get().user = user
            change(connection.root())
        return self.storage.lastTransaction()

    def pack(self):
        self.storage.pack(time.time() + 1)

    def browse(self):
        return Page.open_root(self.storage)


def strip_tags(html):
    marked = html.replace("<del>", " -").replace("<ins>", " +")
    return " ".join(
        unescape(re.sub(r"</?(?:span|a|code)\b[^>]*>|(<[^>]+>)", lambda m: " " * bool(m[1]), marked)).split()
    )
