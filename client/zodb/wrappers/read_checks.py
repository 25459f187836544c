"""Makes `readCurrent` hold in every database. ZODB checks it only in those that the transaction changes."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrapping import Method
from ZODB.Connection import Connection


def wrap_before_completion(original: Method) -> Method:
    def join_to_check_reads(connection: Any, txn: Any) -> None:
        original(connection, txn)
        if not (connection._readCurrent and connection._needs_to_join and txn.status == "Active"):
            return
        with suppress(POSException.StorageError):  # the storage is closed, or was opened before a fork
            if _can_check_reads(connection, txn._resources):
                txn.join(connection)
                connection._needs_to_join = False

    return join_to_check_reads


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
