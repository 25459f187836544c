"""The oracle: a shared journal of committed row changes, and each process's SQLite replica of the collections."""
# ruff: noqa: S608 - the test builds its SQL from its own constants

from __future__ import annotations

import fcntl
import json
import sqlite3
from contextlib import contextmanager

#: Rows are never deleted, because an undo may bring them back. A list is stored as a string of letters.
COLUMNS = ("live", "code", "price", "stock", "title", "author", "tags", "labels", "lines")


class Journal:
    """Committed changes by tid. A change is `[table, id, column, old value, new value]`."""

    def __init__(self, directory):
        self._lock = directory / "journal.lock"
        self._shared = sqlite3.connect(directory / "journal.sqlite", timeout=600, isolation_level=None)
        self._shared.execute("PRAGMA synchronous = OFF")
        self._shared.execute("CREATE TABLE IF NOT EXISTS journal (tid PRIMARY KEY, changes)")
        self._applied = b""
        self.sql = sqlite3.connect(":memory:", isolation_level=None)
        for table in ("books", "authors"):
            self.sql.execute(f"CREATE TABLE {table} (id PRIMARY KEY, {', '.join(COLUMNS)})")
            self.sql.execute(f"CREATE INDEX live_{table} ON {table} (live)")

    @contextmanager
    def locked(self, mode=fcntl.LOCK_SH):
        """Hold this from before a commit until it is recorded. The lock is shared, so commits still overlap."""
        with self._lock.open("a") as file:
            fcntl.flock(file, mode)
            yield

    def record(self, tid, changes):
        self._shared.execute("INSERT INTO journal VALUES (?, ?)", (tid, json.dumps(changes)))

    def recent(self, count):
        rows = self._shared.execute("SELECT * FROM journal ORDER BY tid DESC LIMIT ?", (count,)).fetchall()
        return [(tid, json.loads(changes)) for tid, changes in rows]

    def catch_up(self, before):
        """Apply the transactions that precede the tid `before` to the replica."""
        with self.locked(fcntl.LOCK_EX):  # waits until all finished commits are recorded
            query = "SELECT * FROM journal WHERE tid > ? AND tid < ? ORDER BY tid"
            rows = self._shared.execute(query, (self._applied, before)).fetchall()
        for tid, changes in rows:
            for table, number, column, _, value in json.loads(changes):
                self.set(table, number, column, value)
            self._applied = tid

    def set(self, table, number, column, value):
        self.sql.execute(f"INSERT OR IGNORE INTO {table} (id) VALUES (?)", (number,))
        self.sql.execute(f"UPDATE {table} SET {column} = ? WHERE id = ?", (value, number))

    def get(self, table, number, column):
        return next(iter(self.column(f"SELECT {column} FROM {table} WHERE id = ?", number)), None)

    def column(self, query, *values):
        return [row[0] for row in self.sql.execute(query, values)]
