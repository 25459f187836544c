"""A mirror in a schema of a PostgreSQL database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg2
import sqlalchemy
from psycopg2 import errorcodes
from psycopg2.extensions import parse_dsn
from raftstorage.ops.mirror.dialect import Dialect, Relation
from raftstorage.ops.output.errors import CommandError
from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

#: The URL's parameters take precedence. Of several hosts, use the primary, and notice within about a minute that
#: its machine has died.
_DEFAULT_PARAMETERS = {
    "fallback_application_name": "raftstorage mirror",
    "target_session_attrs": "read-write",
    "keepalives_idle": "30",
    "keepalives_interval": "10",
    "keepalives_count": "3",
    "tcp_user_timeout": "60000",
}
_TRANSIENT_STATES = frozenset(
    {
        errorcodes.READ_ONLY_SQL_TRANSACTION,  # a switchover
        errorcodes.UNDEFINED_TABLE,  # the mirror was dropped
        errorcodes.DUPLICATE_TABLE,  # another run has created the mirror
        errorcodes.UNIQUE_VIOLATION,  # another run was creating the mirror
    }
)

_LIST_SCHEMAS = text("SELECT CAST(current_schemas(false) AS text[])")
_SELECT_SCHEMA = text("SELECT set_config('search_path', quote_ident(:schema), true)")
_LIST_RELATIONS = text("""
    SELECT relname, relkind IN ('r', 'p'), has_table_privilege(pg_class.oid, 'SELECT'), EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = current_schema() AND relkind IN ('r', 'p', 'v', 'm', 'f')
""")
#: A publication of all tables of the database or the schema. A publication that names the table is a choice.
_FIND_PUBLICATION = text("""
    SELECT pubname FROM pg_publication JOIN pg_publication_tables USING (pubname)
    WHERE schemaname = current_schema() AND tablename = 'mirror_objects' AND NOT EXISTS (
        SELECT FROM pg_publication_rel WHERE prpubid = pg_publication.oid AND prrelid = 'mirror_objects'::regclass
    )
""")


class PostgresqlDialect(Dialect):
    """Connects to a URL."""

    binary_collation = "C"

    def __init__(self, url: str, name: str) -> None:
        self._url = url
        self.name = name
        self.engine = sqlalchemy.create_engine(
            "postgresql+psycopg2://", creator=self._connect, json_serializer=str
        )
        sqlalchemy.event.listen(self.engine, "begin", self._begin)

    def _connect(self) -> Any:
        return psycopg2.connect(**_DEFAULT_PARAMETERS | parse_dsn(self._url) | {"client_encoding": "utf8"})

    def _begin(self, connection: Connection) -> None:
        """Hide the other schemas, so that no name can mean a table of another mirror.

        The setting ends with the transaction, because a pooler may then give the connection to another client.
        """
        if self.schema is not None:
            connection.execute(_SELECT_SCHEMA, {"schema": self.schema})

    def list_schemas(self, connection: Connection) -> list[str]:
        schemas: list[str] = connection.execute(_LIST_SCHEMAS).scalar_one()
        if not schemas:
            raise CommandError(
                f"cannot use {self.name} as a mirror: its search_path has no schema that the role may use. Create "
                "the schema, or grant USAGE and CREATE on it",
                2,
            )
        return schemas

    def list_relations(self, connection: Connection) -> list[Relation]:
        return [Relation(*row) for row in connection.execute(_LIST_RELATIONS)]

    def prepare_new_mirror(self, connection: Connection) -> None:
        with connection.begin():
            encoding = connection.exec_driver_sql("SHOW server_encoding").scalar()
        if encoding != "UTF8":
            raise CommandError(f"cannot create the mirror: the database's encoding is {encoding}. Use UTF8", 2)

    def is_transient(self, error: DBAPIError) -> bool:
        return super().is_transient(error) or getattr(error.orig, "pgcode", None) in _TRANSIENT_STATES

    def require_unpublished(self, connection: Connection) -> None:
        publication = connection.scalar(_FIND_PUBLICATION)
        if publication is not None:
            raise CommandError(
                f"cannot write the mirror {self.name}: the publication {publication} covers all tables there, so "
                "its subscribers would get the password hashes. Give the mirror a database of its own",
                2,
            )

    def update_statistics(self, connection: Connection, table: str) -> None:
        connection.exec_driver_sql(f"ANALYZE {table}")

    @contextmanager
    def prefer_indexes(self, connection: Connection) -> Iterator[None]:
        connection.exec_driver_sql("SET LOCAL enable_seqscan = off")
        yield
        connection.exec_driver_sql("SET LOCAL enable_seqscan TO DEFAULT")
