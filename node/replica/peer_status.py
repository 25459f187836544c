"""The status that a node sends to its peers a few times per second."""

from __future__ import annotations

from dataclasses import dataclass

from raftstorage.proto.raft_pb2 import ZoneNote


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """`disk_full` means that free space is below the reserve. See `IntegrityNote` for the last two fields."""

    disk_full: bool
    applied_index: int
    zone_note: ZoneNote | None = None
    is_corrupt: bool = False
    needed_voters: tuple[int, ...] | None = None
