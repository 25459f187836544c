"""Detection of missing, truncated and corrupt files in a backup, and their repair from the database."""

from __future__ import annotations

import heapq
import logging
from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING

from raftstorage.client.backup.manifest import BLOBS, SEGMENTS, Archive, SegmentInfo, blob_name
from raftstorage.client.backup.segment import Revision, TransactionHeader
from raftstorage.client.backup.stores import BackupError, Corrupt, Missing, Unavailable
from raftstorage.ops.ancestry import read_position
from raftstorage.ops.backups.source_site import check_history
from raftstorage.ops.backups.writer import rebuild_segment, recopy_blob

if TYPE_CHECKING:
    from raftstorage.client.cluster import Cluster

log = logging.getLogger(__name__)


class FileCheck:
    """One pass over a backup's files. A problem with one file does not stop the pass.

    The methods raise Unavailable if the store is unreachable, and BackupError if a replacement cannot be written.
    """

    def __init__(self, archive: Archive, cluster: Cluster) -> None:
        self._archive = archive
        self._cluster = cluster
        #: Names of the files that are missing or corrupt, and that the database cannot replace.
        self.lost: list[str] = []
        #: The store's error for each segment that exists but cannot be read, such as an archived one.
        self.unreadable: list[str] = []
        self._skipped: set[str] = set()  # names of the lost and the unreadable segments

    def repair_all(self) -> None:
        """Rewrite the segments and blobs that are missing, truncated, or have a corrupt index.

        A listing is compared with the manifest and with the segments' blob indexes. No transaction and no blob is
        read unless something is wrong.
        """
        self._archive.refresh()
        sizes = {file.name: file.size for file in self._archive.store.files(SEGMENTS)}
        for part in self._archive.manifest.parts:
            if sizes.get(part.name) != part.size and not self._exists(part.name, part.size):
                self._rewrite_segment(part)
        self._repair_blobs()

    def repair_segment(self, part: SegmentInfo) -> None:
        """Read a suspect segment completely, and rewrite it if it is missing or corrupt."""
        try:
            for _ in self._archive.segment(part).read_all():
                pass
        except Unavailable:
            raise
        except BackupError:
            self._handle_read_error(part)

    def _exists(self, name: str, size: int) -> bool:
        """Check one file directly, because a listing can be stale or incomplete."""
        found = self._archive.store.stat(name)
        return found is not None and found.size == size

    def _handle_read_error(self, part: SegmentInfo) -> None:
        """Rewrite a segment that failed to load, unless the store denies access or it needs another key."""
        try:
            self._archive.store.read(part.name, 0, 1)
        except Unavailable:
            raise
        except (Missing, Corrupt):
            pass
        except BackupError as error:
            self.unreadable.append(str(error))
            self._skipped.add(part.name)
            return
        self._rewrite_segment(part)

    def _rewrite_segment(self, part: SegmentInfo) -> None:
        archive, cluster = self._archive, self._cluster
        check_history(archive, cluster, read_position(cluster))
        found = rebuild_segment(archive, cluster, part)
        if found:
            archive.publish(lambda old: archive.replace_segments(old, [part], found))
            self._log_rewrite(part.name)
        else:
            self.lost.append(part.name)
            self._skipped.add(part.name)

    def _repair_blobs(self) -> None:
        archive, cluster = self._archive, self._cluster
        failed: list[SegmentInfo] = []
        sizes = dict(self._unlisted_blobs(failed))
        for part in failed:
            self._handle_read_error(part)
        lost = {digest for digest, size in sizes.items() if not self._exists(blob_name(digest), size)}
        if not lost:
            return
        check_history(archive, cluster, read_position(cluster))
        for part in self._segments_with_blobs():
            if any(digest in lost for digest, _ in archive.segment(part).blobs()):
                self.repair_segment(part)
                if part in self._segments_with_blobs():
                    self._rewrite_blobs(part, lost)
        archive.store.flush()
        # Rewriting a segment has uploaded its blobs too.
        self.lost += sorted(blob_name(each) for each in lost if not self._exists(blob_name(each), sizes[each]))

    def _rewrite_blobs(self, part: SegmentInfo, lost: set[bytes]) -> None:
        """Upload the segment's blobs whose digests are in `lost` again, and remove those digests from the set."""
        archive, cluster, tid = self._archive, self._cluster, b""
        for item in archive.segment(part).read_all():
            if isinstance(item, TransactionHeader):
                tid = item.tid
            elif isinstance(item, Revision):
                blob = item.blob
                if blob and blob.digest in lost and recopy_blob(archive, cluster, item.oid, tid, blob):
                    lost.remove(blob.digest)
                    self._log_rewrite(blob_name(blob.digest))

    def _segments_with_blobs(self) -> list[SegmentInfo]:
        return [part for part in self._archive.manifest.parts if part.blobs and part.name not in self._skipped]

    def _unlisted_blobs(self, failed: list[SegmentInfo]) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and size of each referenced blob that the store does not list with that size.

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
            if file is None or (file.name, file.size) != (name, size):
                yield digest, size

    def _log_rewrite(self, name: str) -> None:
        log.warning("%s/%s was missing or corrupt, and is written again", self._archive.store.name, name)
