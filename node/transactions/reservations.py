"""The leader's queue of reservations, which give a transaction that lost a conflict its turn. No I/O.

A reservation is only a hint: it decides who votes first, and never whether a transaction commits. Reservations are
ordered by *ticket*, and both votes and reservations wait only for lower tickets. A client uses one ticket in all
databases, so waits cannot form a cycle.

A reservation is *queued* until no earlier one overlaps it. It then *holds* its objects, so that later votes on
them are turned back. It is *granted* once the votes that had already locked those objects have ended.

A first retry lets other votes change its *mergeable* objects. Later reservations of these objects still wait for
it, because its vote has a lower ticket and would override them.

If eight processes change one object, reservations make the longest transaction about twenty times shorter, and
the median about six times longer (`tests.bench.retries`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.transactions.errors import busy, not_leader
from raftstorage.node.transactions.locks import LockTable
from raftstorage.node.transactions.oids import Reply
from raftstorage.node.transactions.pending import LockRequest
from raftstorage.proto import LAST_TICKET
from raftstorage.proto import storage_pb2 as pb

#: The number and the memory of the reservations in all databases of a node.
MAX_RESERVATIONS = Amount(1000, 24 << 20)
#: Memory used by one reserved oid.
OID_OVERHEAD_BYTES = 120
#: A reservation stays queued for at most this multiple of the longest time for which objects may be held.
MAX_WAIT_FACTOR = 3
#: A holder is slow if its attempt takes this many times as long as the waiter's, and at least this long.
#: Ordinary requests must not override each other, or some would run out of attempts.
SLOW_HOLDER_FACTOR, MIN_SLOW_HOLDER_SECONDS = 3, 1.5
#: Only this many of the oldest slow holders are examined, which bounds the work of a tick.
MAX_SLOW_HOLDERS = 16


@dataclass(frozen=True, slots=True)
class ReservationPolicy:
    """The operator's limit on reservations, and the metrics that they update.

    Attributes:
        max_hold_seconds: The longest time for which a reservation holds its objects. 0 disables reservations.
        events: Counts "granted", "expired", "timed_out" and "refused" reservations.
        observe_wait: Called with the seconds for which a reservation waited.
    """

    max_hold_seconds: float = 0.0
    events: Counter[str] = field(default_factory=Counter)
    observe_wait: Callable[[float], None] = lambda seconds: None


@dataclass(slots=True, eq=False)
class _Reservation:
    """One entry of the queue. See `Reserve` in storage.proto.

    Attributes:
        mergeable: The written objects that other votes may change. They are not in `written`.
        bit: A power of two that no other reservation in the queue has.
        deadline: When the reservation is removed, whether it is queued or holding.
        attempt_seconds: See `Reserve.attempt_ms`.
        stall_seconds: See `Reserve.stall_ms`.
        held_since: When the reservation began to hold its objects.
        reply: Responds to the request that is waiting for the grant, if there is such a request.
        blockers: The bits of the overlapping reservations with a lower ticket. A mask needs about as much memory
            as one oid, whereas the sets of a full queue would need as much as all of MAX_RESERVATIONS.
    """

    id: bytes
    owner: object
    ticket: int
    written: frozenset[bytes]
    checked: frozenset[bytes]
    mergeable: frozenset[bytes]
    is_for_vote: bool
    hold_seconds: float
    queued_at: float
    bit: int
    deadline: float
    reply: Reply | None = None
    is_holding: bool = False
    attempt_seconds: float = 0.0
    stall_seconds: float = 0.0
    held_since: float = 0.0
    blockers: int = 0

    @property
    def memory_bytes(self) -> int:
        return OID_OVERHEAD_BYTES * (len(self.written) + len(self.checked) + len(self.mergeable))

    def overlaps(self, written: Collection[bytes], checked: Collection[bytes]) -> bool:
        """Return whether either side writes an object that the other side writes or checks."""
        return (
            _intersects(self.written, written)
            or _intersects(self.written, checked)
            or _intersects(self.checked, written)
        )

    def delays(self, later: _Reservation) -> bool:
        """Return whether a reservation with a higher ticket has to wait for this reservation."""
        if later.is_for_vote:  # votes need no order among themselves: the lock table gives them one
            return not self.is_for_vote and self.overlaps(later.written, later.checked)
        return (
            self.overlaps(later.written, later.checked)
            or _intersects(self.mergeable, later.written)
            or _intersects(self.mergeable, later.checked)
        )


def _intersects(reserved: frozenset[bytes], oids: Collection[bytes]) -> bool:
    """Return whether the collections share an oid, in time proportional to the smaller collection."""
    if len(oids) <= len(reserved):
        return not reserved.isdisjoint(oids)
    return any(map(oids.__contains__, reserved))


class ReservationQueue:
    """The reservations of one database.

    Args:
        locks: The locks of the database's votes.
        last_tid: Returns the database's last applied tid.
        wall_clock: Returns seconds since the epoch. Tickets are derived from it only so that the tickets of
            different databases are roughly in arrival order.
        policy: The time limit and the metrics.
        budget: The budget that the node's databases share.
    """

    def __init__(
        self,
        locks: LockTable,
        last_tid: Callable[[], bytes],
        wall_clock: Callable[[], float],
        policy: ReservationPolicy,
        budget: Budget | None = None,
    ) -> None:
        #: The reservations by id, in arrival order. Read-only outside this class.
        self.entries: dict[bytes, _Reservation] = {}
        self._locks = locks
        self._last_tid = last_tid
        self._wall_clock = wall_clock
        self._policy = policy
        self._usage = Share(budget)

    def reserve(self, owner: object, request: pb.Reserve, reply: Reply, now: float) -> None:
        """Queue a reservation for session `owner`, or wait for the grant of one that was only queued."""
        entry = self.entries.get(request.id)
        # An attempt that outlasts its hold would stop the other writers, and then lose against them.
        can_win = (0 if request.for_vote else request.attempt_ms / 1000) < self._policy.max_hold_seconds
        if is_new := entry is None and can_win and not self._usage.reaches(MAX_RESERVATIONS):
            entry = self._add(owner, request, now)
        if entry is None or entry.owner is not owner or entry.reply is not None or entry.is_holding:
            self._policy.events["refused"] += 1
            reply(pb.Event(failure=busy("the leader cannot take this reservation; continue without it")))
        elif request.queue_only:
            reply(pb.Event(reserved=pb.Reserved(ticket=entry.ticket)))
        else:
            entry.reply, entry.stall_seconds = reply, request.stall_ms / 1000
            self.grant_ready(now)
            if is_new and entry.stall_seconds:  # a repeated request waits for the next tick, so it cannot spin
                self._report_stalls([entry], now)

    def release(self, reservation_id: bytes, now: float) -> None:
        """End a reservation. Does nothing if it is unknown."""
        if (entry := self.entries.get(reservation_id)) is not None:
            self._remove([entry], now)

    def blocks(self, txn: LockRequest, ticket: int) -> bool:
        """Return whether a reservation with a ticket below `ticket` holds one of the transaction's objects."""
        written, checked = (set(oids) if isinstance(oids, list) else oids for oids in (txn.written, txn.checked))
        return any(
            each.is_holding and not each.is_for_vote and each.ticket < ticket and each.overlaps(written, checked)
            for each in self.entries.values()
        )

    def grant_ready(self, now: float) -> None:
        """Grant the reservations that have nothing left to wait for. Call this after locks were released."""
        for entry in self.entries.values():
            if entry.reply is None or entry.blockers:
                continue
            if not entry.is_holding:
                entry.is_holding, entry.held_since, entry.deadline = True, now, now + entry.hold_seconds
            if entry.is_for_vote or not (
                self._is_being_written(entry.written) or self._is_being_written(entry.checked)
            ):
                reply, entry.reply = entry.reply, None
                entry.deadline = now + entry.hold_seconds
                self._policy.events["granted"] += 1
                self._policy.observe_wait(now - entry.queued_at)
                reply(pb.Event(reserved=pb.Reserved(ticket=entry.ticket, last_tid=self._last_tid())))

    def tick(self, now: float) -> None:
        """End the reservations that have waited, or held their objects, for too long."""
        overdue = [each for each in self.entries.values() if each.deadline <= now]
        for entry in overdue:
            if entry.is_holding and entry.reply is None:
                self._policy.events["expired"] += 1
            else:
                self._policy.events["timed_out"] += 1
                self._policy.observe_wait(now - entry.queued_at)
        self._remove(overdue, now)
        self._report_stalls(self.entries.values(), now)

    def _report_stalls(self, waiters: Collection[_Reservation], now: float) -> None:
        """Respond to the `waiters` that a slow holder has blocked for `stall_seconds`. They stay queued."""
        if not (asking := [each for each in waiters if each.reply is not None and each.stall_seconds]):
            return
        shortest = min(each.stall_seconds for each in asking)
        holders = [each for each in self.entries.values() if each.is_holding and now - each.held_since >= shortest]
        in_order = sorted(self.entries.values(), key=lambda each: each.ticket) if holders else []
        for holder in holders[:MAX_SLOW_HOLDERS]:
            held_seconds, bits = now - holder.held_since, holder.bit
            for entry in in_order:
                if entry.blockers & bits:
                    bits |= entry.bit  # whoever waits for this entry also waits for the holder
            for entry in asking:
                limit = max(SLOW_HOLDER_FACTOR * entry.attempt_seconds, MIN_SLOW_HOLDER_SECONDS)
                is_slow = max(held_seconds, holder.attempt_seconds) >= limit
                if entry.reply and entry.blockers & bits and held_seconds >= entry.stall_seconds and is_slow:
                    reply, entry.reply = entry.reply, None
                    reply(pb.Event(reserved=pb.Reserved(ticket=entry.ticket, is_stalled=True)))

    def on_session_closed(self, owner: object, now: float) -> None:
        self._remove([each for each in self.entries.values() if each.owner is owner], now)

    def on_leadership_lost(self) -> None:
        entries, self.entries = self.entries, {}
        self._usage.clear()
        for entry in entries.values():
            if entry.reply is not None:
                entry.reply(not_leader())

    def _add(self, owner: object, request: pb.Reserve, now: float) -> _Reservation:
        limit = self._policy.max_hold_seconds
        # A new ticket must be above every queued ticket. Ignore queued tickets that are too large to be a clock's
        # time: each new ticket would be larger still, and would soon exceed LAST_TICKET.
        latest = max((each.ticket for each in self.entries.values() if each.ticket < LAST_TICKET // 2), default=0)
        used_bits = sum(each.bit for each in self.entries.values())
        exclusive_count = len(request.written) - request.mergeable_count
        entry = _Reservation(
            request.id,
            owner,
            request.ticket or max(int(self._wall_clock() * 1e6), latest + 1),
            frozenset(request.written[:exclusive_count]),
            frozenset(request.checked),
            frozenset(request.written[exclusive_count:]),
            request.for_vote,
            hold_seconds=min(request.hold_ms / 1000, limit),
            attempt_seconds=request.attempt_ms / 1000,
            queued_at=now,
            bit=~used_bits & (used_bits + 1),  # the lowest free bit
            deadline=now + min(request.wait_ms / 1000, MAX_WAIT_FACTOR * limit),
        )
        for other in self.entries.values():
            if other.ticket == entry.ticket:
                continue
            earlier, later = (other, entry) if other.ticket < entry.ticket else (entry, other)
            if not later.is_holding and earlier.delays(later):
                later.blockers |= earlier.bit
        self.entries[entry.id] = entry
        self._usage.add(entry.memory_bytes)
        return entry

    def _remove(self, ended: list[_Reservation], now: float) -> None:
        ended_bits = sum(each.bit for each in ended)
        for entry in self.entries.values():
            entry.blockers &= ~ended_bits
        for entry in ended:
            del self.entries[entry.id]
            self._usage.remove(entry.memory_bytes)
            if entry.reply is not None:
                entry.reply(pb.Event(failure=busy("the reservation was not granted in time; continue without it")))
        self.grant_ready(now)

    def _is_being_written(self, oids: frozenset[bytes]) -> bool:
        """Return whether a vote has locked one of `oids` for writing."""
        coarse = self._locks.coarse_holder
        return _intersects(oids, self._locks.writers) or (coarse is not None and _intersects(oids, coarse.written))
