"""Checks a copy of the databases, and the log, against the checksums that were stored with the data.

A check has three outcomes: an empty `Damage`, a `Damage` with findings, and `CheckFailed`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import google_crc32c
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import FileExtent, read_file_extent, unseal
from raftstorage.node.engine.store.blob_files import SUFFIX, BlobFiles
from raftstorage.node.engine.store.kv import ALL_FAMILIES, NAMED_FAMILIES, Item, KeyValueStore
from raftstorage.node.engine.types import EngineError, TableCorrupt, classify_failure
from raftstorage.node.engine.verify import scan_batches
from raftstorage.node.wal import WalError
from raftstorage.node.wal.check import SegmentState, check_segment

#: The size of one read from a blob file, and the bytes that a check reads between two pauses.
STEP_BYTES = 1 << 20
#: Limits for the chunks that a single iterator reads. RocksDB reads ahead only within an iterator.
CHUNK_BATCH_ITEMS, CHUNK_BATCH_BYTES = 10_000, 16 << 20


class CheckFailed(Exception):
    """The check has no result, for example for lack of memory or disk space. The data may be intact or not."""


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """What to check.

    Attributes:
        directory: A closed copy of the databases. The check does not change it.
        index: The applied index that the copy must have.
        scratch: A path at which the check may create a directory. The caller removes it.
        is_thorough: Whether to also look for missing records and chunks, which takes several times as long.
        original: For a check of the node itself, its active database, which has the copy's blob files.
        segments: For a check of the node itself, its log.
        identity: For a check of the node itself, what its `node.json` must say. That file has no checksum.
        count_requests: For a check of the node itself, the counter that paces the check. See `Pacer`.
    """

    directory: Path
    index: int
    scratch: Path
    is_thorough: bool = False
    original: Path | None = None
    segments: tuple[SegmentState, ...] = ()
    identity: NodeIdentity | None = None
    count_requests: Callable[[], int] = int


@dataclass(slots=True)
class Damage:
    """The result of a check. Each text describes one finding of its kind, or is empty.

    Attributes:
        tables: Damage to RocksDB's own files, which a compaction or a pack must not read.
        data: Other damage to the databases, such as in a linked blob file.
        log: Damage to the log.
        segment: The sequence number of the newest damaged segment of the log.
        metadata: Damage to a file that identifies the node or its database. No peer has a copy of such a file.
    """

    tables: str = ""
    data: str = ""
    log: str = ""
    segment: int = 0
    metadata: str = ""

    @property
    def is_in_database(self) -> bool:
        return bool(self.tables or self.data)

    @property
    def finding(self) -> str:
        return self.tables or self.data or self.log or self.metadata

    def as_error(self) -> EngineError | None:
        error_type = TableCorrupt if self.tables else EngineError
        return error_type(self.finding) if self.finding else None


#: Runs a check off the event loop. Raises CheckFailed.
Checker = Callable[[CheckRequest], Awaitable[Damage]]


def describe_damage(error: Exception, message: str = "") -> str:
    """Return the finding that a failed read proves. Raises CheckFailed if it says nothing about the data."""
    failure = classify_failure(error, message)
    if not failure.is_corrupt:
        raise CheckFailed(str(failure))
    return str(failure)


def check_databases(request: CheckRequest, open_copy: Callable[[], Databases], damage: Damage) -> Iterator[None]:
    """Open the databases as a start would, read every value, and fill in `damage`. Yields where it may pause."""
    try:
        databases = open_copy()
        if databases.applied_index != request.index:  # RocksDB takes a damaged manifest for a shorter one
            raise EngineError(f"the database opens at entry {databases.applied_index} instead of {request.index}")
        yield from _check_values(databases.shared.store, damage)
        if request.is_thorough and not damage.data:
            yield from _check_structure(databases, damage)
    except EngineError as error:
        damage.tables = describe_damage(error)


def _check_values(store: KeyValueStore, damage: Damage) -> Iterator[None]:
    """RocksDB verifies each block that the scan passes, so the scan continues after damage of another kind."""
    step_bytes = 0
    for family in ALL_FAMILIES:
        has_extents = family in ("kept", NAMED_FAMILIES["kept"])
        has_chunks = family in ("blobs", NAMED_FAMILIES["blobs"])
        for key, sealed in _scan_chunks(store, family, damage) if has_chunks else store.scan(family, b""):
            try:
                if not has_extents:
                    unseal(family, key, sealed)
                elif not damage.data:
                    yield from _check_extent(store.blob_files, read_file_extent(key, sealed))
            except EngineError as error:
                damage.data = damage.data or describe_damage(error)
            if (step_bytes := step_bytes + len(sealed)) >= STEP_BYTES:
                step_bytes = 0
                yield


def _scan_chunks(store: KeyValueStore, family: str, damage: Damage) -> Iterator[Item]:
    """Yield the chunks of blobs, and continue after one that is corrupt in a blob file of RocksDB.

    Neither a compaction nor a pack reads such a chunk, so a pack can still remove it.
    """

    def record(error: EngineError) -> None:
        if isinstance(error, TableCorrupt):
            raise error
        damage.data = damage.data or describe_damage(error, f"in a .blob file, {error}")

    for batch in scan_batches(store, family, b"", CHUNK_BATCH_ITEMS, CHUNK_BATCH_BYTES, record):
        yield from batch or ()


def _check_extent(files: BlobFiles, extent: FileExtent) -> Iterator[None]:
    name, crc, end = extent.file.hex(), 0, extent.offset + extent.length
    for offset in range(extent.offset, end, STEP_BYTES):
        try:
            crc = google_crc32c.extend(crc, files.read(name, offset, min(STEP_BYTES, end - offset)))
        except OSError as error:
            raise classify_failure(error, f"cannot read the blob file {name}{SUFFIX}: {error.strerror}") from error
        yield
    if crc != extent.crc32c:
        raise EngineError(f"checksum mismatch in the blob file {name}{SUFFIX} at offset {extent.offset}")


def _check_structure(databases: Databases, damage: Damage) -> Iterator[None]:
    for engine in databases.engines.values():
        scan = engine.start_verification(max(engine.last_tid, engine.packed_tid), references=False)
        while scan.step() and not scan.failures:
            yield
        if scan.failures:
            damage.data = describe_damage(scan.failures[0])
            return


def check_segments(
    segments: Iterable[SegmentState], read: Callable[[Path], bytes], damage: Damage
) -> Iterator[None]:
    """Read the segments, oldest first, and fill in `damage`. Yields where it may pause."""
    for segment in segments:
        try:
            check_segment(segment, read(segment.path))
        except WalError as error:
            damage.log, damage.segment = str(error), segment.sequence
        except OSError as error:
            damage.log = describe_damage(
                error, f"cannot read the log segment {segment.path.name}: {error.strerror}"
            )
            damage.segment = segment.sequence
        yield
