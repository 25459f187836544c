"""Corrects the iterator of zodb-pgjsonb, which reports an object without state as deleted.

Every blob and every empty BTree is such an object.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from raftstorage.ops.transfer.transactions import TransactionProxy
from raftstorage.proto.records import record_class
from ZODB.POSException import POSKeyError


def iterate_pgjsonb(storage: Any, start: bytes, stop: bytes | None) -> Iterator[Any]:
    logging.getLogger("psycopg.pool").addFilter(_is_worth_logging)
    for transaction in storage.iterator(start, stop):
        if storage.supportsUndo():
            yield _CorrectedTransaction(transaction, storage=storage)
        elif list(transaction):  # without the earlier revisions, an undo would delete the transaction's objects
            yield _CorrectedTransaction(transaction, storage=storage, status="p")


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the warning that each iteration causes, because the iterator does not end its read-only transaction."""
    return not record.getMessage().startswith("rolling back returned connection")


class _CorrectedTransaction(TransactionProxy):
    def __iter__(self) -> Iterator[Any]:
        for record in self._transaction:
            if record.data is None:
                try:
                    data = self.storage.loadSerial(record.oid, record.tid)
                except POSKeyError:  # a commit or a pack has just removed the revision
                    continue
                record.data = data if record_class(data) else None  # a real deletion has no class
            yield record
