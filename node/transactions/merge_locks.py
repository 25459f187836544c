"""Merge locks, which keep a transaction's objects locked while its client merges conflicts. No I/O.

The client merges conflicts and votes again. If that vote has conflicts too, it waits for its objects like any
other vote, and they stay locked while the client merges, so that no commit overtakes it again. This adds no
deadlock: the transaction holds only the locks that its successful vote would hold, and never waits in this
database while it holds them.

A merge lock is not a vote. It cannot be finished, and its end aborts nothing: the client queues again. Its first
lease is short, because the client may have frozen while it waited. The lease doubles each time that it expires for
a transaction, so that a slow merge succeeds too. A client keeps its transaction id from one vote to the next.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.transactions.locks import LockTable
from raftstorage.node.transactions.pending import OBJECT_OVERHEAD_BYTES, LockRequest

#: The lease of a transaction's first merge lock. A client gives up after ten votes, which allow seven doublings.
FIRST_LEASE_SECONDS = 1.0


class _MergeLock(LockRequest):
    """The objects of a vote, without its records."""

    __slots__ = ("deadline", "lease_seconds")

    def __init__(self, vote: LockRequest, lease_seconds: float, now: float) -> None:
        # Under its own id, the lock is unaffected when another request of the transaction releases its locks.
        lock_id = vote.transaction_id + b"merge"
        super().__init__(vote.owner, lock_id, b"", dict.fromkeys(vote.written), list(vote.checked))
        self.lease_seconds = lease_seconds
        self.deadline = now + lease_seconds

    @property
    def memory_bytes(self) -> int:
        return OBJECT_OVERHEAD_BYTES * (len(self.written) + len(self.checked))


class MergeLocks:
    """The merge locks of one database. Methods that release locks return the oids whose waiters can be retried.

    Args:
        locks: The locks of the database's votes.
        max_lease_seconds: The lease of a vote, which no merge lock exceeds.
        max_expired: The number of transactions whose expired leases are remembered.
        budget: The budget that the node's databases share.
    """

    def __init__(self, locks: LockTable, max_lease_seconds: float, max_expired: int, budget: Budget) -> None:
        #: The merge locks by transaction id. Read-only outside this class.
        self.held: dict[bytes, _MergeLock] = {}
        self.usage = Share(budget)
        self._locks = locks
        self._max_lease_seconds = max_lease_seconds
        self._max_expired = max_expired
        self._next_lease_seconds: OrderedDict[bytes, float] = OrderedDict()  # by transaction id

    def try_acquire(self, vote: LockRequest, now: float) -> bytes | None:
        """Lock the objects of a vote that has no merge lock. Returns None, or an oid that it has to wait for."""
        seconds = self._next_lease_seconds.get(vote.transaction_id, FIRST_LEASE_SECONDS)
        lock = _MergeLock(vote, min(seconds, self._max_lease_seconds), now)
        if (locked_oid := self._locks.try_acquire(lock)) is None:
            self.held[vote.transaction_id] = lock
            self.usage.add(lock.memory_bytes)
        return locked_oid

    def transfer_to(self, vote: LockRequest) -> bool:
        """Turn the transaction's merge lock into the locks of `vote`, if both have exactly the same objects."""
        lock = self.held.get(vote.transaction_id)
        if lock is None or not self._locks.transfer(lock, vote):
            return False
        self._remove(vote.transaction_id)
        return True

    def release(self, transaction_id: bytes) -> list[bytes]:
        """Release a transaction's merge lock, if it has one."""
        return self._locks.release(self._remove(transaction_id)) if transaction_id in self.held else []

    def release_all(self) -> list[bytes]:
        """Release all merge locks."""
        return [oid for each in list(self.held) for oid in self.release(each)]

    def release_all_of(self, owner: object) -> list[bytes]:
        """Release the merge locks of session `owner`."""
        return [oid for each in self._select(lambda lock: lock.owner is owner) for oid in self.release(each)]

    def release_expired(self, now: float) -> list[bytes]:
        """Release the merge locks whose lease has expired, and double the next lease of their transactions."""
        freed = []
        for transaction_id in self._select(lambda lock: lock.deadline <= now):
            self._next_lease_seconds[transaction_id] = 2 * self.held[transaction_id].lease_seconds
            freed += self.release(transaction_id)
        while len(self._next_lease_seconds) > self._max_expired:
            self._next_lease_seconds.popitem(last=False)
        return freed

    def extend_leases(self, owner: object, seconds: float) -> None:
        for transaction_id in self._select(lambda lock: lock.owner is owner):
            self.held[transaction_id].deadline += seconds

    def clear(self) -> None:
        """Forget all merge locks. The caller clears the lock table."""
        self.held.clear()
        self.usage.clear()
        self._next_lease_seconds.clear()

    def _select(self, predicate: Callable[[_MergeLock], bool]) -> list[bytes]:
        return [transaction_id for transaction_id, lock in self.held.items() if predicate(lock)]

    def _remove(self, transaction_id: bytes) -> _MergeLock:
        lock = self.held.pop(transaction_id)
        self.usage.remove(lock.memory_bytes)
        return lock
