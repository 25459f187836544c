"""Detection of missing, truncated and corrupt files in a backup, and their repair.

A segment is rewritten from the database. If a pack prevents that, the segments that it replaced may still exist.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, islice

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import BLOBS, Manifest, SegmentInfo, blob_name
from raftstorage.client.backup.segment import Revision, TransactionHeader
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.ops.backups.cleanup import read_old_parts
from raftstorage.ops.backups.compaction import Slice, write_segment
from raftstorage.ops.backups.source_site import check_history
from raftstorage.ops.backups.writer import rebuild_segment, recopy_blob
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.ops.supervision import report_progress
from raftstorage.proto.tids import MAX_TID, Z64, previous_tid

log = logging.getLogger(__name__)

#: A repair looks for superseded segments in this many of the latest manifests.
MAX_SEARCHED_MANIFESTS = 500


class FileCheck:
    """One pass over a backup's files. A problem with one file does not stop the pass.

    Without a `cluster`, nothing is repaired, and every damaged file counts as lost. The methods raise Unavailable
    if the store is unreachable, and BackupError if a replacement cannot be written. `suspects` are the names of
    files that were found damaged before.
    """

    def __init__(self, archive: Archive, cluster: Cluster | None = None, suspects: Collection[str] = ()) -> None:
        self._archive = archive
        self._suspect_blobs = {name for name in suspects if name.startswith(BLOBS)}
        self._cluster = cluster
        #: Names of the files that are missing or corrupt, and that cannot be replaced.
        self.lost: list[str] = []
        #: The store's error for each segment that exists but cannot be read, such as an archived one.
        self.unreadable: list[str] = []
        #: The damaged files whose repair has not ended, each with the tid after which it needs the history.
        self.pending: dict[str, bytes] = {}
        self._skipped: set[str] = set()  # names of the lost and the unreadable segments
        self._first_lost_blob = MAX_TID  # the tid of the first transaction with a lost blob

    @property
    def last_intact_point(self) -> bytes:
        """The latest tid that can be restored without the lost files, or Z64."""
        intact = self._archive.manifest.without_segments(self.lost)
        return intact.latest_restorable(previous_tid(self._first_lost_blob))

    def repair_all(self, *, reads_after: bytes = Z64) -> None:
        """Find the segments and blobs that are missing or corrupt, and rewrite them.

        Blobs, except suspects, are compared only by their sizes. So are the segments that begin before the tid
        `reads_after`.
        """
        self._archive.refresh()
        parts = self._archive.manifest.parts
        damaged = [part for part in parts if self._is_damaged(part, part.after >= reads_after)]
        self.pending |= {part.name: max(part.after, part.restorable_from) for part in damaged}
        for part in damaged:
            self._rewrite_segment(part)
        self._repair_blobs()

    def _is_damaged(self, part: SegmentInfo, reads_segment: bool = True) -> bool:
        if not reads_segment:
            return not self._exists(part.name, part.size)
        try:
            self._archive.segment(part).check(report_progress)
        except Unavailable:
            raise
        except DAMAGE_ERRORS:
            return True
        except BackupError as error:  # the store denies access, or the file needs another key
            self.unreadable.append(str(error))
            self._skipped.add(part.name)
        return False

    def _exists(self, name: str, size: int) -> bool:
        """Check one file directly, because a listing can be stale or incomplete."""
        found = self._archive.store.stat(name)
        return found is not None and found.size == size

    def _has_blob(self, digest: bytes, size: int) -> bool:
        if blob_name(digest) not in self._suspect_blobs:
            return self._exists(blob_name(digest), size)
        try:
            for _ in self._archive.stream_blob(digest):
                report_progress()
        except DAMAGE_ERRORS:
            return False
        return True

    def _rewrite_segment(self, part: SegmentInfo) -> None:
        archive = self._archive
        self.pending[part.name] = max(part.after, part.restorable_from)
        archive.reload()
        if part in archive.manifest.parts:  # otherwise another run has replaced the segment
            if self._cluster is not None and _drop_if_redundant(archive.manifest, part):
                archive.publish(lambda old: _drop_if_redundant(old, part))
                log.warning("%s/%s was missing or corrupt, and is not needed", archive.store.name, part.name)
            elif found := self._find_replacement(part):
                archive.publish(lambda old: archive.replace_segments(old, [part], found))
                self._log_rewrite(part.name)
            else:
                self.lost.append(part.name)
                self._skipped.add(part.name)
        del self.pending[part.name]

    def _find_replacement(self, part: SegmentInfo) -> list[SegmentInfo]:
        """Return unpublished segments with the contents of `part`, or an empty list if those contents are gone."""
        archive, cluster = self._archive, self._cluster
        if cluster is None:
            return []
        check_history(archive, cluster, read_position(cluster))
        if found := rebuild_segment(archive, cluster, part):
            return found
        # The copies get new names, because a concurrent cleanup may be about to delete the originals.
        originals = self._find_superseded(part)
        rest = replace(part, after=originals[-1].last) if originals else part
        recent = rebuild_segment(archive, cluster, rest) if part.after < rest.after < part.last else []
        if rest.after < part.last and not recent:
            return []
        copies = (
            replace(
                write_segment(archive, [Slice.of(each)], archive.segment(each).read_all(), each.restorable_from),
                thinned=each.thinned,
            )
            for each in originals
        )
        return [*copies, *recent]

    def _find_superseded(self, part: SegmentInfo) -> list[SegmentInfo]:
        """Return the longest chain of intact segments that `part` has replaced, from its beginning."""
        archive = self._archive
        manifests = islice(archive.list_manifests(), MAX_SEARCHED_MANIFESTS)
        known = {each for _, file in manifests for each in read_old_parts(archive, file)} - {part}
        chains: dict[bytes, list[SegmentInfo]] = {part.after: []}
        for each in sorted(known, key=lambda each: (each.after, each.name)):
            is_useful = each.after in chains and each.last not in chains and each.last <= part.last
            if is_useful and each.restorable_from <= part.restorable_from:
                with suppress(*DAMAGE_ERRORS):
                    archive.segment(each).check()
                    chains[each.last] = [*chains[each.after], each]
        return chains[max(chains)]

    def _repair_blobs(self) -> None:
        archive = self._archive
        failed: list[SegmentInfo] = []
        sizes = dict(self._unlisted_blobs(failed))
        for part in filter(self._is_damaged, failed):
            self._rewrite_segment(part)
        lost = {digest for digest, size in sizes.items() if not self._has_blob(digest, size)}
        if not lost:
            return
        parts = [
            part
            for part in self._segments_with_blobs()
            if any(digest in lost for digest, _ in archive.segment(part).blobs())
        ]
        self.pending |= {part.name: part.after for part in parts}
        if self._cluster is not None:
            check_history(archive, self._cluster, read_position(self._cluster))
        tids: dict[bytes, bytes] = {}  # the first transaction that needs each of the blobs
        for part in parts:
            if self._is_damaged(part):
                self._rewrite_segment(part)  # this uploads its blobs too
            elif part.name not in self._skipped:
                self._rewrite_blobs(part, lost, tids)
        archive.store.flush()
        self.pending.clear()
        lost = {each for each in lost if not self._has_blob(each, sizes[each])}
        self.lost += sorted(map(blob_name, lost))
        self._first_lost_blob = min((tid for each, tid in tids.items() if each in lost), default=MAX_TID)

    def _rewrite_blobs(self, part: SegmentInfo, lost: set[bytes], tids: dict[bytes, bytes]) -> None:
        """Upload the segment's blobs whose digests are in `lost` again, and remove those digests from the set."""
        archive, cluster, tid = self._archive, self._cluster, b""
        for item in archive.segment(part).read_all():
            if isinstance(item, TransactionHeader):
                tid = item.tid
            elif isinstance(item, Revision) and (blob := item.blob) and blob.digest in lost:
                tids[blob.digest] = min(tid, tids.get(blob.digest, tid))
                if cluster is not None and recopy_blob(archive, cluster, item.oid, tid, blob):
                    lost.remove(blob.digest)
                    self._log_rewrite(blob_name(blob.digest))

    def _segments_with_blobs(self) -> list[SegmentInfo]:
        return [part for part in self._archive.manifest.parts if part.blobs and part.name not in self._skipped]

    def _unlisted_blobs(self, failed: list[SegmentInfo]) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and size of each referenced blob that is a suspect, or not listed with that size.

        Segments whose blob index cannot be read are appended to `failed`.
        """

        def read_index(part: SegmentInfo) -> Iterator[tuple[bytes, int]]:
            try:
                yield from self._archive.segment(part).blobs()
            except Unavailable:
                raise
            except BackupError:
                failed.append(part)

        parts = self._segments_with_blobs()
        if not parts:
            return
        files = self._archive.store.files(BLOBS)
        file = next(files, None)
        for (digest, size), _ in groupby(heapq.merge(*map(read_index, parts))):
            name = blob_name(digest)
            while file is not None and file.name < name:
                file = next(files, None)
            if file is None or (file.name, file.size) != (name, size) or name in self._suspect_blobs:
                yield digest, size

    def _log_rewrite(self, name: str) -> None:
        log.warning("%s/%s was missing or corrupt, and is written again", self._archive.store.name, name)


def _drop_if_redundant(manifest: Manifest, part: SegmentInfo) -> Manifest | None:
    """Return `manifest` without `part` if the other segments have all its points in time, as for a shortcut."""
    rest = manifest.without_segments([part.name])
    is_redundant = rest.last == manifest.last and rest.can_restore(manifest.ranges())
    return rest if is_redundant and len(rest.parts) == len(manifest.parts) - 1 else None
