"""Subscriptions: the positions of the backups and secondary sites that copy this database's transactions.

A pack waits for these subscribers. Whatever a pack removes is recorded as *pack events*, so that a subscriber can
replay each removal at the same point in the transaction order. An event is stored until all subscribers have read
it or the event limit is reached. A database that never had a subscriber stores none of this.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change, DeleteRange, KeySpace, scan_prefix
from raftstorage.node.engine.types import Z64, ApplyResult
from raftstorage.proto import (
    BACKUP_STATUS_LEVEL,
    CONFIRMED_TIME_LEVEL,
    FIRST_RUN_LEVEL,
    OTHER_DATABASES_LEVEL,
    PACK_MERGE_LEVEL,
    SUBSCRIBER_INTERVAL_LEVEL,
)
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid, tid_to_seconds

#: Maximum number of subscriptions, and maximum length in characters of a test restore's error message.
MAX_SUBSCRIPTIONS, MAX_PROBLEM_LENGTH = 100, 1000
#: Maximum number of stored pack events. At COLLECT_BATCH_SIZE oids per event, this covers ten million garbage
#: objects in 100 MB.
MAX_PACK_EVENTS = 40_000

_SUBSCRIPTION_KEY = b"subscription:"
_EVENT_KEY = b"event:"
_NUMBER_KEY = b"events"
_WAITING_KEY = b"waiting"


class Subscriptions:
    """Tracks the position of each subscriber, and stores the pack events that subscribers have not read."""

    max_events = MAX_PACK_EVENTS

    def __init__(self, state: EngineState) -> None:
        self._state = state
        #: Subscriptions, sorted by name. Other threads read the dictionary, so it is replaced and never modified.
        self.by_name: dict[str, pb.Subscription] = {}
        #: Number of the latest pack event, or None if the database never had a subscriber.
        self.last_event_number: int | None = None
        #: The work that deferred packs still have to do once the subscribers catch up, merged into one command.
        self.waiting_pack: pb.PackCommand | None = None

    def reload(self) -> None:
        """Load the subscriptions, the event number and the deferred pack from a newly opened store."""
        self.by_name = {}
        for key, sealed in _scan(self._state.store, _SUBSCRIPTION_KEY):
            found = pb.Subscription.FromString(unseal("packing", key, sealed))
            self.by_name[found.name] = found
        sealed_number, sealed_pack = (self._state.store.get("packing", key) for key in (_NUMBER_KEY, _WAITING_KEY))
        self.last_event_number = self.waiting_pack = None
        if sealed_number is not None:
            self.last_event_number = int.from_bytes(unseal("packing", _NUMBER_KEY, sealed_number), "big")
        if sealed_pack is not None:
            self.waiting_pack = pb.PackCommand.FromString(unseal("packing", _WAITING_KEY, sealed_pack))

    # ---- reports from subscribers --------------------------------------------------------------------

    def apply_subscribe(self, index: int, command: pb.SubscribeCommand, changes: list[Change]) -> ApplyResult:
        request, stamp = command.subscribe, command.stamp
        existing = self.by_name.get(request.name)
        subscription = pb.Subscription(name=request.name)
        if existing is not None:
            subscription.CopyFrom(existing)
        if command.HasField("owner"):
            subscription.owner.CopyFrom(command.owner)
        match request.WhichOneof("action"):
            case "tid":
                if len(request.tid) != 8 or request.tid > self._state.last_tid:
                    return ApplyResult(
                        index, rejection="the subscriber has transactions that this database does not have"
                    )
                if existing is None and len(self.by_name) >= MAX_SUBSCRIPTIONS:
                    return ApplyResult(
                        index,
                        rejection=f"cannot subscribe: there are already {MAX_SUBSCRIPTIONS} subscriptions",
                    )
                if existing is None or request.tid != existing.tid or request.tid == self._state.last_tid:
                    subscription.advanced_at = stamp
                if request.tid == Z64 or request.tid >= subscription.missed_pack_tid:
                    subscription.missed_pack_tid = b""
                subscription.caught_up_at = self._complete_until(request.tid, existing, stamp)
                subscription.tid, subscription.reported_at = request.tid, stamp
                subscription.missing, subscription.refusal = False, pb.Delay.NONE
                if self._state.supports_level(SUBSCRIBER_INTERVAL_LEVEL):
                    subscription.interval = request.interval
                if self._state.supports_level(OTHER_DATABASES_LEVEL):
                    subscription.is_database_implicit = request.is_database_implicit
                if self._state.supports_level(FIRST_RUN_LEVEL):
                    subscription.is_first_run = request.is_first_run
            case "missing" if self._state.supports_level(BACKUP_STATUS_LEVEL):
                if existing is None:
                    return ApplyResult(index, rejection=f"there is no subscription named {request.name!r}")
                subscription.missing = request.missing
            case "delay" | "refusal" if self._state.supports_level(CONFIRMED_TIME_LEVEL):
                if existing is None:
                    return ApplyResult(index, rejection=f"there is no subscription named {request.name!r}")
                if request.HasField("delay"):
                    subscription.delay.CopyFrom(pb.Delay(cause=request.delay.cause, seconds=request.delay.seconds))
                else:
                    subscription.refusal = request.refusal
            case "test_restore":
                if existing is None:
                    return ApplyResult(index, rejection=f"there is no subscription named {request.name!r}")
                subscription.test_restore.CopyFrom(request.test_restore)
                subscription.test_restore.problem = request.test_restore.problem[:MAX_PROBLEM_LENGTH]
                subscription.tested_at = stamp
            case "unsubscribe":
                remaining = {name: each for name, each in self.by_name.items() if name != request.name}
                self.by_name = remaining
                changes.append(("packing", _subscription_key(request.name), None))
                self._discard_read_events(changes)
                return ApplyResult(index)
            case _:
                return ApplyResult(
                    index, rejection="unknown subscription request type: this version does not support it"
                )
        self._store_subscription(subscription, changes)
        self._discard_read_events(changes)
        return ApplyResult(index)

    def _complete_until(self, tid: bytes, existing: pb.Subscription | None, stamp: int) -> int:
        """Return the latest time, in milliseconds, at which the database had no transaction after `tid`.

        A subscriber at `tid` was fully caught up until that time. During the subscriber's initial copy, the result
        is the time at which the copy started.
        """
        if tid == Z64 and (existing is None or existing.tid != Z64):
            return stamp
        if (
            self._state.site_role.replication_id or self._state.site_role.is_fenced
        ) and self._state.supports_level(BACKUP_STATUS_LEVEL):
            # A copy of a secondary or fenced site is no more current than the site itself.
            stamp = min(
                stamp, max(self._state.site_role.caught_up_at, int(tid_to_seconds(self._state.last_tid) * 1000), 0)
            )
        if tid == self._state.last_tid:
            return stamp
        # Look up the next transaction only at or after the pack tid. Nodes remove packed transactions at their own
        # pace, so an earlier lookup could give different results on different nodes.
        following = tid
        if tid >= self._state.pack.tid:
            following = next(self._state.store.scan("transactions", next_tid(tid)))[0]
        before = existing.caught_up_at if existing is not None and existing.tid <= tid else 0
        return max(before, min(stamp, int(tid_to_seconds(following) * 1000)))

    def _store_subscription(self, subscription: pb.Subscription, changes: list[Change]) -> None:
        name = subscription.name
        self.by_name = dict(sorted({**self.by_name, name: subscription}.items()))
        changes.append(
            ("packing", _subscription_key(name), seal(subscription.SerializeToString(deterministic=True)))
        )
        if self.last_event_number is None:
            # This is the first subscriber. All packs that ran before it count as a single pack event.
            self._set_event_number(int(self._state.pack.tid != b""), changes)

    # ---- effects of packs ----------------------------------------------------------------------------

    def pack_limit(self, tid: bytes, active_since: int) -> bytes:
        """Return the tid that a pack may advance to: `tid`, or the position of the slowest active subscriber.

        A subscriber is active if it has made progress since the time `active_since`. If `active_since` is 0, all
        subscribers are ignored.
        """
        return min(
            [
                tid,
                *(each.tid for each in self.by_name.values() if active_since and each.advanced_at >= active_since),
            ]
        )

    def defer_pack(self, command: pb.PackCommand, requested_tid: bytes, changes: list[Change]) -> None:
        """Update `waiting_pack` after a pack that may have stopped short of `requested_tid`.

        The unfinished remainder is merged with any pack that was already waiting.
        """
        pack, waiting = self._state.pack, self.waiting_pack
        packed = pack.tid or Z64
        # True if the database is already packed to the requested tid, but without the requested garbage
        # collection.
        again = requested_tid == packed != Z64 and self._state.adds_collection(command)
        if requested_tid > packed or again:
            remaining = pb.PackCommand(pack_id=command.pack_id, tid=requested_tid, collect=command.collect)
            if waiting is not None:
                remaining.tid, remaining.collect = (
                    max(requested_tid, waiting.tid),
                    command.collect or waiting.collect,
                )
                if waiting.tid != requested_tid and self._state.supports_level(PACK_MERGE_LEVEL):
                    # Collecting at the later tid on behalf of the earlier pack would delete objects that neither
                    # pack would delete alone.
                    remaining.collect = command.collect if requested_tid > waiting.tid else waiting.collect
            collecting = [
                each
                for each, tid in ((command, requested_tid), (waiting, waiting and waiting.tid))
                if each is not None and each.collect and tid == remaining.tid
            ]
            # An explicit request to collect overrides the keep-garbage mark, but only at its own tid.
            remaining.unless_marked = bool(collecting) and all(each.unless_marked for each in collecting)
            remaining.is_unreferenced = any(each.is_unreferenced for each in collecting)
            self.waiting_pack = remaining
            changes.append(("packing", _WAITING_KEY, seal(remaining.SerializeToString(deterministic=True))))
        elif waiting is not None and waiting.tid <= packed:
            self.waiting_pack = None
            changes.append(("packing", _WAITING_KEY, None))

    def record_missed_pack(self, tid: bytes, changes: list[Change]) -> None:
        """Flag each subscriber that has not reached `tid`, because the pack removes data that it has not read."""
        for subscriber in tuple(self.by_name.values()):
            if subscriber.tid < tid:
                subscription = pb.Subscription()
                subscription.CopyFrom(subscriber)
                subscription.missed_pack_tid = tid
                self._store_subscription(subscription, changes)

    def record_event(self, event: pb.PackEvent, changes: list[Change]) -> None:
        """Give `event` a number and a position in the transaction order, and store it for the subscribers."""
        if self.last_event_number is None:
            return
        self._set_event_number(self.last_event_number + 1, changes)
        if not self.by_name:
            return
        event.number, event.after = self.last_event_number, self._state.last_tid
        key = _event_key(event.after, event.number)
        changes.append(("packing", key, seal(event.SerializeToString(deterministic=True))))
        oldest = next(_scan(self._state.store, _EVENT_KEY), None)
        if oldest is not None and event.number - _event_number(oldest[0]) >= self.max_events:
            changes.append(("packing", oldest[0], None))

    def _set_event_number(self, number: int, changes: list[Change]) -> None:
        self.last_event_number = number
        changes.append(("packing", _NUMBER_KEY, seal(number.to_bytes(8, "big"))))

    def _discard_read_events(self, changes: list[Change]) -> None:
        """Delete the pack events that all subscribers have read."""
        end = _event_key(min((each.tid for each in self.by_name.values()), default=MAX_ID), 0)
        oldest = next(_scan(self._state.store, _EVENT_KEY), None)
        if oldest is not None and oldest[0] < end:
            changes.append(("packing", _EVENT_KEY, DeleteRange(end)))

    # ---- reading pack events -------------------------------------------------------------------------

    def pack_events(self, after: bytes, number: int) -> Iterator[pb.PackEvent]:
        """Lazily yield the pack events since transaction `after` whose number is above `number`."""
        for key, sealed in _scan(self._state.store, _EVENT_KEY, _event_key(after, 0)):
            if _event_number(key) > number:
                yield pb.PackEvent.FromString(unseal("packing", key, sealed))

    @property
    def last_discarded_event(self) -> int:
        """The number of the latest pack event that is no longer stored, or 0 if all events are stored."""
        oldest = next(_scan(self._state.store, _EVENT_KEY), None)
        return (self.last_event_number or 0) if oldest is None else _event_number(oldest[0]) - 1


def _subscription_key(name: str) -> bytes:
    return _SUBSCRIPTION_KEY + name.encode()


def _event_key(tid: bytes, number: int) -> bytes:
    return _EVENT_KEY + tid + number.to_bytes(8, "big")


def _event_number(key: bytes) -> int:
    return int.from_bytes(key[-8:], "big")


def _scan(store: KeySpace, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
    """Yield the items of the `packing` family whose keys have `prefix`, starting at `start`."""
    return scan_prefix(store, "packing", prefix, start)


def scan_subscription_items(store: KeySpace) -> Iterator[tuple[bytes, bytes]]:
    """Yield all keys and values that this module stores in the `packing` family."""
    for key in (_NUMBER_KEY, _WAITING_KEY):
        if (sealed := store.get("packing", key)) is not None:
            yield key, sealed
    yield from _scan(store, _SUBSCRIPTION_KEY)
    yield from _scan(store, _EVENT_KEY)
