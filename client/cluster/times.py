"""Turns times into tids for an open storage, and copies the periods of wrong tids. See `proto.periods`."""

from __future__ import annotations

import time
from typing import Any

from raftstorage.client.routing.retry import Call
from raftstorage.proto import HISTORY_LEVEL, PERIODS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.periods import Periods, decode_periods, encode_periods, merge_periods, time_to_tid
from raftstorage.proto.tids import Z64, is_tid, next_tid, parse_point_in_time

from .cluster import Cluster


def read_periods(cluster: Cluster) -> Periods:
    """Return the database's periods of wrong tids. This takes one small read, and needs no leader."""
    return decode_periods(cluster.read(Call("size", pb.Size()), Z64, leader_first=True).size.wrong_periods)


def copy_periods(periods: Periods, target: Cluster, last: bytes) -> None:
    """Give a copy the periods of its source that begin before its `last` tid. Does nothing on older nodes."""
    periods = merge_periods(each for each in periods if each.start < last)
    if periods and target.supports_level(HISTORY_LEVEL) and target.limits.level >= PERIODS_LEVEL:
        target.call_leader(Call("add_periods", encode_periods(periods)))


def read_storage_periods(storage: Any) -> Periods:
    """Return the periods of any ZODB storage. Only databases of this package and their backups record them."""
    if isinstance(cluster := getattr(storage, "cluster", None), Cluster):
        return read_periods(cluster)
    return tuple(getattr(storage, "_list_wrong_periods", tuple)())


def resolve_time(storage: Any, requested: bytes, *, accepts_now: bool = True) -> bytes:
    """Apply `time_to_tid` to any ZODB storage. Raises ValueError if the time is in a period of wrong tids."""
    return time_to_tid(
        requested,
        storage.lastTransaction(),
        read_storage_periods(storage),
        time.time(),
        find_next=lambda tid: next(iter(storage.iterator(next_tid(tid)))).tid,
        accepts_now=accepts_now,
    )


def resolve_point(storage: Any, text: str, *, accepts_now: bool = True) -> bytes:
    """Return the tid for a tid or a time from a user. Raises ValueError if it is invalid or ambiguous."""
    point = parse_point_in_time(text)
    return point if is_tid(text) else resolve_time(storage, point, accepts_now=accepts_now)


def resolve_pack_time(cluster: Cluster, requested: bytes, last: bytes, now: float) -> bytes:
    """Return the tid to pack to. For a time in a period of wrong tids, that is the start of the period."""
    return min(last, time_to_tid(requested, last, read_periods(cluster), now, find_next=None, accepts_now=True))
