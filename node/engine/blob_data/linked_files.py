"""The files that hold blob chunks for all databases of a node, and the deletion of unreferenced files.

The databases share the log, so one linked log segment can hold chunks of several databases. A file is deleted only
if no database refers to it.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path

import google_crc32c
from raftstorage.node.engine.catalog import Catalog
from raftstorage.node.engine.reclaim_counters import CHECKED_FILES
from raftstorage.node.engine.schema import LINKED_CHUNKS_FORMAT, FileExtent, read_file_extent, seal
from raftstorage.node.engine.state import SharedState
from raftstorage.node.engine.store.blob_files import BlobFiles, LogSegment, LogSegments
from raftstorage.node.engine.store.bounded_scan import BoundedScan
from raftstorage.node.engine.store.kv import NAMED_FAMILIES, Change, KeyValueStore
from raftstorage.node.engine.types import EngineError, classify_failure

#: If blobs use less than this fraction of a linked file, their chunks are copied out and the file is deleted.
MIN_USED_FRACTION = 1 / 2
#: Number of file extents scanned, and number of chunks copied, in one cleanup step.
EXTENTS_PER_STEP, CHUNKS_PER_STEP = 5_000, 4
#: Each family of the shared store that refers to files, and the family that its chunks are copied to.
_COPY_TARGETS = {"kept": "blobs", NAMED_FAMILIES["kept"]: NAMED_FAMILIES["blobs"]}


class LinkedFiles:
    """Links log segments into the store's directory, and removes the linked files that are no longer needed."""

    #: Number of newly linked files after which the node looks for files that are mostly unused.
    cleanup_threshold = 16

    def __init__(self, shared: SharedState, catalog: Catalog) -> None:
        self._shared = shared
        self._catalog = catalog
        #: The log that holds the entries being applied.
        self.log_segments: LogSegments | None = None
        self._linked_count = 0  # Files linked since `remove_unused_files` last ran.
        self._last_file = b""
        # The linked files that were still part of the log when blobs in them may have been dropped or offloaded.
        self._postponed = frozenset[str]()
        # The linked files before `_last_file` in the log. All their entries are applied.
        self._applied_files = frozenset[str]()
        # The family and key of each chunk to copy out of a mostly unused file.
        self._copy_queue: deque[tuple[str, bytes]] = deque()

    def reload(self) -> None:
        """Discard the pending work of the previous store, and count the files that no cleanup has seen."""
        self._copy_queue = deque()
        self._applied_files, self._last_file = frozenset(), b""
        files, checked = len(self._shared.store.blob_files.sizes()), CHECKED_FILES.read(self._shared.store)
        self._linked_count = files - checked if files >= checked else files  # A cleanup may have been cut short.
        if self._can_drop_or_offload:
            self.schedule_cleanup()  # The node may have stopped before it freed dropped or offloaded blobs.

    @property
    def _can_drop_or_offload(self) -> bool:
        """Whether blobs may have been dropped with a named database, or offloaded."""
        return self._catalog.has_had_named_databases or self._shared.offload_state.epoch > 0

    def link_entry(self, index: int) -> tuple[bytes, int] | None:
        """Link the log segment that holds entry `index`, and return the file and the offset of the entry's data.

        Returns None if the segment cannot be linked.
        """
        location = None if self.log_segments is None else self.log_segments.locate_entry(index)
        if location is None or not self._shared.store.blob_files.link_segment(LogSegment(*location[:2])):
            return None
        self._shared.format = max(self._shared.format, LINKED_CHUNKS_FORMAT)
        file = bytes.fromhex(location[1])
        if file != self._last_file:
            self._applied_files = (self._applied_files | {self._last_file.hex()}) & self._files_in_log()
            self._last_file = file
            self._linked_count += 1
        return file, location[2]

    def prelink_segment(self, path: Path, name: str, previous_name: str) -> None:
        """Hard-link a new log segment into the chunk store in advance, if the previous segment held blob chunks.

        More chunks are then likely to follow. The log's writer thread calls this method, so that `link_entry`
        does not have to wait for the disk later.
        """
        if self._last_file.hex() == previous_name:
            self._shared.store.blob_files.link_segment(LogSegment(path, name))

    def list_files_outside_log(self, store: KeyValueStore) -> dict[str, int]:
        """Return the size, by name, of each linked file that is no longer part of the Raft log.

        The log entries in these files are applied and durable.
        """
        sizes = store.blob_files.sizes()  # Read the sizes first, to exclude any file that is linked concurrently.
        in_log = self._files_in_log()
        return {name: size for name, size in sizes.items() if name not in in_log}

    def _files_in_log(self) -> frozenset[str]:
        return frozenset(() if self.log_segments is None else self.log_segments.file_names)

    def linked_bytes(self) -> int:
        """Return the total size of the linked files that are no longer part of the Raft log."""
        return sum(self.list_files_outside_log(self._shared.store).values())

    # ---- removal -------------------------------------------------------------------------------------

    @property
    def is_cleanup_due(self) -> bool:
        """Whether enough files were linked to justify a search for unused files, or one has left the log."""
        return self._linked_count >= self.cleanup_threshold or not self._postponed <= self._files_in_log()

    @property
    def checked_count(self) -> int:
        """The number of files that were linked before the latest cleanup began, and still exist."""
        return max(0, len(self._shared.store.blob_files.sizes()) - self._linked_count)

    def schedule_cleanup(self) -> None:
        """Request an early search for unreferenced files, which a crash may have left behind."""
        self._linked_count = self.cleanup_threshold

    @property
    def has_pending_copies(self) -> bool:
        """Whether chunks are queued for `copy_pending_chunks`. Check this between steps of space reclamation."""
        return bool(self._copy_queue)

    def copy_pending_chunks(self) -> None:
        """Copy a few queued chunks from mostly unused files into the store. This writes to the store."""
        changes: list[Change] = []
        for _ in range(min(CHUNKS_PER_STEP, len(self._copy_queue))):
            family, key = self._copy_queue.popleft()
            sealed = self._shared.store.get(family, key)
            if sealed is not None:  # The blob may have been deleted since the chunk was queued.
                chunk = read_extent(self._shared.store.blob_files, key, sealed)
                changes += [(_COPY_TARGETS[family], key, seal(chunk)), (family, key, None)]
        if changes:
            self._shared.store.write(changes)

    def remove_unused_files(self, store: KeyValueStore) -> Iterator[int]:
        """Delete the files that no blob needs, and queue the chunks of mostly unused files for copying.

        Yields 0 after each step, to let other work run. After each step the caller must call `copy_pending_chunks`
        as long as `has_pending_copies` is true.
        """
        self._linked_count = 0
        applied_in_log: list[bytes] = []
        if self._can_drop_or_offload:
            self._postponed = self._files_in_log().intersection(store.blob_files.sizes())
        if self._shared.offload_state.epoch:
            # Unlinking a segment of the log frees no space, but keeps offloaded blobs out of Raft snapshots.
            applied_in_log = [bytes.fromhex(name) for name in sorted(self._postponed & self._applied_files)]
        # Choose the candidate files before scanning the references. All entries in the candidates are applied,
        # so no new reference to them can appear.
        candidates = {bytes.fromhex(name): size for name, size in self.list_files_outside_log(store).items()}
        for last in (False, True):
            if not (candidates or applied_in_log):
                return
            used: Counter[bytes] = Counter()
            for extents in scan_extents(store, EXTENTS_PER_STEP):
                for _key, extent in extents:
                    used[extent.file] += extent.length
                yield 0
            unused = [file.hex() for file in dict.fromkeys([*candidates, *applied_in_log]) if not used[file]]
            applied_in_log = []
            if unused:
                store.flush()  # The deletion of the references must be durable before the files are removed.
                store.blob_files.remove(unused)
                self._postponed -= frozenset(unused)
            if not last:
                candidates = {
                    file: size for file, size in candidates.items() if 0 < used[file] < size * MIN_USED_FRACTION
                }
                for extents in scan_extents(store, EXTENTS_PER_STEP) if candidates else ():
                    self._copy_queue.extend(key for key, kept in extents if kept.file in candidates)
                    yield 0


def scan_extents(store: KeyValueStore, batch_size: int) -> Iterator[list[tuple[tuple[str, bytes], FileExtent]]]:
    """Yield the file extents of all databases in batches, each extent with its family and key.

    No store iterator stays open between batches.
    """
    for family in _COPY_TARGETS:
        start = b""
        while True:
            scan = BoundedScan(store, family)  # This runs in a worker thread, but an iterator holds the GIL.
            items = list(itertools.islice(scan.forward(start), batch_size))
            if not (items or scan.paused_at):
                break
            yield [((family, key), read_file_extent(key, sealed)) for key, sealed in items]
            start = scan.paused_at or items[-1][0] + b"\0"


def read_extent(files: BlobFiles, key: bytes, sealed: bytes) -> bytes:
    """Read and verify the chunk that a value of the `kept` family points to. Raises EngineError on failure."""
    extent = read_file_extent(key, sealed)
    try:
        data = files.read(extent.file.hex(), extent.offset, extent.length)
    except OSError as error:
        raise classify_failure(error, f"cannot read blob chunk {key.hex()}: {error}") from error
    if len(data) != extent.length or int(google_crc32c.value(data)) != extent.crc32c:
        raise EngineError(f"checksum mismatch for blob chunk {key.hex()}: file {extent.file.hex()} is corrupt")
    return data
