"""What a mirror needs from SQLite and PostgreSQL, wherever the two differ."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError


class TargetUnavailable(Exception):
    """The target cannot be written at the moment."""


class Relation(NamedTuple):
    """A table or a view in the target."""

    name: str
    is_table: bool
    is_readable: bool = True
    belongs_to_extension: bool = False


class Dialect(ABC):
    """The database that holds a mirror. The defaults suit a database that needs no such step."""

    engine: Engine
    #: The target in messages, without its password.
    name: str
    #: The collation in which hexadecimal ids sort as numbers. Danish, for example, sorts "aa" after "z".
    binary_collation: str
    #: The schema of all later transactions, or None for the connection's default.
    schema: str | None = None

    @abstractmethod
    def list_schemas(self, connection: Connection) -> list[str]:
        """Return the schemas that may have the mirror. A new mirror belongs in the first."""

    @abstractmethod
    def list_relations(self, connection: Connection) -> list[Relation]:
        """Return the tables and views of `schema`."""

    @abstractmethod
    def prepare_new_mirror(self, connection: Connection) -> None:
        """Make the database fit for its first rows, or raise CommandError. No transaction may be open."""

    def is_transient(self, error: DBAPIError) -> bool:
        """Return whether a new connection may succeed."""
        return error.connection_invalidated or isinstance(error, OperationalError | InterfaceError)

    def require_unpublished(self, connection: Connection) -> None:
        """Raise CommandError if the database would send the mirror's rows to subscribers."""
        return

    def update_statistics(self, connection: Connection, table: str) -> None:
        """Make the query planner see a new generation, which it would otherwise take for empty."""
        return

    def prefer_indexes(self, connection: Connection) -> AbstractContextManager[None]:
        """Make the block's statements use indexes, although the planner has no statistics yet."""
        return nullcontext()
