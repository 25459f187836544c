"""The periods in which tids did not show the time, and the two rules for a time in such a period.

Tids never decrease. After a commit under a clock that was ahead, or while a clock is behind, each tid is only the
successor of the last. Comparing tids with a time in such a period would select the wrong transactions.

A period has a size: the most by which its tids may be wrong. That size moves the cutoff of a pack or prune.
It also limits the doubt about a time that selects a state: a read warns of it, and whatever overwrites refuses.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import (
    MAX_CLIENT_TID,
    MAX_CLOCK_SKEW_SECONDS,
    MAX_TID,
    Z64,
    format_tid_time,
    previous_tid,
    tid_to_seconds,
    timestamp_tid,
)

log = logging.getLogger(__name__)

#: Beyond this number, old neighbouring periods are merged. That puts more times in doubt, and removes nothing.
MAX_PERIODS = 100
#: A cutoff moves by the errors of this many adjacent periods, so that nightly steps do not hold it for ever.
MAX_CHAINED_PERIODS = 4
#: The error of a period whose size is unknown. It exceeds the range of tids.
UNKNOWN_ERROR = 1 << 40


class WrongPeriod(NamedTuple):
    """The times after `start` and up to `end`, both as tids, at which the tids were wrong.

    They may be up to `early` seconds before the real time, and up to `late` seconds after it.
    """

    start: bytes
    end: bytes
    early: int = UNKNOWN_ERROR
    late: int = UNKNOWN_ERROR

    def __str__(self) -> str:
        size = f", by up to {max(self.early, self.late):,} s" if self.has_size else ""
        return f"from {format_tid_time(self.start)} to {format_tid_time(self.end)}{size}"

    @property
    def has_size(self) -> bool:
        return max(self.early, self.late) < UNKNOWN_ERROR

    @property
    def is_step_forwards(self) -> bool:
        return self.has_size and not self.late

    def has_time(self, tid: bytes) -> bool:
        return self.start < tid <= self.end

    def covers(self, other: WrongPeriod) -> bool:
        """Return whether this period includes the times and the errors of `other`."""
        has_times = self.start <= other.start and other.end <= self.end
        has_errors = other.early <= self.early and other.late <= self.late
        return has_times and has_errors and self.has_size == other.has_size

    def touches(self, other: WrongPeriod) -> bool:
        return self.start <= other.end and other.start <= self.end


Periods = tuple[WrongPeriod, ...]
#: Receives a result of `describe_doubt`. See `warn_of_doubt` and `refuse_doubt`.
DoubtHandler = Callable[[str], None]


def find_cutoff(requested: bytes, periods: Iterable[WrongPeriod], confirmed_at: float) -> bytes:
    """Return the tid up to which a pack or prune may delete for a time: that time, less its possible error.

    Each period moves the cutoff once, and only until the cutoff has passed its end. A slow clock may be corrected
    in several steps, so the adjacent steps that follow count too.
    """
    cutoff, periods = requested, list_unconfirmed(periods, confirmed_at)
    steps = [each for each in _list_adjacent(requested, periods, MAX_CHAINED_PERIODS) if each.is_step_forwards]
    for period in sorted(periods, key=lambda each: each.end, reverse=True):
        if period.has_time(cutoff) or (period in steps and cutoff <= period.end):
            # After a step forwards, the clock from which `requested` was derived may be the one that is wrong.
            cutoff = max(_shift(cutoff, -period.early), Z64 if period.is_step_forwards else period.start)
    return cutoff


def list_unconfirmed(periods: Iterable[WrongPeriod], confirmed_at: float) -> Periods:
    """Return the periods that had not ended when an operator last confirmed the time."""
    return merge_periods(each for each in periods if each.end > timestamp_tid(confirmed_at))


def _shift(tid: bytes, seconds: int) -> bytes:
    if not seconds:
        return tid
    moved = tid_to_seconds(tid) + seconds
    return Z64 if moved <= 0 else MAX_TID if moved >= tid_to_seconds(MAX_CLIENT_TID) else timestamp_tid(moved)


def describe_doubt(
    requested: bytes, last: bytes, periods: Periods, now: float, find_next: Callable[[bytes], bytes]
) -> str:
    """Return why a clock's error could change which transaction a time selects, or "". A given tid is certain.

    Args:
        requested: The time, in the format of a tid.
        last: The tid of the latest transaction.
        periods: The recorded periods of the database.
        now: The current time, in Unix seconds.
        find_next: Returns the first transaction after a tid below `last`.
    """
    future, periods = timestamp_tid(now + MAX_CLOCK_SKEW_SECONDS), merge_periods(periods)
    near = _list_adjacent(requested, periods, len(periods))
    period = _add_up(near) if near else None  # a clock may be set in any number of steps
    if requested < future < last and find_next(requested) > future and not (period and period.end >= last):
        period = WrongPeriod(requested if period is None else period.start, last)  # nobody has recorded it yet
    if period is None:
        return ""
    low = max(period.start, _shift(requested, -period.early))
    high = min(period.end, _shift(requested, period.late), last)
    if low >= last or (first := find_next(low)) > high:
        return ""
    return (
        f"cannot tell which transactions were committed by {format_tid_time(requested)}: a clock was wrong, and "
        f"timestamps are unreliable {period}. The tid {previous_tid(first).hex()} excludes all transactions in "
        f"doubt, and {high.hex()} includes them. `raftstorage log` lists the tids between the two"
    )


def warn_of_doubt(doubt: str) -> None:
    log.warning("warning: %s. The timestamps decide, unless you give a tid instead of a time", doubt)


def refuse_doubt(doubt: str) -> None:
    raise ValueError(f"{doubt}. Give a tid instead of a time")


def _list_adjacent(requested: bytes, periods: Periods, links: int) -> list[WrongPeriod]:
    """Return the periods at a time, and up to `links` adjacent periods of known size on either side."""
    near = [each for each in periods if each.has_time(requested)]
    for _ in range(links if near else 0):
        doubt, count = _add_up(near), len(near)
        near += [each for each in periods if each.has_size and each.touches(doubt) and each not in near]
        if len(near) == count:
            break
    return near


def _add_up(periods: Sequence[WrongPeriod]) -> WrongPeriod:
    starts, ends, early, late = zip(*periods, strict=True)
    return WrongPeriod(min(starts), max(ends), min(sum(early), UNKNOWN_ERROR), min(sum(late), UNKNOWN_ERROR))


def merge_periods(periods: Iterable[WrongPeriod]) -> Periods:
    """Return at most MAX_PERIODS periods that cover `periods` and their errors, in order.

    Periods that move a cutoff by a known size stay apart, so that each of them ends. Nodes apply this function to
    their log: for periods of unknown size, its result must remain that of feature level 14.
    """
    merged: list[WrongPeriod] = []
    for period in sorted(
        periods, key=lambda each: (each.start, -int.from_bytes(each.end), -each.early, -each.late)
    ):
        for number, each in enumerate(merged):
            if each.covers(period):
                break
            if period.start <= each.end and period[2:] == each[2:] and each.early in (0, UNKNOWN_ERROR):
                merged[number] = each._replace(end=period.end)
                break
        else:
            merged.append(period)
    while len(merged) > MAX_PERIODS:
        pairs = [_add_up(pair) for pair in pairwise(merged[: MAX_PERIODS // 2])]
        number = pairs.index(min(pairs, key=lambda each: each.early + each.late))
        merged[number : number + 2] = [pairs[number]]
    return tuple(merged)


def update_periods(known: Periods, current: Periods) -> Periods:
    """Return a backup's periods after a run. The database's `current` periods replace those that they touch.

    A database narrows a period once its clock has shown which side of a step was wrong.
    """
    kept = (old for old in known if not any(map(old.touches, current)))
    return merge_periods(each for each in (*kept, *current) if each.start < each.end)


def decode_periods(message: pb.WrongPeriods, *, with_errors: bool = True) -> Periods:
    return tuple(
        WrongPeriod(each.start, each.end, each.error.early_seconds, each.error.late_seconds)
        if with_errors and each.HasField("error")
        else WrongPeriod(each.start, each.end)
        for each in message.periods
    )


def encode_periods(periods: Iterable[WrongPeriod]) -> pb.WrongPeriods:
    message = pb.WrongPeriods()
    for start, end, early, late in periods:
        error = pb.WrongPeriod.Error(early_seconds=early, late_seconds=late)
        message.periods.add(start=start, end=end, error=None if early == late == UNKNOWN_ERROR else error)
    return message
