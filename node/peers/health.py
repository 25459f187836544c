"""Tracks connection problems between this node and its peers.

Each is logged once and shown by `raftstorage status`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass

log = logging.getLogger(__name__)

#: A failed dial is forgotten when the peer connects, or else when it has not recurred for this long.
PROBLEM_TTL_SECONDS = 60.0
#: A refused peer retries within two seconds, so a problem with an incoming stream is resolved after this long.
INCOMING_PROBLEM_TTL_SECONDS = 6.0
#: Maximum number of problems kept. The oldest is dropped first.
MAX_PROBLEMS = 64


@dataclass(frozen=True, slots=True)
class PeerProblem:
    """The reason why this node and a peer are not connected.

    Attributes:
        node_id: The peer's id, or 0 if it is unknown.
        text: A description for the operator.
        kind: The `RefusalKind` value if a handshake was refused, and otherwise empty.
        refused_us: True if the peer refused this node, and False if this node detected the problem.
    """

    node_id: int
    text: str
    kind: str = ""
    refused_us: bool = False


class ProblemTracker:
    """The latest connection problem for each peer. `clock` returns monotonic time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # Keyed by peer and by whether this node dialled. With one slot per peer, the problems of the two
        # directions would alternate and be logged repeatedly. The value includes the time at which it expires.
        self._problems: dict[tuple[int, bool], tuple[PeerProblem, float]] = {}

    def add(self, problem: PeerProblem, *, dialling: bool) -> bool:
        """Record `problem`. If it is new, log it and return True.

        `dialling` is True if this node opened the stream.
        """
        key = (problem.node_id, dialling)
        last = self._problems.pop(key, None)
        ttl = PROBLEM_TTL_SECONDS if dialling else INCOMING_PROBLEM_TTL_SECONDS
        self._problems[key] = (problem, self._clock() + ttl)
        while len(self._problems) > MAX_PROBLEMS:
            del self._problems[next(iter(self._problems))]
        if last is not None and last[0] == problem:
            return False
        log.warning("peer %s: %s", problem.node_id or "unknown", problem.text)
        return True

    def clear(self, node_id: int) -> None:
        """Clear a peer's problems, for example because a stream to it works again."""
        for dialling in (True, False):
            self._problems.pop((node_id, dialling), None)

    def current(self) -> list[PeerProblem]:
        """Return the unresolved problems, sorted by node id."""
        now = self._clock()
        return sorted(
            (problem for problem, until in self._problems.values() if until >= now), key=lambda each: each.node_id
        )


def is_rejected_by_cluster(node_id: int, voters: Set[int], problems: Iterable[PeerProblem]) -> bool:
    """Return whether enough voters refuse this node (`node_id`) that it must exit.

    That is the case if a majority of voters has a different directory on record for the node, or if half of the
    other voters refuse the node as a copy. Half is enough because the voters may be split over which of two copies
    they saw first, and both copies must never keep running.
    """
    others = voters - {node_id}
    refused = [each.kind for each in problems if each.refused_us and each.node_id in others]
    return 2 * refused.count("instance") > len(voters) or 2 * refused.count("copy") >= max(1, len(others))
