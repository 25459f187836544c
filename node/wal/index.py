"""Maps log indexes to locations on disk and caches recent entries.

Shared by the writer thread and the event loop.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from raftstorage.node.raft.types import Entry
from raftstorage.node.wal import format as fmt
from raftstorage.proto.util.threads import shared_lock

_OFFSET_BITS = 40
_OFFSET_MASK = (1 << _OFFSET_BITS) - 1
_PAGE_BITS = 12
_PAGE_MASK = (1 << _PAGE_BITS) - 1
_ROW = 3  # integers stored per entry: position, length and term
_NUMBER_BYTES = 8
#: Approximate memory that a cached Entry uses in addition to its data.
_ENTRY_OVERHEAD_BYTES = 200
#: The number of compacted entries to evict from the cache for each appended entry.
_EVICTIONS_PER_APPEND = 8


class RecordLocation(NamedTuple):
    """The location of a record on disk: the segment's sequence number, and the offset and length in bytes."""

    sequence: int
    offset: int
    length: int


#: The fields of a RecordLocation. Every append creates them, and a plain tuple is cheaper.
Placement = tuple[int, int, int]


class EntryIndex:
    """The location and term of each entry after the base, plus a cache of recent entries of up to `cache_bytes`.

    Locations are stored in pages of 4096 entries, so that compaction drops pages without moving the rest. The lock
    is never held during I/O.
    """

    def __init__(self, cache_bytes: int) -> None:
        self._cache_bytes = cache_bytes
        self._base = (0, 0)
        self._last = 0
        self._pages: dict[int, array[int]] = {}
        # The cache holds the entries from _recent_low to the last index. Some may already be compacted.
        self._recent: dict[int, Entry] = {}
        self._recent_low = 1
        self._recent_bytes = 0
        self._lock = shared_lock()

    @property
    def base(self) -> tuple[int, int]:
        """The index and term of the last compacted entry."""
        return self._base

    def last_index(self) -> int:
        """Return the index of the last entry, or the base index if the log is empty."""
        return self._last

    def term(self, index: int) -> int:
        """Return the term of the entry or base at `index`. Raises IndexError if there is no such entry."""
        with self._lock:
            base_index, base_term = self._base
            if index == base_index:
                return base_term
            if not base_index < index <= self._last:
                raise IndexError(index)
            return self._pages[index >> _PAGE_BITS][_ROW * (index & _PAGE_MASK) + 2]

    def publish(self, placed: Sequence[tuple[Entry, Placement]]) -> None:
        """Make entries visible to readers atomically.

        Each entry must be above the base, and replaces any existing entries from its index on.
        """
        with self._lock:
            for entry, location in placed:
                term, index, _kind, data = entry
                self._put(index, term, location)
                self._recent[index] = entry
                self._recent_bytes += len(data) + _ENTRY_OVERHEAD_BYTES
            if self._recent_bytes > self._cache_bytes or self._recent_low <= self._base[0]:
                self._evict_some(_EVICTIONS_PER_APPEND * len(placed))

    def _evict_some(self, limit: int) -> None:
        """Evict entries until the cache fits its size limit, and evict up to `limit` compacted entries.

        Evicting all compacted entries in one go would hold the lock for too long.
        """
        forgotten = min(self._base[0] + 1 - self._recent_low, limit)
        while forgotten > 0 or self._recent_bytes > self._cache_bytes:
            self._evict(self._recent_low)
            self._recent_low += 1
            forgotten -= 1

    def add_recovered(self, entry: Entry, location: RecordLocation) -> None:
        """Add an entry that was found during recovery, without caching it."""
        self._put(entry.index, entry.term, location)
        self._recent_low = self._last + 1

    def reset(self, index: int, term: int) -> None:
        """Atomically discard all entries and set the base to (index, term)."""
        pages, recent = self._pages, self._recent
        with self._lock:
            self._base = (index, term)
            self._last = index
            self._pages, self._recent = {}, {}
            self._recent_low, self._recent_bytes = index + 1, 0
        # Free the many small objects here, outside the lock.
        del pages, recent

    def compact(self, index: int, term: int | None = None) -> None:
        """Make the entry at `index` the base, unless the base is already later.

        `term` is the entry's term, if known.

        Compacted entries are evicted from the cache gradually, as new entries arrive.
        """
        with self._lock:
            base_index = self._base[0]
            if index < base_index or (index == base_index and term is None):
                return
            if term is None:
                term = self._pages[index >> _PAGE_BITS][_ROW * (index & _PAGE_MASK) + 2]
            self._base = (index, term)
            for number in range((base_index + 1) >> _PAGE_BITS, (index + 1) >> _PAGE_BITS):
                self._pages.pop(number, None)

    def _put(self, index: int, term: int, location: Placement) -> None:
        if index <= self._last:
            self._truncate(index)
        page = self._pages.get(index >> _PAGE_BITS)
        if page is None:
            # The log may start in the middle of a page. The padding before the first entry is never read.
            empty = bytes(_ROW * _NUMBER_BYTES * (index & _PAGE_MASK))
            page = self._pages[index >> _PAGE_BITS] = array("Q", empty)
        sequence, offset, length = location
        page.fromlist([sequence << _OFFSET_BITS | offset, length, term])
        self._last = index

    def _truncate(self, index: int) -> None:
        """Remove the entries from `index` on. The entry at `index` must exist."""
        for each in range(max(index, self._recent_low), self._last + 1):
            self._evict(each)
        self._recent_low = min(self._recent_low, index)
        for number in range((index >> _PAGE_BITS) + 1, (self._last >> _PAGE_BITS) + 1):
            del self._pages[number]
        del self._pages[index >> _PAGE_BITS][_ROW * (index & _PAGE_MASK) :]

    def _evict(self, index: int) -> None:
        self._recent_bytes -= len(self._recent.pop(index).data) + _ENTRY_OVERHEAD_BYTES

    def _packed_position(self, index: int) -> int:
        return self._pages[index >> _PAGE_BITS][_ROW * (index & _PAGE_MASK)]

    def locate(self, low: int, high: int, max_bytes: int) -> list[tuple[int, Entry | RecordLocation]]:
        """Return (index, cached entry or location on disk) for the entries with low <= index < high.

        Returns at least one entry, and otherwise stays within `max_bytes` of data. Raises IndexError if the range
        is not in the log.
        """
        found: list[tuple[int, Entry | RecordLocation]] = []
        size = 0
        with self._lock:
            if low < high and not (self._base[0] < low and high <= self._last + 1):
                raise IndexError(high - 1 if self._base[0] < low <= self._last else low)
            for index in range(low, high):
                item: Entry | RecordLocation
                if index >= self._recent_low:
                    item = self._recent[index]
                    size += len(item.data)
                else:
                    item = self._location(index)
                    size += item.length - fmt.RECORD_HEADER_BYTES - fmt.ENTRY_HEADER_BYTES
                if found and size > max_bytes:
                    break
                found.append((index, item))
        return found

    def location(self, index: int) -> RecordLocation | None:
        """Return the entry's location on disk, even if it is cached. Returns None if there is no such entry."""
        with self._lock:
            return self._location(index) if self._base[0] < index <= self._last else None

    def _location(self, index: int) -> RecordLocation:
        row = _ROW * (index & _PAGE_MASK)
        at, length, _term = self._pages[index >> _PAGE_BITS][row : row + _ROW]
        return RecordLocation(at >> _OFFSET_BITS, at & _OFFSET_MASK, length)

    def first_sequence(self) -> int | None:
        """Return the sequence number of the segment that holds the first entry, or None if the log is empty."""
        begin = self.start_position(0)
        return None if begin is None else begin[0]

    def start_position(self, index: int) -> tuple[int, int] | None:
        """Return the segment and offset of the entry at `index`, or of the first entry if `index` is compacted.

        Returns None if there is no such entry.
        """
        with self._lock:
            index = max(index, self._base[0] + 1)
            location = self._packed_position(index) if index <= self._last else None
        return None if location is None else (location >> _OFFSET_BITS, location & _OFFSET_MASK)

    def last_before(self, sequence: int, offset: int) -> int:
        """Return the index of the last entry that starts before the given position.

        Returns the base index if there is no such entry.
        """
        location = sequence << _OFFSET_BITS | offset
        with self._lock:
            first = self._base[0] + 1
            # Positions increase with the index, so binary search works.
            return self._base[0] + bisect_left(range(first, self._last + 1), location, key=self._packed_position)
