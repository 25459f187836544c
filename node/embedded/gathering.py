"""How other processes hear of one writer's commits.

To wake even one idle process for each commit would take the writer about a tenth of its time. So while
commits follow closely on one another, an idle client hears of several at once. It is told so beforehand, and asks
for the rest before it begins a transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable

from raftstorage.node.service.session import QUIET, ClientSession
from raftstorage.proto import storage_pb2 as pb

#: No change waits longer.
GATHER_SECONDS = 0.05

_WARNING = pb.Event(invalidations=pb.Invalidations(gathers=True))


class Gathering:
    """Used from the loop. `sessions`: all that the node has."""

    def __init__(self, sessions: Collection[ClientSession]) -> None:
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        self._waits = False  # there was a change in this period of GATHER_SECONDS, or in the one before
        self._has_more = False  # in this one, behind the change that has begun it

    def tell(self, tid: bytes, oids: tuple[bytes, ...], sessions: Iterable[ClientSession]) -> None:
        """As `session.tell_live`, of one small transaction."""
        event = pb.Event()
        event.invalidations.transactions.add(tid=tid, oids=oids)
        size = event.ByteSize()
        for session in sessions:
            if session.live and session.after < tid:
                may_wait = self._waits and session.takes_gathered
                if may_wait and session.unasked == QUIET:
                    session.put(_WARNING)
                session.put(event, size, soon=not may_wait)
        self._has_more = self._waits
        if not self._waits:
            self._wait()

    def _wait(self) -> None:
        self._waits, self._has_more = True, False
        self._loop.call_later(GATHER_SECONDS, self._send)

    def _send(self) -> None:
        """Also what a writer has heard of on its line."""
        for session in self._sessions:
            session.hurry()
        if self._has_more:
            self._wait()
        else:
            self._waits = False
