"""What a cluster's catalog has recorded about a database's name, as manifests and cuts store it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple


class NameRecord(NamedTuple):
    """Two equal records of a database prove that it was not renamed between them.

    Attributes:
        database_id: The database's id in the cluster. Each site has its own id, and its own catalog.
        renames: The number of the database's renames that the catalog has recorded.
        time: The leader's clock at the latest rename, or at the database's creation. 0 if that is not recorded.
    """

    database_id: str
    renames: int
    time: float


def decode_name_record(fields: Sequence[Any] | None) -> NameRecord | None:
    """Return the record that was stored as a JSON array, or None if none was stored."""
    return NameRecord(*fields) if fields else None
