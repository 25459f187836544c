"""Updates and queries a mirror, as a user would."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from raftstorage.ops.mirror.job import MirrorJob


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
