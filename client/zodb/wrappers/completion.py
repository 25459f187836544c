"""The end of a connection's transaction, of which ZODB notifies a storage only if it has changes."""

from __future__ import annotations

from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrapping import Method


def wrap_after_completion(original: Method) -> Method:
    def after_completion(connection: Any, transaction: Any) -> None:
        storage = find_own_storage(connection._normal_storage)
        original(connection, transaction)
        if (timer := getattr(storage, "_transaction_timer", None)) is not None:
            timer.end_transaction()

    return after_completion


def wrap_connection_close(original: Method) -> Method:
    def close(connection: Any, *arguments: Any, **keywords: Any) -> None:
        storage = find_own_storage(connection._normal_storage)
        original(connection, *arguments, **keywords)
        if (timer := getattr(storage, "_transaction_timer", None)) is not None:
            timer.end_transaction()

    return close
