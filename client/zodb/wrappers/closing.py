"""Keeps `DB.close` from falsifying the outcome of a commit.

ZODB aborts the transaction of every open connection, and releases the connection. Another thread would then commit
an empty transaction without an error, or get an error for a commit that is stored.

The rule: `close` touches only the idle connections and those of its own thread. Every other connection keeps its
transaction, and the closed storage refuses to commit it. Its later transactions cannot read, because no
invalidation reaches them. For a database on another storage, the rule covers only the connections that share their
transactions with a connection to ours.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NoReturn

from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import find_current_storage, list_synchronizers, without_barrier
from raftstorage.client.zodb.wrapping import Method
from transaction import ThreadTransactionManager, TransactionManager
from transaction import manager as thread_manager
from ZODB.mvccadapter import MVCCAdapterInstance


def wrap_database_close(original: Method) -> Method:
    def close(database: Any) -> None:
        adapter = getattr(database, "_mvcc_storage", None)
        storage = _find_committing_storage(adapter)
        with without_barrier():
            if storage is None and (adapter is None or not _list_protected(database)):
                original(database)
                return
            # The lock keeps other threads from opening or returning a connection meanwhile.
            with nullcontext() if storage is None else storage._drain_for_close(), database._lock:
                if hasattr(database, "_mvcc_storage"):  # otherwise, another call has closed it during the wait
                    _close_beside_threads(database, original)

    return close


def _find_committing_storage(adapter: Any) -> Any:
    """Return our storage if it takes the adapter's commits, also as the `changes` of a DemoStorage. Else None."""
    if (storage := find_own_storage(adapter)) is not None:
        return storage
    changes = getattr(getattr(adapter, "_storage", None), "changes", None)
    return changes if getattr(changes, "_is_raftstorage", False) else None


def _close_beside_threads(database: Any, close: Method) -> None:
    own, hidden = [], []
    for pool, connection in _list_protected(database):
        if may_abort(connection):
            own.append(connection)
        else:
            hidden.append((pool, connection))
    with ExitStack() as cleanup:
        for connection in own:
            cleanup.enter_context(guard_lost_changes(connection))
        if hidden:
            cleanup.enter_context(_hide_connections(database, hidden))
        close(database)


def _list_protected(database: Any) -> list[tuple[Any, Any]]:
    """Return the connections in use that the rule covers, each after its pool."""
    is_ours = _find_committing_storage(getattr(database, "_mvcc_storage", None)) is not None
    found = []
    with database._lock:
        for pool in (database.pool, *database.historical_pool.pools.values()):
            idle = {id(connection) for _, connection in pool.available}
            in_use = [each for each in pool.all if id(each) not in idle]
            found += [(pool, each) for each in in_use if is_ours or _shares_transaction(each)]
    return found


def _shares_transaction(connection: Any) -> bool:
    """Return whether a connection to another storage takes part in the transactions of a connection to ours."""
    if (manager := connection.transaction_manager) is None:
        return False
    partners = list(connection.connections.values())
    if isinstance(manager, TransactionManager):
        partners += list_synchronizers(manager._synchs)
    return any(find_current_storage(each) is not None for each in partners)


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
def _hide_connections(database: Any, hidden: Iterable[tuple[Any, Any]]) -> Iterator[None]:
    """Take connections out of their pools while the database closes, and put them back afterwards."""
    adapter, historical_pools = database._mvcc_storage, dict(database.historical_pool.pools)
    instances = getattr(adapter, "_instances", None)
    try:
        for pool, connection in hidden:
            pool.all.discard(connection)
        yield
        database.open = _refuse_open  # the pool would hand out a returned connection, with its stale objects
        for _, connection in hidden:
            _end_reads(connection._normal_storage)
    finally:
        for pool, connection in hidden:
            pool.all.add(connection)
        # ZODB has deleted what a connection needs to finish a commit, and to close.
        database.historical_pool.pools.update(historical_pools)
        if instances is not None:
            adapter._instances = instances


def _end_reads(adapter: Any) -> None:
    """Make a connection's adapter refuse loads, and discard all objects when the next transaction begins."""
    if isinstance(adapter, MVCCAdapterInstance):  # a historical connection never becomes stale
        adapter._storage = _ClosedStorage(adapter._storage)
        adapter._invalidateCache()


class _ClosedStorage:
    """The storage of a closed database. It ends the commits in progress, but its caches may be stale."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def loadBefore(self, oid: bytes, tid: bytes) -> NoReturn:  # noqa: N802
        raise POSException.ConnectionStateError(f"cannot load the object {oid.hex()}: the database is closed")


def _refuse_open(*arguments: object, **keywords: object) -> NoReturn:
    raise POSException.ConnectionStateError("cannot open a connection: the database is closed")


# ---- transactions that were handed to another thread ------------------------------------------------------------


def guard_lost_changes(connection: Any) -> AbstractContextManager[None]:
    """Return a context manager for aborting a connection's transaction, so that no other thread commits in vain.

    The thread that has begun a transaction may have handed it to another thread, which ZODB does not record. A
    thread's default manager is never handed over, and an explicit manager refuses such a commit itself.
    """
    manager = connection.transaction_manager
    if not isinstance(manager, TransactionManager) or manager is thread_manager.manager or manager.explicit:
        return nullcontext()
    if (transaction := manager._txn) is None:
        return nullcontext()
    is_guarded = any(hook is _fail_in_other_thread for hook, *_ in transaction.getBeforeCommitHooks())
    return _LostChangesGuard(manager) if transaction._resources or is_guarded else nullcontext()


class _LostChangesGuard:
    """A synchronizer that lets only the closing thread commit the transaction that follows the abort."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._thread_id = threading.get_ident()

    def __enter__(self) -> None:
        self._manager.registerSynch(self)

    def __exit__(self, *_: object) -> None:
        self._manager.unregisterSynch(self)

    def newTransaction(self, transaction: Any) -> None:  # noqa: N802
        pass

    def beforeCompletion(self, transaction: Any) -> None:  # noqa: N802
        pass

    def afterCompletion(self, transaction: Any) -> None:  # noqa: N802
        if threading.get_ident() == self._thread_id:
            following = self._manager.get()
            following.addBeforeCommitHook(_fail_in_other_thread, (following, self._thread_id))


def _fail_in_other_thread(transaction: Any, closing_thread_id: int) -> None:
    if threading.get_ident() != closing_thread_id:
        transaction.doom()  # a hook runs only once
        raise POSException.ConnectionStateError(
            "cannot commit: a database was closed during the transaction, which has discarded its changes. "
            "Let all threads end their transactions before you close the database"
        )
