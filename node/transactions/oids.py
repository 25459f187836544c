"""Allocation of new oids to clients, from blocks that the leader reserves through the Raft log."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, NotLeader
from raftstorage.node.replica.state import ReplicatedLog
from raftstorage.node.transactions.errors import failure_event, leadership_lost, not_leader
from raftstorage.proto import storage_pb2 as pb

Reply = Callable[[pb.Event], None]

#: Minimum number of oids that one log entry reserves.
MIN_BLOCK_SIZE = 4096
#: Maximum number of requests that may wait for a new block.
MAX_WAITING = 10_000


class OidAllocator:
    """Hands out each oid at most once. Requests that arrive while a block is being reserved wait in FIFO order."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._next = self._end = 0
        self._waiting: deque[tuple[int, int, Reply]] = deque()  # the arguments of `allocate`
        self._proposed_block: tuple[int, int, int] | None = None  # log index, term and size of the block

    def can_allocate(self, count: int) -> bool:
        """Return whether `allocate` can serve `count` oids immediately, without a log entry."""
        return not self._waiting and self._end - self._next >= count

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    def allocate(self, count: int, reply: Reply, min_oid: int = 0) -> None:
        """Respond with `count` oids. Neither they nor any later oids are below `min_oid`."""
        if len(self._waiting) >= MAX_WAITING:
            reply(failure_event(pb.BUSY, "too many requests are waiting for oids; try again"))
            return
        self._waiting.append((count, min_oid, reply))
        self._serve()

    def on_applied(self, entry: Entry, outcome: ApplyResult) -> None:
        """Process an applied entry. Must be called for every entry, in log order."""
        # A restored object may have an oid inside the current block, so continue allocating after that oid. Oids
        # in a fragment are skipped now, without waiting for the commit, because the commit is applied before the
        # next block is.
        if self._next < self._end:
            changed = outcome.oids if isinstance(outcome.oids, tuple) else outcome.oids.last_page
            for oid in outcome.staged_oids or changed:
                if self._next <= (number := int.from_bytes(oid)) < self._end:
                    self._next = number + 1
        if self._proposed_block is None or self._proposed_block[0] != entry.index:
            return
        _index, term, count = self._proposed_block
        self._proposed_block = None
        if entry.term != term:
            self._reject_waiting(leadership_lost)
        elif outcome.first_oid is None:
            self._reject_waiting(lambda: failure_event(pb.INVALID, outcome.rejection))
        else:
            first = int.from_bytes(outcome.first_oid, "big")
            if first != self._end:  # otherwise the new block extends the current block
                self._next = first
            self._end = first + count
            self._serve()

    def on_leadership_lost(self) -> None:
        """Discard the rest of the block, because another leader's clients may restore objects with those oids."""
        self._next = self._end = 0
        self._proposed_block = None
        self._reject_waiting(not_leader)

    def _serve(self) -> None:
        while self._waiting:
            count, min_oid, reply = self._waiting[0]
            first = max(self._next, min_oid)
            if self._end - first < count:
                self._propose_block(count, min_oid)
                return
            self._waiting.popleft()
            self._next = first + count
            reply(pb.Event(oids=pb.OidRange(first=first.to_bytes(8, "big"), count=count)))

    def _propose_block(self, count: int, min_oid: int) -> None:
        if self._proposed_block is not None:
            return
        block = max(MIN_BLOCK_SIZE, count)
        term, command = self._log.term, pb.AllocateCommand(count=block, min_oid=min_oid)
        try:
            index = self._log.propose(pb.Command(allocate=command).SerializeToString())
        except NotLeader:
            self._reject_waiting(not_leader)
        else:
            self._proposed_block = (index, term, block)

    def _reject_waiting(self, make_event: Callable[[], pb.Event]) -> None:
        """Fail all waiting requests. Each needs its own Event, because its request id is written into it."""
        waiting, self._waiting = self._waiting, deque()
        for *_, reply in waiting:
            reply(make_event())
