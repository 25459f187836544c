"""Editors who save pages, images and files, and a record of what the site must therefore contain."""

from __future__ import annotations

import base64
import io
import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

from PIL import Image

from tests.campaigns.plone.site import fetch, fetch_json

EDITORS = 3
KINDS = ("Document", "Image", "File")
FOLDER = "content"


class Item(NamedTuple):
    """What was saved last under one name."""

    kind: str
    title: str
    content: bytes


def make_item(kind: str, rng: random.Random) -> Item:
    title = f"title{rng.getrandbits(48)}"
    if kind == "Document":
        return Item(kind, title, f"<p>text{rng.getrandbits(48)}</p>".encode())
    if kind == "File":
        return Item(kind, title, rng.randbytes(rng.choice((1_000, 100_000, 1_500_000))))
    picture = io.BytesIO()
    Image.frombytes("RGB", (200, 150), rng.randbytes(3 * 200 * 150)).save(picture, "PNG")
    return Item(kind, title, picture.getvalue())


def encode_fields(item: Item) -> dict[str, Any]:
    if item.kind == "Document":
        return {"title": item.title, "text": item.content.decode()}
    name, mime = ("image.png", "image/png") if item.kind == "Image" else ("file.bin", "application/octet-stream")
    data = base64.b64encode(item.content).decode()
    file = {"data": data, "encoding": "base64", "filename": name, "content-type": mime}
    return {"title": item.title, item.kind.lower(): file}


def check_item(site_url: str, name: str, item: Item) -> None:
    url = f"{site_url}/{FOLDER}/{name}"
    found = fetch_json(url)
    if item.kind == "Document":
        content = found["text"]["data"].encode()
    else:
        content = fetch(f"{url}/@@download/{item.kind.lower()}", accept="*/*")
    assert Item(found["@type"], found["title"], content) == item, f"{url} is not what was saved"


class Editors:
    """Threads that add, replace and delete items through either process. A request is never repeated.

    Attributes:
        items: The items that the site must contain, by name.
        saves: The duration of each acknowledged save, in seconds.
    """

    def __init__(self, urls: Sequence[str], seed: int) -> None:
        self._urls = urls
        self._rng = random.Random(seed)
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._running: list[Future[None]] = []
        self.items: dict[str, Item] = {}
        self.saves: list[float] = []

    def create_folder(self) -> None:
        fetch(self._urls[0], "POST", {"@type": "Folder", "id": FOLDER, "title": FOLDER})

    @contextmanager
    def editing(self) -> Iterator[None]:
        """Edit during the block. At its end, finish the open requests, and raise the error of any that failed."""
        with self._repeating([self._make_editor(number) for number in range(EDITORS)]):
            yield

    @contextmanager
    def visiting(self) -> Iterator[None]:
        """Keep loading the folder's page from both processes during the block."""
        urls = itertools.cycle(self._urls)
        with self._repeating([lambda: fetch(f"{next(urls)}/{FOLDER}", accept="text/html")]):
            yield

    def wait_for_saves(self, count: int) -> None:
        """Wait for `count` more saves, or for a failure."""
        goal = len(self.saves) + count
        with self._changed:
            self._changed.wait_for(lambda: len(self.saves) >= goal or any(each.done() for each in self._running))
        for each in self._running:
            if each.done():
                each.result()

    def check_site(self) -> None:
        """Compare the folder's listing, which comes from the catalog, and every item, in both processes."""
        for url in self._urls:
            listed = fetch_json(f"{url}/{FOLDER}?b_size={len(self.items) + 1}")["items"]
            titles = {each["@id"].rpartition("/")[2]: each["title"] for each in listed}
            assert titles == {name: item.title for name, item in self.items.items()}
            for name, item in self.items.items():
                check_item(url, name, item)

    @contextmanager
    def _repeating(self, steps: Sequence[Callable[[], object]]) -> Iterator[None]:
        stop = threading.Event()

        def repeat(step: Callable[[], object]) -> None:
            while not stop.is_set():
                step()

        with ThreadPoolExecutor(len(steps)) as threads:
            self._running = [threads.submit(repeat, step) for step in steps]
            for each in self._running:
                each.add_done_callback(lambda _: self._notify())
            try:
                yield
            finally:
                stop.set()
        for each in self._running:
            each.result()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _make_editor(self, number: int) -> Callable[[], None]:
        rng, prefix = random.Random(self._rng.random()), f"editor{number}-"

        def edit() -> None:
            own = [name for name in list(self.items) if name.startswith(prefix)]
            method = rng.choices(("POST", "PATCH", "DELETE"), (6, 3, 1))[0] if own else "POST"
            writer, reader = rng.sample(self._urls, 2)
            began = time.monotonic()
            if method == "POST":
                serial = next(self._numbers)
                name, item = f"{prefix}{serial}", make_item(KINDS[serial % len(KINDS)], rng)
                fetch(f"{writer}/{FOLDER}", method, {"@type": item.kind, "id": name, **encode_fields(item)})
            else:
                name = rng.choice(own)
                item = make_item(self.items[name].kind, rng)
                fetch(f"{writer}/{FOLDER}/{name}", method, encode_fields(item) if method == "PATCH" else None)
            self.saves.append(time.monotonic() - began)
            if method == "DELETE":
                del self.items[name]
            else:
                self.items[name] = item
                check_item(reader, name, item)
            self._notify()

        return edit
