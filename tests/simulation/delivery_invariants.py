"""Checks that a node delays invalidations only briefly, and only for clients that expect the delay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import TransactionChanges
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.session import ClientSession
from raftstorage.proto import storage_pb2 as pb

#: The documented limit of the delay.
MAX_DELAY_SECONDS = 0.05


class DeliveryMonitor:
    """Watches one invalidation log, and passes violations to `report`.

    It learns what each client expects from the events that are queued for the client.
    """

    def __init__(self, log: InvalidationLog, engine: Engine, report: Callable[[str], None]) -> None:
        self._log = log
        self._engine = engine
        self._report = report
        self._notified: set[ClientSession] = set()
        self._is_timing = False
        self._applied: list[bytes] = []
        self._subscribe, self._append, self._publish = log.subscribe, log.append, log.publish
        log.subscribe, log.append, log.publish = self.subscribe, self.append, self.publish  # type: ignore[method-assign]

    def subscribe(self, session: ClientSession) -> None:
        put = session._put

        def observe(item: Any, size: int) -> None:
            if isinstance(item, pb.Event) and item.invalidations.gathers:
                self._notified.add(session)
            elif isinstance(item, pb.Event) and item.HasField("read_point"):
                self._notified.discard(session)
            put(item, size)

        session._put = observe  # type: ignore[method-assign]
        self._subscribe(session)

    def append(self, changes: Sequence[TransactionChanges]) -> None:
        """Check that the log has no gap, which a commit response could pass on to a client."""
        self._append(changes)
        self._applied += [tid for tid, _ in changes]
        if (tids := self._log._tids) and tids != self._applied[-len(tids) :]:
            self._report("has a gap in its invalidation log")

    def publish(self) -> None:
        self._publish()
        last = self._engine.last_tid
        delayed = [session for session in self._log._sessions if session.after_tid < last]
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
