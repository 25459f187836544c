"""The queue of the commits that must run one at a time in a storage.

Most commits run in parallel, and never enter this queue. These do:

- A copy, and a transaction with an explicit tid, because their tids must reach the leader in order.
- A commit through an unknown wrapper or without a database. `IStorage.tpc_begin` is documented to block, so the
  caller may keep the state of only one commit.
- A transaction that has grown large, so that the memory and the temporary files of many threads do not add up.
"""

from __future__ import annotations

import time
from itertools import islice
from typing import Any

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.wakeup import Wakeup
from raftstorage.client.storage.errors import ClientDisconnected
from raftstorage.proto.records import MAX_WRAPPER_LAYERS

#: How often a waiting commit checks for a leader, and for a wake-up that an interrupted thread has failed to send.
POLL_INTERVAL_SECONDS = 0.25
#: The classes through which `ZODB.DB` and `open` commit. They keep the state of each connection separately.
_DATABASE_ADAPTERS = frozenset(
    {("ZODB.mvccadapter", "MVCCAdapter"), ("raftstorage.client.objects.mvcc", "SnapshotManager")}
)
#: Storage wrappers that only transform records.
_STATELESS_WRAPPERS = frozenset({("zc.zlibstorage", "ZlibStorage"), ("ZODB.tests.hexstorage", "HexStorage")})


def allows_parallel_commits(storage: object, registered: Any) -> bool:
    """Return whether all layers above `storage` are known to work with a `tpc_begin` that does not block.

    `registered` is the argument of the storage's `registerDB`, or None.
    """
    for _ in range(MAX_WRAPPER_LAYERS):
        name = type(registered).__module__, type(registered).__qualname__
        if name in _DATABASE_ADAPTERS:
            return registered._storage is storage  # otherwise a wrapper has passed the call on
        if name not in _STATELESS_WRAPPERS or registered.base is not storage:
            return False
        storage = registered
        registered = vars(registered).get("db")
    return False


class ExclusiveQueue:
    """Admits one commit at a time, in the order of arrival.

    Unlike a lock, the queue records its holder in the step that admits the holder. An asynchronous exception, such
    as KeyboardInterrupt, therefore cannot leave it blocked as long as the caller calls `leave`.
    """

    def __init__(self) -> None:
        self._entries: dict[object, Wakeup] = {}  # changed and copied in single steps; the first is admitted

    def enter(self, commit: object, cluster: Cluster) -> None:
        """Wait until `commit` is admitted, or another thread has removed it. Call `leave` even if this raises.

        Raises:
            ClientDisconnected: The storage was closed, or has had no leader for `wait_timeout`. The commits
                ahead would otherwise each wait for that long in turn.
        """
        wakeup = self._entries.setdefault(commit, Wakeup())
        leader_seen_at = time.monotonic()
        while self._is_waiting(commit):
            if cluster.is_closed:
                raise ClientDisconnected("the storage is closed")
            if cluster.context.table.can_reach_leader():
                leader_seen_at = time.monotonic()
            elif time.monotonic() - leader_seen_at > cluster.wait_timeout:
                raise ClientDisconnected(
                    f"cannot commit: no leader has responded for {cluster.wait_timeout:g} s, while the "
                    "transaction waited for another thread's commit. Nothing was committed"
                )
            with cluster.timer.measure("locks"):
                wakeup.wait(POLL_INTERVAL_SECONDS)

    def _is_waiting(self, commit: object) -> bool:
        entries = self._entries.copy()
        return commit in entries and next(iter(entries)) is not commit

    def leave(self, commit: object) -> None:
        """Remove `commit` if it is in the queue, and admit the next. Any thread may call this."""
        if self._entries.pop(commit, None) is not None:
            for wakeup in islice(self._entries.copy().values(), 1):
                wakeup.set()
