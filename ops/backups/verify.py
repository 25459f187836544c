"""Backup verification: reads every file, and checks checksums and object references."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import groupby

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.external_sort import ExternalSorter
from raftstorage.client.backup.manifest import SegmentInfo
from raftstorage.client.backup.segment import IndexEntry, Revision, TransactionHeader
from raftstorage.client.backup.stores import BackupError, Missing
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.ops.connect.ancestry import is_backup_of
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto.records import references
from raftstorage.proto.tids import Z64, next_tid

#: Maximum number of references to missing objects that are reported.
MAX_DANGLING_REFERENCES = 1000


def verify(archive: Archive, on_bytes: Callable[[int], object] = lambda _: None) -> list[str]:
    """Verify all checksums, and that the latest revisions refer only to existing objects.

    Returns one line per problem. `on_bytes` receives the number of bytes read since its previous call.
    """
    problems: list[str] = []
    checked: set[SegmentInfo] = set()
    while part := next((each for each in archive.manifest.parts if each not in checked), None):
        checked.add(part)
        try:
            count = sum(isinstance(item, Revision) for item in archive.segment(part).read_all())
            if count != part.records:
                problems.append(
                    f"{archive.store.name}/{part.name} has {count} records, but the manifest lists {part.records}"
                )
        except BackupError as error:
            if isinstance(error, Missing):  # a running backup may have replaced the segment
                with suppress(BackupError):
                    archive.reload()
            if part in archive.manifest.parts:
                problems.append(str(error))
        on_bytes(part.size)
    if problems:
        return problems
    point, blobs = archive.manifest.last, ExternalSorter(32)

    def list_blobs() -> None:
        for digest, _ in archive.blobs():
            blobs.add(digest)
            blobs.spill_if_full()

    archive.read_despite_merges(point, list_blobs)
    dangling = _find_dangling(archive, point)
    for digest, _ in groupby(blobs):
        try:
            on_bytes(sum(map(len, archive.stream_blob(digest))))
        except BackupError as error:
            problems.append(str(error))
    return problems + [_describe_reference(*each) for each in dangling[:MAX_DANGLING_REFERENCES]]


def _describe_reference(oid: bytes, missing: bytes) -> str:
    return f"object {oid.hex()} refers to {missing.hex()}, which is missing"


def _find_dangling(archive: Archive, point: bytes) -> list[tuple[bytes, bytes]]:
    """Return (oid, missing oid) for each dangling reference of an object that is reachable at the tid `point`."""
    return archive.read_despite_merges(point, lambda: list(_dangling_references(archive, point)))


def check_references(archive: Archive, source: str, wait_timeout: float) -> int:
    """Return the number of missing objects to which the latest state refers, and which the source lacked too.

    Raises BackupError for any other dangling reference. `source` is the database's address, or empty.
    """
    point = archive.manifest.last
    dangling = {missing: oid for oid, missing in _find_dangling(archive, point)}
    suspects = archive.read_despite_merges(point, lambda: _unexplained(archive, point, dangling))
    advice = "If the database has the same dangling reference, add --from to confirm that"
    if suspects and source:
        advice = "The database may have that object. Run the backup again, or else start a new backup"
        with open_cluster(source, "backup", wait_timeout) as cluster:
            reader = SnapshotReader(cluster, latest := cluster.read_point())
            if is_backup_of(archive, cluster) and min(reader.last_pack_tid(), latest) <= point <= latest:
                # An object that appears later shows that the backup ends in the middle of a copy.
                states = [reader.load_before(suspects, tid) for tid in (next_tid(point), reader.end)]
                suspects = [oid for oid in suspects if any(each[oid].data is not None for each in states)]
    if suspects:
        reference = _describe_reference(dangling[suspects[0]], suspects[0])
        raise BackupError(f"the latest state in {archive.store.name} is incomplete: {reference}. {advice}")
    return len(dangling)


def _unexplained(archive: Archive, point: bytes, missing: Iterable[bytes]) -> list[bytes]:
    """Return the missing objects that the source may have had: the history has a gap, and no deletion of them."""
    chain = archive.manifest.restore_chain(point)
    if all(part.restorable_from == Z64 for part in chain):
        return []
    return [oid for oid in missing if not any(archive.segment(part).find(oid, next_tid(point)) for part in chain)]


def _dangling_references(archive: Archive, point: bytes) -> Iterator[tuple[bytes, bytes]]:
    chain = archive.manifest.restore_chain(point)
    current, existing, referenced = ExternalSorter(16), ExternalSorter(8), ExternalSorter(16)
    for number, (oid, revisions) in enumerate(
        groupby(_index_entries(archive, chain, point), key=lambda place: place.oid)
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
    reachable: set[bytes] = set()
    for entry in referenced:
        other = entry[:8]
        while latest < other:
            latest = next(known, b"\xff" * 8)
        if latest != other:
            reachable = reachable or _reachable_oids(archive, chain, point)
            if entry[8:] in reachable:
                yield entry[8:], other


def _references(data: bytes) -> list[bytes]:
    try:
        return references(data)
    except ValueError:  # the record is not a plain pickle: a client may encrypt its records
        return []


def _index_entries(archive: Archive, chain: list[SegmentInfo], point: bytes) -> Iterator[IndexEntry]:
    entries = heapq.merge(*(archive.segment(part).index_entries() for part in chain))
    return (entry for entry in entries if entry.tid <= point)


def _reachable_oids(archive: Archive, chain: list[SegmentInfo], point: bytes) -> set[bytes]:
    """Return the oids of all objects that are reachable from the root."""
    seen, left = {Z64}, [Z64]
    while left:
        oid = left.pop()
        for part in reversed(chain):
            segment = archive.segment(part)
            entry = segment.find(oid, next_tid(point))
            if entry is not None:
                for other in _references(segment.load(entry).data or b""):
                    if other not in seen:
                        seen.add(other)
                        left.append(other)
                break
    return seen
