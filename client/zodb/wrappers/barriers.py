"""Decides when a connection pays a read barrier, which makes its snapshot include every acknowledged commit.

ZODB asks for one only in `begin()`, and there for each database separately. We add two occasions: a connection
that opens outside a transaction, and `abort()`, which `completion.py` handles. On each occasion, the storages form
a `BarrierGroup`, so that the databases of one cluster share a request.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any

from raftstorage.client.zodb import stack
from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrapping import Method
from transaction import manager as thread_manager
from ZODB.Connection import Connection


class BarrierGroup:
    """The connections that take their snapshots on one occasion. A barrier sent during it is fresh for them all.

    Use it as a context manager around that occasion.
    """

    def __init__(self, connections: Iterable[Any]) -> None:
        self.storages = [storage for each in connections if (storage := find_current_storage(each)) is not None]
        #: The tids that a barrier has returned, by the `ReadBarrier` of their database. b"" once a tid is used.
        self.tids: dict[object, bytes] = {}

    def __enter__(self) -> None:
        self._token = current_group.set(self)

    def __exit__(self, *_: object) -> None:
        self.storages = []  # a task that was created meanwhile has a copy of the context
        self.tids = {}
        current_group.reset(self._token)


current_group: ContextVar[BarrierGroup | None] = ContextVar("barrier_group", default=None)
#: True while a database looks for its root object, or closes. Both must work without a majority.
is_without_barrier = ContextVar("is_without_barrier", default=False)
#: True while a connection opens whose transaction begins next. One read barrier then suffices.
_begins_next = ContextVar("begins_next", default=False)


@contextmanager
def _enabled(flag: ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)


def without_barrier() -> AbstractContextManager[None]:
    """Return a context manager in which connections open and abort without waiting for a leader."""
    return _enabled(is_without_barrier)


def wrap_database_init(original: Method) -> Method:
    def open_database(database: Any, /, *arguments: Any, **keywords: Any) -> None:
        with without_barrier():
            original(database, *arguments, **keywords)

    return open_database


def find_current_storage(connection: Any) -> Any:
    """Return our storage behind a connection of ZODB or of `open`, unless it is historical. Otherwise None."""
    if isinstance(connection, Connection):
        return find_own_storage(connection._normal_storage) if connection.before is None else None
    find = getattr(connection, "_find_current_storage", None)
    return None if find is None else find()


def list_synchronizers(registered: Any) -> list[Any]:
    """Return the synchronizers in a manager's weak set, in the order in which they are notified."""
    return [each for reference in registered.as_weakref_list() if (each := reference()) is not None]


# ---- open -------------------------------------------------------------------------------------------------------


def wrap_transaction_enter(original: Method) -> Method:
    def enter_transaction(context: Any) -> Any:
        with _enabled(_begins_next):
            return original(context)

    return enter_transaction


def wrap_connection_open(original: Method) -> Method:
    def open_connection(connection: Any, transaction_manager: Any = None, delegate: bool = True) -> None:
        connection._raftstorage_thread = threading.get_ident()  # see `closing.py`
        if delegate and len(connection.connections) > 1:
            with BarrierGroup(connection.connections.values()):
                _sync_new_connection(connection, transaction_manager)
                original(connection, transaction_manager, delegate)
        else:
            _sync_new_connection(connection, transaction_manager)
            original(connection, transaction_manager, delegate)

    return open_connection


def _sync_new_connection(connection: Any, transaction_manager: Any) -> None:
    """ZODB calls the storage's `sync` only if a transaction has begun, so the snapshot could be stale."""
    if _begins_next.get() or (storage := find_current_storage(connection)) is None:
        return
    manager = transaction_manager or thread_manager
    manager = getattr(manager, "manager", manager)
    has_begun = getattr(manager, "_txn", None) is not None
    if not (has_begun or _will_begin(manager)):
        storage.sync_for_new_connection()


def _will_begin(manager: Any) -> bool:
    """Return whether the manager's `begin` is certain to precede the application's reads."""
    if getattr(manager, "explicit", False):
        return True
    return manager is thread_manager.manager and stack.is_zope_beginning_request()


# ---- begin ------------------------------------------------------------------------------------------------------


def wrap_begin(original: Method) -> Method:
    def begin(manager: Any) -> Any:
        if manager._txn is not None:  # `begin` aborts it, and sends its own barrier
            manager._txn._raftstorage_needs_no_barrier = True
        try:
            if len(manager._synchs.data) < 2:
                return original(manager)
            with BarrierGroup(list_synchronizers(manager._synchs)):
                return original(manager)
        finally:  # if the barrier has failed, the abort that follows must not wait for another one
            if manager._txn is not None:
                manager._txn._raftstorage_needs_no_barrier = True

    return begin
