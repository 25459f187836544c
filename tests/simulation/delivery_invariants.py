"""Checks that a node delays invalidations only briefly, and only for clients that expect the delay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import TransactionChanges
from raftstorage.node.replica.apply_batching import ApplyBatching
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.session import ClientSession
from raftstorage.proto import storage_pb2 as pb

#: The documented limit of the delay.
MAX_DELAY_SECONDS = 0.05


class DeliveryMonitor:
    """Watches one invalidation log, and passes violations to `report`.

    It learns what each client expects from the events that are queued for the client.
    """

    def __init__(
        self, log: InvalidationLog, engine: Engine, batching: ApplyBatching, report: Callable[[str], None]
    ) -> None:
        self._log = log
        self._batching = batching
        self._should_delay, batching.should_delay = batching.should_delay, self.should_delay
        self._engine = engine
        self._report = report
        self._notified: set[ClientSession] = set()
        self._is_timing = self._has_new_changes = False
        self._applied: list[bytes] = []
        self._subscribe, self._append, self._publish = log.subscribe, log.append, log.publish
        log.subscribe, log.append, log.publish = self.subscribe, self.append, self.publish  # type: ignore[method-assign]

    def subscribe(self, session: ClientSession) -> None:
        put = session._put

        def observe(item: Any, size: int) -> None:
            if isinstance(item, pb.Event) and item.invalidations.is_batching:
                self._notified.add(session)
            elif isinstance(item, pb.Event) and item.HasField("read_point"):
                self._notified.discard(session)
            put(item, size)

        session._put = observe  # type: ignore[method-assign]
        self._subscribe(session)

    def append(self, changes: Sequence[TransactionChanges]) -> None:
        """Check that the log has no gap, which a commit response could pass on to a client."""
        self._append(changes)
        self._has_new_changes = True
        self._applied += [tid for tid, _ in changes]
        if (tids := self._log._tids) and tids != self._applied[-len(tids) :]:
            self._report("has a gap in its invalidation log")

    def should_delay(self, applied_index: int) -> bool:
        is_delayed = self._should_delay(applied_index)
        if is_delayed and not self._notified.issuperset(self._log._sessions):
            self._report("delays applying, although a client expects its invalidations immediately")
        return is_delayed

    def publish(self, *, is_delayed: bool) -> None:
        self._publish(is_delayed=is_delayed)
        last = self._engine.last_tid
        delayed = [session for session in self._log._sessions if session.after_tid < last]
        if delayed and self._has_new_changes and self._batching.has_delayed_entries:
            self._report(f"delays the invalidation of {last.hex()}, which has already waited to be applied")
        self._has_new_changes = False
        for session in delayed:
            expects_delay = session in self._notified or session.defers_invalidations
            if session.known_tid < last and not expects_delay:
                self._report(f"delays the invalidation of {last.hex()} without having notified the client")
        if delayed and not self._is_timing:
            self._is_timing = True
            asyncio.get_running_loop().call_later(MAX_DELAY_SECONDS, self._check_sent, delayed, last)

    def _check_sent(self, sessions: list[ClientSession], tid: bytes) -> None:
        self._is_timing = False
        if any(session.live and session.after_tid < tid for session in sessions):
            self._report(f"has delayed the invalidation of {tid.hex()} for too long")
