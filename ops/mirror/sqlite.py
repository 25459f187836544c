"""A mirror in an SQLite file."""

from __future__ import annotations

import os
import sqlite3
import stat
from contextlib import closing, suppress
from pathlib import Path

import sqlalchemy
from raftstorage.ops.mirror.dialect import Dialect, Relation, TargetUnavailable
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.privacy import hide_from_others
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

#: How long a write waits for SQLite's other writer, such as a user who saves a view as a table.
BUSY_TIMEOUT_SECONDS = 60.0
#: SQLite's cache of pages. With its default of 2 MiB, a batch writes the same index pages many times.
CACHE_KIB = 32 << 10
#: After a larger transaction, SQLite shortens its write-ahead log to this size.
MAX_IDLE_WAL_BYTES = 64 << 20

_LIST_RELATIONS = (
    "SELECT name, type FROM sqlite_master WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*'"
)


class SqliteDialect(Dialect):
    """Opens a file, which it creates if there is none."""

    binary_collation = "BINARY"

    def __init__(self, path: Path, name: str) -> None:
        self._path = path.absolute()
        self._real_path = Path(os.path.realpath(path))  # SQLite keeps its other files beside this path
        self.name = name
        try:
            with suppress(FileExistsError):
                self._real_path.touch(0o600, exist_ok=False)  # SQLite's other files get the same permissions
            self._opened = self._path.stat()
        except OSError as error:
            raise CommandError(f"cannot create the mirror {name}: {error.strerror}") from None
        if not stat.S_ISREG(self._opened.st_mode):
            raise CommandError(f"cannot use {name} as a mirror: it is not a regular file. Give a new file name", 2)
        self.engine = sqlalchemy.create_engine("sqlite://", creator=self._connect, poolclass=sqlalchemy.QueuePool)
        sqlalchemy.event.listen(self.engine, "begin", self._begin)

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self._real_path, timeout=BUSY_TIMEOUT_SECONDS, isolation_level=None)
        connection.execute("PRAGMA synchronous = NORMAL")  # a power cut loses only the latest commits
        connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        connection.execute(f"PRAGMA journal_size_limit = {MAX_IDLE_WAL_BYTES}")
        return connection

    def _begin(self, connection: Connection) -> None:
        with suppress(FileNotFoundError):
            if os.path.samestat(self._path.stat(), self._opened):
                connection.exec_driver_sql("BEGIN")  # Python's driver would begin only before some statements
                return
        raise TargetUnavailable(f"the mirror {self.name} was deleted or replaced")

    def list_schemas(self, connection: Connection) -> list[str]:
        return ["main"]

    def list_relations(self, connection: Connection) -> list[Relation]:
        return [Relation(name, kind == "table") for name, kind in connection.exec_driver_sql(_LIST_RELATIONS)]

    def prepare_new_mirror(self, connection: Connection) -> None:
        for suffix in ("", "-wal", "-shm", "-journal"):
            self._hide(Path(f"{self._real_path}{suffix}"))
        try:
            self._enable_wal()
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from None

    def _hide(self, path: Path) -> None:
        """Hide a file that the user may have created, readable by all. Only its owner can do that."""
        hide_from_others(path)
        with suppress(FileNotFoundError):
            status = path.stat()
            if status.st_mode & stat.S_IROTH and status.st_uid != os.geteuid():
                raise CommandError(
                    f"cannot use {self.name} as a mirror: every account could read its password hashes, and "
                    f"another account owns the file. Run `chmod o=` on {path.name}, or use a new file",
                    2,
                )

    def _enable_wal(self) -> None:
        """Let queries run beside writes. The mode is stored, so it must not be set in someone else's file."""
        with closing(self._connect()) as connection:
            connection.execute("BEGIN IMMEDIATE")  # keeps another run from enabling the mode meanwhile
            if connection.execute("PRAGMA journal_mode").fetchone() != ("wal",):
                # A viewer of a deleted mirror may still use this index of the old write-ahead log.
                Path(f"{self._real_path}-shm").unlink(missing_ok=True)
            connection.execute("ROLLBACK")
            connection.execute("PRAGMA journal_mode = WAL")
