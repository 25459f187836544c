"""Retention: the rule for which points in time a backup keeps, and the prune that applies it."""

from __future__ import annotations

import errno
import heapq
import logging
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import chain
from math import inf
from typing import NamedTuple

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import BLOBS, Manifest, SegmentInfo, blob_name
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, Corrupt, File, Missing, Unavailable
from raftstorage.ops.backups.cleanup import ObsoleteFiles, Verifier, delete_files, find_obsolete_files
from raftstorage.ops.backups.compaction import estimate_thinned_bytes, read_items, thin_items, write_segment
from raftstorage.ops.backups.prune_plan import Plan, Step, plan_prune
from raftstorage.ops.backups.reads import track_reads
from raftstorage.ops.output.progress import count_items
from raftstorage.ops.supervision import limit_time, report_error
from raftstorage.proto.delays import MAX_DELAY_SECONDS, find_period_delay, format_warning
from raftstorage.proto.periods import Periods, find_cutoff, list_unconfirmed
from raftstorage.proto.settings.retention import Retention as Retention
from raftstorage.proto.settings.retention import parse_retention as parse_retention
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.stores.window import RequestWindow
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
#: A prune warns if it is held back by at least this much.
MIN_WARNED_DELAY_SECONDS = 3600.0
WEEK_SECONDS = 7 * 86400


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
        deleted_files: The number of obsolete files that would be deleted immediately.
        deleted_bytes: Their size.
    """

    reference_time: float
    kept: Sequence[tuple[bytes, bytes]]
    dropped: Sequence[tuple[bytes, bytes]]
    max_written_bytes: int
    deleted_files: int
    deleted_bytes: int


def preview(
    archive: Archive,
    keep: Retention,
    now: float | None = None,
    *,
    keep_from: bytes = MAX_TID,
    is_confirmed: bool = False,
) -> Preview:
    """Work out what `prune` would do, without changing the backup.

    `is_confirmed` assumes that an operator has just confirmed the time.
    """
    clock = time.time()
    deleted_files = deleted_bytes = 0
    obsolete = chain.from_iterable(find_obsolete_files(archive, clock, with_blobs=True))
    with count_items("finding obsolete files", "files", obsolete) as files:
        for file in files:
            deleted_files, deleted_bytes = deleted_files + 1, deleted_bytes + file.size
    plan, reference_time, _ = _plan(archive, keep, clock if now is None else now, keep_from, clock * is_confirmed)
    before = kept = [(first, last) for first, last, _ in archive.spans()]
    if plan.steps:
        cutoff = plan.steps[-1].point
        kept = [(step.point, step.point) for step in plan.steps[:-1]]
        kept += [(max(first, cutoff), last) for first, last in before if last >= cutoff]
    dropped = [span for first, last in before for span in _subtract(archive, first, last, kept)]
    return Preview(reference_time, kept, dropped, _max_bytes(plan), deleted_files, deleted_bytes)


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
    verifier: Verifier | None = None,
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
        verifier: Has the segments that the same command or run has verified, which are not verified again.

    Raises:
        BackupError: A file is missing or corrupt, or the new segments cannot be written. No point in time was
            dropped.
    """
    archive.refresh()
    verifier = verifier or Verifier()
    manifest, clock = archive.manifest, time.time()
    now = clock if now is None else now
    if after_run:
        clock = manifest.limit_clock(clock)
        is_large = sum(part.size for part in manifest.parts) > LARGE_BACKUP_BYTES
        if is_large and 0 <= clock - manifest.pruned < MIN_PRUNE_INTERVAL_SECONDS:
            return
    try:
        with track_reads(archive, "finding obsolete files"):
            _delete_obsolete_files(archive, limit_time(clock), verifier)
    except DAMAGE_ERRORS as error:
        raise _prune_failed(archive, error) from error
    except Exception as error:
        advice = ". Free 1 MiB, so that the prune can announce its deletions" if _is_out_of_space(error) else ""
        _report_incomplete(f"cannot delete obsolete backup files; a later prune tries again: {error}{advice}")
    manifest = archive.manifest
    plan, _, delay = _plan(archive, keep, now, keep_from)
    dropped = [part for part in manifest.parts if part not in plan.kept]
    if not dropped and not plan.rewritten:
        _record_delay(archive, delay)
        return

    new: list[SegmentInfo] = []
    try:
        with track_reads(archive, "pruning"):
            new += _write(archive, plan)  # after an error, this has the segments that were written
        with track_reads(archive, "verifying the result"):
            _check_restorable(archive, replace(manifest, parts=[*plan.kept, *new]), plan, verifier)
    except BackupError as error:
        with suppress(BackupError):  # if this fails, a later cleanup deletes the new segments
            own = ObsoleteFiles(segments=[File(part.name, part.size, clock) for part in new])
            delete_files(archive, own, are_own=True)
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
    _record_delay(archive, delay)


def _delete_obsolete_files(archive: Archive, now: float, verifier: Verifier) -> None:
    def delete(*, with_blobs: bool) -> None:
        delete_files(archive, find_obsolete_files(archive, now, with_blobs=with_blobs), verifier)
        archive.store.remove_partial_files()

    try:
        delete(with_blobs=True)
    except BackupError as error:
        if not _is_out_of_space(error):
            raise
        # Only the deletion of blobs needs a new manifest, so deleting the other files can make room for it.
        delete(with_blobs=False)
        delete(with_blobs=True)


def _report_incomplete(problem: str) -> None:
    """Warn of work that was left undone. A node that has scheduled the prune counts it as failed, and retries."""
    log.warning("%s", problem)
    report_error(problem)


def _plan(
    archive: Archive, keep: Retention, now: float, keep_from: bytes, confirmed_at: float = 0.0
) -> tuple[Plan, float, Delay]:
    """Return a prune's plan, the time from which it counts back, and what holds it back. Warns of the last.

    `confirmed_at` assumes that an operator has confirmed that time, and that a backup run has followed.
    """
    manifest = archive.manifest
    if confirmed_at:
        manifest = replace(manifest, confirmed_at=confirmed_at, database_time=confirmed_at, trusted_time=0.0)
    latest = max(manifest.database_time, tid_to_seconds(manifest.last))
    saved_at = _read_store_time(archive) if manifest.number else inf
    # Retention counts back from the earliest time that any witness gives for the latest run.
    witnesses = {
        Delay.NONE: latest,
        Delay.LOCAL_CLOCK: now,
        Delay.TRUSTED_TIME: min(limit_time(now), manifest.trusted_time or inf),
        Delay.STORE_CLOCK: max(saved_at + MAX_CLOCK_SKEW_SECONDS, manifest.confirmed_at),
    }
    cause = min(witnesses, key=witnesses.__getitem__)
    reference = witnesses[cause]
    periods = list_unconfirmed(manifest.wrong_periods, manifest.confirmed_at)
    requested = timestamp_tid(reference - keep.days * 86400)
    cutoff = find_cutoff(requested, periods, manifest.confirmed_at)
    if not keep.days and reference >= latest:
        cutoff = manifest.last  # a float cannot represent every tid
    limit, wanted = (
        min(cutoff, keep_from),
        timestamp_tid((manifest.database_time or reference) - keep.days * 86400),
    )
    if limit < cutoff:
        cause = Delay.PROTECTED_POINT
    elif tid_to_seconds(requested) - tid_to_seconds(cutoff) > max(0.0, manifest.database_time - reference):
        cause = find_period_delay(requested, cutoff, manifest.last, now).cause
    delay = _measure_delay(archive, cause, limit, wanted)
    if delay.cause:
        log.warning("%s", format_warning(f"the prune of {archive.store.name}", delay))
    return plan_prune(archive, limit, _list_period_ends(keep, reference, periods)), reference, delay


def _read_store_time(archive: Archive) -> float:
    """Return the store's timestamp of the manifest, or of the latest manifest if a cleanup has deleted it."""
    if saved := archive.store.stat(archive.manifest.file_name):
        return saved.time
    for _, latest in archive.list_manifests():
        return latest.time
    raise Unavailable(
        f"cannot prune {archive.store.name}: the store lists no manifest. No point in time was dropped. "
        "Check that the backup is still there, then prune again"
    )


def _list_period_ends(keep: Retention, now: float, periods: Periods) -> Iterator[bytes]:
    """Yield the midnight that ends each week, month and year whose point in time must stay."""
    ends = set(period_end_times(keep, datetime.fromtimestamp(now, UTC)))
    # The time in a period of wrong tids may not have passed, so the points that were due before it stay too.
    horizon = timestamp_tid(min(ends).timestamp() if ends else now)
    earlier = [each.start for each in periods if each.end > horizon and each.early >= WEEK_SECONDS]
    for tid in (*earlier, find_cutoff(timestamp_tid(now), periods, 0.0)):
        ends.update(period_end_times(keep, datetime.fromtimestamp(max(0.0, tid_to_seconds(tid)), UTC)))
    return (timestamp_tid(end.timestamp()) for end in ends)


def _measure_delay(archive: Archive, cause: Delay.Cause, limit: bytes, wanted: bytes) -> Delay:
    """Return for how long the oldest point that a prune to `limit` keeps, unlike one to `wanted`, has been due."""
    last = archive.manifest.last
    oldest = max(limit, max((low for low, _ in archive.manifest.ranges()), default=Z64))
    if not cause or oldest >= last or tid_to_seconds(wanted) - tid_to_seconds(oldest) < MIN_WARNED_DELAY_SECONDS:
        return Delay()
    if cause != Delay.FUTURE_TIDS or oldest == Z64:  # a date in the future does not show a transaction's age
        oldest = archive.next_transaction(oldest, last)
    seconds = tid_to_seconds(wanted) - tid_to_seconds(oldest)
    return Delay(cause=cause, seconds=seconds) if seconds >= MIN_WARNED_DELAY_SECONDS else Delay()


def _record_delay(archive: Archive, delay: Delay) -> None:
    """Store what holds back the prunes, so that the next backup run reports it to the cluster."""
    # The cluster knows its own trusted time.
    is_reported = delay.seconds > MAX_DELAY_SECONDS and delay.cause != Delay.TRUSTED_TIME
    cause, seconds = (delay.cause, delay.seconds) if is_reported else (0, 0.0)

    def change(old: Manifest) -> Manifest | None:
        is_same = old.delay_cause == cause and abs(old.delay_seconds - seconds) < MIN_PRUNE_INTERVAL_SECONDS
        return None if is_same else replace(old, delay_cause=cause, delay_seconds=seconds)

    if change(archive.manifest):
        with suppress(BackupError):  # a store that is full or read-only fails the backup runs too
            archive.publish(change)


def record_failed_prune(archive: Archive) -> None:
    """Store that a backup run could not prune. The prune has been due since a day after the latest one."""
    manifest = archive.manifest
    first = min((tid_to_seconds(part.last) for part in manifest.parts), default=inf)
    seconds = manifest.database_time - (manifest.pruned or first) - 86400
    _record_delay(archive, Delay(cause=Delay.FAILURE, seconds=max(0.0, seconds)))


def _write(archive: Archive, plan: Plan) -> Iterator[SegmentInfo]:
    """Write the plan's new segments, and yield each."""
    parts: list[SegmentInfo] = []
    for step in plan.steps:
        if step.is_thinned:
            parts.append(step.slices[0].part)
        else:
            items = thin_items(archive, step.slices, step.point, parts)
            parts.append(replace(write_segment(archive, step.slices, items, step.point), thinned=True))
            yield parts[-1]
    for tail in plan.tails:
        yield write_segment(archive, [tail], read_items(archive, [tail]), Z64)


def _check_restorable(archive: Archive, pruned: Manifest, plan: Plan, verifier: Verifier) -> None:
    """Raise BackupError unless every retained point in time can be restored from the segments of `pruned`.

    Segments are compared with their checksums, and so are the blobs that the dropped points in time could do
    without. Any other blob is compared only with its size: if it is corrupt, the dropped points are lost already.
    """
    if not pruned.can_restore(plan.required):
        raise BackupError("the result would lack a point in time that must be kept. Please report this bug")
    verifier.verify(archive, pruned.parts)
    files = archive.store.files(BLOBS)
    file = File("", 0, 0.0)
    for digest, size in heapq.merge(*(archive.segment(part).blobs() for part in pruned.parts if part.blobs)):
        name = blob_name(digest)
        while file.name < name:
            file = next(files, File(name, -1, 0.0))
        if (file.name, file.size) != (name, size):
            raise Missing(f"{archive.store.name}/{name} is missing or truncated", file=name)
    blobs = (blob for step in plan.steps if not step.is_thinned for blob in _list_new_blobs(archive, pruned, step))
    with RequestWindow() as window:
        deque(window.map(lambda blob: archive.check_blob(blob[0]), blobs, lambda blob: blob[1]), maxlen=0)
    # If the prune has taken longer than the grace period, another run may have deleted its unpublished segments.
    for part in set(pruned.parts) - set(plan.kept):
        if archive.store.stat(part.name) is None:
            raise BackupError(f"{archive.store.name}/{part.name} was deleted by another run")


def _list_new_blobs(archive: Archive, pruned: Manifest, step: Step) -> Iterator[tuple[bytes, int]]:
    """Yield the digest and size of each blob that a rewritten step has gained since its first dropped point."""
    first = step.slices[0].part
    new = [part for part in pruned.parts if part.thinned and part.last == step.slices[-1].last][-1]
    known = (digest for digest, _ in (archive.segment(first).blobs() if first.thinned else ()))
    old: bytes | None = b""
    for digest, size in archive.segment(new).blobs():
        while old is not None and old < digest:
            old = next(known, None)
        if old != digest:
            yield digest, size


def _max_bytes(plan: Plan) -> int:
    return sum(part.size for part in {each.part for each in plan.rewritten})


def _is_out_of_space(error: Exception) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.ENOSPC, errno.EDQUOT)


def _prune_failed(archive: Archive, error: BackupError, plan: Plan | None = None) -> BackupError:
    advice = "A backup run repairs what it can, and `raftstorage backup verify` lists the rest. Then prune again"
    if isinstance(error, Corrupt) and error.file.startswith(BLOBS):
        advice = f"Move that file away, because a backup run does not read blobs. {advice}"
    if plan is not None and _is_out_of_space(error):
        steps = (step for step in plan.steps if not step.is_thinned)
        with track_reads(archive, "reading indexes"):
            estimate = sum(estimate_thinned_bytes(archive, step.slices, step.point) for step in steps)
        estimate = min(estimate + sum(tail.part.size for tail in plan.tails), _max_bytes(plan))
        advice = (
            "A prune writes new segments before the old ones are deleted, and needs about "
            f"{estimate // 2**20 + 1} MiB of free space (at most {_max_bytes(plan) // 2**20 + 1} MiB). Free that "
            "much, or copy the backup to a larger disk and prune it there"
        )
    message = f"cannot prune {archive.store.name}: {error}. No point in time was dropped. {advice}"
    return type(error)(message, file=error.file)
