"""The hold that keeps writers out of a database during an in-place restore. This module does no I/O.

A hold only lets the restore make progress. It lives in the leader's memory, and if it is lost, the restore's
precondition fails when its commit is applied.
"""

from __future__ import annotations

from raftstorage.node.replica.vote_drain import DRAIN_TIMEOUT_SECONDS

#: A hold ends this long after its owner's latest request, unless the owner's commit is being written to the log.
HOLD_LEASE_SECONDS = 10.0


class WriteHold:
    """The state of one database's hold. `owner` is the session that has it, or None."""

    def __init__(self) -> None:
        self.owner: object = None
        self.drain_deadline = 0.0
        self.deadline = 0.0

    def acquire(self, owner: object, now: float) -> None:
        if self.owner is not owner:
            self.owner, self.drain_deadline = owner, now + DRAIN_TIMEOUT_SECONDS
        self.renew(owner, now)

    def renew(self, owner: object, now: float) -> None:
        """Extend the lease, if `owner` has the hold."""
        if self.owner is owner:
            self.deadline = now + HOLD_LEASE_SECONDS

    def release(self, owner: object) -> None:
        """End the hold, if `owner` has it."""
        if self.owner is owner:
            self.owner = None
