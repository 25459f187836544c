"""Views of transactions: their last records, their current records, and their truncated metadata."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from copy import copy as shallow_copy
from typing import Any

from raftstorage.client.storage.commit.gaps import PACKED_STATUSES
from raftstorage.client.storage.commit.header import as_bytes, extension_bytes
from raftstorage.ops.oid_map import OidMap
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import MAX_METADATA_BYTES

METADATA_FIELDS = ("user", "description", "extension")
#: A text is truncated before a whole UTF-8 character, so it may end up this much shorter than the limit.
_MAX_CONTINUATION_BYTES = 3


def is_packed(transaction: Any) -> bool:
    return transaction is not None and transaction.status in PACKED_STATUSES


def last_records(transaction: Any) -> dict[bytes, Any]:
    """Return a transaction's records by oid.

    A transaction that contains several undos can have several records for one object. The last record wins.
    """
    records: dict[bytes, Any] = {}
    for record in transaction:
        records.pop(record.oid, None)
        records[record.oid] = record
    return records


class TransactionProxy:
    """A proxy for a transaction that overrides some of its attributes. A subclass may also replace its records."""

    def __init__(self, transaction: Any, **other: Any) -> None:
        self._transaction = transaction
        self.__dict__.update(other)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __iter__(self) -> Iterator[Any]:
        records: Iterator[Any] = iter(self._transaction)
        return records


class CurrentRevisions:
    """Maps each oid to the tid of its latest revision. Uses about 7 bytes per object, and 8 per transaction."""

    def __init__(self, transactions: Iterable[Any]) -> None:
        """Scan `transactions` once. A record counts as current if it is current as of the last transaction."""
        self._tids = array("Q")
        self._indexes = OidMap("I")  # into `_tids`
        for index, transaction in enumerate(transactions):
            self._tids.append(int.from_bytes(transaction.tid))
            for record in transaction:
                self._indexes[int.from_bytes(record.oid)] = index

    def is_current(self, oid: bytes, tid: bytes) -> bool:
        index = self._indexes.get(int.from_bytes(oid))
        return index is not None and self._tids[index] == int.from_bytes(tid)

    def filter(self, transactions: Iterable[Any], *, deletions: bool = False) -> Iterator[Any]:
        """Yield the transactions with only their current records, skipping transactions that have none.

        Records that delete an object are included only if `deletions` is set.
        """
        for transaction in transactions:
            only = _CurrentOnlyTransaction(transaction, self, deletions)
            if any(True for _ in only):
                yield only


class _CurrentOnlyTransaction(TransactionProxy):
    def __init__(self, transaction: Any, current: CurrentRevisions, deletions: bool) -> None:
        # Mark the transaction as packed, so that it cannot be undone. Without the earlier revisions, an undo would
        # delete its objects.
        super().__init__(transaction, status="p")
        self._current = current
        self._deletions = deletions

    def __iter__(self) -> Iterator[Any]:
        for record in last_records(self._transaction).values():
            if record.data is None and not self._deletions:
                continue
            if self._current.is_current(record.oid, self._transaction.tid):
                record = shallow_copy(record)
                record.data_txn = None  # the revision that it points back to is not copied
                yield record


def transaction_metadata(transaction: Any) -> tuple[bytes, bytes, bytes]:
    """Return a transaction's user and description, truncated if necessary, and its complete extension."""
    user, description = (_truncate(as_bytes(text)) for text in (transaction.user, transaction.description))
    return user, description, extension_bytes(transaction)


def may_be_truncated(transaction: Any) -> bool:
    """Return whether a copied transaction's user or description is as long as a truncated text."""
    longest = max(len(as_bytes(text)) for text in (transaction.user, transaction.description))
    return longest >= MAX_METADATA_BYTES - _MAX_CONTINUATION_BYTES


def truncate_metadata(transaction: Any, problems: list[str]) -> Any:
    """Return the transaction with its user and description truncated to the limit, noting each cut in `problems`.

    Raises CommandError if the extension is too long, because a truncated pickle would be useless.
    """
    tid = transaction.tid.hex()
    extension = extension_bytes(transaction)
    if len(extension) > MAX_METADATA_BYTES:
        raise CommandError(
            f"transaction {tid} has an extension of {len(extension)} bytes, the limit is {MAX_METADATA_BYTES}, "
            "and it cannot be truncated. Earlier transactions were copied"
        )
    shorter = {}
    for name in ("user", "description"):
        text = as_bytes(getattr(transaction, name))
        if len(text) > MAX_METADATA_BYTES:
            shorter[name] = _truncate(text)
            problems.append(
                f"{len(text) - len(shorter[name])} bytes at the end of the {name} of transaction {tid}: the limit "
                f"is {MAX_METADATA_BYTES}"
            )
    return TransactionProxy(transaction, **shorter) if shorter else transaction


def _truncate(text: bytes) -> bytes:
    """Truncate `text` to the size limit, without splitting a UTF-8 character."""
    end = min(len(text), MAX_METADATA_BYTES)
    while end < len(text) and end > MAX_METADATA_BYTES - _MAX_CONTINUATION_BYTES and text[end] & 0xC0 == 0x80:
        end -= 1
    return text[:end]
