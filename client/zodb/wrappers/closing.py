"""Closes a database."""

from __future__ import annotations

from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import without_barrier
from raftstorage.client.zodb.wrapping import Method


def wrap_database_close(original: Method) -> Method:
    def close(database: Any) -> None:
        if (storage := find_own_storage(getattr(database, "_mvcc_storage", None))) is not None:
            storage._prepare_for_close()
        with without_barrier():
            original(database)

    return close
