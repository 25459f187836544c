"""The periods in which tids did not show the time, and the one rule that turns a time into a tid.

Tids never decrease. After a commit under a clock that was ahead, or while a clock is behind, each tid is only the
successor of the last. Comparing tids with a time in such a period would select the wrong transactions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import (
    MAX_CLOCK_SKEW_SECONDS,
    NOW_TOLERANCE_SECONDS,
    format_tid_time,
    tid_to_seconds,
    timestamp_tid,
)

#: Beyond this number, the two oldest periods are merged. That refuses more times, and removes nothing.
MAX_PERIODS = 100
#: A timestamp that was rounded to milliseconds is closer than this to its tid.
ROUNDING_SECONDS = 0.002


class WrongPeriod(NamedTuple):
    """The times after `start` and up to `end`, both as tids, at which the tids were wrong."""

    start: bytes
    end: bytes

    def __str__(self) -> str:
        return f"from {format_tid_time(self.start)} to {format_tid_time(self.end)}"


Periods = tuple[WrongPeriod, ...]


class AmbiguousTime(ValueError):
    """The tids do not show which transactions had been committed by a time."""


def time_to_tid(
    requested: bytes,
    last: bytes,
    periods: Sequence[WrongPeriod],
    now: float,
    *,
    find_next: Callable[[bytes], bytes] | None,
    accepts_now: bool = False,
) -> bytes:
    """Return the tid up to which transactions had been committed by a time. Do not call this for a given tid.

    Args:
        requested: The time, in the format of a tid. The timestamp of a transaction that is dated in the
            future is returned unchanged.
        last: The tid of the latest transaction.
        periods: The recorded periods of the database.
        now: The current time, in Unix seconds.
        find_next: Returns the first transaction after a tid below `last`. It exposes a period that has not ended
            and that nobody has recorded. Packs and prunes pass None: they get an earlier tid instead of an error.
        accepts_now: The last few seconds mean the latest transaction, whatever its tid. Not for a backup.

    Raises:
        AmbiguousTime: The time is in a period of wrong tids.
    """
    future = timestamp_tid(now + MAX_CLOCK_SKEW_SECONDS)
    period = next((each for each in merge_periods(periods) if each.start < requested <= each.end), None)
    # The local clock may be behind, so a time that seems to be in the future may still be in a period.
    if requested > future and (period is None or find_next is None or _is_timestamp(requested, last, find_next)):
        return requested
    if (
        accepts_now
        and (period or last > future)
        and timestamp_tid(now - NOW_TOLERANCE_SECONDS) <= requested <= future
    ):
        return last
    if find_next is None:
        return requested if period is None else period.start
    if period is None and last > future and find_next(requested) > future:
        period = WrongPeriod(requested, last)
    if period is not None:
        raise AmbiguousTime(
            f"cannot tell which transactions were committed by {format_tid_time(requested)}: a leader's clock was "
            f"wrong, and timestamps are unreliable {period}. Give a tid instead of a time; `raftstorage log` "
            "lists the tids"
        )
    return requested


def _is_timestamp(requested: bytes, last: bytes, find_next: Callable[[bytes], bytes]) -> bool:
    """Return whether `requested` is the time of a transaction, possibly rounded."""
    low, high = (timestamp_tid(tid_to_seconds(requested) + each * ROUNDING_SECONDS) for each in (-1, 1))
    return low < last and find_next(low) <= high


def merge_periods(periods: Iterable[WrongPeriod]) -> Periods:
    """Return at most MAX_PERIODS periods that cover `periods`, in order and without overlaps."""
    merged: list[WrongPeriod] = []
    for start, end in sorted(periods):
        if merged and start <= merged[-1].end:
            merged[-1] = WrongPeriod(merged[-1].start, max(end, merged[-1].end))
        else:
            merged.append(WrongPeriod(start, end))
    if (extra := len(merged) - MAX_PERIODS) > 0:
        merged[: extra + 1] = [WrongPeriod(merged[0].start, merged[extra].end)]
    return tuple(merged)


def update_periods(known: Periods, current: Periods) -> Periods:
    """Return a backup's periods after a run. The database's `current` periods replace those that they touch.

    A database narrows a period once its clock has shown which side of a step was wrong.
    """
    kept = (old for old in known if not any(old.start <= new.end and new.start <= old.end for new in current))
    return merge_periods(each for each in (*kept, *current) if each.start < each.end)


def decode_periods(message: pb.WrongPeriods) -> Periods:
    return tuple(WrongPeriod(each.start, each.end) for each in message.periods)


def encode_periods(periods: Iterable[WrongPeriod]) -> pb.WrongPeriods:
    return pb.WrongPeriods(periods=[pb.WrongPeriod(start=start, end=end) for start, end in periods])
