"""Corrects the faults of ZODB's connections that a storage cannot prevent alone.

The wrappers are installed in the whole process, but affect only the connections to our storages.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import install_barrier_wrappers
from raftstorage.client.zodb.wrappers.btree_leaves import store_parents_of_new_leaves
from raftstorage.client.zodb.wrappers.caller import check_zodb_records_caller, record_zodb_caller
from raftstorage.client.zodb.wrappers.inline_values import protect_from_inline_values
from raftstorage.client.zodb.wrappers.savepoint_blobs import find_blob_file
from raftstorage.client.zodb.wrapping import wrap_method
from transaction import Transaction
from ZODB.Connection import Connection, TmpStore


@functools.cache
def protect_zodb_connections() -> None:
    """Install the wrappers. A storage calls this in its constructor, so that they precede its database."""
    protect_from_inline_values()
    install_barrier_wrappers()
    wrap_method(Transaction, "set_data", record_zodb_caller)
    wrap_method(Connection, "beforeCompletion", _join_to_check_reads)
    for name in ("afterCompletion", "close"):
        setattr(Connection, name, _report_time_after(getattr(Connection, name)))
    wrap_method(Connection, "_commit", _store_changes)
    wrap_method(TmpStore, "_getCleanFilename", _name_savepoint_blob)
    check_zodb_records_caller()


# ---- readCurrent ------------------------------------------------------------------------------------------------


def _join_to_check_reads(original: Callable[..., None], connection: Any, transaction: Any) -> None:
    """ZODB checks the objects of `readCurrent` only in the databases that the transaction changes."""
    original(connection, transaction)
    if not (connection._readCurrent and connection._needs_to_join and transaction.status == "Active"):
        return
    with suppress(POSException.StorageError):  # the storage is closed, or was opened before a fork
        if _can_check_reads(connection, transaction._resources):
            transaction.join(connection)
            connection._needs_to_join = False


def _can_check_reads(connection: Any, resources: list[Any]) -> bool:
    """Return whether the transaction changes another database, and can also commit in the connection's."""
    storage = find_own_storage(connection._normal_storage)
    if storage is None or not any(isinstance(each, Connection) for each in resources):
        return False
    if connection.before is not None or storage.isReadOnly():
        return False
    if hasattr(storage, "cluster") and not storage.cluster.site.accepts_writes:
        return False
    # An undo or a second connection already commits through the storage, which admits only one per thread.
    prefix = f"{storage.sortKey()}:"
    return not any(f"{each.sortKey()}:".startswith(prefix) for each in resources)


# ---- the end of a transaction -----------------------------------------------------------------------------------


def _report_time_after(original: Callable[..., None]) -> Callable[..., None]:
    """ZODB does not notify a storage when a transaction without changes ends, so its time would go unreported."""

    @functools.wraps(original)  # `wrap_method` would add a second call to every request
    def end_transaction(connection: Any, *arguments: Any, **keywords: Any) -> None:
        storage = find_own_storage(connection._normal_storage)
        original(connection, *arguments, **keywords)
        if (timer := getattr(storage, "_transaction_timer", None)) is not None:
            timer.end_transaction()

    return end_transaction


# ---- BTrees -----------------------------------------------------------------------------------------------------


def _store_changes(original: Callable[..., None], connection: Any, transaction: Any) -> None:
    original(connection, transaction)
    if connection._creating and find_own_storage(connection._normal_storage) is not None:
        store_parents_of_new_leaves(connection, transaction)


# ---- savepoints -------------------------------------------------------------------------------------------------


def _name_savepoint_blob(original: Callable[..., str], store: Any, oid: bytes, tid: bytes) -> str:
    """ZODB gives all savepoints of a blob one file, so a rollback would keep the later content."""
    if find_own_storage(store._storage) is None:
        return original(store, oid, tid)
    return find_blob_file(original, store, oid, tid)
