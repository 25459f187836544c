"""Merge locks, which keep a transaction's objects locked while its client merges conflicts. No I/O.

The client merges conflicts and votes again. A vote that asks for a merge lock and has conflicts waits for its
objects like any other vote. They then stay locked while the client merges and resends the transaction, so that no
commit overtakes it again. This adds no deadlock: the transaction takes all locks that its successful vote would
hold or none of them, and never waits in this database while it holds them.

The lock covers all objects of the vote, and not only those that have conflicted. Otherwise a commit of another
object could overtake each resend of a large transaction.

A merge lock is not a vote. It cannot be finished, and its expiry aborts nothing: the client queues again. Two
limits end it:

- The *lease* runs while the leader waits for the client. The first lease is short, because the client may have
  frozen. It doubles each time that it expires for a transaction, so that a slow merge succeeds too.
- Parts renew the lease, so a transaction in parts also has a *time limit* for all its merge locks together, which
  nothing extends. Once that time is used up, the transaction gets no further merge lock.

A client keeps its transaction id from one vote to the next.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.transactions.locks import LockTable
from raftstorage.node.transactions.pending import OBJECT_OVERHEAD_BYTES, LockRequest, PendingTransaction
from raftstorage.proto.large_transactions import estimate_slow_node_seconds

#: The lease of a small transaction's first merge lock. A client gives up after ten votes, which allow seven
#: doublings.
FIRST_LEASE_SECONDS = 1.0
#: The first lease is a second longer for this many objects, which the client has to split into parts again.
OBJECTS_PER_LEASE_SECOND = 10_000
#: The time limit allows this many of the longest leases, in addition to the time for resending. The leases that
#: expire while they double add up to less than two, which leaves one for the slowest merge.
LEASES_PER_TIME_LIMIT = 3


@dataclass(slots=True)
class _Terms:
    """The current lease of a transaction's merge locks, and what its earlier locks have left of the time limit."""

    lease_seconds: float
    seconds_left: float


class _MergeLock(LockRequest):
    """The objects of a vote, without its records."""

    __slots__ = ("deadline", "ends_at", "is_coarse", "memory_bytes", "terms")

    def __init__(self, vote: PendingTransaction, terms: _Terms, now: float) -> None:
        # Under its own id, the lock is unaffected when another request of the transaction releases its locks.
        lock_id = vote.transaction_id + b"merge"
        if vote.is_coarse and vote.parts is not None:
            # Share the vote's compact index, because a copy would stall the event loop.
            super().__init__(vote.owner, lock_id, b"", vote.written, vote.checked)
            self.memory_bytes = vote.parts.index_bytes
        else:
            super().__init__(vote.owner, lock_id, b"", dict.fromkeys(vote.written), dict.fromkeys(vote.checked))
            self.memory_bytes = OBJECT_OVERHEAD_BYTES * (len(self.written) + len(self.checked))
        self.is_coarse = vote.is_coarse
        self.terms = terms
        self.deadline = now + terms.lease_seconds
        self.ends_at = now + terms.seconds_left

    @property
    def is_for_parts(self) -> bool:
        return self.ends_at != math.inf

    def has_expired(self, now: float) -> bool:
        return now >= min(self.deadline, self.ends_at)


class MergeLocks:
    """The merge locks of one database. Methods that release locks return the oids whose waiters can be retried.

    Args:
        locks: The locks of the database's votes.
        max_lease_seconds: The lease of a vote, which no merge lock's lease exceeds.
        max_remembered: The number of unfinished transactions whose leases and time limits are remembered.
        budget: The budget that the node's databases share.
    """

    def __init__(self, locks: LockTable, max_lease_seconds: float, max_remembered: int, budget: Budget) -> None:
        #: The merge locks by transaction id. Read-only outside this class.
        self.held: dict[bytes, _MergeLock] = {}
        self.usage = Share(budget)
        self._locks = locks
        self._max_lease_seconds = max_lease_seconds
        self._max_remembered = max_remembered
        self._terms: OrderedDict[bytes, _Terms] = OrderedDict()  # of the locks that have ended, by transaction id

    def has_time_left(self, transaction_id: bytes) -> bool:
        """Return whether a transaction that has no merge lock is still within its time limit."""
        terms = self._terms.get(transaction_id)
        return terms is None or terms.seconds_left > 0

    def covers(self, transaction_id: bytes, oids: Iterable[bytes]) -> bool:
        """Return whether a transaction has a merge lock that keeps other commits from changing all of `oids`."""
        lock = self.held.get(transaction_id)
        return lock is not None and all(map(lock.accesses, oids))

    def try_acquire(self, vote: PendingTransaction, now: float) -> bytes | None:
        """Lock the objects of a vote that has no merge lock. Returns None, or an oid that it has to wait for."""
        terms = self._terms.get(vote.transaction_id) or self._choose_terms(vote)
        lock = _MergeLock(vote, terms, now)
        if (locked_oid := self._locks.try_acquire(lock)) is None:
            self._terms.pop(vote.transaction_id, None)
            self.held[vote.transaction_id] = lock
            self.usage.add(lock.memory_bytes)
        return locked_oid

    def _choose_terms(self, vote: PendingTransaction) -> _Terms:
        longest = self._max_lease_seconds
        if vote.parts is None:
            return _Terms(min(FIRST_LEASE_SECONDS, longest), math.inf)
        objects = len(vote.written) + len(vote.checked)
        lease_seconds = FIRST_LEASE_SECONDS + objects // OBJECTS_PER_LEASE_SECOND
        time_limit = LEASES_PER_TIME_LIMIT * longest + estimate_slow_node_seconds(vote.parts.size, objects)
        return _Terms(min(lease_seconds, longest), time_limit)

    def renew(self, transaction_id: bytes, now: float) -> None:
        """Restart the lease of a transaction in parts, because the leader is not waiting for its client."""
        lock = self.held.get(transaction_id)
        if lock is not None and lock.is_for_parts:
            lock.deadline = max(lock.deadline, now + lock.terms.lease_seconds)

    def extend_leases(self, owner: object, seconds: float) -> None:
        """Give back the time for which the leader did not read the stream of session `owner`."""
        for transaction_id in self._select(lambda lock: lock.owner is owner):
            self.held[transaction_id].deadline += seconds

    def iter_lock_ids_for_parts(self) -> Iterator[bytes]:
        """Yield the ids under which the lock table knows the merge locks of transactions in parts."""
        return (lock.transaction_id for lock in self.held.values() if lock.is_for_parts)

    def transfer_to(self, vote: LockRequest) -> bool:
        """Turn the transaction's merge lock into the locks of `vote`. See `LockTable.transfer`."""
        lock = self.held.get(vote.transaction_id)
        if lock is None or not self._locks.transfer(lock, vote):
            return False
        self._remove(vote.transaction_id)
        return True

    def release(self, transaction_id: bytes, now: float) -> list[bytes]:
        """Release a transaction's merge lock, if it has one. A later lock continues with the same terms."""
        if transaction_id not in self.held:
            return []
        lock = self._remove(transaction_id)
        lock.terms.seconds_left = lock.ends_at - now
        self._terms[transaction_id] = lock.terms
        while len(self._terms) > self._max_remembered:
            self._terms.popitem(last=False)
        return self._locks.release(lock)

    def release_all(self, now: float) -> list[bytes]:
        """Release all merge locks."""
        return [oid for each in list(self.held) for oid in self.release(each, now)]

    def release_all_of(self, owner: object, now: float) -> list[bytes]:
        """Release the merge locks of session `owner`."""
        return [oid for each in self._select(lambda lock: lock.owner is owner) for oid in self.release(each, now)]

    def release_expired(self, now: float) -> list[bytes]:
        """Release the merge locks that have expired, and double the next lease of their transactions."""
        freed = []
        for transaction_id in self._select(lambda lock: lock.has_expired(now)):
            terms = self.held[transaction_id].terms
            terms.lease_seconds = min(2 * terms.lease_seconds, self._max_lease_seconds)
            freed += self.release(transaction_id, now)
        return freed

    def clear(self) -> None:
        """Forget all merge locks. The caller clears the lock table."""
        self.held.clear()
        self.usage.clear()
        self._terms.clear()

    def _select(self, predicate: Callable[[_MergeLock], bool]) -> list[bytes]:
        return [transaction_id for transaction_id, lock in self.held.items() if predicate(lock)]

    def _remove(self, transaction_id: bytes) -> _MergeLock:
        lock = self.held.pop(transaction_id)
        self.usage.remove(lock.memory_bytes)
        return lock
