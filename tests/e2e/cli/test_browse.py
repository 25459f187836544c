"""`raftstorage browse` in a real browser, while an application has the database open."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import Database
from raftstorage.client import open as open_database

from tests.support.browser import CHROMIUM, Browser

SECONDS = 60.0
MARKUP = "<img src=x onerror=document.title='run'>"
TEXT = "document.querySelector('main').innerText"
#: JavaScript that returns the URL of the first link whose text has the given prefix.
FOLLOW = "[...document.querySelectorAll('main a')].find(link => link.textContent.startsWith({!r})).href"

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: tests/run installs it")


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        with db.transaction("opened <b>today</b>") as connection:
            connection.transaction_manager.get().user = MARKUP
            books = {f"{number:06}": PersistentMapping(title=f"Book {number}") for number in range(300)}
            connection.root["books"] = OOBTree(books)
            connection.root[MARKUP] = {MARKUP: MARKUP}
        yield db


@contextmanager
def browsing(directory: Path, *options: str, **environment: str) -> Iterator[str]:
    """Run `raftstorage browse`, and yield its URL. Stop it with SIGINT on exit."""
    command = [sys.executable, "-m", "raftstorage.ops.cli", "browse", f"embedded:{directory / 'data'}", *options]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env={**os.environ, **environment}, **pipes) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        printed = process.stdout.readline().strip()
        try:
            assert printed.startswith("http://127.0.0.1:"), process.stderr.read()
            yield printed
        finally:
            process.send_signal(signal.SIGINT)
            assert process.wait(SECONDS) == 0
            assert process.stderr.read() == ""


@pytest.fixture
def link(db: Database, tmp_path: Path) -> Iterator[str]:
    with browsing(tmp_path, "--no-open") as link:
        yield link


def test_browsing_while_the_data_changes(db: Database, link: str) -> None:
    with Browser() as browser:

        def follow(link_text: str) -> str:
            browser.open(browser.run(FOLLOW.format(link_text)))
            found: str = browser.run(TEXT)
            return found

        browser.open(link)
        assert MARKUP in browser.run(TEXT)
        assert "300 items" in follow("'books'")
        browser.run("document.querySelector('[name=find]').value = '000123'")
        browser.navigate_by_script("document.querySelector('main form').requestSubmit()")
        assert "000123" in browser.run("document.querySelector('tbody tr').innerText")
        assert "Book 123" in follow("'000123'")
        with db.transaction("a new title") as connection:
            connection.root["books"]["000123"]["title"] = "Emma"
        assert "Emma" in follow("object")
        history_page = follow("history")
        assert "a new title" in history_page
        assert "Emma" in history_page
        assert "root['books']['000123']" in follow("20")
        for page in ("", "transactions", "object/0/history", "object/0/references"):
            for dark in (False, True):
                browser.set_viewport(360, 800, dark=dark)
                browser.open(link + page)
                assert browser.run("document.documentElement.scrollWidth") == 360, (
                    f"{page} is wider than a phone's screen"
                )
                assert browser.run("document.title") != "run"
                assert browser.run("document.images.length") == 0
        assert browser.errors == []


def test_the_browser_is_opened_without_the_secret(
    db: Database, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    """Other users can read the arguments of a process."""
    url_file, script = tmp_path / "told", tmp_path / "browser.sh"
    script.write_text(f'#!/bin/sh\necho "$1" > {url_file}.part\nmv {url_file}.part {url_file}\n')
    script.chmod(0o700)
    with browsing(tmp_path, DISPLAY=":0", BROWSER=f"{script} %s") as link:
        wait_for(url_file.exists, "the browser to be launched", SECONDS)
        address = url_file.read_text().strip()
        _, _, host, secret, _ = link.split("/")
        assert address.startswith(f"http://{host}/once/")
        assert secret not in address
        with Browser() as browser:
            browser.open(address)
            assert browser.run("location.href") == link
            assert "books" in browser.run(TEXT)


class Elsewhere(BaseHTTPRequestHandler):
    """Another user's server on the same machine."""

    def do_GET(self) -> None:
        self.server.seen.append(dict(self.headers))  # type: ignore[attr-defined]
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<title>elsewhere</title>")

    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""


def test_other_origins_and_users_are_denied(link: str) -> None:
    _, _, host, secret, _ = link.split("/")
    for address, headers, status in (
        ("/", {}, 403),
        ("/object/0", {}, 403),
        (f"/{secret}/", {"Host": "evil.example"}, 421),
        (f"/{secret}/", {}, 200),
    ):
        connection = HTTPConnection(host, timeout=SECONDS)
        connection.request("GET", address, headers=headers)
        assert connection.getresponse().status == status
        connection.close()
    server = ThreadingHTTPServer(("127.0.0.1", 0), Elsewhere)
    server.seen = []  # type: ignore[attr-defined]
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        with Browser() as browser:
            browser.open(link)
            browser.navigate_by_script(f"location.href = 'http://127.0.0.1:{server.server_port}/'")
            assert browser.run("document.title") == "elsewhere"
            read = f"fetch({link!r}).then(answer => answer.text(), error => 'refused')"
            assert browser.run(read) == "refused"
            framed = (
                f"new Promise(done => {{ const frame = document.createElement('iframe'); frame.src = {link!r};"
                "frame.onload = () => done(frame.contentDocument === null); document.body.append(frame) })"
            )
            assert browser.run(framed) is True
            assert any("frame-ancestors" in each or "Framing" in each for each in browser.errors)
        seen: list[dict[str, str]] = server.seen  # type: ignore[attr-defined]
        assert seen
        assert not any(secret in str(each) for each in seen), "the secret leaked in a request header"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
