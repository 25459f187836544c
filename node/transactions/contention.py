"""Statistics on which objects have caused the most conflicts in the last few minutes. This module does no I/O.

Transactions without conflicts cost nothing here, because the total number of commits is read from an existing
counter.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

#: Conflict statistics cover the last BUCKET_COUNT * BUCKET_SECONDS seconds.
BUCKET_SECONDS, BUCKET_COUNT = 60.0, 5
#: Objects tracked per time bucket. Beyond this, the objects with the fewest conflicts are dropped.
MAX_OBJECTS_PER_BUCKET = 1000
#: Conflicting objects that are counted per transaction.
MAX_OBJECTS_PER_TRANSACTION = 10
#: Rejected transactions that are remembered in case their client resolves the conflicts.
MAX_UNRESOLVED = 1000


class ContendedObject(NamedTuple):
    """An object and its number of conflicts.

    `share` is the number of conflicts as a fraction of all attempted transactions.
    """

    oid: bytes
    conflicts: int
    share: float


@dataclass(slots=True)
class _Bucket:
    """The conflicts of one time interval. `committed` is the node's commit count at the start of the interval."""

    begin: float
    committed: int
    conflicts: int = 0
    by_oid: Counter[bytes] = field(default_factory=Counter)


class ContentionTracker:
    """Counts recent conflicts per object.

    `commit_count()` returns the number of transactions committed since the node started.
    """

    def __init__(self, commit_count: Callable[[], int]) -> None:
        self._commit_count = commit_count
        self._buckets: deque[_Bucket] = deque(maxlen=BUCKET_COUNT)
        #: Rejected transactions by id. The client may still resolve the conflicts and vote again.
        self.unresolved: OrderedDict[bytes, tuple[_Bucket, list[bytes]]] = OrderedDict()

    def record_conflict(self, transaction_id: bytes, oids: Iterable[bytes], now: float) -> None:
        """Record that a transaction was rejected because of conflicts on `oids`."""
        self.record_resolved(transaction_id)  # a transaction that is rejected repeatedly counts only once
        if not self._buckets or now - self._buckets[-1].begin > BUCKET_SECONDS:
            self._buckets.append(_Bucket(now, self._commit_count()))
        bucket, counted = self._buckets[-1], list(islice(oids, MAX_OBJECTS_PER_TRANSACTION))
        bucket.conflicts += 1
        bucket.by_oid.update(counted)
        if len(bucket.by_oid) > 2 * MAX_OBJECTS_PER_BUCKET:
            bucket.by_oid = Counter(dict(bucket.by_oid.most_common(MAX_OBJECTS_PER_BUCKET)))
        self.unresolved[transaction_id] = bucket, counted
        if len(self.unresolved) > MAX_UNRESOLVED:
            self.unresolved.popitem(last=False)

    def record_culprit(self, transaction_id: bytes, oid: bytes, now: float) -> None:
        """Count only `oid` for a rejected transaction, because its client has failed to merge that conflict."""
        if transaction_id in self.unresolved:
            self.record_conflict(transaction_id, [oid], now)

    def record_resolved(self, transaction_id: bytes) -> None:
        """Stop counting a transaction's earlier conflicts, because it can be committed after all."""
        bucket, oids = self.unresolved.pop(transaction_id, (None, []))
        if bucket is not None:
            bucket.conflicts -= 1
            for oid in oids:
                if bucket.by_oid[oid] > 0:  # otherwise the oid was dropped from the bucket meanwhile
                    bucket.by_oid[oid] -= 1

    def most_contended(self, count: int, now: float) -> list[ContendedObject]:
        """Return up to `count` objects, those with the most conflicts first."""
        while self._buckets and now - self._buckets[0].begin > BUCKET_COUNT * BUCKET_SECONDS:
            self._buckets.popleft()
        if not self._buckets:
            return []
        total: Counter[bytes] = Counter()
        for bucket in self._buckets:
            total.update(bucket.by_oid)
        tried = self._commit_count() - self._buckets[0].committed + sum(span.conflicts for span in self._buckets)
        return [
            ContendedObject(oid, conflicts, conflicts / max(1, tried))
            for oid, conflicts in total.most_common(count)
            if conflicts
        ]
