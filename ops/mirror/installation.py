"""Finds a database's mirror in a target, and creates whatever is missing of it.

The rule: the mirror's rows go only where a mirror has been before, or where nobody else has a table.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Set
from contextlib import suppress

from raftstorage.ops.mirror.dialect import Dialect, Relation
from raftstorage.ops.mirror.progress import Progress
from raftstorage.ops.mirror.schema import FORMAT, MARKER_VIEW, METADATA, READABLE_FORMATS, STATE, VIEWS
from raftstorage.ops.output.errors import CommandError
from sqlalchemy import Connection, select
from sqlalchemy.exc import ProgrammingError

NEW_TARGET_ADVICE = "Use a new file, or an empty database or schema"


def install_mirror(dialect: Dialect, connection: Connection, is_wanted: Callable[[Progress], bool]) -> None:
    """Select the schema with the mirror that `is_wanted` accepts, or else the first schema, and complete it.

    Raises CommandError if that schema holds anything but a mirror.
    """
    _select_schema(dialect, connection, is_wanted)
    with connection.begin():
        relations = dialect.list_relations(connection)
        names = {each.name for each in relations}
        if STATE.name in names and not _has_known_format(connection):
            raise _refuse(dialect, f"another program or release has written its table {STATE.name}")
    if names.isdisjoint({STATE.name, MARKER_VIEW}):
        _require_unused(dialect, relations)
        dialect.prepare_new_mirror(connection)
    with connection.begin():
        _create_missing_relations(connection, names)
        dialect.require_unpublished(connection)
        if not names >= METADATA.tables.keys() or _read_progress(connection) is None:
            _reset_rows(connection)


def _select_schema(dialect: Dialect, connection: Connection, is_wanted: Callable[[Progress], bool]) -> None:
    with connection.begin():
        schemas = dialect.list_schemas(connection)
    if len(schemas) > 1:
        for schema in schemas:
            dialect.schema = schema
            progress = _find_progress(dialect, connection)
            if progress is not None and is_wanted(progress):
                return
    dialect.schema = schemas[0]


def _find_progress(dialect: Dialect, connection: Connection) -> Progress | None:
    """Return the progress of the selected schema's mirror, or None if it has none that this run can read."""
    with connection.begin():
        readable = {each.name for each in dialect.list_relations(connection) if each.is_readable}
        if STATE.name in readable and _has_known_format(connection):
            return _read_progress(connection)
    return None


def _has_known_format(connection: Connection) -> bool:
    with connection.exec_driver_sql(f"SELECT * FROM {STATE.name} LIMIT 2") as result:  # noqa: S608 - a constant
        if set(result.keys()) != set(STATE.c.keys()):
            return False
        formats = [row.format for row in result]
    return len(formats) <= 1 and READABLE_FORMATS.issuperset(formats)


def _read_progress(connection: Connection) -> Progress | None:
    text = connection.scalar(select(STATE.c.progress))
    return None if text is None else Progress.decode(text)


def _require_unused(dialect: Dialect, relations: list[Relation]) -> None:
    own_names = METADATA.tables.keys() | VIEWS.keys()
    for relation in sorted(relations):
        if relation.name in own_names or (relation.is_table and not relation.belongs_to_extension):
            raise _refuse(dialect, f"it has other tables, such as {relation.name}")


def _refuse(dialect: Dialect, reason: str) -> CommandError:
    return CommandError(
        f"cannot use {dialect.name} as a mirror: {reason}. Nothing was changed. {NEW_TARGET_ADVICE}", 2
    )


def _create_missing_relations(connection: Connection, existing: Set[str]) -> None:
    tables = [table for table in METADATA.tables.values() if table.name not in existing]
    METADATA.create_all(connection, tables, checkfirst=False)
    for name, query in VIEWS.items():
        if name in existing:
            continue
        statement = f"CREATE VIEW {name} AS {query}"
        if name == MARKER_VIEW:  # format 1 lacks this view, and its job's role may only be allowed to change rows
            with suppress(ProgrammingError), connection.begin_nested():
                connection.exec_driver_sql(statement)
        else:
            connection.exec_driver_sql(statement)


def _reset_rows(connection: Connection) -> None:
    """Start an empty mirror. Its count of writes is random, so that no run takes it for the previous mirror."""
    for table in METADATA.tables.values():
        connection.execute(table.delete())
    row = {"format": FORMAT, "writes": secrets.randbits(62), "progress": Progress().encode(), "generation": 0}
    connection.execute(STATE.insert(), row)
