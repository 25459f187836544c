"""The periods in which leadership does not move for the sake of a zone. Does no I/O.

A leader begins a pause just before it hands over, so another node has to observe it. Every node therefore repeats
the pauses that it knows to its peers. A pause outlasts changes of leader and restarts, as long as one node that
knows of it keeps running. No pause is in the log, so none needs a feature level or a working disk.

The remaining time is sent, because clocks may differ. A node adopts each pause only once. Otherwise every exchange
would prolong the pause by its time in transit, and it might never end.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftstorage.proto.raft_pb2 import ZonePause

#: Instead of a node id: no node is chosen during this pause.
ALL_NODES = 0


class _Pause(NamedTuple):
    serial: tuple[int, int]  # see ZonePause.term and ZonePause.number
    end: float


class ZonePauses:
    """The latest pause of each node that is not to be chosen. A pause lasts `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._pauses: dict[int, _Pause] = {}
        self._count = 0

    def begin(self, node: int, term: int, now: float) -> None:
        """Begin a pause for `node`. Only the leader of `term` may call this."""
        self._count += 1
        self._pauses[node] = _Pause((term, self._count), now + self._seconds)

    def remaining_seconds(self, node: int, now: float) -> float:
        pause = self._pauses.get(node)
        return 0.0 if pause is None else max(0.0, pause.end - now)

    def encode(self, now: float) -> dict[int, ZonePause]:
        """Return the pauses that have not ended."""
        return {
            node: ZonePause(term=term, number=number, seconds=end - now)
            for node, ((term, number), end) in self._pauses.items()
            if end > now
        }

    def merge(self, received: Mapping[int, ZonePause], now: float) -> None:
        """Adopt those of a peer's pauses that are newer than the known ones."""
        for node, pause in received.items():
            serial, known = (pause.term, pause.number), self._pauses.get(node)
            if pause.seconds > 0 and (known is None or serial > known.serial):
                self._pauses[node] = _Pause(serial, now + min(pause.seconds, self._seconds))
