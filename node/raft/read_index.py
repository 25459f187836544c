"""Bookkeeping for ReadIndex reads, which wait until the leader confirms its leadership (thesis 6.4)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from raftstorage.node.raft.types import ReadState

#: With this many rounds in flight, new reads cause no further heartbeat. They share the next periodic one.
MAX_ROUNDS = 4
#: A read fails after this many election timeouts, which bounds the memory of pending reads. The limit is generous
#: because a heartbeat, and then the reply to a forwarded read, may each wait behind a long queue of entries.
MAX_READ_TIMEOUTS = 30


class Read(NamedTuple):
    """A read request: the requesting node, its request id, and the tick at which the request was queued."""

    node: int
    request: int
    since: int


@dataclass(slots=True)
class Round:
    """A heartbeat round and the reads that it confirms. `context` is unique for the lifetime of the core."""

    context: int
    index: int
    reads: list[Read]
    acks: set[int] = field(default_factory=set)


class ReadQueue:
    """The leader's pending reads, grouped in rounds. Confirming a round also confirms every earlier round."""

    def __init__(self) -> None:
        # Reads that wait for the next heartbeat round, or for the leader's no-op entry to commit.
        self.waiting: list[Read] = []
        self.rounds: deque[Round] = deque()
        self._now = 0
        self._last_context = 0

    @property
    def can_start_round(self) -> bool:
        return bool(self.waiting) and len(self.rounds) < MAX_ROUNDS

    @property
    def latest_context(self) -> int:
        """The context of the latest round in flight, or 0 if there is none."""
        return self.rounds[-1].context if self.rounds else 0

    def add(self, node: int, request: int) -> None:
        self.waiting.append(Read(node, request, self._now))

    def start_round(self, index: int, node: int) -> int:
        """Move all waiting reads into a new round with read index `index`, and return the round's context.

        The leader, `node`, acknowledges the round immediately.
        """
        # The pair (term, context) is never reused, even after a restart, because this node can only become leader
        # again in a later term. Every message carries the term.
        self._last_context += 1
        self.rounds.append(Round(self._last_context, index, self.waiting, {node}))
        self.waiting = []
        return self._last_context

    def record_ack(self, context: int, node: int) -> None:
        """Record that `node` acknowledged round `context`, and therefore all earlier rounds."""
        for each in self.rounds:
            if each.context <= context:
                each.acks.add(node)

    def tick(self, limit: int) -> list[Read]:
        """Advance the clock by one tick. Remove and return the reads that have waited for `limit` ticks."""
        self._now += 1
        oldest = self._now - limit
        lost: list[Read] = []
        while self.rounds and self.rounds[0].reads[0].since <= oldest:
            lost += self.rounds.popleft().reads
        if self.waiting and self.waiting[0].since <= oldest:
            lost += [read for read in self.waiting if read.since <= oldest]
            self.waiting = [read for read in self.waiting if read.since > oldest]
        return lost

    def clear(self) -> list[Read]:
        """Remove and return all pending reads."""
        lost = [read for each in self.rounds for read in each.reads] + self.waiting
        self.rounds.clear()
        self.waiting = []
        return lost


class LocalReads:
    """The reads that this node requested: their results, and the requests still waiting for the leader.

    The read index of a forwarded request also serves all earlier requests, because the leader chose it after they
    were made. Only the latest request therefore ever needs to be repeated.
    """

    def __init__(self) -> None:
        self.has_results = False  # whether `take` would return anything
        self._confirmed: list[ReadState] = []
        self._lost: list[int] = []
        self._forwarded: dict[int, int] = {}  # request id -> age in ticks, oldest first

    def forward(self, request: int) -> None:
        """Record that `request` was forwarded to the leader."""
        self._forwarded[request] = 0

    def resolve_forwarded(self, request: int, index: int | None) -> None:
        """Like `resolve`, for the leader's reply. Does nothing if the request was resolved or has expired."""
        if request not in self._forwarded:
            return
        earlier = [] if index is None else list(takewhile(lambda each: each != request, self._forwarded))
        for each in (*earlier, request):
            del self._forwarded[each]
            self.resolve(each, index)

    def resolve(self, request: int, index: int | None) -> None:
        """Record that `request` was confirmed at `index`, or that it failed if `index` is None."""
        self.has_results = True
        if index is None:
            self._lost.append(request)
        else:
            self._confirmed.append(ReadState(request, index))

    def fail_forwarded(self) -> None:
        """Fail all reads that were forwarded to the previous leader, since no other node can reply to them."""
        self.has_results = self.has_results or bool(self._forwarded)
        self._lost.extend(self._forwarded)
        self._forwarded.clear()

    def tick(self, election_ticks: int) -> int | None:
        """Advance the clock by one tick, and fail the forwarded reads that have expired.

        Returns the request to send again if any request has had no reply for another election timeout. A request
        or its reply may be lost, or only late, so the first reply to any copy counts.
        """
        is_overdue = False
        for request in list(self._forwarded):
            age = self._forwarded[request] = self._forwarded[request] + 1
            if age >= MAX_READ_TIMEOUTS * election_ticks:
                self.resolve_forwarded(request, None)
            elif age % election_ticks == 0:
                is_overdue = True
        return next(reversed(self._forwarded)) if is_overdue else None

    def take(self) -> tuple[tuple[ReadState, ...], tuple[int, ...]]:
        """Return the reads that were confirmed, and the ids of those that failed, since the last call."""
        taken = tuple(self._confirmed), tuple(self._lost)
        self._confirmed.clear()
        self._lost.clear()
        self.has_results = False
        return taken
