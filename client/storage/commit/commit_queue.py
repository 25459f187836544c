"""The queue in which a storage's commits wait for those of other threads. `threads.py` says which commits do.

A commit only ever waits for entries that were there before its own, so the first entry always advances. A commit
that leaves wakes only the commits that it was the last to block.
"""

from __future__ import annotations

import enum
import math
import time
from collections.abc import Set
from dataclasses import dataclass

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.wakeup import Wakeup
from raftstorage.client.routing.blobs import MAX_PARALLEL_UPLOADS
from raftstorage.client.storage.errors import ClientDisconnected

#: How often a waiting commit checks for a leader, and for a wake-up that an interrupted thread has failed to send.
POLL_INTERVAL_SECONDS = 0.25
#: A commit polls that much less often for each this many entries ahead, so that a long queue costs little.
ENTRIES_PER_POLL_INTERVAL = 8


class Purpose(enum.Enum):
    """Why a commit is in the queue. Only entries with the same purpose block each other."""

    EXCLUSIVE = "it must run alone, or is too large to run beside another large commit"
    RECOMPUTATION = "it is recomputing indexes, which another writer of these indexes would outdate"
    CLAIM = "it is uploading, and a change of its objects would make it lose"
    UPLOAD = "it needs a share of the session's window for blobs"
    BULK = "the leader would hold all its data while it waits for a lock"


@dataclass(slots=True, eq=False)
class _Entry:
    """`claimed` has the oids for which later entries wait, and `needed` those for which this entry waits.

    None stands for all objects.
    """

    purpose: Purpose
    claimed: Set[bytes] | None
    needed: Set[bytes] | None
    wakeup: Wakeup
    is_waiting: bool = True

    def waits_for(self, earlier: _Entry) -> bool:
        if earlier.purpose is not self.purpose:
            return False
        return self.needed is None or earlier.claimed is None or not self.needed.isdisjoint(earlier.claimed)

    def is_blocked(self, entries: list[_Entry]) -> bool:
        """Return whether the entries ahead leave no room for this entry."""
        room = MAX_PARALLEL_UPLOADS if self.purpose is Purpose.UPLOAD else 1
        for each in entries:
            if each is self:
                break
            room -= self.waits_for(each)
            if not room:
                return True
        return False


class CommitQueue:
    """Admits commits in the order of their arrival. Any hashable object can stand for a commit.

    Unlike a lock, the queue records its holder in the step that admits the holder. An asynchronous exception, such
    as KeyboardInterrupt, therefore cannot leave it blocked as long as the caller calls `leave`.
    """

    def __init__(self) -> None:
        #: The admitted and the waiting commits. It is changed and copied in single steps.
        self.entries: dict[tuple[object, Purpose], _Entry] = {}
        self._advanced_at = 0.0  # when a BULK entry has last left

    def enter(
        self,
        commit: object,
        purpose: Purpose,
        cluster: Cluster,
        *,
        claimed: Set[bytes] | None = None,
        needed: Set[bytes] | None = None,
    ) -> None:
        """Wait until `commit` is admitted, or another thread has removed it. Call `leave` even if this raises.

        It waits for the earlier entries that have `claimed` one of its `needed` objects. By default, that is every
        entry. Entering again keeps the position and the earlier claims. See `_limit_wait` for the waits
        that end early.

        Raises:
            ClientDisconnected: The storage was closed, or has had no leader for `wait_timeout`. The commits
                ahead would otherwise each wait for that long in turn.
        """
        key = commit, purpose
        if (earlier := self.entries.get(key)) is not None and earlier.claimed and claimed is not None:
            claimed = earlier.claimed | claimed
        entry = self.entries[key] = _Entry(purpose, claimed, needed, Wakeup())
        max_wait = _limit_wait(purpose, cluster.wait_timeout)
        started = time.monotonic()
        leaderless_since = math.inf
        while key in self.entries and entry.is_blocked(entries := list(self.entries.copy().values())):
            now = time.monotonic()
            leaderless_since = math.inf if cluster.table.can_reach_leader() else min(leaderless_since, now)
            _require_leader(cluster, now - leaderless_since)
            deadline = max_wait + (max(started, self._advanced_at) if purpose is Purpose.BULK else started)
            if now >= deadline:
                break
            ahead = entries.index(entry) if entry in entries else 0
            seconds = POLL_INTERVAL_SECONDS * (1 + ahead // ENTRIES_PER_POLL_INTERVAL)
            with cluster.timer.measure("locks"):
                entry.wakeup.wait(min(seconds, deadline - now))
        entry.is_waiting = False

    def leave(self, commit: object, *purposes: Purpose) -> None:
        """Remove the entries of `commit` with these purposes, or else all. Any thread may call this."""
        for purpose in purposes or Purpose:
            if (entry := self.entries.pop((commit, purpose), None)) is not None:
                if purpose is Purpose.BULK:
                    self._advanced_at = time.monotonic()
                entry.wakeup.set()  # its own thread may be waiting
                self._wake_admitted(purpose)

    def _wake_admitted(self, purpose: Purpose) -> None:
        entries = [each for each in self.entries.copy().values() if each.purpose is purpose]
        for entry in entries:
            if entry.is_waiting and not entry.is_blocked(entries):
                entry.wakeup.set()


def _limit_wait(purpose: Purpose, wait_timeout: float) -> float:
    """Return the seconds after which a waiting commit goes ahead anyway."""
    if purpose is Purpose.CLAIM:  # nothing depends on this wait but who wins a conflict
        return wait_timeout
    if purpose is Purpose.BULK:  # behind another client's lock, each commit would use up its timeout in turn
        return wait_timeout / 4
    return math.inf


def _require_leader(cluster: Cluster, leaderless_seconds: float) -> None:
    if cluster.is_closed:
        raise ClientDisconnected("the storage is closed")
    if leaderless_seconds > cluster.wait_timeout:
        raise ClientDisconnected(
            f"cannot commit: no leader has responded for {cluster.wait_timeout:g} s, while the "
            "transaction waited for another thread's commit. Nothing was committed"
        )
