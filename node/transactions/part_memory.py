"""The memory of the large transactions that have no Vote or Commit yet. This module does no I/O.

One budget counts their data and their indexes. Above it, a transaction that grows moves its data to its spool,
which slows its client, but refuses nothing.

An index cannot be spooled, so the indexes have a higher limit of their own. Above that limit, the database's
youngest transactions are rejected. The oldest therefore completes, however often the others start over.

The node's databases share both limits as `budgets.py` describes. A database's only transaction has to leave less
room for others, so that no neighbouring database can get the largest ordinary transaction refused.
"""

from __future__ import annotations

from typing import Generic, NamedTuple, TypeVar

from raftstorage.node.replica.budgets import Budgets, Share
from raftstorage.node.transactions.errors import failure
from raftstorage.proto import storage_pb2 as pb

#: The budget for data and indexes together.
MAX_PART_MEMORY_BYTES = 128 << 20
#: The limit for the indexes. Half of it holds more than 20 million adjacent oids.
MAX_INDEX_BYTES = 512 << 20
#: Counted with each index, for the transaction's list of blobs.
TRANSACTION_OVERHEAD_BYTES = 256 << 10
#: Data is not worth a sync of its own while the transaction's index is more than this many times as large.
MAX_INDEX_TO_DATA_RATIO = 16
#: A database's only transaction leaves this fraction of its index's size free for other databases.
SOLE_INDEX_RESERVE = 1 / 8

Key = TypeVar("Key")


class _Charge(NamedTuple):
    data_bytes: int
    index_bytes: int


class PartMemory(Generic[Key]):
    """Counts the memory of one database's unfinished transactions, and decides how to stay within the limits."""

    def __init__(self, budgets: Budgets) -> None:
        self._total = Share(budgets.part_memory)
        self._indexes = Share(budgets.part_indexes)
        self._charges: dict[Key, _Charge] = {}  # the oldest transaction first

    def count(self, key: Key, data_bytes: int, index_bytes: int) -> None:
        """Record what a transaction uses now."""
        if key in self._charges:
            self._subtract(self._charges[key])
        charge = self._charges[key] = _Charge(data_bytes, index_bytes + TRANSACTION_OVERHEAD_BYTES)
        self._total.add(charge.data_bytes + charge.index_bytes)
        self._indexes.add(charge.index_bytes)

    def release(self, key: Key) -> None:
        """Stop counting a transaction, if it is counted."""
        if key in self._charges:
            self._subtract(self._charges.pop(key))

    def must_spool(self, key: Key) -> bool:
        """Return whether a transaction has to move its data to its spool."""
        charge = self._charges[key]
        is_worth_a_sync = charge.data_bytes * MAX_INDEX_TO_DATA_RATIO >= charge.index_bytes
        return is_worth_a_sync and self._total.charged.bytes > MAX_PART_MEMORY_BYTES

    def check_index_size(self, key: Key) -> pb.Failure | None:
        """Return a failure if a transaction's index is too large even without others, so that no retry helps."""
        limit = MAX_INDEX_BYTES // 2 if self._indexes.budget.is_shared else MAX_INDEX_BYTES
        if self._charges[key].index_bytes <= limit:
            return None
        return failure(
            pb.TOO_LARGE,
            f"the leader needs more than {limit} bytes to index the transaction's objects; change fewer "
            "objects in each transaction",
        )

    def find_transaction_to_reject(self) -> Key | None:
        """Return the youngest transaction if the indexes exceed their limit, otherwise None."""
        indexes, limit = self._indexes, MAX_INDEX_BYTES
        if len(self._charges) == 1 and indexes.budget.is_shared:
            is_full = indexes.budget.bytes + SOLE_INDEX_RESERVE * indexes.bytes > limit
        else:
            is_full = indexes.charged.bytes > limit
        return next(reversed(self._charges), None) if is_full else None

    def _subtract(self, charge: _Charge) -> None:
        self._total.remove(charge.data_bytes + charge.index_bytes)
        self._indexes.remove(charge.index_bytes)
