"""Retention: the rule for which points in time a backup keeps, and the prune that applies it."""

from __future__ import annotations

import errno
import heapq
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import BLOBS, Manifest, SegmentInfo, blob_name
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, Corrupt, File, Missing
from raftstorage.ops.backups.cleanup import delete_files, find_obsolete_files
from raftstorage.ops.backups.compaction import estimate_thinned_bytes, read_items, thin_items, write_segment
from raftstorage.ops.backups.prune_plan import Plan, Step, plan_prune
from raftstorage.ops.supervision import limit_time, report_error, report_progress
from raftstorage.proto.periods import time_to_tid
from raftstorage.proto.settings.retention import Retention as Retention
from raftstorage.proto.settings.retention import parse_retention as parse_retention
from raftstorage.proto.tids import (
    MAX_CLOCK_SKEW_SECONDS,
    MAX_TID,
    Z64,
    next_tid,
    previous_tid,
    tid_to_seconds,
    timestamp_tid,
)

log = logging.getLogger(__name__)

#: A prune reads all segments. A backup larger than this is therefore pruned at most once per
#: MIN_PRUNE_INTERVAL_SECONDS.
LARGE_BACKUP_BYTES = 256 << 20
#: Less than a day, so that a nightly run always prunes.
MIN_PRUNE_INTERVAL_SECONDS = 20 * 3600.0


def period_end_times(keep: Retention, now: datetime) -> Iterator[datetime]:
    """Yield the end of each completed week, month and year for which the policy keeps a point in time."""
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    week = today - timedelta(days=today.weekday())
    yield from (week - timedelta(weeks=number) for number in range(keep.weeks))
    for number in range(min(keep.months, (now.year - 1970) * 12 + now.month)):
        months = now.year * 12 + now.month - 1 - number
        yield today.replace(year=months // 12, month=months % 12 + 1, day=1)
    for number in range(min(keep.years, now.year - 1969)):
        yield today.replace(year=now.year - number, month=1, day=1)


class Preview(NamedTuple):
    """What a prune would do.

    Attributes:
        reference_time: The time that retention counts back from, in seconds since 1970.
        kept: The first and last transaction of each span of points in time that would stay.
        dropped: The same for the spans that would be dropped.
        max_written_bytes: An upper estimate of the size of the new segments.
        deleted: Obsolete files that would be deleted immediately.
    """

    reference_time: float
    kept: Sequence[tuple[bytes, bytes]]
    dropped: Sequence[tuple[bytes, bytes]]
    max_written_bytes: int
    deleted: Sequence[File]


def preview(archive: Archive, keep: Retention, now: float | None = None, *, keep_from: bytes = MAX_TID) -> Preview:
    """Work out what `prune` would do, without changing the backup."""
    clock = time.time()
    deleted = list(find_obsolete_files(archive, clock, with_blobs=True))
    reference_time = _find_reference_time(archive, clock if now is None else now)
    plan = _plan(archive, keep, reference_time, keep_from)
    before = kept = [(first, last) for first, last, _ in archive.spans()]
    if plan.steps:
        cutoff = plan.steps[-1].point
        kept = [(step.point, step.point) for step in plan.steps[:-1]]
        kept += [(max(first, cutoff), last) for first, last in before if last >= cutoff]
    dropped = [span for first, last in before for span in _subtract(archive, first, last, kept)]
    return Preview(reference_time, kept, dropped, _max_bytes(plan), deleted)


def _subtract(
    archive: Archive, first: bytes, last: bytes, kept: Iterable[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the first and last transaction of each run from `first` to `last` that is outside of `kept`."""
    for low, high in kept:
        if first <= high and low <= last:
            if first < low:
                yield first, archive.last_transaction(archive.resolve_point(previous_tid(low)))
            if high >= last:
                return
            first = archive.next_transaction(high, archive.resolve_point(last))
    yield first, last


def prune(
    archive: Archive,
    keep: Retention,
    now: float | None = None,
    *,
    after_run: bool = False,
    keep_from: bytes = MAX_TID,
    on_progress: Callable[[int, int], object] = lambda *_: None,
) -> None:
    """Drop the points in time that `keep` does not cover. The latest one always stays.

    Files that an earlier prune made obsolete are deleted first. Files that this call makes obsolete stay for
    `GRACE_SECONDS`, because readers and copies may still need them.

    Args:
        archive: The backup.
        keep: The retention rule. It counts back from `now`, or from the backup's latest time if that is earlier.
        now: The local time in seconds since 1970. By default, the system clock.
        after_run: A backup run has just recorded the database's time. That time then also limits the age of
            files, and a large backup that was pruned recently is left alone.
        keep_from: Every point in time from this tid on stays, whatever the rule.
        on_progress: Called with the number of new segments written so far, and their total.

    Raises:
        BackupError: A file is missing or corrupt, or the new segments cannot be written. No point in time was
            dropped.
    """
    archive.refresh()
    manifest, clock = archive.manifest, time.time()
    if after_run:
        clock = manifest.limit_clock(clock)
        is_large = sum(part.size for part in manifest.parts) > LARGE_BACKUP_BYTES
        if is_large and 0 <= clock - manifest.pruned < MIN_PRUNE_INTERVAL_SECONDS:
            return
    try:
        delete_files(archive, find_obsolete_files(archive, limit_time(clock), with_blobs=True))
        archive.store.remove_partial_files()
    except DAMAGE_ERRORS as error:
        raise _prune_failed(archive, error) from error
    except BackupError as error:
        _report_incomplete(f"cannot delete obsolete backup files; a later prune tries again: {error}")
    manifest = archive.manifest
    plan = _plan(archive, keep, _find_reference_time(archive, clock if now is None else now), keep_from)
    dropped = [part for part in manifest.parts if part not in plan.kept]
    if not dropped and not plan.rewritten:
        return

    new: list[SegmentInfo] = []
    total = sum(not step.is_thinned for step in plan.steps) + len(plan.tails)
    try:
        on_progress(0, total)
        for part in _write(archive, plan):
            new.append(part)
            on_progress(len(new), total)
        _check_restorable(archive, replace(manifest, parts=[*plan.kept, *new]), plan)
    except BackupError as error:
        with suppress(BackupError):  # if this fails, a later cleanup deletes the new segments
            delete_files(archive, [File(part.name, part.size, clock) for part in new], are_own=True)
        raise _prune_failed(archive, error, plan) from error

    def change(latest: Manifest) -> Manifest | None:
        pruned = archive.replace_segments(latest, dropped, new, clock)
        # Another run may have added transactions, or replaced segments that the plan relies on.
        added = [
            (max(low, next_tid(manifest.last)), high) for low, high in latest.ranges() if high > manifest.last
        ]
        if pruned is not None and pruned.can_restore([*plan.required, *added]):
            return pruned
        _report_incomplete(f"{archive.store.name} was not pruned, because another run changed it meanwhile")
        return None

    try:
        archive.publish(change)
    except BackupError as error:
        if _is_out_of_space(error):
            raise _prune_failed(archive, error, plan) from error
        raise


def _report_incomplete(problem: str) -> None:
    """Warn of work that was left undone. A node that has scheduled the prune counts it as failed, and retries."""
    log.warning("%s", problem)
    report_error(problem)


def _find_reference_time(archive: Archive, now: float) -> float:
    """Return the time from which retention counts back: the earliest that any witness gives for the latest run."""
    now = archive.manifest.limit_clock(limit_time(now))
    saved = archive.store.stat(archive.manifest.file_name)
    return now if saved is None else min(now, saved.time + MAX_CLOCK_SKEW_SECONDS)


def _plan(archive: Archive, keep: Retention, now: float, keep_from: bytes = MAX_TID) -> Plan:
    manifest, periods = archive.manifest, archive.list_wrong_periods()
    ends = set(period_end_times(keep, datetime.fromtimestamp(now, UTC)))
    # The time in a period of wrong tids may not have passed, so the points that were due at its start stay too.
    horizon = timestamp_tid(min(ends).timestamp() if ends else now)
    for start in (max(0.0, tid_to_seconds(each.start)) for each in periods if each.end > horizon):
        ends.update(period_end_times(keep, datetime.fromtimestamp(start, UTC)))
    # Use the last tid of each period's final minute. The tid just before midnight would not do: tids count every
    # month as 31 days, so that tid can fall on a day that does not exist.
    period_ends = (timestamp_tid(end.timestamp() - 1)[:4] + b"\xff" * 4 for end in ends)
    limit = time_to_tid(timestamp_tid(now - keep.days * 86400), manifest.last, periods, now, find_next=None)
    if not keep.days and now >= manifest.limit_clock(float("inf")):
        limit = manifest.last  # a float cannot represent every tid
    return plan_prune(archive, min(limit, keep_from), period_ends)


def _write(archive: Archive, plan: Plan) -> Iterator[SegmentInfo]:
    """Write the plan's new segments, and yield each."""
    chain: list[SegmentInfo] = []
    for step in plan.steps:
        if step.is_thinned:
            chain.append(step.slices[0].part)
        else:
            items = thin_items(archive, step.slices, step.point, chain)
            chain.append(replace(write_segment(archive, step.slices, items, step.point), thinned=True))
            yield chain[-1]
    for tail in plan.tails:
        yield write_segment(archive, [tail], read_items(archive, [tail]), Z64)


def _check_restorable(archive: Archive, pruned: Manifest, plan: Plan) -> None:
    """Raise BackupError unless every retained point in time can be restored from the segments of `pruned`.

    Segments are compared with their checksums, and so are the blobs that the dropped points in time could do
    without. Any other blob is compared only with its size: if it is corrupt, the dropped points are lost already.
    """
    if not pruned.can_restore(plan.required):
        raise BackupError("the result would lack a point in time that must be kept. Please report this bug")
    for part in pruned.parts:
        archive.segment(part).check()
    files = archive.store.files(BLOBS)
    file = File("", 0, 0.0)
    for digest, size in heapq.merge(*(archive.segment(part).blobs() for part in pruned.parts if part.blobs)):
        name = blob_name(digest)
        while file.name < name:
            file = next(files, File(name, -1, 0.0))
        if (file.name, file.size) != (name, size):
            raise Missing(f"{archive.store.name}/{name} is missing or truncated", file=name)
    for step in (step for step in plan.steps if not step.is_thinned):
        for digest in _list_new_blobs(archive, pruned, step):
            for _ in archive.stream_blob(digest):
                report_progress()
    # If the prune has taken longer than the grace period, another run may have deleted its unpublished segments.
    for part in set(pruned.parts) - set(plan.kept):
        if archive.store.stat(part.name) is None:
            raise BackupError(f"{archive.store.name}/{part.name} was deleted by another run")


def _list_new_blobs(archive: Archive, pruned: Manifest, step: Step) -> Iterator[bytes]:
    """Yield the digests of the blobs that a rewritten step has gained since the first point that it drops."""
    first = step.slices[0].part
    new = [part for part in pruned.parts if part.thinned and part.last == step.slices[-1].last][-1]
    known = (digest for digest, _ in (archive.segment(first).blobs() if first.thinned else ()))
    old: bytes | None = b""
    for digest, _ in archive.segment(new).blobs():
        while old is not None and old < digest:
            old = next(known, None)
        if old != digest:
            yield digest


def _max_bytes(plan: Plan) -> int:
    return sum(part.size for part in {each.part for each in plan.rewritten})


def _is_out_of_space(error: BackupError) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.ENOSPC, errno.EDQUOT)


def _prune_failed(archive: Archive, error: BackupError, plan: Plan | None = None) -> BackupError:
    advice = "A backup run repairs what it can, and `raftstorage backup verify` lists the rest. Then prune again"
    if isinstance(error, Corrupt) and error.file.startswith(BLOBS):
        advice = f"Move that file away, because a backup run does not read blobs. {advice}"
    if plan is not None and _is_out_of_space(error):
        steps = (step for step in plan.steps if not step.is_thinned)
        estimate = sum(estimate_thinned_bytes(archive, step.slices, step.point) for step in steps)
        estimate = min(estimate + sum(tail.part.size for tail in plan.tails), _max_bytes(plan))
        advice = (
            "A prune writes new segments before the old ones are deleted, and needs about "
            f"{estimate // 2**20 + 1} MiB of free space (at most {_max_bytes(plan) // 2**20 + 1} MiB). Free that "
            "much, or copy the backup to a larger disk and prune it there"
        )
    message = f"cannot prune {archive.store.name}: {error}. No point in time was dropped. {advice}"
    return type(error)(message, file=error.file)
