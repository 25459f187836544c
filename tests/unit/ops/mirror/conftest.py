from __future__ import annotations

import itertools
from contextlib import ExitStack, closing
from urllib.parse import quote

import psycopg2
import pytest
from psycopg2.extensions import parse_dsn
from raftstorage.ops.bench.postgresql import PostgresqlUnavailable, postgresql_server

_numbers = itertools.count()


@pytest.fixture(scope="module")
def create_postgresql():
    """A function that returns the URL of a new database in a real PostgreSQL."""
    with ExitStack() as stack:
        try:
            server = stack.enter_context(postgresql_server(has_standby=False))
        except PostgresqlUnavailable as error:
            pytest.skip(str(error))
        connection = stack.enter_context(closing(psycopg2.connect(server.dsn)))
        connection.autocommit = True

        def create(encoding="UTF8"):
            name = f"mirror{next(_numbers)}"
            connection.cursor().execute(
                f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0"
            )
            return f"postgresql://postgres@/{name}?host={quote(parse_dsn(server.dsn)['host'])}"

        yield create


@pytest.fixture(params=["sqlite", "postgresql"])
def target(request, tmp_path):
    if request.param == "sqlite":
        return str(tmp_path / "mirror.sqlite")
    return request.getfixturevalue("create_postgresql")()
