"""Detection of missing, truncated and corrupt files in a backup, and their repair.

A segment is rewritten from the database. If a pack prevents that, the segments that it replaced may still exist.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import groupby, islice
from operator import itemgetter
from struct import Struct

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.external_sort import ExternalSorter
from raftstorage.client.backup.manifest import BLOBS, Manifest, SegmentInfo, blob_name
from raftstorage.client.backup.segment import Revision, TransactionHeader
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, File, Store, Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.ops.backups.cleanup import MAX_SEARCHED_MANIFESTS, Verifier, read_old_parts
from raftstorage.ops.backups.compaction import Slice, write_segment
from raftstorage.ops.backups.reads import BLOB_ENTRY, sort_blobs, track_reads
from raftstorage.ops.backups.source_site import check_history
from raftstorage.ops.backups.writer import rebuild_segment, recopy_blob
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.ops.output.progress import track_items
from raftstorage.ops.supervision import report_progress, report_transfer
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import MAX_TID, Z64, previous_tid

log = logging.getLogger(__name__)

#: A revision with a blob: the blob's digest and size, the tid, and the oid.
_BLOB_USE = Struct(">32sQ8s8s")


class FileCheck:
    """One pass over a backup's files. A problem with one file does not stop the pass.

    Without a `cluster`, nothing is repaired, and every damaged file counts as lost. The methods raise Unavailable
    if the store is unreachable, and BackupError if a replacement cannot be written. `suspects` are the names of
    files that were found damaged before. `verifier` remembers the intact segments for a prune or a cleanup.
    """

    def __init__(
        self,
        archive: Archive,
        cluster: Cluster | None = None,
        suspects: Collection[str] = (),
        verifier: Verifier | None = None,
    ) -> None:
        self._archive = archive
        self.verifier = verifier or Verifier()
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
        with track_reads(self._archive, "checking files"):
            damaged = self._find_damaged(self._archive.manifest.parts, reads_after)
            self.pending |= {part.name: max(part.after, part.restorable_from) for part in damaged}
            for part in damaged:
                self._rewrite_segment(part)
            self._repair_blobs()

    def _find_damaged(self, parts: Collection[SegmentInfo], reads_after: bytes) -> list[SegmentInfo]:
        """Return the missing and corrupt segments. Those that begin before `reads_after` are not read."""
        unread = [part for part in parts if part.after < reads_after]
        with RequestWindow() as window:
            exists = dict(window.map(lambda part: self._exists(part.name, part.size), unread))
        return [part for part in parts if (not exists[part] if part in exists else self._is_damaged(part))]

    def _is_damaged(self, part: SegmentInfo) -> bool:
        try:
            self.verifier.verify_afresh(self._archive, part)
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
            self._archive.check_blob(digest)
        except DAMAGE_ERRORS:
            return False
        return True

    def _rewrite_segment(self, part: SegmentInfo) -> None:
        archive = self._archive
        self.pending[part.name] = max(part.after, part.restorable_from)
        archive.reload()
        # Another run may have replaced the segment, or a proxy may have answered 404 while the store was down.
        if part in archive.manifest.parts and self._is_damaged(part):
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

        def read_parts(manifest: tuple[int, File]) -> Sequence[SegmentInfo]:
            try:
                return read_old_parts(archive, manifest[1])
            except Unavailable:
                raise
            except BackupError as error:  # an archived manifest, for example, must not prevent the repair
                log.info("skipping an old manifest: %s", error)
                return ()

        with RequestWindow() as window:
            listed = window.map(read_parts, manifests)
            known = {each for _, parts in listed for each in parts} - {part}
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
        unlisted = sort_blobs(self._unlisted_blobs(failed))
        for part in filter(self._is_damaged, failed):
            self._rewrite_segment(part)
        lost = sort_blobs(self._find_lost(unlisted))
        if not len(lost):
            return
        parts = [
            part
            for part in self._segments_with_blobs()
            if any(_select_blobs((BLOB_ENTRY.pack(*each) for each in archive.segment(part).blobs()), lost))
        ]
        self.pending |= {part.name: part.after for part in parts}
        if self._cluster is not None:
            check_history(archive, self._cluster, read_position(self._cluster))
        uses = ExternalSorter(_BLOB_USE.size)
        for part in parts:
            if self._is_damaged(part):
                self._rewrite_segment(part)  # this uploads its blobs too
            elif part.name not in self._skipped:
                self._add_blob_uses(part, uses)
        if self._cluster is not None:
            with flush_afterwards(archive.store):
                self._rewrite_blobs(self._cluster, _select_blobs(uses, lost), len(lost))
        self.pending.clear()
        lost = sort_blobs(self._find_lost(lost))
        self.lost += (blob_name(digest) for digest, _ in map(BLOB_ENTRY.unpack, lost))
        tids = (tid for _, _, tid, _ in map(_BLOB_USE.unpack, _select_blobs(uses, lost)))
        self._first_lost_blob = min(tids, default=MAX_TID)

    def _find_lost(self, blobs: ExternalSorter) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and size of each of `blobs` that is missing or corrupt."""
        with RequestWindow() as window, track_items("checking blobs", "blobs", len(blobs)) as advance:
            for blob, is_intact in window.map(
                lambda blob: self._has_blob(*blob), map(BLOB_ENTRY.unpack, blobs), itemgetter(1)
            ):
                advance()
                if not is_intact:
                    yield blob

    def _add_blob_uses(self, part: SegmentInfo, uses: ExternalSorter) -> None:
        tid = b""
        for item in self._archive.segment(part).read_all():
            if isinstance(item, TransactionHeader):
                tid = item.tid
            elif isinstance(item, Revision) and item.blob:
                uses.add(_BLOB_USE.pack(item.blob.digest, item.blob.size, tid, item.oid))
                uses.spill_if_full()

    def _rewrite_blobs(self, cluster: Cluster, uses: Iterable[bytes], total: int) -> None:
        """Upload each blob in the sorted `uses` again, from a revision in the database or from a spare copy."""

        def rewrite(same: list[tuple[bytes, int, bytes, bytes]]) -> bool:
            digest, size, _, _ = same[0]
            report_transfer(size)
            if any(recopy_blob(self._archive, cluster, oid, tid, digest) for _, _, tid, oid in same):
                return True
            try:
                self._archive.copy_blob(digest, blob_name(digest))
            except DAMAGE_ERRORS:
                return False
            return True

        blobs = (list(same) for _, same in groupby(map(_BLOB_USE.unpack, uses), key=itemgetter(0)))
        with RequestWindow() as window, track_items("repairing", "blobs", total) as advance:
            for same, is_rewritten in window.map(rewrite, blobs, lambda same: same[0][1]):
                advance()
                if is_rewritten:
                    self._log_rewrite(blob_name(same[0][0]))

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
            report_progress()
            name = blob_name(digest)
            while file is not None and file.name < name:
                file = next(files, None)
            if file is None or (file.name, file.size) != (name, size) or name in self._suspect_blobs:
                yield digest, size

    def _log_rewrite(self, name: str) -> None:
        log.warning("%s/%s was missing or corrupt, and is written again", self._archive.store.name, name)


@contextmanager
def flush_afterwards(store: Store) -> Iterator[None]:
    """Make the blobs that the block writes durable, even if it fails, because later checks accept them.

    After a kill, or an interrupt that leaves workers running, a temporary file stays behind. The next run's flush
    then covers those blobs.
    """

    def finish() -> None:
        store.flush()
        marker.unlink(missing_ok=True)

    marker = store.create_temporary_file()
    try:
        yield
    except Exception:
        finish()
        raise
    finish()


def _select_blobs(entries: Iterable[bytes], blobs: ExternalSorter) -> Iterator[bytes]:
    """Yield those of the sorted `entries` that start with one of `blobs`."""
    remaining = iter(blobs)
    blob = next(remaining, None)
    for entry in entries:
        while blob is not None and blob < entry[: BLOB_ENTRY.size]:
            blob = next(remaining, None)
        if blob is None:
            return
        if entry.startswith(blob):
            yield entry


def _drop_if_redundant(manifest: Manifest, part: SegmentInfo) -> Manifest | None:
    """Return `manifest` without `part` if the other segments have all its points in time, as for a shortcut."""
    rest = manifest.without_segments([part.name])
    is_redundant = rest.last == manifest.last and rest.can_restore(manifest.ranges())
    return rest if is_redundant and len(rest.parts) == len(manifest.parts) - 1 else None
