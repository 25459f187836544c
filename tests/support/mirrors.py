"""Updates and queries a mirror, as a user would."""

from __future__ import annotations

import os
import signal
import sqlite3
from contextlib import closing
from importlib.resources import files
from urllib.parse import quote

from raftstorage.ops.mirror.job import MirrorJob

REPORTS = files("raftstorage.ops.plone") / "reports.sql"


def update_mirror(source, target, messages=None):
    """Run the mirror once, and return its result. Its messages are appended to `messages`."""
    (result,) = MirrorJob(source, target, 30, print if messages is None else messages.append).run(follows=False)
    return result


def connect(target):
    if target.startswith("postgresql://"):
        import psycopg2

        return psycopg2.connect(target)
    return sqlite3.connect(target)


def query(target, *statements):
    """Run the statements in one transaction, and return the rows of the last statement."""
    with closing(connect(target)) as connection, connection:
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


class ReplicatedPostgresql:
    """A real primary and its asynchronous standby. `url` names both, as for a cluster of Patroni."""

    def __init__(self, server):
        from psycopg2.extensions import parse_dsn

        sockets = quote(parse_dsn(server.dsn)["host"])
        self._pid = server.pid
        self._standby = f"postgresql://postgres@/postgres?host={sockets}&port=5433"
        self.url = f"postgresql://postgres@/postgres?host={sockets},{sockets}&port=5432,5433"
        query(self.url, "ALTER DATABASE postgres SET synchronous_commit = local")

    def _run_on_standby(self, *statements):
        with closing(connect(self._standby)) as connection:
            connection.autocommit = True
            for statement in statements:
                connection.cursor().execute(statement)

    def detach_standby(self):
        """Stop the replication, so that a promotion loses the primary's later commits."""
        self._run_on_standby("ALTER SYSTEM SET primary_conninfo = ''", "SELECT pg_reload_conf()")

    def kill_primary(self):
        os.kill(self._pid, signal.SIGQUIT)
        os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOWAIT)

    def promote_standby(self):
        self._run_on_standby("SELECT pg_promote()")


def open_reports(target):
    """Return a read-only connection to an SQLite mirror, which has read the reports on Plone."""
    connection = sqlite3.connect(f"file:{target}?mode=ro", uri=True)
    connection.executescript(REPORTS.read_text())
    return connection
