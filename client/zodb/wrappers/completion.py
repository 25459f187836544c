"""The end of a connection's transaction: the read barrier of `abort()`, and the report of the transaction's time.

The rule: `abort()` refreshes if `begin()` did not create the transaction that it ends. The barrier precedes the
snapshot that each connection takes anyway. A later snapshot would hide a conflict from a synchronizer that has
already read or changed objects in the next transaction.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.zodb import POSException, stack
from raftstorage.client.zodb.known_classes import find_own_storage
from raftstorage.client.zodb.wrappers.barriers import (
    BarrierGroup,
    find_current_storage,
    is_without_barrier,
    list_synchronizers,
)
from raftstorage.client.zodb.wrapping import Method

log = logging.getLogger(__name__)


def wrap_after_completion(original: Method) -> Method:
    def after_completion(connection: Any, transaction: Any) -> None:
        storage = find_own_storage(connection._normal_storage)
        if storage is None:
            original(connection, transaction)
            return
        connection._raftstorage_thread = threading.get_ident()  # see `closing.py`
        if getattr(transaction, "_manager", True) is None:  # only an abort has left its manager by now
            take_snapshot = partial(original, connection, transaction)
            complete_abort(connection, transaction, take_snapshot, connection._registered_objects)
        else:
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


def complete_abort(
    connection: Any, aborted: Any, take_snapshot: Callable[[], None], registered: Sequence[Any]
) -> None:
    """Send the abort's read barrier if it is due, and let a connection of ZODB or of `open` take its snapshot.

    `registered` has the objects that an earlier synchronizer has changed since the abort.
    """
    changed = [each for each in registered if each._p_changed]
    try:
        _refresh_storages(connection, aborted)
    except BaseException:  # after an interrupt, `transaction` would notify no further synchronizer
        take_snapshot()
        for each in _list_later_synchronizers(connection, aborted):
            each.afterCompletion(aborted)
        raise
    take_snapshot()
    lost = [each._p_oid for each in changed if each._p_changed is None]
    if lost and (following := find_next_transaction(connection, aborted)) is not None:
        following.addBeforeCommitHook(_fail_for_lost_change, (following, lost[0]))


def find_next_transaction(connection: Any, ended: Any) -> Any:
    """Return the transaction that a synchronizer has started since `ended` has left its manager, or None."""
    manager = getattr(connection.transaction_manager, "manager", connection.transaction_manager)
    found = getattr(manager, "_txn", None)
    return None if found is ended else found


def _fail_for_lost_change(transaction: Any, oid: bytes) -> None:
    transaction.doom()  # a hook runs only once
    raise POSException.ConflictError(
        "a synchronizer has changed an object after the abort, and another transaction has changed it too", oid=oid
    )


def _list_later_synchronizers(connection: Any, transaction: Any) -> list[Any]:
    remaining = iter(list_synchronizers(transaction._synchronizers))
    for each in remaining:
        if each is connection:
            break
    return list(remaining)


def _refresh_storages(connection: Any, aborted: Any) -> None:
    """Send one barrier for all connections of the aborted transaction. Only an interrupt makes this raise."""
    if not _needs_barrier(connection, aborted):
        return
    aborted._raftstorage_needs_no_barrier = True
    group = BarrierGroup(list_synchronizers(aborted._synchronizers))
    storages = list({id(each): each for each in group.storages}.values())
    if stack.is_interrupting_barrier() or any(each._is_committing_in_this_thread() for each in storages):
        return  # a finalizer or a signal handler would wait for its own thread
    with group:
        for storage in storages:
            try:
                storage.sync_for_new_connection()
            except ClientDisconnected:  # `begin` would have stopped waiting here too
                return
            except Exception:  # `abort` must not fail, and the connection's next use reports the cause
                log.debug("cannot refresh a connection after an abort", exc_info=True)


def _needs_barrier(connection: Any, aborted: Any) -> bool:
    if hasattr(aborted, "_raftstorage_needs_no_barrier") or is_without_barrier.get():
        return False
    if aborted.status == "Committing":  # the abort has interrupted the commit
        return False
    if find_current_storage(connection) is None or getattr(connection.transaction_manager, "explicit", True):
        return False
    if getattr(find_next_transaction(connection, aborted), "_resources", None):
        return False  # the invalidations could discard the next transaction's changes
    return not (_is_exiting() or asyncio._get_running_loop() is not None or stack.is_framework_ending_request())


def _is_exiting() -> bool:
    """Return whether the caller is a handler of `atexit` or a later finalizer."""
    thread = threading.current_thread()
    return sys.is_finalizing() or (thread is threading.main_thread() and not thread.is_alive())
