"""The queue of the commits that must run one at a time in a storage.

Most commits run in parallel, and never enter this queue. These do:

- A copy, and a transaction with an explicit tid, because their tids must reach the leader in order.
- A commit through a subclass or an unknown wrapper, or without a database. `IStorage.tpc_begin` is documented to
  block, so the caller may keep the state of only one commit.
- A transaction that has grown large, so that the memory and the temporary files of many threads do not add up.

A second queue has the commits that are recomputing records after a conflict, as `open` does for indexes. A vote on
the same objects waits for them, or else the quick commits of other threads would outdate every slow recomputation.
"""

from __future__ import annotations

import time
from collections.abc import Set
from itertools import takewhile
from typing import Any, NamedTuple

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.wakeup import Wakeup
from raftstorage.client.storage.errors import ClientDisconnected
from raftstorage.client.zodb.known_classes import Fact, has_fact, name_class
from raftstorage.proto.records import MAX_WRAPPER_LAYERS

#: How often a waiting commit checks for a leader, and for a wake-up that an interrupted thread has failed to send.
POLL_INTERVAL_SECONDS = 0.25
_CLIENT_STORAGE = ("raftstorage.client.storage.storage", "ClientStorage")


def allows_parallel_commits(storage: object, registered: Any) -> bool:
    """Return whether all layers above `storage` are known to work with a `tpc_begin` that does not block.

    `registered` is the argument of the storage's `registerDB`, or None.
    """
    if name_class(storage) != _CLIENT_STORAGE:
        return False
    for _ in range(MAX_WRAPPER_LAYERS):
        if has_fact(registered, Fact.SEPARATES_CONNECTIONS):  # a closed adapter has no storage
            return vars(registered).get("_storage") is storage  # otherwise a wrapper has passed the call on
        if not has_fact(registered, Fact.ONLY_TRANSFORMS_RECORDS) or registered.base is not storage:
            return False
        storage = registered
        registered = vars(registered).get("db")
    return False


class _Entry(NamedTuple):
    wakeup: Wakeup
    oids: Set[bytes] | None  # None stands for all objects

    def overlaps(self, other: _Entry) -> bool:
        return self.oids is None or other.oids is None or not self.oids.isdisjoint(other.oids)


class ExclusiveQueue:
    """Admits one commit at a time, in the order of arrival, unless they name different objects.

    Unlike a lock, the queue records its holder in the step that admits the holder. An asynchronous exception, such
    as KeyboardInterrupt, therefore cannot leave it blocked as long as the caller calls `leave`.
    """

    def __init__(self) -> None:
        #: The admitted and the waiting commits. It is changed and copied in single steps.
        self.entries: dict[object, _Entry] = {}

    def enter(self, commit: object, cluster: Cluster, oids: Set[bytes] | None = None) -> None:
        """Wait until `commit` is admitted, or another thread has removed it. Call `leave` even if this raises.

        With `oids`, it waits only for commits that name one of them. Entering again keeps the position.

        Raises:
            ClientDisconnected: The storage was closed, or has had no leader for `wait_timeout`. The commits
                ahead would otherwise each wait for that long in turn.
        """
        wakeup = Wakeup()
        self.entries[commit] = _Entry(wakeup, oids)
        leader_seen_at = time.monotonic()
        while self._is_waiting(commit):
            if cluster.is_closed:
                raise ClientDisconnected("the storage is closed")
            if cluster.table.can_reach_leader():
                leader_seen_at = time.monotonic()
            elif time.monotonic() - leader_seen_at > cluster.wait_timeout:
                raise ClientDisconnected(
                    f"cannot commit: no leader has responded for {cluster.wait_timeout:g} s, while the "
                    "transaction waited for another thread's commit. Nothing was committed"
                )
            with cluster.timer.measure("locks"):
                wakeup.wait(POLL_INTERVAL_SECONDS)

    def _is_waiting(self, commit: object) -> bool:
        entries = self.entries.copy()
        if (own := entries.get(commit)) is None:
            return False
        return any(map(own.overlaps, takewhile(lambda entry: entry is not own, entries.values())))

    def leave(self, commit: object) -> None:
        """Remove `commit` if it is in the queue, and admit the next. Any thread may call this."""
        if self.entries.pop(commit, None) is None:
            return
        for entry in self.entries.copy().values():
            entry.wakeup.set()
            if entry.oids is None:  # all later commits wait for this commit
                break
