"""Every method of ZODB and `transaction` that the client replaces, and the one function that replaces them.

The wrappers are installed in the whole process, and stay after the storage is closed. Apart from those for Python
3.14, they change nothing for a program on other storages. The manual's list is generated from this table.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from importlib import import_module
from typing import NamedTuple

from raftstorage.client.zodb.wrappers import (
    barriers,
    btree_leaves,
    caller,
    closing,
    completion,
    inline_values,
    read_checks,
    savepoint_blobs,
)
from raftstorage.client.zodb.wrapping import Method

log = logging.getLogger(__name__)


class Replacement(NamedTuple):
    """One replaced method.

    Attributes:
        name: The class and the method in `module`.
        wrap: Receives the original method, and returns the function that takes its place.
        reason: What the wrapper does, as a sentence of the manual.
        loss: What goes wrong without the wrapper, as a clause.
    """

    module: str
    name: str
    wrap: Callable[[Method], Method]
    reason: str
    loss: str


REPLACEMENTS = (
    Replacement(
        "ZODB.DB",
        "DB.__init__",
        barriers.wrap_database_init,
        "Looks for the root object without a read barrier.",
        "a database waits for a leader when it opens",
    ),
    Replacement(
        "ZODB.DB",
        "DB.close",
        closing.wrap_database_close,
        "Lets the commits in progress end, and leaves the connections of other threads alone.",
        "another thread's `commit()` can return although nothing was stored",
    ),
    Replacement(
        "ZODB.DB",
        "ContextManager.__enter__",
        barriers.wrap_transaction_enter,
        "Records that `begin()` follows the opening of the connection.",
        "`db.transaction()` costs two round trips",
    ),
    Replacement(
        "ZODB.Connection",
        "Connection.open",
        barriers.wrap_connection_open,
        "Sends a read barrier if no transaction has begun, and records the connection's thread.",
        "a new connection can miss acknowledged commits",
    ),
    Replacement(
        "transaction._manager",
        "TransactionManager.begin",
        barriers.wrap_begin,
        "Shares one read barrier among a cluster's databases, and marks the transaction as begun.",
        "`begin()` costs a round trip for each database, and each `abort()` costs another",
    ),
    Replacement(
        "ZODB.Connection",
        "Connection.afterCompletion",
        completion.wrap_after_completion,
        "Sends the read barrier of `abort()`, and reports the transaction's time.",
        "a program that polls with `abort()` reads stale data",
    ),
    Replacement(
        "ZODB.Connection",
        "Connection.close",
        completion.wrap_connection_close,
        "Reports the time of a transaction that never ends.",
        "the time of such a transaction is added to the next one",
    ),
    Replacement(
        "transaction._transaction",
        "Transaction.set_data",
        caller.wrap_set_data,
        "Passes a commit's snapshot and its other resources to the storage.",
        "a commit is not checked against packs and rollbacks, and a retry may repeat the work of other resources",
    ),
    Replacement(
        "ZODB.Connection",
        "Connection.beforeCompletion",
        read_checks.wrap_before_completion,
        "Joins a transaction that changes only other databases, if it has called `readCurrent` here.",
        "`readCurrent` is ignored in a database that the transaction does not change",
    ),
    Replacement(
        "ZODB.Connection",
        "Connection._commit",
        btree_leaves.wrap_commit,
        "Stores the parent of a BTree's leaf that has just got an oid.",
        "a leaf can be stored twice, which hides keys",
    ),
    Replacement(
        "ZODB.Connection",
        "TmpStore._getCleanFilename",
        savepoint_blobs.wrap_file_name,
        "Gives each savepoint's version of a blob its own file.",
        "a rollback to a savepoint keeps a blob's later content",
    ),
)
#: From Python 3.14 on, these are installed too. They affect the objects of every storage.
INLINE_VALUE_REPLACEMENTS = (
    Replacement(
        "ZODB.Connection",
        "Connection.setstate",
        inline_values.wrap_with_detaching,
        "Moves the attributes of a loaded object into its `__dict__`.",
        "`persistent` can erase the attributes of a loaded object",
    ),
    Replacement(
        "ZODB.serialize",
        "ObjectWriter.serialize",
        inline_values.wrap_with_detaching,
        "Moves the attributes of a saved object into its `__dict__`.",
        "`persistent` can erase the attributes of a new object",
    ),
)


@functools.cache
def protect_zodb_connections() -> None:
    """Install the wrappers. A storage calls this in its constructor, so that they precede its database."""
    for each in REPLACEMENTS + (INLINE_VALUE_REPLACEMENTS if inline_values.HAS_INLINE_VALUES else ()):
        _install(each)
    caller.check_zodb_records_caller()


def _install(replacement: Replacement) -> None:
    class_name, method_name = replacement.name.split(".")
    try:
        owner = getattr(import_module(replacement.module), class_name)
        original = getattr(owner, method_name)
    except (ImportError, AttributeError):
        log.warning(
            "%s.%s does not exist, so %s. Install a version of ZODB that this release of RaftStorage was tested "
            "with, or upgrade RaftStorage",
            replacement.module,
            replacement.name,
            replacement.loss,
        )
        return
    setattr(owner, method_name, functools.wraps(original)(replacement.wrap(original)))
