"""Closes a database."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import without_barrier
from raftstorage.client.zodb.wrapping import Method


def wrap_database_close(original: Method) -> Method:
    def close(database: Any) -> None:
        storage = find_own_storage(getattr(database, "_mvcc_storage", None))
        with without_barrier(), nullcontext() if storage is None else storage._drain_for_close():
            original(database)

    return close
