"""Lets the commits that change the same `BTrees.Length` follow each other in the log without waiting. No I/O.

The leader does what the client's merge would do: it adds the transaction's change to the latest value, which may
be that of an entry that is not applied yet. The log gets an ordinary record, based on that revision. Every node
checks it as usual, so it fails if the earlier entry has failed.

A delayed copy of a request must not commit after the client has reported a failure. A conflict on a counter is not
final, because the copy might be merged. So **a leader reports such a conflict only if no leader will
ever merge that transaction:**

- Only the leader that the request names merges it. A later leader has applied whatever that leader could commit,
  and an earlier leader does not answer the request.
- The named leader first raises its *fence*, at or below which it merges no base revision.
- If the log rejects a counter, the leader reports only that this request has had no effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import ApplyResult, Conflict, EngineError
from raftstorage.node.transactions.errors import busy, is_permanent, not_leader
from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.counter_records import MAX_COUNTERS, read_counter, write_counter
from raftstorage.proto.tids import Z64, next_tid


class Merge(NamedTuple):
    """The base revision and the value that a counter gets instead of the client's."""

    base_serial: bytes
    value: int


def take_counters(transaction: pb.Transaction, host_cluster_id: str, term: int) -> dict[bytes, int] | pb.Failure:
    """Remove `Transaction.counters`, and return the new values of the counters that this leader may merge."""
    request = transaction.counters
    is_own_cluster = request.host_cluster_id == host_cluster_id
    if is_own_cluster and request.term > term:
        return not_leader().failure
    named = set(request.oids[:MAX_COUNTERS]) if is_own_cluster and request.term == term else set()
    transaction.ClearField("counters")
    named.difference_update(each.oid for each in transaction.checks)
    counters = {}
    for record in transaction.records:
        is_plain = record.oid in named and not (record.data_tid or record.HasField("blob"))
        if is_plain and (value := read_counter(record.data)) is not None:
            counters[record.oid] = value
    return counters


class CounterMerger:
    """Merges the counters of one database."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._fence = Z64

    def plan(
        self, txn: PendingTransaction, conflicts: Iterable[Conflict], earlier: Mapping[bytes, PendingTransaction]
    ) -> dict[bytes, Merge]:
        """Return the merges that base the counters of `txn` on their latest revisions, by oid.

        `earlier` has the proposed transactions that have changed them last. A counter is omitted if it needs no
        merge, or if a revision is no counter or cannot be read.
        """
        outdated = {each.oid: each.serial for each in conflicts if is_permanent(each)}
        merges = {}
        for record in txn.transaction.records:
            oid = record.oid
            if oid not in txn.counters or record.base_serial <= self._fence:
                continue
            latest: int | None
            if oid in earlier:
                serial, latest = earlier[oid].proposed_tid, earlier[oid].counters[oid]
            elif oid in outdated:
                serial, latest = outdated[oid], self._load(oid, outdated[oid])
            else:
                continue
            base = self._load(oid, record.base_serial)
            if base is not None and latest is not None:
                merges[oid] = Merge(serial, latest + txn.counters[oid] - base)
        return merges

    def raise_fence(self, conflict: Conflict) -> None:
        """Never merge a transaction whose conflict on a counter is about to be reported."""
        self._fence = max(self._fence, conflict.expected)

    def _load(self, oid: bytes, serial: bytes) -> int | None:
        try:
            found = self._engine.reader.try_load(oid, next_tid(serial))
        except EngineError:  # the client's own merge reads the revision again, which reports the corruption
            return None
        return read_counter(found.data or b"") if found is not None and found.serial == serial else None


def order_waiters(queue: Sequence[PendingTransaction], oid: bytes) -> Sequence[PendingTransaction]:
    """Return the order in which the waiters for a released object are retried. It is FIFO, except for a counter.

    The commits that the leader merges need the counter together, for one round of replication. A vote keeps it for
    its client's merge. Behind a queue of votes, those commits would time out, vote too, and keep the queue long.
    They therefore go first, but only once for the vote that has waited longest, so that votes advance.
    """
    merged = [each for each in queue if oid in each.counters]
    others = [each for each in queue if oid not in each.counters]
    if not merged or not others or others[0].was_overtaken:
        return queue
    others[0].was_overtaken = True
    return merged + others


def apply_merges(txn: PendingTransaction, merges: Mapping[bytes, Merge]) -> None:
    """Replace the counters' records in a transaction that has its locks, and is about to be proposed."""
    body = pb.Transaction.FromString(txn.body)
    for record in body.records:
        if (merge := merges.get(record.oid)) is not None:
            record.base_serial = merge.base_serial
            record.data = write_counter(merge.value)
            txn.counters[record.oid] = merge.value
    txn.body = body.SerializeToString()


def report_counters(txn: PendingTransaction, outcome: ApplyResult, event: pb.Event) -> None:
    """Complete the response `event` to a transaction with counters, whose entry was applied."""
    if outcome.conflicts and outcome.conflicts[0].oid in txn.counters:
        reason = "the commit that a counter was merged with has failed; try again"
        event.failure.CopyFrom(busy(reason, retry_after_ms=0))
    elif outcome.tid is not None and not outcome.is_duplicate:
        event.committed.lock_wait_seconds = txn.lock_wait_seconds
        for oid, value in txn.counters.items():
            event.committed.counters.add(oid=oid, data=write_counter(value))
