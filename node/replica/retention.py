"""How much of its log a leader retains for followers that are catching up. This module does no I/O.

After installing a snapshot, a follower needs the entries written since the snapshot was taken. If the leader had
compacted them meanwhile, it would have to send another snapshot, and under steady load the follower would never
catch up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raftstorage.node.datadir.disk_space import DiskUsage
from raftstorage.node.raft.tracker import PeerProgress, ProgressState

#: The log is retained for a follower that was heard from within this time, which is long enough to restart a
#: machine or upgrade the software. A follower that is down for longer can only rely on what `--log-keep-mib` and
#: `--log-keep-seconds` retain.
RETENTION_SECONDS = 600.0
#: Used instead of RETENTION_SECONDS with `--log-keep-mib 0`.
MIN_RETENTION_SECONDS = 10.0
#: Lower bound on the log size allowed for followers that are catching up, however small the database is.
MIN_RETENTION_BYTES = 256 << 20


def retention_seconds(keep: int) -> float:
    """Return how long the log is retained for a silent follower. `keep` is `--log-keep-mib` in bytes."""
    return RETENTION_SECONDS if keep else MIN_RETENTION_SECONDS


def needed_index(
    peers: Mapping[int, PeerProgress], ticks: int, base: int, sent: Callable[[int], int | None]
) -> int | None:
    """Return the index after which some follower still needs the log, or None if no follower needs it.

    Args:
        peers: The leader's replication progress for each follower.
        ticks: Followers that have been silent for more ticks than this are ignored.
        base: The index just before the log's first entry.
        sent: Returns the index of the snapshot that this node has sent to a follower, if any.
    """
    needed = []
    for node, peer in peers.items():
        if peer.silent_ticks > ticks:
            continue
        # A peer that has been silent since this node became leader may be the previous leader, restarting.
        if not peer.has_responded:
            needed.append(base)
            continue
        index = peer.presumed_match
        if peer.state is ProgressState.SNAPSHOT:
            snapshot_index = sent(node)
            if snapshot_index is None or snapshot_index < base:
                continue  # the follower's snapshot is too old for this log, so it will get a new snapshot
            index = max(index, snapshot_index)
        needed.append(index)
    return min(needed, default=None)


def max_retained_bytes(keep: int, database: int, on_disk: int, space: DiskUsage, reserve: int) -> int:
    """Return the maximum size of the log that is retained for followers that are catching up.

    The limit is `keep` plus the size of the database, because replaying more would cost more than sending a
    snapshot. The log may also use at most half of the available space, which is the free space plus the log's
    current size (`on_disk`) minus twice the `reserve`.
    """
    usable = space.free - 2 * reserve
    if usable <= 0:
        return 0
    return min(keep + max(MIN_RETENTION_BYTES, database), (usable + on_disk) // 2)
