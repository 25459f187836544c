"""What the application knows about a commit, and what ZODB does not pass to a storage.

The facts travel on the transaction's metadata, which every storage wrapper passes on. They therefore belong to one
commit, and no thread or interrupt can leave them behind for another.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from raftstorage.client.zodb.wrapping import Method
from ZODB.BaseStorage import BaseStorage
from ZODB.Connection import Connection, TransactionMetaData
from ZODB.DB import DB
from ZODB.POSException import POSKeyError

log = logging.getLogger(__name__)


class Caller(NamedTuple):
    """Who commits. The defaults describe a program that calls the storage directly.

    Attributes:
        transaction: The application's transaction, which spans all its resources.
        connection: The committing ZODB connection.
        database: The `ZODB.DB` of the committing connection.
        reads_before: The tid before which the connection reads.
        is_invalidated: Returns whether all objects were invalidated since the connection took that snapshot.
    """

    transaction: Any = None
    connection: Any = None
    database: Any = None
    reads_before: bytes | None = None
    is_invalidated: Callable[[], bool] = lambda: False


DIRECT_CALLER = Caller()


def get_caller(metadata: Any) -> Caller:
    """Return the caller of the commit with this metadata."""
    caller: Caller = getattr(metadata, "raftstorage_caller", DIRECT_CALLER)
    return caller


def set_caller(metadata: Any, caller: Caller) -> None:
    metadata.raftstorage_caller = caller


def wrap_set_data(original: Method) -> Method:
    """Wrap `Transaction.set_data`, to which connections and undos pass their metadata before `tpc_begin`."""

    def record_caller(transaction: Any, ob: Any, ob_data: Any) -> None:
        original(transaction, ob, ob_data)
        if not isinstance(ob_data, TransactionMetaData):
            return
        if not isinstance(ob, Connection):
            set_caller(ob_data, Caller(transaction))
            return
        adapter = getattr(ob._normal_storage, "__dict__", {})  # another storage's adapter may have no snapshot
        caller = Caller(transaction, ob, ob.db(), adapter.get("_start"), lambda: adapter["_invalidations"] is None)
        set_caller(ob_data, caller)

    return record_caller


class _CallerProbe(BaseStorage):
    """A storage that keeps only the callers of its commits. `MappingStorage` would import all BTrees."""

    def __init__(self) -> None:
        super().__init__("probe")
        self._ltid = bytes(8)
        self.callers: list[Caller] = []

    def loadBefore(self, oid: bytes, tid: bytes) -> NoReturn:  # noqa: N802
        raise POSKeyError(oid)

    def tpc_begin(self, transaction: Any) -> None:
        self.callers.append(get_caller(transaction))
        super().tpc_begin(transaction)

    def store(self, *args: object) -> None:
        pass

    def close(self) -> None:
        pass

    def _clear_temp(self) -> None:
        pass

    def _finish(self, *args: object) -> None:
        pass


def check_zodb_records_caller() -> None:
    """Commit to a database in memory, and log a warning unless ZODB has called `set_data` for it.

    Every later commit would otherwise pass for that of a program that calls the storage directly.
    """
    storage = _CallerProbe()
    try:
        DB(storage).close()  # commits the root object
    except Exception:  # an add-on's patch of ZODB may need its own kind of storage
        log.debug("cannot commit to a database in memory", exc_info=True)
    if not any(each.database is not None and each.reads_before for each in storage.callers):
        log.warning(
            "ZODB's connections do not pass their snapshot through `Transaction.set_data`, so a commit is not "
            "checked against packs and rollbacks, and a retry may repeat the work of other resources. Install a "
            "version of ZODB that this release of RaftStorage was tested with, or upgrade RaftStorage"
        )
