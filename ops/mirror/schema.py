"""The mirror's tables, and the views that users query.

Every row belongs to a *generation*, which is one build of the mirror, and the views show only one generation. A
rebuild therefore replaces all rows atomically, and keeps the users' own views, indexes and grants.
"""

from __future__ import annotations

from sqlalchemy import BigInteger, Column, DateTime, Index, Integer, MetaData, Table, Text, text
from sqlalchemy.dialects.postgresql import JSONB

#: Changes whenever the previous release must not continue a mirror.
FORMAT = 2
#: Format 1 has the same tables, and gets the new number with its next commit.
READABLE_FORMATS = frozenset({1, FORMAT})

METADATA = MetaData()

STATE = Table(
    "mirror_state",
    METADATA,
    Column("format", Integer, nullable=False),
    Column("writes", BigInteger, nullable=False),  # counts the commits, so that a run notices another run
    Column("progress", Text, nullable=False),  # `Progress` as JSON
    Column("generation", Integer, nullable=False),  # this and the next columns describe the visible rows
    Column("tid", Text),
    Column("time", DateTime(timezone=True)),
    Column("packed", DateTime(timezone=True)),
)
# The generation is the last part of each key, because SQLite assumes that a key's first part is selective.
OBJECTS = Table(
    "mirror_objects",
    METADATA,
    Column("oid", Text, primary_key=True),
    Column("generation", Integer, primary_key=True),
    Column("tid", Text, nullable=False),
    Column("class", Text),
    Column("size", BigInteger, nullable=False),
    Column("blob_size", BigInteger),
    Column("error", Text),
    Column("state", Text().with_variant(JSONB(none_as_null=True), "postgresql")),
    Index("mirror_objects_class", "class"),
    Index(
        "mirror_objects_error", "oid", sqlite_where=text("error NOTNULL"), postgresql_where=text("error NOTNULL")
    ),
)
REFS = Table(
    "mirror_refs",
    METADATA,
    Column("source", Text, primary_key=True),
    Column("target", Text, primary_key=True),
    Column("generation", Integer, primary_key=True),
    Index("mirror_refs_target", "target"),
    sqlite_with_rowid=False,
)
TRANSACTIONS = Table(
    "mirror_transactions",
    METADATA,
    Column("tid", Text, primary_key=True),
    Column("generation", Integer, primary_key=True),
    Column("time", DateTime(timezone=True)),
    Column("user_name", Text, nullable=False),
    Column("description", Text, nullable=False),
    Column("size", BigInteger, nullable=False),
    Column("blob_size", BigInteger, nullable=False),
)

_IS_VISIBLE = "generation = (SELECT generation FROM mirror_state)"
#: Depends on no table, and so still shows after a `DROP TABLE ... CASCADE` that the schema is meant for a mirror.
MARKER_VIEW = "mirror_marker"
#: The query of each view, by its name.
VIEWS = {
    MARKER_VIEW: "SELECT 'raftstorage mirror' AS owner",
    "mirror": "SELECT tid, time, packed FROM mirror_state",
    "objects": f"SELECT oid, tid, class, size, blob_size, state, error FROM mirror_objects WHERE {_IS_VISIBLE}",
    "refs": f"SELECT source, target FROM mirror_refs WHERE {_IS_VISIBLE}",
    "transactions": (
        f"SELECT tid, time, user_name, description, size, blob_size FROM mirror_transactions WHERE {_IS_VISIBLE}"
    ),
    "reachable": """
        WITH RECURSIVE found(oid) AS (
            SELECT '0000000000000000' UNION SELECT target FROM found JOIN refs ON source = found.oid
        )
        SELECT objects.* FROM found JOIN objects USING (oid)
    """,
}

#: The oids of the generation `:generation` that its root does not lead to.
UNREACHABLE = text("""
    WITH RECURSIVE found(oid) AS (
        SELECT '0000000000000000'
        UNION SELECT target FROM found JOIN mirror_refs ON source = found.oid AND generation = :generation
    )
    SELECT oid FROM mirror_objects WHERE generation = :generation EXCEPT SELECT oid FROM found
""")
