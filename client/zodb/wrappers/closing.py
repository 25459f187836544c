"""Keeps `DB.close` from falsifying the outcome of a commit.

ZODB aborts the transaction of every open connection, and releases the connection. Another thread would then commit
an empty transaction without an error, or get an error for a commit that is stored.

The rule: `close` touches only the idle connections and those of its own thread. Every other connection keeps its
transaction, and the closed storage refuses to commit it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import without_barrier
from raftstorage.client.zodb.wrapping import Method
from transaction import ThreadTransactionManager


def wrap_database_close(original: Method) -> Method:
    def close(database: Any) -> None:
        storage = find_own_storage(getattr(database, "_mvcc_storage", None))
        with without_barrier():
            if storage is None:
                original(database)
                return
            with storage._drain_for_close(), _hide_connections_in_use(database):
                original(database)

    return close


def may_abort(connection: Any) -> bool:
    """Return whether this thread may abort the transaction of an open connection of ZODB or of `open`."""
    thread_id = threading.get_ident()
    was_used_here = getattr(connection, "_raftstorage_thread", None) == thread_id
    manager = connection.transaction_manager
    if isinstance(manager, ThreadTransactionManager):
        if not was_used_here:
            return False
        manager = manager.manager
    if (transaction := getattr(manager, "_txn", None)) is None:
        return was_used_here and manager is not None
    # A connection can be handed to another thread. A transaction's logger is named after the thread that began it.
    return bool(transaction.status != "Committing" and transaction.log.name == f"txn.{thread_id}")


@contextmanager
def _hide_connections_in_use(database: Any) -> Iterator[None]:
    """Take the connections that `close` must not touch out of the database's pools, and put them back afterwards.

    The database's lock keeps their threads from returning them meanwhile.
    """
    with database._lock:
        adapter, historical_pools = database._mvcc_storage, dict(database.historical_pool.pools)
        instances = getattr(adapter, "_instances", None)
        hidden = [
            (pool, each) for pool in (database.pool, *historical_pools.values()) for each in _list_in_use(pool)
        ]
        try:
            for pool, connection in hidden:
                pool.all.discard(connection)
            yield
        finally:
            for pool, connection in hidden:
                pool.all.add(connection)
            if hidden:  # ZODB has deleted what a connection needs to finish a commit, and to close
                database.historical_pool.pools.update(historical_pools)
                adapter._instances = instances


def _list_in_use(pool: Any) -> list[Any]:
    idle = {id(connection) for _, connection in pool.available}
    return [each for each in pool.all if id(each) not in idle and not may_abort(each)]
