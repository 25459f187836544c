from __future__ import annotations

import itertools
from contextlib import ExitStack, closing
from urllib.parse import quote

import psycopg2
import pytest
from psycopg2.extensions import parse_dsn
from raftstorage.ops.bench.postgresql import PostgresqlUnavailable, postgresql_server
from raftstorage.ops.mirror import job

from tests.support.mirror_records import record, write
from tests.support.mirrors import ReplicatedPostgresql

_numbers = itertools.count()


def start_postgresql(stack, *, has_standby):
    try:
        return stack.enter_context(postgresql_server(has_standby=has_standby))
    except PostgresqlUnavailable as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def create_postgresql():
    """A function that returns the URL of a new database in a real PostgreSQL."""
    with ExitStack() as stack:
        server = start_postgresql(stack, has_standby=False)
        connection = stack.enter_context(closing(psycopg2.connect(server.dsn)))
        connection.autocommit = True

        def create(encoding="UTF8", options=""):
            name = f"mirror{next(_numbers)}"
            connection.cursor().execute(
                f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0 {options}"
            )
            return f"postgresql://postgres@/{name}?host={quote(parse_dsn(server.dsn)['host'])}"

        yield create


@pytest.fixture
def replicated_postgresql():
    with ExitStack() as stack:
        yield ReplicatedPostgresql(start_postgresql(stack, has_standby=True))


@pytest.fixture(params=["sqlite", "postgresql"])
def target(request, tmp_path):
    if request.param == "sqlite":
        return str(tmp_path / "mirror.sqlite")
    return request.getfixturevalue("create_postgresql")()


@pytest.fixture
def source(nodes, monkeypatch):
    """The addresses of a database with two objects. A mirror of it does not pause between rounds."""
    monkeypatch.setattr(job, "BACKOFF_SECONDS", (0, 0))
    monkeypatch.setattr(job, "POLL_SECONDS", 0)
    write(nodes.addresses, {0: record("root", [1]), 1: record("page")})
    return nodes.addresses
