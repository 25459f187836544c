"""Measures how far a node is behind, by what it has applied. Does no I/O.

The leader knows what a follower has stored, and only the follower knows what it has applied. Each part is measured
within one response, because the nodes' responses are of different ages.
"""

from __future__ import annotations

from typing import NamedTuple

from raftstorage.proto import admin_pb2 as pb


class AppliedLag(NamedTuple):
    """`is_catching_up` says that the node has committed entries to apply before it is ready for the first time."""

    entries: int
    seconds: float
    is_catching_up: bool


def measure_lag(peer: pb.PeerStatus, own: pb.StatusReply | None) -> AppliedLag:
    """Return a follower's lag. `peer` is the leader's view, and `own` the follower's response, if there is one."""
    if own is None or own.commit_index <= own.applied_index:
        return AppliedLag(peer.lag_entries, peer.lag_seconds, is_catching_up=False)
    entries = peer.lag_entries + own.commit_index - own.applied_index
    return AppliedLag(entries, max(peer.lag_seconds, own.uncommitted_seconds), own.is_catching_up)
