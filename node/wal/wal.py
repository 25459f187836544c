"""The write-ahead log of one node. A writer thread appends to it, and the event loop reads it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import google_crc32c
from raftstorage.node.raft.types import Entry, HardState
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.check import SegmentState
from raftstorage.node.wal.files import SYSTEM, Files
from raftstorage.node.wal.format import WalCorrupt, WalError
from raftstorage.node.wal.index import EntryIndex, Placement, RecordLocation
from raftstorage.node.wal.recovery import RecordedPosition, Recovery
from raftstorage.node.wal.segment import Segment

SEGMENT_BYTES = 64 << 20
#: MIN_SEGMENT_BYTES is the size of the first segment, since many databases stay small. It is also the fallback
#: when the disk has no space for a full segment, since the disk reserve may be smaller than that. Each segment is
#: at most SEGMENT_GROWTH times as large as the previous segment.
MIN_SEGMENT_BYTES, SEGMENT_GROWTH = 1 << 20, 4
CACHE_BYTES = 32 << 20
#: `shorten` does nothing to a log of up to this size. For a larger log, reading it at startup would take longer
#: than creating a new segment.
MAX_SHORT_LOG_BYTES = 4 << 10


class EntryFingerprint(NamedTuple):
    """Identifies one write of an entry to one log. An index and a term do not: both repeat after a restore.

    `salt` names the segment, and `offset` is the position in it. `checksum` covers the entry's data, and tells
    apart two copies of a segment that have grown separately.
    """

    log_index: int
    term: int
    salt: bytes
    offset: int
    checksum: int


class Wal:
    """A write-ahead log that implements `LogReader`. Create it with `Wal.open`.

    One thread writes, and another thread may read. Readers see only durable entries, and never wait for a write or
    a sync.

    Compaction takes three steps: `write_base` (writer), `compact` (reader), and `remove_obsolete_segments`
    (writer).
    """

    def __init__(
        self,
        files: Files,
        directory: Path,
        segment_bytes: int,
        min_segment_bytes: int,
        index: EntryIndex,
        recovery: Recovery,
        clock: Callable[[], float],
    ) -> None:
        self._files = files
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._min_segment_bytes = min_segment_bytes
        self._index = index
        self._recovery: Recovery | None = recovery  # None once the log is writable
        self._segments = {segment.sequence: segment for segment in recovery.segments}
        self._current: Segment  # set by `make_writable`
        self._hard_state = recovery.hard_state
        self._base = index.base  # the last compacted entry on disk; readers see it after `compact`
        self._first_needed_sequence = 0  # no reader uses a segment below this sequence number
        self._clock = clock
        self._failed = False
        #: Called in the writer thread for each new segment, with its path, its `unique_name`, and the
        #: `unique_name` of the previous segment.
        self.on_segment: Callable[[Path, str, str], object] = lambda path, name, before: None
        #: Called in the writer thread with the number of each new segment, once the segment is durable and before
        #: any entry is written to it. An exception counts as a failed write.
        self.record_sequence: Callable[[int], object] = lambda sequence: None
        #: Counts the completed steps of starting new segments, each of up to two syncs. A write that starts a
        #: segment needs up to six syncs, so without this counter, a slow disk would look like a stalled disk. Any
        #: thread may read the counter.
        self.rollover_steps = 0
        for segment in recovery.segments:
            segment.last_write_time = clock()

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        min_segment_bytes: int = MIN_SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        files: Files = SYSTEM,
        clock: Callable[[], float] = time.monotonic,
        read_only: bool = False,
        recorded: RecordedPosition | None = None,
    ) -> Wal:
        """Recover the log in `directory`, or create a new log.

        Args:
            segment_bytes: The size that new segments grow to. A larger batch gets a larger segment.
            min_segment_bytes: See MIN_SEGMENT_BYTES.
            cache_bytes: The size of the in-memory cache of recent entries.
            clock: Returns the time in seconds, for `compaction_point`.
            read_only: Change no file until `make_writable` is called.
            recorded: Lets a log without its newest segments be read. The caller must refuse such a log, or
                `reset` it to the applied entry.

        Raises:
            WalCorrupt: Durable data is corrupt or missing.
            WalError: The log has an unsupported format.
            OSError: A file operation failed.
        """
        files.make_directory(directory)
        index = EntryIndex(cache_bytes)
        found = Recovery(files, directory, index)
        found.read(recorded)
        wal = cls(files, directory, segment_bytes, min_segment_bytes, index, found, clock)
        if not read_only:
            wal.make_writable()
        return wal

    def make_writable(self) -> None:
        """Finish the recovery of a log that was opened read-only. After an OSError, the log is closed."""
        found, self._recovery = self._recovery, None
        if found is None:
            return
        try:
            self._files.sync_directory(self._directory.parent)
            found.repair()
            if not self._segments:
                size = max(min(self._segment_bytes, self._min_segment_bytes), fmt.PREAMBLE_BYTES + fmt.MARK_BYTES)
                self._segments[1] = Segment.create(
                    self._files, self._directory, 1, size, HardState(), (0, 0), 1, 0
                )
                self._segments[1].last_write_time = self._clock()
            self._current = self._segments[self.newest_sequence]
            if self._current.version != fmt.FORMAT:
                self._begin_segment(fmt.MARK_BYTES)
            elif found.segments and not found.is_marked:
                self._write_mark()
            self.compact(self._base[0])
        except BaseException:
            self._release()
            raise

    # ---- reading -------------------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        """The latest durable term and vote."""
        return self._hard_state

    @property
    def base(self) -> tuple[int, int]:
        """The index and term of the last compacted entry, or (0, 0) if the log was never compacted."""
        return self._index.base

    def first_index(self) -> int:
        """Return the index of the first entry that has not been compacted."""
        return self._index.base[0] + 1

    def last_index(self) -> int:
        """Return the index of the last entry, or the base index if the log is empty."""
        return self._index.last_index()

    def term(self, index: int) -> int:
        """Return the term of the entry or base at `index`. See `LogReader.term`."""
        return self._index.term(index) if index else 0

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return a range of entries, like `LogReader.entries`. Raises WalCorrupt or OSError if a read fails."""
        return [
            found if isinstance(found, Entry) else self._read(index, found)
            for index, found in self._index.locate(low, high, max_bytes)
        ]

    def _read(self, index: int, location: RecordLocation) -> Entry:
        segment = self._segments[location.sequence]
        record = segment.read(location.offset, location.length)
        entry = fmt.parse_entry(record[1]) if record is not None and record[0] == fmt.ENTRY else None
        if entry is None or entry.index != index:
            reason = f"the record of entry {index} does not match its checksum"
            raise WalCorrupt(segment.path, location.offset, reason)
        return entry

    def locate_entry(self, index: int) -> tuple[Path, str, int] | None:
        """Return the segment path, the unique segment name and the offset of an entry's data.

        Returns None if there is no such entry. Segments are append-only, so the blob store can hard-link the file
        and keep the offset.
        """
        location = self._index.location(index)
        if location is None:
            return None
        segment = self._segments[location.sequence]
        return (
            segment.path,
            segment.unique_name,
            location.offset + fmt.RECORD_HEADER_BYTES + fmt.ENTRY_HEADER_BYTES,
        )

    def read_fingerprint(self, index: int) -> EntryFingerprint | None:
        """Return the fingerprint of an entry, or None if there is no such entry. Raises like `entries`."""
        location = self._index.location(index)
        if location is None:
            return None
        try:
            (entry,) = self.entries(index, index + 1, 0)
        except IndexError:  # the writer thread has just reset the log
            return None
        salt = bytes.fromhex(self._segments[location.sequence].unique_name)
        return EntryFingerprint(index, entry.term, salt, location.offset, google_crc32c.value(entry.data))

    @property
    def newest_sequence(self) -> int:
        """The number of the newest segment, or 0 if a read-only log has no segment."""
        return max(list(self._segments), default=0)

    @property
    def file_names(self) -> Set[str]:
        """The unique names of all current segments, for the blob store."""
        return {segment.unique_name for segment in list(self._segments.values())}

    @property
    def active_segment(self) -> tuple[str, int]:
        """The unique name and end offset of the segment that is being appended to, for the blob store."""
        segment = self._current
        return segment.unique_name, segment.end

    def list_segments(self) -> tuple[SegmentState, ...]:
        """Return the state of all segments, oldest first, for a check of their files."""
        segments = list(self._segments.values())
        return tuple(SegmentState(each.sequence, each.path, each.end, each is segments[-1]) for each in segments)

    def has_segment(self, sequence: int) -> bool:
        """Return whether the log has the segment, and is not about to delete it."""
        return sequence in self._segments and sequence >= self._first_needed_sequence

    def last_index_of(self, sequence: int) -> int:
        """Return the index of the last entry in the segments up to `sequence`, or else the base index."""
        return self._index.last_before(sequence + 1, 0)

    @property
    def next_segment_bytes(self) -> int:
        """The space that a new segment takes immediately, unless its first write needs more."""
        return min(self._segment_bytes, SEGMENT_GROWTH * self._current.size)

    def bytes_on_disk(self) -> int:
        """Return the total size of all segments, including preallocated space."""
        return sum(segment.size for segment in list(self._segments.values()))

    def bytes_after(self, index: int) -> int:
        """Return the size of the records after entry `index`, not counting compacted entries."""
        begin = self._index.start_position(index + 1)
        if begin is None:
            return 0
        sequence, offset = begin
        later = [segment for segment in list(self._segments.values()) if segment.sequence >= sequence]
        return sum(segment.end - fmt.PREAMBLE_BYTES for segment in later) - (offset - fmt.PREAMBLE_BYTES)

    def compaction_point(self, *, max_bytes: int | None = None, max_seconds: float | None = None) -> int:
        """Return the lowest index to compact up to so that the rest of the log meets the given limits.

        Returns the base index if the log already meets them. `max_bytes` counts all records, not only entries.
        `max_seconds` applies to whole segments, by the time of their last entry. Recovered segments count as
        written when the log was opened.
        """
        segments = list(self._segments.values())  # in ascending sequence order
        cut = self._index.base[0]
        if max_seconds is not None:
            oldest = self._clock() - max_seconds
            too_old = [segment.sequence for segment in segments if segment.last_write_time < oldest]
            cut = max(cut, self._index.last_before(too_old[-1] + 1, 0) if too_old else 0)
        if max_bytes is not None:
            left = max_bytes
            for segment in reversed(segments):
                begin, end = fmt.PREAMBLE_BYTES, segment.end
                if end - begin > left:
                    return max(cut, self._index.last_before(segment.sequence, end - left))
                left -= end - begin
        return cut

    def compact(self, index: int) -> None:
        """Hide the entries up to `index` from readers. This does no I/O.

        Call this from the reader thread: the call also signals that the reader has finished with the segments that
        hold those entries. Raises WalError unless `write_base` has already recorded a compaction up to at least
        `index` on disk.
        """
        if index > self._base[0]:
            raise WalError(f"cannot compact up to entry {index}: the base is entry {self._base[0]}")
        # Read the current segment's number before compacting. Concurrent appends then go to that segment or a
        # later segment.
        current = self._current.sequence
        self._index.compact(index)
        first = self._index.first_sequence()
        self._first_needed_sequence = current if first is None else first

    # ---- writing -------------------------------------------------------------------------------------

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Durably write the hard state and entries, replacing any existing entries from the first new index on.

        Raises WalError, and changes nothing, if the entries would leave a gap. After an OSError the state on disk
        is unknown: all later writes raise WalError, and the process must exit.
        """
        self.write_many([(hard_state, entries)])

    def write_many(
        self,
        writes: Sequence[tuple[HardState | None, Sequence[Entry]]],
        meanwhile: Callable[[], object] | None = None,
    ) -> None:
        """Perform several writes in order with a single sync (group commit). Errors are the same as for `write`.

        `meanwhile()` is called while the disk is writing. An exception from it counts as a failed write.
        """
        parts, placed, end = self._encode_batch(writes)
        if len(parts) == 1:
            return
        if end > self._current.size:
            self._begin_segment(end - self._current.end)
            parts, placed, _ = self._encode_batch(writes)
        self._append(parts, meanwhile)
        if placed:
            self._current.last_write_time = self._clock()
            self._index.publish(placed)
        for state, _ in writes:
            if state is not None:
                self._hard_state = state

    def _encode_batch(
        self, writes: Sequence[tuple[HardState | None, Sequence[Entry]]]
    ) -> tuple[list[bytes], list[tuple[Entry, Placement]], int]:
        """Encode a batch. Return the buffers to append, the location of each entry, and the new end offset.

        The first buffer is a mark. Raises WalError if an entry would leave a gap or is at or below the base.
        """
        segment, last = self._current, self._index.last_index()
        start, offset = segment.seed, segment.end + fmt.MARK_BYTES
        parts = [fmt.mark(start, segment.end)]
        placed: list[tuple[Entry, Placement]] = []
        for state, entries in writes:
            if state is not None:
                parts.append(fmt.state(start, offset, state))
                offset += fmt.STATE_BYTES
            for entry in entries:
                if not self._base[0] < entry.index <= last + 1:
                    raise WalError(
                        f"entry {entry.index} cannot follow entry {last} in a log with base {self._base[0]}"
                    )
                last = entry.index
                begin, data = fmt.entry(start, offset, entry)
                parts += begin, data
                length = len(begin) + len(data)
                placed.append((entry, (segment.sequence, offset, length)))
                offset += length
        return parts, placed, offset

    def write_base(self, index: int) -> None:
        """Durably record that a snapshot covers the entries up to `index`, so that recovery does not need them.

        Readers see the new base after `compact`. Does nothing if the base is already at or after `index`. Raises
        WalError if `index` is beyond the last entry. Other errors are the same as for `write`.
        """
        if index > self.last_index():
            raise WalError(f"entry {index} cannot be the base of a log that ends at {self.last_index()}")
        if index > self._base[0]:
            self._write_base(index, self._index.term(index), None)

    def _write_base(self, index: int, term: int, state: HardState | None) -> None:
        self._ensure_space(fmt.MARK_BYTES + fmt.STATE_BYTES + fmt.BASE_BYTES)
        start, offset = self._current.seed, self._current.end
        data = fmt.mark(start, offset)
        if state is not None:
            data += fmt.state(start, offset + len(data), state)
        data += fmt.base(start, offset + len(data), index, term)
        self._append([data])
        self._base = (index, term)
        self._hard_state = state or self._hard_state

    def reset(self, index: int, term: int, hard_state: HardState | None = None) -> None:
        """Durably record an installed snapshot that ends at (index, term), along with `hard_state` if given.

        If the log contains that entry, this acts like `write_base`, and the caller then calls `compact`. Otherwise
        all entries are discarded, and readers see the empty log immediately. Raises WalError if the base is
        already after `index`, or is at `index` with another term. Other errors are the same as for `write`.
        """
        if index < self._base[0] or (index == self._base[0] and term != self._base[1]):
            raise WalError(f"cannot reset the log to base {(index, term)}: the base is {self._base}")
        if index <= self.last_index() and self._index.term(index) == term:
            self._write_base(index, term, hard_state)
            return
        # The older segments stay on disk until `remove_obsolete_segments`. Recovery ignores their entries, because
        # the new segment starts right after its own base.
        self._begin_segment(fmt.MARK_BYTES, hard_state, (index, term))
        self._base = (index, term)
        self._hard_state = hard_state or self._hard_state
        self._index.reset(index, term)

    def end_segment(self, sequence: int) -> None:
        """Append no more to the segment `sequence`, so that it can be deleted. Errors are as for `write`."""
        if self._current.sequence == sequence:
            self._begin_segment(fmt.MARK_BYTES)

    def shorten(self) -> None:
        """Replace the log with one small, empty segment, unless it is already short. Startup reads the entire log.

        Call this only at shutdown, when no other thread uses the log and a durable snapshot covers all entries.
        Errors are the same as for `write`.
        """
        index = self.last_index()
        if self._current.end > min(MAX_SHORT_LOG_BYTES, self._min_segment_bytes // 4) or len(self._segments) > 1:
            base = index, self.term(index)
            self._begin_segment(fmt.MARK_BYTES, base=base, size=self._min_segment_bytes)
            self._base = base
            self.compact(index)
            self.remove_obsolete_segments()

    @property
    def obsolete_segments(self) -> int:
        """The number of segments that `remove_obsolete_segments` can delete. Use this from the reader thread."""
        return sum(sequence < self._first_needed_sequence for sequence in list(self._segments))

    def remove_obsolete_segments(self, limit: int | None = None) -> int:
        """Delete up to `limit` fully compacted segments, oldest first, and return the number of bytes freed.

        Deleting a segment takes as long as many writes. A crash may leave any subset of the segments on disk; the
        next compaction deletes them. Errors are the same as for `write`.
        """
        gone = [sequence for sequence in self._segments if sequence < self._first_needed_sequence][:limit]
        if not gone:
            return 0
        self._check_usable()
        try:
            size = 0
            for sequence in gone:
                with suppress(FileNotFoundError):  # a node compacts its log after it has lost a segment
                    self._files.remove(self._segments[sequence].path)
                segment = self._segments.pop(sequence)
                size += segment.size
                segment.close()
            self._files.sync_directory(self._directory)
        except BaseException:
            self._failed = True
            raise
        return size

    def _append(self, parts: Sequence[bytes], meanwhile: Callable[[], object] | None = None) -> None:
        self._check_usable()
        try:
            self._current.append(parts, meanwhile)
        except BaseException:
            self._failed = True
            raise

    def _check_usable(self) -> None:
        # After a failed sync the kernel marks the unwritten pages as clean, so a successful retry proves nothing.
        if self._failed:
            raise WalError("cannot write to the log: an earlier write failed")

    def _ensure_space(self, needed: int) -> None:
        """Start a new segment if the current segment has fewer than `needed` bytes left."""
        current = self._current
        if current.end + needed > current.size:
            self._begin_segment(needed)

    def _begin_segment(
        self, needed: int, state: HardState | None = None, base: tuple[int, int] | None = None, size: int = 0
    ) -> None:
        """Start a new segment.

        `state`, `base` and `size` override the current hard state, base and default size.
        """
        self._check_usable()
        current = self._current
        first_index = self.last_index() + 1 if base is None else base[0] + 1
        needed += fmt.PREAMBLE_BYTES
        try:
            segment = Segment.create(
                self._files,
                self._directory,
                current.sequence + 1,
                max(size or self.next_segment_bytes, needed),
                state or self._hard_state,
                base or self._base,
                first_index,
                current.end,
                max(self._min_segment_bytes, needed),
            )
            segment.last_write_time = self._clock()
            self._segments[segment.sequence] = self._current = segment
            self.rollover_steps += 1
            self.record_sequence(segment.sequence)
            self.rollover_steps += 1
        except BaseException:
            self._failed = True
            raise
        self.on_segment(segment.path, segment.unique_name, current.unique_name)

    def _write_mark(self) -> None:
        """Append a MARK record, which shows the next recovery that all earlier records were durable."""
        self._ensure_space(fmt.MARK_BYTES)
        self._append([fmt.mark(self._current.seed, self._current.end)])

    def close(self) -> None:
        """Write a final mark, unless the log is read-only, and close the files.

        An OSError loses only the mark: all entries are already durable.
        """
        try:
            if self._segments and not self._failed and self._recovery is None:
                self._write_mark()
        finally:
            self._release()

    def _release(self) -> None:
        for segment in self._segments.values():
            segment.close()
        self._segments.clear()
