"""Deletion of a backup's files. The order is always: verify, repair, delete.

`delete_files` is the only function that deletes a manifest, segment, blob or cut. It first reads the files that
replace them. If one of those is missing or corrupt, it deletes nothing, and the backup job repairs that file
(see `repair.py`).

Deletions of one kind of file overlap, because any subset of the obsolete files may be left. These orderings hold:

- A deletion starts only after the files that replace it were read (see `Verifier`).
- All deletions of one kind end before the next kind begins (see `ObsoleteFiles`).
- A manifest announces a blob's deletion (see `client/backup/announcements.py`).
- The check that no run has uploaded a blob again comes directly before that blob's deletion. That check is the
  only protection for the runs of older releases, which ignore announcements.

A store that refuses deletions accumulates millions of files. Listings are therefore streamed, and end at the
refusals.
"""

from __future__ import annotations

import heapq
import logging
import re
import secrets
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice, takewhile
from typing import NamedTuple

from raftstorage.client.backup.announcements import announce, withdraw
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import CutFiles
from raftstorage.client.backup.manifest import (
    BLOBS,
    SEGMENTS,
    SegmentInfo,
    blob_name,
    manifest_name,
    read_manifest,
    strip_spare_suffix,
)
from raftstorage.client.backup.stores import DAMAGE_ERRORS, File, Missing, Refused
from raftstorage.ops.backups.reads import track_reads
from raftstorage.ops.output.progress import count_items
from raftstorage.ops.supervision import report_progress
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import MAX_TID, Z64

log = logging.getLogger(__name__)

#: The number of most recent manifests that are never deleted.
MIN_RETAINED_MANIFESTS = 20
#: Limits the requests of one cleanup, because each cut is read before it is deleted.
MAX_DELETED_CUTS = 1000
#: Minimum time between cleanups. Within the grace period, one manifest per interval is kept.
CLEANUP_INTERVAL_SECONDS = 600.0
#: Files that no manifest lists are deleted only after this grace period, because readers and copies may still need
#: them.
GRACE_SECONDS = 6 * 3600.0
#: After the store has refused a deletion, backup runs wait this long before their next cleanup.
DELETE_RETRY_SECONDS = 86400.0
#: After this many consecutive refusals, the remaining files of the same kind are left for a later attempt.
MAX_CONSECUTIVE_REFUSALS = 50
#: The most files of one kind that a cleanup holds in memory.
MAX_HELD_FILES = 10_000
#: A repair looks for superseded segments in this many of the latest manifests.
MAX_SEARCHED_MANIFESTS = 500
#: A cleanup relies for this long on an earlier cleanup's verification of a segment.
VERIFICATION_LIFETIME_SECONDS = 6 * 3600.0
#: A blob is left to a later prune if the check before its deletion took longer, because the result is stale.
MAX_BLOB_CHECK_SECONDS = 30.0
#: The blobs of one announcement. Each announcement costs two manifests, and stays if the prune is interrupted.
MAX_ANNOUNCED_BLOBS = 512

_SEGMENT = re.compile(rf"{SEGMENTS}([0-9a-f]{{16}})-[0-9a-f]{{8}}\.zst")
_BLOB = re.compile(rf"{BLOBS}([0-9a-f]{{2}})/\1[0-9a-f]{{62}}(-[0-9a-f]{{16}})?")


class ObsoleteFiles(NamedTuple):
    """The files to delete, by kind, in the order for their deletion. A kind is listed only as far as it is read.

    `backlog` has the oldest manifests, if they have accumulated beyond those that a repair may read. It begins
    with two later ones, which show whether the store refuses all deletions or only holds its oldest files.
    Segments precede the other manifests, so that the manifests that list them stay if the verification fails.
    """

    backlog: Iterable[File] = ()
    segments: Iterable[File] = ()
    blobs: Iterable[File] = ()
    manifests: Iterable[File] = ()
    cuts: Iterable[File] = ()


class Verifier:
    """Verifies segments, and remembers that, so that a file check, a cleanup and a prune share their reads.

    A verification counts for VERIFICATION_LIFETIME_SECONDS, unless the file's size or time changes.
    """

    def __init__(self) -> None:
        self._verified_at: dict[tuple[SegmentInfo, File | None], float] = {}

    def forget_before(self, start: float) -> None:
        """Forget the verifications before the time `start`. A prune relies only on those of its own run."""
        self._verified_at = {key: at for key, at in self._verified_at.items() if at >= start}

    def verify_afresh(self, archive: Archive, part: SegmentInfo) -> None:
        """Like `verify`, but read the segment even if it was verified before."""
        key, now = (part, archive.store.stat(part.name)), time.time()
        self._verified_at.pop(key, None)
        archive.segment(part).check()
        self._verified_at[key] = now

    def verify(self, archive: Archive, parts: Sequence[SegmentInfo]) -> None:
        """Raise BackupError if one of these segments is missing, corrupt or unreadable."""
        now = time.time()
        self._verified_at = {
            key: at for key, at in self._verified_at.items() if 0 <= now - at < VERIFICATION_LIFETIME_SECONDS
        }
        with RequestWindow() as window:
            files = dict(window.map(lambda part: archive.store.stat(part.name), parts))
        unverified = [part for part in parts if not files[part] or (part, files[part]) not in self._verified_at]
        with track_reads(archive, "verifying before deleting", unverified):
            archive.check_segments(unverified, lambda part: self._verified_at.update({(part, files[part]): now}))


def clean_up_cuts(root: Archive) -> None:
    """Delete the obsolete cuts of a backup set. `root` is the backup of the default database."""
    cuts = CutFiles(root.store).find_obsolete(CLEANUP_INTERVAL_SECONDS)
    delete_files(root, ObsoleteFiles(cuts=islice(cuts, MAX_DELETED_CUTS)))


def delete_files(
    archive: Archive, files: ObsoleteFiles, verifier: Verifier | None = None, *, are_own: bool = False
) -> None:
    """Delete obsolete files, after verifying what replaces them. Refusals by the store are only logged.

    Without a `verifier` from an earlier call, everything is verified afresh. `are_own` means that the caller has
    written the files and has not published them, so that they replace nothing.

    Raises:
        BackupError: A replacement is missing, corrupt or unreadable. `BackupError.file` is that file's name.
    """
    manifest_file = archive.store.stat(archive.manifest.file_name)
    published_at = manifest_file.time if manifest_file else 0.0
    verify = (verifier or Verifier()).verify
    verified_after = MAX_TID  # the listed segments are intact from this tid on
    refusals = 0  # consecutive refusals for the current kind of file
    refusal: Refused | None = None
    announcer = _BlobAnnouncer(archive)

    def may_continue(_: File) -> bool:
        return refusals < MAX_CONSECUTIVE_REFUSALS

    def verify_replacements(same_kind: Iterable[File]) -> Iterator[File]:
        nonlocal verified_after
        for file in takewhile(may_continue, same_kind):
            if not are_own and (after := _first_dependent_tid(file)) < verified_after:
                verify(archive, [part for part in archive.manifest.parts if after < part.last <= verified_after])
                verified_after = after
            yield file

    def delete(file: File) -> Refused | None:
        try:
            if are_own or not _may_be_in_use(archive, file, published_at):
                announcer.remove(file.name)
        except Refused as error:
            return error
        return None

    for kind, same_kind in files._asdict().items():
        remaining, refusals, has_deleted = iter(same_kind), 0, False
        if (first := next(remaining, None)) is None:
            continue
        verified = verify_replacements(chain([first], remaining))
        batches = announcer.announce_batches(verified) if kind == "blobs" else [verified]
        with RequestWindow() as window:
            deletions = chain.from_iterable(window.map(delete, takewhile(may_continue, each)) for each in batches)
            with count_items(f"deleting {kind}", "files", deletions) as results:
                for _, error in results:
                    refusals, refusal = refusals + 1 if error else 0, refusal or error
                    has_deleted |= error is None
        if kind == "backlog" and refusals >= MAX_CONSECUTIVE_REFUSALS and not has_deleted:
            break  # the store keeps files of every age, so verifying the segments would be wasted
    refusal = refusal or announcer.refusal
    if refusal is not None and not is_deletion_refused(archive):
        log.warning(
            "the store refused to delete obsolete backup files (%s). The backup is intact, and later runs try "
            "again. To free the space, give the backup's key permission to delete (s3:DeleteObject on S3), or "
            "wait until the store's retention period ends",
            refusal,
        )
        with suppress(Refused):  # the store may be read-only
            archive.publish(lambda old: replace(old, refused=time.time()))


class _BlobAnnouncer:
    """Announces the deletion of blobs that the archive's current segments do not need."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._known_parts = set(archive.manifest.parts)
        self._unconfirmed: list[str] = []  # the files of the current batch whose deletion may still arrive
        #: The error of a read-only store, in which nothing can be announced.
        self.refusal: Refused | None = None

    def announce_batches(self, blobs: Iterator[File]) -> Iterator[Iterable[File]]:
        """Yield batches of blobs that may be deleted. Finish all deletions of a batch before taking the next.

        If the caller stops early, as after an error, the current batch stays announced.
        """
        try:
            while batch := list(islice(blobs, MAX_ANNOUNCED_BLOBS)):
                yield from self._announce_batch(batch)
        except Refused as error:
            self.refusal = error

    def _announce_batch(self, batch: list[File]) -> Iterator[list[File]]:
        archive, id_, names = self._archive, secrets.token_hex(8), [file.name for file in batch]
        self._unconfirmed.clear()
        archive.publish(lambda old: replace(old, deleting=announce(old.deleting, id_, names)))
        # A run that has published a segment before the announcement has saved no spares, so its blobs must stay.
        new_parts = set(archive.manifest.parts) - self._known_parts
        saved = (blob_name(digest) for part in new_parts for digest in _blob_digests(archive, part))
        unneeded = set(map(strip_spare_suffix, names)).difference(saved)
        yield [file for file in batch if strip_spare_suffix(file.name) in unneeded]
        archive.publish(lambda old: replace(old, deleting=withdraw(old.deleting, id_, self._unconfirmed)))

    def remove(self, name: str) -> None:
        """Delete a file, and remember it if a request to delete it may still arrive. Thread-safe."""
        if self._archive.store.remove(name):
            self._unconfirmed.append(name)


def _first_dependent_tid(file: File) -> bytes:
    """Return the tid after which the listed segments must be intact before `file` may be deleted."""
    if segment := _SEGMENT.fullmatch(file.name):
        return bytes.fromhex(segment[1])
    # A manifest or cut is replaced by a later one, whose checksum was verified when it was read.
    return Z64 if file.name.startswith(BLOBS) else MAX_TID


def _may_be_in_use(archive: Archive, file: File, published_at: float) -> bool:
    """Return whether another run may be about to publish a file.

    `published_at` is the time of the manifest by which the file is obsolete. Only the store's times are compared,
    because the local clock can be wrong.
    """
    if not file.name.startswith((SEGMENTS, BLOBS)):
        return False
    if file.time > published_at:
        return True
    if file.name.startswith(SEGMENTS):
        return False
    # A blob is named by its content, so a run may have uploaded it again since the listing. A 404 may be wrong.
    begun = time.time()  # the monotonic clock stops while the machine is suspended
    current = archive.store.stat(file.name)
    is_stale = abs(time.time() - begun) > MAX_BLOB_CHECK_SECONDS
    return is_stale or current is None or current.time > file.time + 1  # stores round to seconds


def is_deletion_refused(archive: Archive) -> bool:
    """Return whether the store has refused a deletion within the last DELETE_RETRY_SECONDS."""
    return abs(time.time() - archive.manifest.refused) < DELETE_RETRY_SECONDS


def clean_up(archive: Archive, verifier: Verifier | None = None, *, is_damaged: bool = False) -> None:
    """Delete obsolete manifests and segments. Raises BackupError. For `verifier`, see `delete_files`.

    If the backup `is_damaged`, all segments stay, and so does a sample of the manifests that list them.
    """
    now = archive.manifest.limit_clock(time.time())
    files = _find_obsolete_manifests(archive, now, since=0.0) if is_damaged else find_obsolete_files(archive, now)
    delete_files(archive, files, verifier)
    archive.store.remove_partial_files()


def find_obsolete_files(archive: Archive, now: float, *, with_blobs: bool = False) -> ObsoleteFiles:
    """Return the files that no reader, copy or concurrent run can still need.

    Raises BackupError if the latest manifest lists a missing segment, and so cannot show what is obsolete.
    """
    since = now - GRACE_SECONDS
    listing = (file for file in archive.store.files(SEGMENTS) if _SEGMENT.fullmatch(file.name))
    segments = list(islice(listing, MAX_HELD_FILES))
    # Reloading protects what another run has published during the listing. For files that the rest of the
    # listing shows, and that are newer than this manifest, see `_may_be_in_use`.
    archive.reload()
    manifest, listed = archive.manifest, {file.name for file in segments}
    lost = [part.name for part in manifest.parts if part.name not in listed and not archive.store.stat(part.name)]
    if segments and len(lost) == len(manifest.parts):
        raise Missing(
            f"{archive.store.name}/{manifest.file_name} lists none of the segments in this location. Check "
            "whether it was copied from another backup",
            file=lost[0] if lost else "",
        )
    if lost:
        raise Missing(f"{archive.store.name}/{lost[0]} is missing", file=lost[0])
    current = {part.name for part in manifest.parts}
    old = (file for file in chain(segments, listing) if file.time < since and file.name not in current)
    first = list(islice(old, 1))
    parts = _protected_parts(archive, since) if first or with_blobs else set()
    protected = {part.name for part in parts}
    return _find_obsolete_manifests(archive, now, since)._replace(
        segments=_order_segments(file for file in chain(first, old) if file.name not in protected),
        blobs=_obsolete_blobs(archive, parts, since) if with_blobs else (),
    )


def _order_segments(listing: Iterator[File]) -> Iterator[File]:
    """Yield the files of a sorted listing in the order for their deletion."""
    # Deleting the segment with the earliest transactions first makes the verification precede all deletions.
    yield from islice(listing, 1)
    # The oldest files follow, because a retention period releases them first. A listing is almost in that order.
    held: list[tuple[float, File]] = []
    for file in listing:
        heapq.heappush(held, (file.time, file))
        if len(held) >= MAX_HELD_FILES:
            yield heapq.heappop(held)[1]
    yield from (file for _, file in sorted(held))


def _find_obsolete_manifests(archive: Archive, now: float, since: float) -> ObsoleteFiles:
    """Return obsolete manifests, oldest first. A sample stays, back to the first manifest before `since`."""
    obsolete: deque[File] = deque(maxlen=MAX_HELD_FILES)  # a later cleanup finds the newer ones again
    newer, expired = float("inf"), 0  # the time of the next newer manifest, and how many precede the samples
    for number, file in islice(archive.list_manifests(), None if since else MAX_HELD_FILES):
        if expired >= MAX_SEARCHED_MANIFESTS:
            backlog = chain([obsolete.pop()], _list_backlog(archive, number, since))
            return ObsoleteFiles(backlog=backlog, manifests=obsolete)
        if newer == float("inf") and not archive.store.can_be_unmounted:
            # Other runs find recent manifests by their numbers, so a slow clock in the store must not age them.
            now = min(now, file.time)
        is_sample = newer >= since and newer // CLEANUP_INTERVAL_SECONDS != file.time // CLEANUP_INTERVAL_SECONDS
        is_recent = (
            number > archive.manifest.number - MIN_RETAINED_MANIFESTS
            or file.time >= now - CLEANUP_INTERVAL_SECONDS
        )
        if not is_sample and not is_recent:
            obsolete.appendleft(file)
            expired += newer < since
        newer = file.time
    return ObsoleteFiles(manifests=obsolete)


def _list_backlog(archive: Archive, last: int, since: float) -> Iterator[File]:
    """Yield the manifests up to the number `last` that are older than `since`: the middle one, then oldest first.

    A listing would reach the oldest only after all others, so they are found by their numbers. The search may miss
    those before a gap, which are left for a later cleanup.
    """

    def stat(number: int) -> File | None:
        return archive.store.stat(manifest_name(number))

    first = bisect_left(range(last), True, lo=1, key=lambda number: stat(number) is not None)
    middle = (first + last) // 2
    numbers = chain([middle], range(first, middle), range(middle + 1, last + 1))
    with RequestWindow() as window:
        yield from (file for _, file in window.map(stat, numbers) if file and file.time < since)


def _protected_parts(archive: Archive, since: float) -> set[SegmentInfo]:
    """Return the segments of the latest manifest, and those that were in use at the time `since`."""
    parts = set(archive.manifest.parts)
    following: list[File] = []
    for _, file in archive.list_manifests():
        following = [*following[-1:], file]
        if file.time < since:
            break
    for file in following:
        parts.update(read_old_parts(archive, file))
    return parts


def read_old_parts(archive: Archive, manifest: File) -> Sequence[SegmentInfo]:
    """Return the segments that a superseded manifest lists, or none if it is lost. Raises BackupError."""
    try:
        return read_manifest(manifest.name, archive.store).parts
    except DAMAGE_ERRORS as error:
        log.info("skipping an old manifest: %s", error)
        return ()


def _obsolete_blobs(archive: Archive, protected: set[SegmentInfo], since: float) -> Iterator[File]:
    # A recent blob may belong to a segment that another run has not published yet.
    needed = map(blob_name, heapq.merge(*(_blob_digests(archive, part) for part in protected)))
    name: str | None = ""
    for file in archive.store.files(BLOBS):
        report_progress()
        if file.time >= since:
            continue
        usual_name = strip_spare_suffix(file.name)
        while name is not None and name < usual_name:
            name = next(needed, None)
        if name != usual_name and _BLOB.fullmatch(file.name):
            yield file


def _blob_digests(archive: Archive, part: SegmentInfo) -> Iterator[bytes]:
    try:
        if part.blobs:
            yield from (digest for digest, _ in archive.segment(part).blobs())
    except DAMAGE_ERRORS:
        if part in archive.manifest.parts:  # otherwise a repair has replaced the segment
            raise
