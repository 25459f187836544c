"""The input of all checks: what clients did and saw, and the transactions that the cluster has at the end.

Tids and serials are 8 big-endian bytes, so they compare like numbers. Times are seconds on a single clock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

# (data, serial) of a revision, or None if the object does not exist at that snapshot.
Value: TypeAlias = tuple[bytes, bytes] | None

Outcome = Literal["acknowledged", "refused", "unknown"]


@dataclass(frozen=True)
class Opened:
    """A client has started. It needs no invalidations up to `tid`."""

    client: int
    at: float
    tid: bytes


@dataclass(frozen=True)
class RolledBack(Opened):
    """A client has learned that its latest tid, `seen`, was rolled back. It restarts at `tid`.

    Without `is_proven`, the client only knows that a pack has passed `seen`. `had_epoch` says whether it had sent
    the epoch of `seen` as a proof.
    """

    seen: bytes
    is_proven: bool = True
    had_epoch: bool = False


@dataclass(frozen=True)
class Invalidation:
    """A client has delivered the invalidation of `oids` by `tid`. `own` marks the client's own commits."""

    client: int
    at: float
    tid: bytes
    oids: tuple[bytes, ...]
    own: bool = False


@dataclass(frozen=True)
class Read:
    """A read-only transaction. It read `values` at `snapshot`, the latest tid that the client had an invalidation
    for.

    A `linearizable` read first asked the cluster for the latest committed tid, and waited for its invalidation.
    """

    client: int
    begun: float
    ended: float
    snapshot: bytes
    linearizable: bool
    values: Mapping[bytes, Value]


@dataclass(frozen=True)
class Commit:
    """A transaction that stores `writes` over the revisions `bases` (serials by oid; zeros for a new object).

    `checks` has the serials of the objects that must still be current. `ended` is None if no response arrived.
    `tid` is set if and only if `outcome` is "acknowledged". "refused" means definitely not committed.
    """

    client: int
    transaction_id: bytes
    begun: float
    ended: float | None
    snapshot: bytes
    writes: Mapping[bytes, bytes | None]
    bases: Mapping[bytes, bytes]
    checks: Mapping[bytes, bytes]
    outcome: Outcome
    tid: bytes | None


@dataclass(frozen=True)
class Committed:
    """A transaction as the cluster stores it after all faults have ended. A record of None is a deletion."""

    tid: bytes
    transaction_id: bytes
    records: Mapping[bytes, bytes | None]


Event: TypeAlias = Opened | Invalidation | Read | Commit


@dataclass
class History:
    """The `events` of all clients in order of completion, and the tids of the packs that made reads fail."""

    events: list[Event] = field(default_factory=list)
    packed: set[bytes] = field(default_factory=set)

    def commits(self) -> Sequence[Commit]:
        return [event for event in self.events if isinstance(event, Commit)]

    def reads(self) -> Sequence[Read]:
        return [event for event in self.events if isinstance(event, Read)]
