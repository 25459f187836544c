"""Backup verification: reads every file, and checks checksums and object references."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import groupby

from raftstorage.client.backup.external_sort import ExternalSorter
from raftstorage.client.backup.manifest import Archive, SegmentInfo
from raftstorage.client.backup.segment import IndexEntry, Revision, TransactionHeader
from raftstorage.client.backup.stores import BackupError
from raftstorage.proto.records import references
from raftstorage.proto.tids import MAX_TID, Z64

#: Maximum number of references to missing objects that are examined.
MAX_DANGLING_REFERENCES = 1000


def verify(archive: Archive, on_bytes: Callable[[int], object] = lambda _: None) -> list[str]:
    """Verify all checksums, and that the latest revisions refer only to existing objects.

    Returns one line per problem. `on_bytes` receives the number of bytes read since its previous call.
    """
    problems: list[str] = []
    for part in archive.manifest.parts:
        try:
            count = sum(isinstance(item, Revision) for item in archive.segment(part).read_all())
            if count != part.records:
                problems.append(
                    f"{archive.store.name}/{part.name} has {count} records, but the manifest lists {part.records}"
                )
        except BackupError as error:
            problems.append(str(error))
        on_bytes(part.size)
    if problems:
        return problems
    for digest, _ in archive.blobs():
        try:
            on_bytes(sum(map(len, archive.stream_blob(digest))))
        except BackupError as error:
            problems.append(str(error))
    return problems + [
        f"object {oid.hex()} refers to {other.hex()}, which is missing"
        for oid, other in _dangling_references(archive)
    ]


def _dangling_references(archive: Archive) -> Iterator[tuple[bytes, bytes]]:
    """Yield (oid, missing oid) for each dangling reference of a reachable object in the latest state."""
    chain = archive.manifest.restore_chain(archive.manifest.last)
    current, existing, referenced = ExternalSorter(16), ExternalSorter(8), ExternalSorter(16)
    for number, (oid, revisions) in enumerate(
        groupby(_index_entries(archive, chain), key=lambda place: place.oid)
    ):
        *_, newest = revisions
        if not newest.deleted:
            current.add(newest.tid + oid)
            existing.add(oid)
        if not number % 1000:
            current.spill_if_full()
            existing.spill_if_full()
    entries = iter(current)
    entry = next(entries, b"")
    for part in chain:
        oids: set[bytes] = set()
        for item in archive.segment(part).read_all():
            if isinstance(item, TransactionHeader):
                oids.clear()
                while entry and entry[:8] <= item.tid:
                    oids.add(entry[8:])
                    entry = next(entries, b"")
                referenced.spill_if_full()
            elif isinstance(item, Revision) and item.oid in oids and item.data:
                for other in _references(item.data):
                    referenced.add(other + item.oid)
    known = iter(existing)
    latest = next(known, b"\xff" * 8)
    missing: list[tuple[bytes, bytes]] = []
    for entry in referenced:
        other = entry[:8]
        while latest < other:
            latest = next(known, b"\xff" * 8)
        if latest != other and len(missing) < MAX_DANGLING_REFERENCES:
            missing.append((entry[8:], other))
    if missing:
        reachable = _reachable_oids(archive, chain)
        yield from (pair for pair in missing if pair[0] in reachable)


def _references(data: bytes) -> list[bytes]:
    try:
        return references(data)
    except ValueError:  # the record is not a plain pickle: a client may encrypt its records
        return []


def _index_entries(archive: Archive, chain: list[SegmentInfo]) -> Iterator[IndexEntry]:
    return heapq.merge(*(archive.segment(part).index_entries() for part in chain))


def _reachable_oids(archive: Archive, chain: list[SegmentInfo]) -> set[bytes]:
    """Return the oids of all objects that are reachable from the root."""
    seen, left = {Z64}, [Z64]
    while left:
        oid = left.pop()
        for part in reversed(chain):
            segment = archive.segment(part)
            entry = segment.find(oid, MAX_TID)
            if entry is not None:
                for other in _references(segment.load(entry).data or b""):
                    if other not in seen:
                        seen.add(other)
                        left.append(other)
                break
    return seen
