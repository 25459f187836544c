"""Manual RocksDB compaction that frees the space of deleted keys, in steps that each need little free space.

RocksDB frees the space of a deleted key only when it compacts the table (SST file) that holds the key, which may
happen much later. It deletes one of its blob files only when all values in the file are deleted or relocated. Both
operations need free space first. To work on a nearly full disk, this module compacts one key range at a time, and
relocates values from only a few of the oldest blob files at a time.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import rocksdict

#: RocksDB stores values of at least this size in its blob files.
MIN_BLOB_BYTES = 64 << 10
#: A key range is compacted if more than MIN_DELETED_FRACTION of it is deleted. Live values are relocated if more
#: than MIN_GARBAGE_FRACTION of the bytes in blob files is garbage.
MIN_DELETED_FRACTION, MIN_GARBAGE_FRACTION = 1 / 32, 1 / 8
#: Free space that a compaction needs in addition to the tables and values that it writes.
MIN_FREE_BYTES = 1 << 20
#: Maximum number of table bytes to rewrite for each byte freed in blob files.
MAX_WRITE_AMPLIFICATION = 8
#: Maximum number of blob file bytes to relocate in one step, because node shutdown waits for the step.
MAX_RELOCATED_BYTES = 1 << 30
#: The RocksDB option that sets the fraction of blob files, oldest first, from which compactions relocate values.
BLOB_GC_CUTOFF_OPTION = "blob_garbage_collection_age_cutoff"

#: The first and the last key of a range.
Bounds = tuple[bytes, bytes]


class Table(NamedTuple):
    """Metadata of a RocksDB table file. `first` and `last` are its key range, and `entries` includes deletions."""

    level: int
    size: int
    first: bytes
    last: bytes
    entries: int
    deletions: int

    def overlaps(self, first: bytes, last: bytes) -> bool:
        return self.first <= last and first <= self.last


class KeyRange(NamedTuple):
    """An inclusive key range. `size` is the bytes in its tables, and `deleted` estimates the reclaimable bytes."""

    first: bytes
    last: bytes
    size: int
    deleted: float = 0.0


def split_range(
    tables: Sequence[Table], first: bytes, last: bytes, step_bytes: int, value_bytes: int = 0
) -> list[KeyRange]:
    """Split the keys from `first` to `last` into ranges whose tables total about `step_bytes` each.

    Each deletion is assumed to free `value_bytes`, or the average entry size if that is 0. The deletions in a
    table are assumed to be spread evenly over the ranges that the table overlaps.
    """
    tables = sorted((table for table in tables if table.overlaps(first, last)), key=lambda table: table.last)
    found: list[KeyRange] = []
    size = 0
    for table in tables:
        size += table.size
        if size >= step_bytes and first <= table.last < last:
            found.append(KeyRange(first, table.last, size))
            first, size = table.last + b"\0", 0
    found.append(KeyRange(first, last, size))
    average = sum(table.size for table in tables) / max(1, sum(table.entries for table in tables))
    for table in tables:
        reached = [number for number, piece in enumerate(found) if table.deletions and table.overlaps(*piece[:2])]
        for number in reached:
            more = table.deletions * (value_bytes or average) / len(reached)
            found[number] = found[number]._replace(deleted=found[number].deleted + more)
    return found


def space_needed(tables: Sequence[Table], first: bytes, last: bytes) -> int:
    """Estimate the bytes that compacting a key range writes before it can delete the old tables."""
    overlapping = [table for table in tables if table.overlaps(first, last)]
    # RocksDB merges all of level 0 with the whole of the next non-empty level.
    if any(table.level == 0 for table in overlapping):
        below = min((table.level for table in tables if table.level), default=0)
        overlapping += [table for table in tables if table.level in (0, below) and table not in overlapping]
    deletions = sum(table.deletions for table in overlapping)
    pairs = sum(table.entries for table in overlapping) - deletions
    return int(sum(table.size for table in overlapping) * max(0.0, 1 - deletions / max(1, pairs)))


def reclaim_space(
    database: rocksdict.Rdict,
    directory: Path,
    step_bytes: int,
    small: Sequence[Bounds],
    large: Sequence[Bounds],
    emptied: Sequence[Bounds] = (),
) -> Iterator[int]:
    """Make one compaction pass over the database in `directory`.

    `large` has the key ranges whose values may be in blob files, and `small` covers the other keys. The ranges in
    `emptied` are always compacted, because the table statistics count a range deletion as a single deleted key.

    Each step rewrites about `step_bytes` of tables, which may take seconds. It yields 0 on success, or the number
    of bytes of free disk space that were missing.
    """
    return _SpaceReclaimer(database, directory, step_bytes).run(small, large, emptied)


class Compactor:
    """Splits the keys of the database in `directory` into steps of manual compaction."""

    def __init__(self, database: rocksdict.Rdict, directory: Path, step_bytes: int) -> None:
        self._database = database
        self._directory = directory
        self._step_bytes = step_bytes
        self._compact_options = rocksdict.CompactOptions()
        self._compact_options.set_exclusive_manual_compaction(False)
        # Without this option, tombstones in the bottommost level stay there, along with the data that they delete.
        self._compact_options.set_bottommost_level_compaction(
            rocksdict.BottommostLevelCompaction.force_optimized()
        )

    def _split(self, ranges: Sequence[Bounds], value_bytes: int = 0) -> list[KeyRange]:
        """Split the ranges into steps, omitting a range that has no tables."""
        tables = self._tables()
        return [
            piece
            for bounds in ranges
            if any(table.overlaps(*bounds) for table in tables)
            for piece in split_range(tables, *bounds, self._step_bytes, value_bytes)
        ]

    def _tables(self) -> list[Table]:
        names = ("level", "size", "start_key", "end_key", "num_entries", "num_deletions")
        return [Table(*(each[name] for name in names)) for each in self._database.live_files()]

    def _blob_file_stats(self) -> tuple[int, int, int]:
        """Return the total size of the blob files, the bytes of garbage in them, and the number of files."""
        names = ("live-blob-file-size", "live-blob-file-garbage-size", "num-blob-files")
        total, garbage, files = (int(self._database.property_int_value(f"rocksdb.{name}") or 0) for name in names)
        return total, garbage, files


class _SpaceReclaimer(Compactor):
    def run(self, small: Sequence[Bounds], large: Sequence[Bounds], emptied: Sequence[Bounds]) -> Iterator[int]:
        # Start with the large values, which free the most space for the least temporary space.
        for ranges, value_bytes in ((large, MIN_BLOB_BYTES), (small, 0)):
            for key_range in self._split(ranges, value_bytes):
                if key_range.deleted > key_range.size * MIN_DELETED_FRACTION or any(
                    first <= key_range.last and key_range.first <= last for first, last in emptied
                ):
                    yield self._compact(key_range)
        yield from self._relocate_blobs(large)

    def _compact(self, key_range: KeyRange, moved: int = 0) -> int:
        """Compact a key range and return 0, or do nothing and return the number of free bytes that are missing.

        `moved` is the size of the blob values that the compaction also relocates. Only half of the free space is
        used, to leave space for other writers: RocksDB rejects all writes once it has hit a full disk.
        """
        needed = MIN_FREE_BYTES + space_needed(self._tables(), key_range.first, key_range.last) + moved
        missing_bytes = needed - shutil.disk_usage(self._directory).free // 2
        if missing_bytes <= 0:
            self._database.compact_range(key_range.first, key_range.last, self._compact_options)
        return max(0, missing_bytes)

    def _relocate_blobs(self, ranges: Sequence[Bounds]) -> Iterator[int]:
        """Relocate the live values out of the oldest blob files, for as many files as the free space allows."""
        total, garbage, files = self._blob_file_stats()
        # Process only the existing files. Relocated values go to new files, which come last in age order.
        left = before = files
        while left > 0 and garbage > total * MIN_GARBAGE_FRACTION:
            size = max(1, total // files)
            usable_bytes = shutil.disk_usage(self._directory).free // 2
            if usable_bytes < MIN_FREE_BYTES + size:
                yield MIN_FREE_BYTES + size - usable_bytes
                break
            batch_files = max(1, min(left, files // 4, usable_bytes // (2 * size), MAX_RELOCATED_BYTES // size))
            found = self._split(ranges)
            if sum(piece.size for piece in found) > MAX_WRITE_AMPLIFICATION * garbage * batch_files // files:
                break
            self._database.set_options({BLOB_GC_CUTOFF_OPTION: str(min(1.0, (batch_files + 0.5) / files))})
            for key_range in found:
                missing_bytes = self._compact(key_range, batch_files * size)
                yield missing_bytes
                if missing_bytes:
                    left = 0
                    break
            left -= batch_files
            total, garbage, files = self._blob_file_stats()
        if left != before:
            self._database.set_options({BLOB_GC_CUTOFF_OPTION: "0.0"})
