"""An application that keeps committing while a check disturbs the cluster."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable

import transaction
import ZODB
from BTrees.IOBTree import IOBTree


class Writer:
    """Commits increasing numbers during the `with` block, and verifies them at its end.

    `gap` is then the longest time between two commits.
    """

    def __init__(self, open_database: Callable[[], ZODB.DB], key: str) -> None:
        self._db = open_database()
        self._key = key
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self.acknowledged: list[int] = []
        self.errors: Counter[str] = Counter()
        self.gap = 0.0

    def __enter__(self) -> Writer:
        with self._db.transaction() as connection:
            connection.root()[self._key] = IOBTree()
        self._thread.start()
        return self

    def __exit__(self, error: object, *_: object) -> None:
        self._stopping.set()
        self._thread.join()
        try:
            if error is None:
                with self._db.transaction() as connection:
                    lost = set(self.acknowledged) - set(connection.root()[self._key])
                assert not lost, f"acknowledged commits were lost: {sorted(lost)[:10]}"
                assert self.acknowledged
        finally:
            self._db.close()

    def _write(self) -> None:
        manager = transaction.TransactionManager()
        connection = self._db.open(manager)
        number, last = 0, time.monotonic()
        while not self._stopping.wait(0.05):
            number += 1
            try:
                with manager:
                    connection.root()[self._key][number] = number
            except Exception as error:  # continue after any client error
                self.errors[type(error).__name__] += 1
                continue
            now = time.monotonic()
            self.gap = max(self.gap, now - last)
            last = now
            self.acknowledged.append(number)
        self.gap = max(self.gap, time.monotonic() - last)
        connection.close()

    def __str__(self) -> str:
        errors = "".join(f", {count} {name}" for name, count in self.errors.items())
        return f"{len(self.acknowledged)} commits, none lost, longest wait {self.gap:.2f} s{errors}"
