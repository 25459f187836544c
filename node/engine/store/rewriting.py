"""Makes RocksDB rewrite all its files, so that none of them keeps a deleted value.

Only RocksDB's own compactions replace the files. They run in steps, like those of `compaction.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

import rocksdict
from raftstorage.node.engine.store.compaction import (
    BLOB_GC_CUTOFF_OPTION,
    MAX_RELOCATED_BYTES,
    MIN_FREE_BYTES,
    Bounds,
    Compactor,
    KeyRange,
    space_needed,
)
from raftstorage.node.engine.types import ErasureStep
from raftstorage.proto.util.presence import exists

TABLES_PHASE, VALUES_PHASE = "rewriting tables", "rewriting large values"
_ALL_KEYS = b"\0", b"\xff"


class StoreRewriter(Compactor):
    """Rewrites the flushed files of a database. `spare_bytes` returns the free space above the disk's reserve."""

    def __init__(
        self, database: rocksdict.Rdict, directory: Path, step_bytes: int, spare_bytes: Callable[[], int]
    ) -> None:
        super().__init__(database, directory, step_bytes)
        self._spare_bytes = spare_bytes

    def rewrite(self, ranges: Sequence[Bounds], replaced: list[Path]) -> Generator[ErasureStep, None, None]:
        """Yield after each compaction, and add the old files to `replaced`. RocksDB deletes them when unused.

        `ranges` must cover all keys. Those that usually have the large values should come first.
        """
        replaced += self._directory.glob("*.sst")
        # Drop all deleted keys before relocating any value. A compaction reaches beyond its range, where it could
        # otherwise copy a deleted value to a new blob file.
        key_ranges = self._split([_ALL_KEYS])
        for done, key_range in enumerate(key_ranges):
            step = ErasureStep(TABLES_PHASE, done, len(key_ranges), is_bulk=True)
            yield from self._wait_for_space(step, key_range, 0)
            self._database.compact_range(key_range.first, key_range.last, self._compact_options)
            yield step
        sizes = self._measure_blob_files()
        replaced += sizes
        total = len(sizes)
        while sizes:
            step = ErasureStep(VALUES_PHASE, total - len(sizes), total, is_bulk=True)
            yield from self._relocate(self._take_batch(sizes), ranges, step)

    def _measure_blob_files(self) -> dict[Path, int]:
        """Return the size of each of RocksDB's blob files, oldest first."""
        sizes = {}
        for path in sorted(self._directory.glob("*.blob"), key=lambda path: int(path.stem)):
            with suppress(FileNotFoundError):
                sizes[path] = path.stat().st_size
        return sizes

    def _take_batch(self, sizes: dict[Path, int]) -> dict[Path, int]:
        """Remove and return as many of the oldest files as the free space allows, but at least one."""
        limit = min(MAX_RELOCATED_BYTES, self._spare_bytes() // 4)
        count = max(1, sum(total <= limit for total in accumulate(sizes.values())))
        return {path: sizes.pop(path) for path in list(sizes)[:count]}

    def _relocate(
        self, batch: dict[Path, int], ranges: Sequence[Bounds], step: ErasureStep
    ) -> Iterator[ErasureStep]:
        """Compact one range after another, until no table refers to the files in `batch`."""
        for key_range in self._split(ranges):
            batch = {path: size for path, size in batch.items() if exists(path)}
            if not batch:
                return
            yield from self._wait_for_space(step, key_range, sum(batch.values()))
            _total, _garbage, files = self._blob_file_stats()
            cutoff = min(1.0, (len(batch) + 0.5) / max(1, files))
            self._database.set_options({BLOB_GC_CUTOFF_OPTION: str(cutoff)})
            try:
                self._database.compact_range(key_range.first, key_range.last, self._compact_options)
            finally:
                self._database.set_options({BLOB_GC_CUTOFF_OPTION: "0.0"})
            yield step

    def _wait_for_space(self, step: ErasureStep, key_range: KeyRange, moved_bytes: int) -> Iterator[ErasureStep]:
        """Yield the missing space until the compaction fits twice, because its size is only an estimate."""
        while True:
            tables = [table._replace(deletions=0) for table in self._tables()]  # a deletion may free nothing
            needed = MIN_FREE_BYTES + space_needed(tables, key_range.first, key_range.last) + moved_bytes
            missing_bytes = 2 * needed - self._spare_bytes()
            if missing_bytes <= 0:
                return
            yield step._replace(missing_bytes=missing_bytes)
