"""Repeated imports of a growing Data.fs, which keep running during an upgrade."""

from __future__ import annotations

import itertools
import random
import subprocess
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import ZODB
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from ZODB.FileStorage import FileStorage

from tests.campaigns.upgrades.history import list_revisions
from tests.support.ledger import run
from tests.support.released import Release

DATABASE = "imported"
#: Each import copies this many small transactions, and one that is sent in parts.
SMALL_TRANSACTIONS = 200
LARGE_TRANSACTION_OBJECTS = 6000
OBJECT_BYTES = 1000
IMPORT_TIMEOUT_SECONDS = 300


class Imports:
    """Imports into a new database at `addresses`, with each of `releases` in turn. `stack` stops it."""

    def __init__(self, stack: ExitStack, releases: Sequence[Release], addresses: str, directory: Path) -> None:
        self._releases = releases
        self._source = str(directory / "Data.fs")
        self._target = f"{addresses}/{DATABASE}"
        self._rng = random.Random(0)
        self._stopping = threading.Event()
        run("database", "create", DATABASE, "--cluster", addresses)
        executor = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(self._stopping.set)
        self._count = executor.submit(self._import_until_stopped)

    def check(self) -> str:
        """Finish the running import, and check that the database equals the Data.fs. Return a summary."""
        self._stopping.set()
        count = self._count.result()
        with closing(FileStorage(self._source, read_only=True)) as source:
            expected = list_revisions(source)
        with closing(ClientStorage(self._target, read_only=True)) as target:
            assert list_revisions(target) == expected, "the imported database differs from its Data.fs"
        return f"{count} imports copied all {len(expected):,} records"

    def _import_until_stopped(self) -> int:
        count = 0
        releases = itertools.cycle(self._releases)
        while not self._stopping.is_set():
            self._extend_source()
            self._import(next(releases))
            count += 1
        return count

    def _extend_source(self) -> None:
        with closing(ZODB.DB(self._source)) as db:
            for number in range(SMALL_TRANSACTIONS):
                with db.transaction() as connection:
                    connection.root()["small"] = PersistentList([number])
            with db.transaction() as connection:
                payloads = (self._rng.randbytes(OBJECT_BYTES) for _ in range(LARGE_TRANSACTION_OBJECTS))
                connection.root()["large"] = PersistentList(PersistentList([each]) for each in payloads)

    def _import(self, release: Release) -> None:
        command = [release.python, "-m", "raftstorage.ops", "import", self._source, "--cluster", self._target]
        done = subprocess.run(
            command,
            env=release.add_to_environment(),
            capture_output=True,
            text=True,
            timeout=IMPORT_TIMEOUT_SECONDS,
        )
        assert done.returncode == 0, f"the import of {release.name} failed:\n{done.stdout}{done.stderr}"
