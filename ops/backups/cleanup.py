"""Deletion of a backup's files. The order is always: verify, repair, delete.

`delete_files` is the only function that deletes a manifest, segment, blob or cut. It first reads the files that
replace them. If one of those is missing or corrupt, it deletes nothing, and the backup job repairs that file
(see `repair.py`).

Deletions of one kind of file overlap, because any subset of the obsolete files may be left. These orderings hold:

- A deletion starts only after the files that replace it were read.
- All deletions of one kind end before the next kind begins: segments, then blobs, then manifests.
- The check that no run has uploaded a blob again comes directly before that blob's deletion.
"""

from __future__ import annotations

import heapq
import logging
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, groupby, islice

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import CutFiles
from raftstorage.client.backup.manifest import BLOBS, SEGMENTS, SegmentInfo, blob_name, read_manifest
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, File, Missing, Refused, Unavailable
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

_SEGMENT = re.compile(rf"{SEGMENTS}([0-9a-f]{{16}})-[0-9a-f]{{8}}\.zst")
_BLOB = re.compile(rf"{BLOBS}([0-9a-f]{{2}})/\1[0-9a-f]{{62}}")


def clean_up_cuts(root: Archive) -> None:
    """Delete the obsolete cuts of a backup set. `root` is the backup of the default database."""
    delete_files(root, islice(CutFiles(root.store).find_obsolete(CLEANUP_INTERVAL_SECONDS), MAX_DELETED_CUTS))


def delete_files(archive: Archive, files: Iterable[File], *, are_own: bool = False) -> None:
    """Delete obsolete files, after verifying what replaces them. Refusals by the store are only logged.

    `are_own` means that the caller has written the files and has not published them, so that they replace nothing.

    Raises:
        BackupError: A replacement is missing, corrupt or unreadable. `BackupError.file` is its name.
    """
    published_at = next((file.time for _, file in archive.list_manifests()), 0.0)
    verified_after = MAX_TID  # the listed segments are intact from this tid on
    refusals = 0  # consecutive refusals for the current kind of file
    refusal: Refused | None = None

    def verify_replacements(same_kind: Iterable[File]) -> Iterator[File]:
        nonlocal verified_after
        for file in same_kind:
            if refusals >= MAX_CONSECUTIVE_REFUSALS:
                return
            if not are_own and (after := _first_dependent_tid(file)) < verified_after:
                parts = [part for part in archive.manifest.parts if after < part.last <= verified_after]
                with track_reads(archive, "verifying before deleting", parts):
                    archive.check_segments(parts)
                verified_after = after
            yield file

    def delete(file: File) -> Refused | None:
        try:
            if are_own or not _may_be_in_use(archive, file, published_at):
                archive.store.remove(file.name)
        except Refused as error:
            return error
        return None

    for kind, same_kind in groupby(files, key=lambda file: re.split("[/-]", file.name)[0]):
        refusals = 0
        with (
            RequestWindow() as window,
            count_items(
                f"deleting from {kind}", "files", window.map(delete, verify_replacements(same_kind))
            ) as results,
        ):
            for _, error in results:
                refusals, refusal = refusals + 1 if error else 0, refusal or error
    if refusal is not None and not is_deletion_refused(archive):
        log.warning(
            "the store refused to delete obsolete backup files (%s). The backup is intact, and later runs try "
            "again. To free the space, allow deletions or wait until the store's retention period ends",
            refusal,
        )
        with suppress(Refused):  # the store may be read-only
            archive.publish(lambda old: replace(old, refused=time.time()))


def _first_dependent_tid(file: File) -> bytes:
    """Return the tid after which the listed segments must be intact before `file` may be deleted."""
    if segment := _SEGMENT.fullmatch(file.name):
        return bytes.fromhex(segment[1])
    # A manifest or cut is replaced by a later one, whose checksum was verified when it was read.
    return Z64 if file.name.startswith(BLOBS) else MAX_TID


def _may_be_in_use(archive: Archive, file: File, published_at: float) -> bool:
    """Return whether another run may be about to publish a file.

    `published_at` is the time of the latest manifest's file. Only the store's times are compared, because the
    local clock can be wrong.
    """
    if not file.name.startswith((SEGMENTS, BLOBS)):
        return False
    if file.time > published_at:
        return True
    # A blob is named by its content, so a run may have uploaded it again since the listing.
    current = archive.store.stat(file.name) if file.name.startswith(BLOBS) else None
    return current is not None and current.time > file.time + 1  # stores round to seconds


def is_deletion_refused(archive: Archive) -> bool:
    """Return whether the store has refused a deletion within the last DELETE_RETRY_SECONDS."""
    return abs(time.time() - archive.manifest.refused) < DELETE_RETRY_SECONDS


def clean_up(archive: Archive, *, is_damaged: bool = False) -> None:
    """Delete obsolete manifests and segments. Raises BackupError.

    If the backup `is_damaged`, all segments stay, and so does a sample of the manifests that list them.
    """
    now = archive.manifest.limit_clock(time.time())
    files = _obsolete_manifests(archive, now, since=0.0) if is_damaged else find_obsolete_files(archive, now)
    delete_files(archive, files)
    archive.store.remove_partial_files()


def find_obsolete_files(archive: Archive, now: float, *, with_blobs: bool = False) -> Iterator[File]:
    """Return the files that no reader, copy or concurrent run can still need, in the order for their deletion.

    Segments come first, so that the manifests that list them stay if the verification fails. Raises BackupError if
    the latest manifest lists a missing segment, and so cannot show what is obsolete.
    """
    since = now - GRACE_SECONDS
    segments = [file for file in archive.store.files(SEGMENTS) if _SEGMENT.fullmatch(file.name)]
    old = [file for file in segments if file.time < since]
    archive.reload()  # reload after the listing, to protect what another run has published meanwhile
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
    parts = _protected_parts(archive, since) if old or with_blobs else set()
    protected = {part.name for part in parts}
    # The oldest files come first, because a retention period releases them first.
    obsolete = sorted((file for file in old if file.name not in protected), key=lambda file: file.time)
    # Deleting the segment with the earliest transactions first makes the verification precede all deletions.
    if obsolete:
        obsolete.insert(0, obsolete.pop(obsolete.index(min(obsolete))))
    blobs = _obsolete_blobs(archive, parts, since) if with_blobs else ()
    return chain(obsolete, blobs, _obsolete_manifests(archive, now, since))


def _obsolete_manifests(archive: Archive, now: float, since: float) -> list[File]:
    """Return the obsolete manifests, oldest first. A sample stays, back to the first manifest before `since`."""
    obsolete, newer = [], float("inf")  # `newer` is the time of the next newer manifest
    for number, file in archive.list_manifests():
        is_sample = newer >= since and newer // CLEANUP_INTERVAL_SECONDS != file.time // CLEANUP_INTERVAL_SECONDS
        is_recent = (
            number > archive.manifest.number - MIN_RETAINED_MANIFESTS
            or file.time >= now - CLEANUP_INTERVAL_SECONDS
        )
        if not is_sample and not is_recent:
            obsolete.append(file)
        newer = file.time
    return obsolete[::-1]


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
    """Return the segments that a superseded manifest lists, or none if readers cannot use that manifest either."""
    try:
        return read_manifest(manifest.name, archive.store).parts
    except Unavailable:
        raise
    except BackupError as error:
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
        while name is not None and name < file.name:
            name = next(needed, None)
        if name != file.name and _BLOB.fullmatch(file.name):
            yield file


def _blob_digests(archive: Archive, part: SegmentInfo) -> Iterator[bytes]:
    try:
        if part.blobs:
            yield from (digest for digest, _ in archive.segment(part).blobs())
    except DAMAGE_ERRORS:
        if part in archive.manifest.parts:  # otherwise a repair has replaced the segment
            raise
