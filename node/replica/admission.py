"""Admission control policy: whether the leader accepts a write, and when a rejected client should retry.

The backlog is the set of entries that are appended to the log but not yet applied. New writes are accepted up to
one limit. Voted transactions may still finish up to a second, higher limit, because they keep their objects locked
until then. The first limit is lowered on a slow disk, so that clients do not time out while their commits are
queued.

Once half of a limit is in use, each session gets at most an equal share, and one share is kept free for the next
session. The heaviest client is therefore rejected first. On a node with several databases, each database also
gets only its share of a limit (see `budgets.py`).

`PendingIO` measures the backlog and the queue of log writes for the driver. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.raft.types import Entry, Persist
from raftstorage.proto import storage_pb2 as pb

#: Shortest and longest retry delay given to a rejected client.
MIN_RETRY_MS, MAX_RETRY_MS = 20, 2_000
#: Retry delay while the disk is full. Free space is checked once per second, and leadership may move meanwhile.
DISK_FULL_RETRY_MS = 1_000


class Amount(NamedTuple):
    """A number of items and their total size in bytes."""

    items: int
    bytes: int

    def reaches(self, bound: Amount) -> bool:
        return self.items >= bound.items or self.bytes >= bound.bytes

    def plus(self, other: Amount) -> Amount:
        return Amount(self.items + other.items, self.bytes + other.bytes)

    def divided_by(self, number: int) -> Amount:
        """Return this amount divided by `number`, but at least one item and one byte."""
        return Amount(max(1, self.items // number), max(1, self.bytes // number))


class UsageCounter:
    """A mutable count of items and their total size in bytes."""

    __slots__ = ("bytes", "items")

    def __init__(self) -> None:
        self.items = 0
        self.bytes = 0

    def add(self, size: int) -> None:
        self.items += 1
        self.bytes += size

    def remove(self, size: int) -> None:
        self.items -= 1
        self.bytes -= size

    def amount(self) -> Amount:
        return Amount(self.items, self.bytes)

    def reaches(self, bound: Amount) -> bool:
        return self.items >= bound.items or self.bytes >= bound.bytes


class Rate(NamedTuple):
    """Items and bytes applied per second."""

    items: float
    bytes: float


NOTHING = Amount(0, 0)
#: New writes are rejected if the backlog would take more than MAX_DRAIN_SECONDS to drain. However slow the disk
#: is, this rule lowers the backlog limit only to the configured limit divided by MIN_LIMIT_DIVISOR.
MAX_DRAIN_SECONDS, MIN_LIMIT_DIVISOR = 5.0, 8
NEW_WRITES_LIMIT = Amount(5_000, 64 << 20)
VOTED_LIMIT = Amount(10_000, 128 << 20)
HELD_VOTES_LIMIT = Amount(10_000, 256 << 20)


@dataclass(frozen=True, slots=True)
class AdmissionLimits:
    """Limits on the work that a leader accepts.

    Below a limit, one request is accepted however large it is. Memory use is therefore at most the limit plus one
    transaction.

    Attributes:
        new: The backlog at which new writes are rejected.
        voted: The backlog at which voted transactions are rejected too.
        held: The amount of votes waiting for their Finish at which new votes are rejected.
    """

    new: Amount = NEW_WRITES_LIMIT
    voted: Amount = VOTED_LIMIT
    held: Amount = HELD_VOTES_LIMIT


class WriteKind(enum.Enum):
    NEW = "a vote, a commit or an oid allocation"
    VOTED = "the second phase of a voted transaction"


@dataclass(frozen=True, slots=True)
class Load:
    """The leader's load at the time of a session's write request.

    Attributes:
        backlog: Entries that are appended but not yet applied.
        own: This session's writes that have no response yet.
        sessions: The number of sessions with such writes, including this session.
        held: Votes that are waiting for their Finish.
        own_held: This session's part of `held`.
        holders: The number of sessions with such votes.
        disk_state: Whether there is enough free disk space for writes.
        database_backlog: This database's part of `backlog`, if the node has other databases.
        database_held: This database's part of `held`, if the node has other databases.
    """

    backlog: Amount
    own: Amount = NOTHING
    sessions: int = 1
    held: Amount = NOTHING
    own_held: Amount = NOTHING
    holders: int = 1
    disk_state: SpaceLevel = SpaceLevel.AMPLE
    database_backlog: Amount = NOTHING
    database_held: Amount = NOTHING


class Rejection(NamedTuple):
    reason: pb.Reason
    message: str
    retry_after_ms: int


def check_admission(kind: WriteKind, load: Load, bounds: AdmissionLimits, rate: Rate) -> Rejection | None:
    """Return a rejection, or None if the write is accepted. `rate` is how fast the backlog drains."""
    if load.disk_state is SpaceLevel.CRITICAL or (
        load.disk_state is not SpaceLevel.AMPLE and kind is WriteKind.NEW
    ):
        subject = (
            "the disks of too many voters are"
            if load.disk_state is SpaceLevel.QUORUM_LOW
            else "the leader's disk is"
        )
        return Rejection(
            pb.STORAGE_FULL, f"{subject} nearly full; writes are rejected until space is freed", DISK_FULL_RETRY_MS
        )
    limit = drainable_limit(bounds.new, rate) if kind is WriteKind.NEW else bounds.voted
    if load.backlog.reaches(limit):
        message = f"the leader already has {load.backlog.items} writes ({load.backlog.bytes} bytes) queued"
    elif load.backlog.plus(own := load.database_backlog).reaches(limit):
        message = f"this database already has {own.items} writes ({own.bytes} bytes) queued"
        return Rejection(pb.BUSY, message, retry_ms_by_drain_rate(load.backlog.plus(own), limit, rate))
    elif kind is WriteKind.VOTED:
        return None
    elif exceeds_fair_share(load.backlog, load.own, limit, load.sessions):
        message = f"this session already has {load.own.items} writes ({load.own.bytes} bytes) queued"
    elif load.held.plus(load.database_held).reaches(bounds.held) or exceeds_fair_share(
        load.held, load.own_held, bounds.held, load.holders
    ):
        # Votes drain only when their clients send Finish, so the retry delay cannot be based on a drain rate.
        message = f"{load.held.items} votes ({load.held.bytes} bytes) are already waiting to be finished"
        return Rejection(pb.BUSY, message, retry_ms_by_fill_level(load.held, bounds.held))
    else:
        return None
    return Rejection(pb.BUSY, message, retry_ms_by_drain_rate(load.backlog, limit, rate))


def drainable_limit(bound: Amount, rate: Rate) -> Amount:
    """Lower `bound` to the amount that drains within MAX_DRAIN_SECONDS, but not below the minimum limit."""
    minimum = bound.divided_by(MIN_LIMIT_DIVISOR)
    drained = Amount(int(MAX_DRAIN_SECONDS * rate.items), int(MAX_DRAIN_SECONDS * rate.bytes))
    return Amount(*(max(low, min(high, rated)) for low, high, rated in zip(minimum, bound, drained, strict=True)))


def exceeds_fair_share(used: Amount, own: Amount, bound: Amount, sharers: int) -> bool:
    """Return whether a session that uses `own` has used up its fair share of `bound`.

    `used` is the usage of all sessions, and `sharers` is their number.
    """
    return used.reaches(bound.divided_by(2)) and own.reaches(bound.divided_by(sharers + 1))


def retry_ms_by_drain_rate(waiting: Amount, bound: Amount, rate: Rate) -> int:
    """Return a retry delay: the time until the queue has drained to half of `bound`."""
    half = bound.divided_by(2)
    seconds = max(
        (waiting.items - half.items) / max(rate.items, 0.001),
        (waiting.bytes - half.bytes) / max(rate.bytes, 0.001),
    )
    return _clamp_retry_ms(seconds * 1000)


def retry_ms_by_fill_level(waiting: Amount, bound: Amount) -> int:
    """Return a retry delay for a queue whose drain rate is unknown. The fuller the queue, the longer the delay."""
    return _clamp_retry_ms(MAX_RETRY_MS * max(waiting.items / bound.items, waiting.bytes / bound.bytes))


def _clamp_retry_ms(milliseconds: float) -> int:
    return round(min(MAX_RETRY_MS, max(MIN_RETRY_MS, milliseconds)))


class DrainRate:
    """Estimates how fast the backlog drains, smoothed over about a second.

    The rate is measured in intervals during which there is a backlog. Other intervals give only a lower bound and
    can only raise the estimate, so that a node that stalled once is not considered slow forever.
    """

    SMOOTHING_SECONDS = 1.0

    def __init__(self) -> None:
        #: The initial value is an assumption that is used until there are measurements.
        self.rate = Rate(1_000.0, 10e6)
        self._done = UsageCounter()
        self._since = 0.0
        self._was_busy = False

    def record_applied(self, items: int, size: int) -> None:
        self._done.items += items
        self._done.bytes += size

    def tick(self, now: float, busy: bool) -> None:
        """Update the estimate. `now` is in monotonic seconds; `busy` is True if there is a backlog now."""
        seconds = now - self._since
        if seconds > 0:
            seen = Rate(self._done.items / seconds, self._done.bytes / seconds)
            if not (busy and self._was_busy):
                seen = Rate(*map(max, seen, self.rate))
            weight = min(1.0, seconds / self.SMOOTHING_SECONDS)
            self.rate = Rate(*(old + weight * (new - old) for old, new in zip(self.rate, seen, strict=True)))
        self._since, self._was_busy = now, busy
        self._done.items = self._done.bytes = 0


#: Maximum writes queued for the log writer. Above this limit the node drops its peers' messages, because each may
#: cause another write; Raft retransmits them. The leader's own proposals are limited by `AdmissionLimits`.
MAX_QUEUED_WRITES = Amount(20_000, 256 << 20)


class PendingIO:
    """Counts the driver's unfinished work: unapplied proposals, and log writes that are not yet durable."""

    def __init__(self) -> None:
        self._proposals: deque[tuple[int, int]] = deque()  # (index, size) of this term's proposals
        #: The size of the entries that this node has proposed and not yet applied.
        self.proposed_bytes = 0
        self._sizes: deque[int] = deque()  # size of each queued write
        self._queued_bytes = 0
        #: Approximate disk space used by everything written since the node started.
        self.bytes_written = 0

    @property
    def writes(self) -> Amount:
        """The log writes that are not yet durable."""
        return Amount(len(self._sizes), self._queued_bytes)

    def record_proposed(self, index: int, data: Sequence[bytes]) -> None:
        """Record proposed entries, the first of which has log index `index`."""
        for number, each in enumerate(data, index):
            self._proposals.append((number, len(each)))
            self.proposed_bytes += len(each)

    def record_applied(self, index: int) -> None:
        """Record that all entries up to `index` have been applied."""
        while self._proposals and self._proposals[0][0] <= index:
            self.proposed_bytes -= self._proposals.popleft()[1]

    def on_leadership_lost(self) -> None:
        """Stop counting the proposals, because another leader may overwrite them."""
        self._proposals.clear()
        self.proposed_bytes = 0

    def record_queued(self, persist: Persist) -> None:
        size = 0
        for entry in persist.entries:
            size += len(entry.data)
        self._sizes.append(size)
        self._queued_bytes += size
        self.bytes_written += 2 * size  # once in the log and once in the database

    def record_inline_write(self, entries: Sequence[Entry]) -> None:
        """Record entries that were written directly, without going through the write queue."""
        for entry in entries:
            self.bytes_written += 2 * len(entry.data)

    def record_durable(self, writes: int) -> None:
        """Record that the oldest `writes` queued writes are durable."""
        for _ in range(writes):
            self._queued_bytes -= self._sizes.popleft()

    @property
    def is_write_queue_full(self) -> bool:
        """Whether the write queue is so full that messages from peers must be dropped."""
        return len(self._sizes) >= MAX_QUEUED_WRITES.items or self._queued_bytes >= MAX_QUEUED_WRITES.bytes
