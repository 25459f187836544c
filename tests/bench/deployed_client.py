"""A client process of `deployed.py`: `deployed_client.py ZCONFIG_SECTION DIRECTORY NUMBER DATABASES`.

Each line of input is a JSON list with a method of `Client` and its arguments, and is answered with the result.
This file imports nothing from the repository, so that it runs in the environment of any release or storage.
"""

from __future__ import annotations

import json
import os
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import ZODB.config
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from ZODB.blob import Blob

#: The placeholder for the blob directory in a ZConfig section.
BLOB_DIR = "@BLOB_DIR@"
#: The placeholder for a mounted database's name. A system without it mounts its only database several times.
MOUNT = "@MOUNT@"
MAX_WRITERS = 16
#: Cold loads follow a chain through a random sample of many objects, so that read-ahead cannot predict them.
CHAIN_LINKS, CHAIN_CANDIDATES = 150, 3000
#: The requests after opening a database, which give the storage time to open all its connections.
WARM_UP_REQUESTS = 10


def list_mounts(databases: int) -> list[str]:
    return [f"site{number}" for number in range(1, databases)]


def open_storage(section: str, directory: str | Path, mount: str = "") -> Any:
    """Open the storage of a ZConfig section, with an empty blob cache under `directory`."""
    section = section.replace(MOUNT, mount and f"/{mount}")
    return ZODB.config.storageFromString(section.replace(BLOB_DIR, tempfile.mkdtemp(dir=directory)))


def create_text() -> str:
    return random.randbytes(100).hex()  # unlike os.urandom, this does not release the GIL


def measure_rate(work: Callable[[], object], seconds: float, max_calls: int = sys.maxsize) -> float:
    """Call `work` at least once, and return the calls per second."""
    started, calls = time.perf_counter(), 0
    while not calls or (calls < max_calls and time.perf_counter() < started + seconds):
        work()
        calls += 1
    return calls / (time.perf_counter() - started)


class Client:
    """The workloads. Each `measure_` method runs for about `seconds`, and returns the operations per second."""

    def __init__(self, section: str, directory: str, number: int, databases: int) -> None:
        self._open_storage = partial(open_storage, section, directory)
        self._mounts = list_mounts(databases)
        self._db, self._number = self._open(), number

    def _open(self) -> Any:
        """Return the main database. Its pooled connection has visited the mounted ones, as Zope's has."""
        db = ZODB.DB(self._open_storage(), cache_size=50_000, pool_size=MAX_WRITERS)
        for name in self._mounts:
            ZODB.DB(self._open_storage(name), databases=db.databases, database_name=name)
            with db.transaction() as connection:
                connection.get_connection(name).root()
        return db

    def close(self) -> None:
        for db in list(self._db.databases.values()):
            db.close()

    def reopen(self, requests: int = WARM_UP_REQUESTS) -> None:
        """Open the database again, with empty caches, and make some requests."""
        self.close()
        self._db = self._open()
        for _ in range(requests):
            self._read_page()

    @contextmanager
    def _request(self) -> Iterator[Any]:
        """Yield the root object, between the calls that Zope's publisher makes: open, begin, commit and close."""
        with self._db.transaction() as connection:
            yield connection.root()

    def populate(self) -> None:
        def create_items(count: int) -> list[Any]:
            return [PersistentMapping(text=create_text()) for _ in range(count)]

        with self._request() as root:
            candidates = create_items(CHAIN_CANDIDATES)
            for item in candidates:
                root._p_jar.add(item)
            for item in random.Random(1).sample(candidates, CHAIN_LINKS):
                item["next"], root["chain"] = root.get("chain"), item
            root["page"], root["files"] = create_items(10), PersistentMapping()
            root["counter"] = Length()
            root["writers"] = [PersistentMapping(own=create_items(1 if n else 100)) for n in range(MAX_WRITERS)]
        self.reopen(0)

    def _read_page(self) -> list[str]:
        with self._request() as root:
            return [item["text"] for item in root["page"]]

    def change_page(self) -> None:
        with self._request() as root:
            root["page"][0]["text"] = create_text()

    def measure_begins(self, seconds: float) -> float:
        def begin() -> None:
            with self._request():
                pass

        return measure_rate(begin, seconds)

    def measure_requests(self, seconds: float) -> float:
        return measure_rate(self._read_page, seconds)

    def measure_contended_requests(self, seconds: float) -> float:
        """Measure requests while another thread computes, and never releases the GIL voluntarily."""
        done = threading.Event()

        def compute() -> None:
            while not done.is_set():
                pass

        with ThreadPoolExecutor(1) as pool:
            pool.submit(compute)
            try:
                return self.measure_requests(seconds)
            finally:
                done.set()

    def measure_cold_loads(self, seconds: float) -> float:
        self.reopen()
        return self.measure_chain(seconds)

    def measure_chain(self, seconds: float) -> float:
        with self._request() as root:
            links = [root["chain"]]
            return measure_rate(lambda: links.append(links[-1]["next"]), seconds, CHAIN_LINKS)

    def measure_commits(
        self, seconds: float, objects: int, threads: int = 1, shares_counter: bool = False
    ) -> float:
        def commit(writer: int) -> None:
            with self._request() as root:
                for item in root["writers"][writer]["own"][:objects]:
                    item["text"] = create_text()
                if shares_counter:
                    root["counter"].change(1)

        def count_commits(thread: int) -> int:
            try:
                commit(self._number + thread)  # opens a connection, and loads the objects
            finally:
                ready.wait()
            count = 0
            while not count or time.perf_counter() < started[0] + seconds:
                commit(self._number + thread)
                count += 1
            return count

        # All threads share one period. A sum of their own rates would reward a storage that starves some of them.
        started: list[float] = []
        ready = threading.Barrier(threads, lambda: started.append(time.perf_counter()))
        with ThreadPoolExecutor(threads) as pool:
            return sum(pool.map(count_commits, range(threads))) / (time.perf_counter() - started[0])

    def measure_uploads(self, seconds: float, size: int, max_files: int) -> float:
        contents = [os.urandom(size) for _ in range(max_files)]

        def upload() -> None:
            with self._request() as root:
                root["files"]["upload"] = Blob(contents.pop())

        return measure_rate(upload, seconds, max_files)

    def measure_downloads(self, seconds: float, size: int, max_files: int) -> float:
        with self._request() as root:
            if str(size) not in root["files"]:
                root["files"][str(size)] = [Blob(os.urandom(size)) for _ in range(max_files)]
        self.reopen()
        numbers = iter(range(max_files))

        def download() -> None:
            with self._request() as root, root["files"][str(size)][next(numbers)].open() as file:
                assert len(file.read()) == size

        return measure_rate(download, seconds, max_files)


def main(section: str, directory: str, number: str, databases: str) -> None:
    with closing(Client(section, directory, int(number), int(databases))) as client:
        for method, *arguments in map(json.loads, sys.stdin):
            print(json.dumps(getattr(client, method)(*arguments)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
