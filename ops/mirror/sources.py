"""Reads the changes of a cluster, an embedded database or a backup. Nothing subscribes, and no blob is read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple, Protocol

from raftstorage.client.backup.manifest import SegmentInfo
from raftstorage.client.backup.segment import Item, PackEvent, Revision, TransactionHeader
from raftstorage.client.backup.storage import BackupStorage, get_archive, open_backup, parse_backup_uri
from raftstorage.client.backup.stores import Unavailable
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.ops.connect.ancestry import find_in_backup, find_in_cluster, timeline_ids
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.connect.storages import require_scheme
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Position, Presence
from raftstorage.proto.sites import BACKUP_PREFIX, backup_location
from raftstorage.proto.tids import Z64, next_tid


class SourceChanged(Exception):
    """The source has lost changes that a reader needs. Nothing that was read since the last commit is valid."""


class GapInHistory(SourceChanged):
    """An import or a restore has skipped transactions after the reader's position."""


class Record(NamedTuple):
    """A record of the preceding TransactionHeader. `data` is None for a deletion."""

    oid: bytes
    data: bytes | None
    blob_size: int | None


#: Only a backup has pack events.
Change = TransactionHeader | Record | PackEvent


class SourceState(NamedTuple):
    """What a source has at one moment.

    Attributes:
        position: Its latest complete state.
        timeline_ids: The ids of its database.
        packed: The changes up to this tid are incomplete, and may lack deletions.
        is_collecting: Whether a pack is about to remove more objects.
    """

    position: Position
    timeline_ids: frozenset[str]
    packed: bytes
    is_collecting: bool = False


class Source(Protocol):
    """A database to mirror. `after` is always the last transaction that the mirror has, or Z64."""

    def read_state(self, after: bytes) -> SourceState:
        """Return the current state, to which the other methods then refer."""

    def find_transaction(self, tid: bytes) -> Presence: ...

    def measure_size(self) -> int:
        """Estimate the size of all records and blobs."""

    def read_changes(self, after: bytes, *, allows_gaps: bool) -> Iterator[Change]:
        """Yield the changes up to the state's position. Raises SourceChanged."""

    def find_collected(self, batches: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
        """Yield the oids that no longer exist, unless `read_changes` has named them. Raises SourceChanged."""


class ClusterSource:
    """A cluster or an embedded database."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._point = self._packed = Z64
        self._rollback_count = 0

    def read_state(self, after: bytes) -> SourceState:
        self._rollback_count = self._cluster.invalidations.accepted_rollback_count
        state = read_fill_state(self._cluster)
        pack = self._read_pack()
        self._point = state.complete_tid
        self._packed = pack.tid or Z64
        return SourceState(
            state.position.at(self._point, state.position.pack_steps),
            frozenset(timeline_ids(self._cluster)),
            self._packed,
            pack.phase in ("marking", "collecting"),
        )

    def _read_pack(self) -> pb.PackState:
        return self._cluster.read(Call("pack_progress", pb.PackProgress()), leader_first=True).pack

    def find_transaction(self, tid: bytes) -> Presence:
        return find_in_cluster(self._cluster, tid)

    def measure_size(self) -> int:
        return self._cluster.read(Call("size", pb.Size())).size.bytes

    def read_changes(self, after: bytes, *, allows_gaps: bool) -> Iterator[Change]:
        reader = TransactionReader(self._cluster, self._point, on_pack="continue", reads_ahead=True)
        complete = current = after
        for page in reader.pages(next_tid(after), self._point):
            self._require_unchanged(page.packed, complete)
            for each in page.transactions:
                if each.gap_end and not allows_gaps:
                    raise GapInHistory("the source's history has a gap")
                if each.tid != current:  # a large transaction spans several pages
                    complete = current
                    current = each.tid
                    yield TransactionHeader(each.tid, user=each.user, description=each.description)
                for record in each.records:
                    blob_size = record.blob.size if record.HasField("blob") else None
                    yield Record(record.oid, None if record.no_data else record.data, blob_size)
            if page.position <= 0:
                complete = current

    def find_collected(self, batches: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
        self._cluster.wait_for_replicas()
        snapshot = SnapshotReader(self._cluster, self._point)
        for oids in batches:
            missing = [oid for oid, revision in snapshot.iter_before(oids, snapshot.end) if revision.data is None]
            self._require_unchanged(snapshot.last_pack_tid(), self._point)
            yield missing

    def _require_unchanged(self, packed: bytes, complete: bytes) -> None:
        """Check a response from a node that is packed to `packed`, for a reader at the tid `complete`."""
        if packed > max(complete, self._packed):
            raise SourceChanged("a pack has overtaken the mirror")
        if self._cluster.invalidations.accepted_rollback_count != self._rollback_count:
            raise SourceChanged("the source was rolled back")


class BackupSource:
    """A backup. With `is_fixed`, it stays at the storage's point in time."""

    def __init__(self, storage: BackupStorage, *, is_fixed: bool) -> None:
        self._storage = storage
        self._archive = get_archive(storage)
        self._is_fixed = is_fixed
        self._point = Z64

    def read_state(self, after: bytes) -> SourceState:
        self._archive.poll()
        manifest = self._archive.manifest
        position = manifest.position.at(self._storage.lastTransaction()) if self._is_fixed else manifest.position
        self._point = position.last_tid
        if manifest.latest_restorable(self._point) != self._point:
            raise Unavailable(f"{self._archive.store.name} cannot be read until its current backup run has ended")
        packed = max((part.restorable_from for part in self._list_parts(after)), default=Z64)
        return SourceState(position, frozenset(self._storage.timeline_ids), packed)

    def find_transaction(self, tid: bytes) -> Presence:
        return find_in_backup(self._archive, tid)

    def measure_size(self) -> int:
        return self._storage.getSize()

    def _list_parts(self, after: bytes) -> Iterator[SegmentInfo]:
        """Yield the segments from the one with the tid `after` to the point. Prefer those with full history."""
        wanted = max(after, next_tid(Z64))
        while wanted <= self._point:
            parts = [part for part in self._archive.manifest.parts if part.after < wanted <= part.last]
            part = min(parts, key=lambda part: (max(part.restorable_from, after), part.size))
            yield part
            wanted = next_tid(part.last)

    def read_changes(self, after: bytes, *, allows_gaps: bool) -> Iterator[Change]:
        """Start at the transaction `after` itself, because pack events may have been added behind it."""
        is_new = False
        for part in self._list_parts(after):
            for item in self._read_items(part, after):
                if isinstance(item, Revision):
                    if is_new:
                        yield Record(item.oid, item.data, item.blob and item.blob.size)
                elif isinstance(item, PackEvent):
                    yield item
                elif is_new := item.tid > after:
                    after = item.tid
                    yield item

    def _read_items(self, part: SegmentInfo, after: bytes) -> Iterator[Item]:
        segment = self._archive.segment(part)
        return segment.items(Z64 if after <= part.after else segment.last_transaction(after), self._point)

    def find_collected(self, batches: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
        return iter(())


@contextmanager
def open_source(location: str, wait_timeout: float) -> Iterator[Source]:
    """Open addresses, embedded:DIR or backup:LOCATION."""
    require_scheme(location)
    if location.startswith(BACKUP_PREFIX) and backup_location(location) is not None:
        with closing(open_backup(location)) as storage:
            yield BackupSource(storage, is_fixed="at" in parse_backup_uri(location)[1])
    else:
        with open_cluster(location, "mirror", wait_timeout) as cluster:
            yield ClusterSource(cluster)
