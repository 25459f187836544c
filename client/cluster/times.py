"""Turns times into tids for an open storage, and copies the periods of wrong tids. See `proto.periods`."""

from __future__ import annotations

import logging
import time
from typing import Any

from raftstorage.client.routing.retry import Call
from raftstorage.proto import HISTORY_LEVEL, PERIODS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.periods import Periods, decode_periods, encode_periods, merge_periods, time_to_tid
from raftstorage.proto.tids import (
    MAX_CLOCK_SKEW_SECONDS,
    Z64,
    is_tid,
    next_tid,
    parse_point_in_time,
    tid_to_seconds,
    timestamp_tid,
)

from .cluster import Cluster

log = logging.getLogger(__name__)


def read_clock_evidence(cluster: Cluster) -> tuple[Periods, float]:
    """Return the database's periods of wrong tids, and the trusted time if that lags the node's clock, or else 0.

    This takes one small read, and needs no leader.
    """
    reply = cluster.read(Call("size", pb.Size()), Z64, leader_first=True).size
    return decode_periods(reply.wrong_periods), reply.trusted_time


def read_periods(cluster: Cluster) -> Periods:
    return read_clock_evidence(cluster)[0]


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
    """Return the tid to pack to. For a time in a period of wrong tids, that is the start of the period.

    A past time may have been derived from a wrong clock, so its age counts back from the trusted time.
    """
    periods, trusted = read_clock_evidence(cluster)
    age = now - tid_to_seconds(requested)
    if trusted and min(age, now - trusted) > MAX_CLOCK_SKEW_SECONDS:
        log.warning(
            "the pack keeps %.1f more days of history, because no majority has confirmed the node's clock since "
            "it was down or jumped. If the clock is right, the trusted time catches up by one day per day",
            (now - trusted) / 86_400,
        )
        requested = timestamp_tid(max(0.0, trusted - age))
    return min(last, time_to_tid(requested, last, periods, now, find_next=None, accepts_now=True))
