"""Brings what is new in a database into its backup."""

from __future__ import annotations

import hashlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import chain
from operator import add as add_up
from typing import TYPE_CHECKING, NamedTuple

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.system.durable import begin_sync
from raftstorage.proto.tids import Z64, after

from ..cluster.blob_files import download
from ..cluster.piping import FileSink
from ..flows.cluster_errors import RequestRefused
from ..storage.reader_at import transaction_pages
from .archive import CHECKED_SECONDS, Archive, Manifest, Part, blob_name
from .segments import BlobOf, Head, Packed, Revision, SegmentWriter
from .stores import BackupError

if TYPE_CHECKING:
    from ..cluster import Cluster

log = logging.getLogger(__name__)

#: A segment ends when it has so many bytes: what was written is there, should the rest fail.
SEGMENT_BYTES = 1 << 30
#: Or when its blobs have so many, or it was begun so long ago.
BLOB_BYTES, SEGMENT_SECONDS = 16 << 30, 120.0
#: A page of transactions, which may have thousands of blobs, is taken in pieces with so many bytes of these.
PIECE_BYTES = 64 << 20
#: While others commit, a pause after each page: so many times as long as that took, and at most so many seconds.
REST, REST_SECONDS = 5, 2.0
#: Blobs that are read at once.
BLOBS_AT_ONCE = 4
#: Of a blob, that are handed to the disk together.
SYNC_BYTES = 16 << 20


class Progress(NamedTuple):
    """What a run has brought: up to `last`."""

    last: bytes = Z64
    transactions: int = 0
    records: int = 0
    blobs: int = 0
    bytes: int = 0  # that were written, with blobs


def bring(
    archive: Archive,
    cluster: Cluster,
    told: Callable[[Progress], object] = lambda _: None,
    moved: Callable[[int], object] = lambda _: None,
) -> Progress:
    """Adds all that was committed before this call. BackupError: it is another database's backup. `told`: after
    each segment. `moved`: gets the bytes that were read since it was called last."""
    archive.refresh()
    take_place(archive, cluster)  # at once: what another run has brought there was committed before the point
    asked = time.time()
    point = cluster.read_point()
    check_history(archive, cluster, point)
    done = Progress(archive.manifest.last)
    run = _Run(archive, cluster, point, asked)
    run.moved = moved
    with ThreadPoolExecutor(BLOBS_AT_ONCE, "raftstorage-blobs") as pool:
        run.pool = pool
        while done.last < point:
            done = run.segment(done)
            told(done)
    if not run.segments:
        archive.publish(lambda old: replace(old, checked=asked) if asked - old.checked > CHECKED_SECONDS else None)
    return done


def bring_again(archive: Archive, cluster: Cluster, lost: Part) -> list[Part]:
    """Segments with what `lost` had, which no manifest names yet. None: a pack has removed some of that."""
    page = next(transaction_pages(cluster, lost.last, lost.last, lost.last, only_oids=True), None)
    if page is None or page.packed > max(lost.after, lost.whole_from):
        return []
    run = _Run(archive, cluster, lost.last, 0.0)
    run.packs = 0
    found: list[Part] = []
    with ThreadPoolExecutor(BLOBS_AT_ONCE, "raftstorage-blobs") as pool:
        run.pool = pool
        while not found or found[-1].last < lost.last:
            found.append(run.write(found[-1].last if found else lost.after)[0])
    return found if max(part.whole_from for part in found) <= lost.whole_from else []


def bring_blob_again(archive: Archive, cluster: Cluster, oid: bytes, tid: bytes, lost: BlobOf) -> bool:
    """False: the database does not have it any more."""
    try:
        found = _Run(archive, cluster, tid, 0.0).blob(oid, tid, pb.Blob(size=lost.size, crc32c=lost.crc32c))
    except RequestRefused as refused:
        if refused.reason not in (pb.NO_SUCH_OBJECT, pb.PACKED):
            raise
        return False
    return found.digest == lost.digest


def take_place(archive: Archive, cluster: Cluster) -> None:
    """Before a first run writes: of several that begin at once, all go on with the backup of one."""
    archive.publish(lambda old: None if old.number else replace(old, history=cluster.history))


def check_history(archive: Archive, cluster: Cluster, point: bytes) -> None:
    """The transaction that the backup ends with has to be there."""
    manifest = archive.manifest
    known = {cluster.history, *cluster.limits.leader.past}
    if manifest.history and cluster.history and manifest.history not in known:
        raise BackupError(f"{archive.store.name}: another database is backed up there: name an empty place")
    if not archive.exists:
        return
    page = next(
        transaction_pages(cluster, manifest.last, manifest.last, min(point, manifest.last), only_oids=True), None
    )
    found = page is not None and any(each.tid == manifest.last for each in page.transactions)
    packed = page.packed if page is not None else b""
    if not found and (packed < manifest.last or manifest.history != cluster.history):
        raise BackupError(
            f"{archive.store.name} has transaction {manifest.last.hex()}, and the database has not: it is another "
            "database, or was set back to an older copy. To back it up, name an empty place: this one stays"
        )


def pieces(page: pb.Transactions) -> Iterator[pb.Transactions]:
    """The page in parts, after each of which a segment can end. It is not changed: its reader needs it."""
    begin = size = 0
    packs = deque(page.packs)
    for end, each in enumerate(page.transactions):
        if size >= PIECE_BYTES:
            piece = pb.Transactions(transactions=page.transactions[begin:end], packed=page.packed)
            while packs and packs[0].after < piece.transactions[-1].tid:
                piece.packs.append(packs.popleft())
            yield piece
            begin, size = end, 0
        size += sum(record.blob.size for record in each.records)
    if begin:
        rest = page.transactions[begin:]
        page = pb.Transactions(transactions=rest, packed=page.packed, packs=packs, position=page.position)
    yield page


class _Hashing(FileSink):
    """Names the blob, and has the system write it, while it arrives."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor)
        self.total = hashlib.sha256()
        self._begun = 0

    def write(self, data: bytes) -> None:
        super().write(data)
        self.total.update(data)
        if self.written - self._begun >= SYNC_BYTES:
            self._begun = self.written
            begin_sync(self.descriptor)


class _Run:
    """`asked`: when `point` was the newest transaction."""

    def __init__(self, archive: Archive, cluster: Cluster, point: bytes, asked: float) -> None:
        self._archive = archive
        self._cluster = cluster
        self._point = point
        self._asked = asked
        self._pages: Iterator[pb.Transactions] | None = None
        self._newest, self._took = b"", 0.0  # at the latest page: the newest tid, and how long it was read
        self._packed = Z64
        self.packs = archive.manifest.packs
        self.segments = 0
        self.pool: ThreadPoolExecutor
        self.moved: Callable[[int], object] = lambda _: None

    def write(self, begin: bytes) -> tuple[Part, Progress]:
        """The next segment, which no manifest names yet, and what it has."""
        if self._pages is None:
            pages = transaction_pages(
                self._cluster, after(begin), self._point, self._point, packs_after=self.packs
            )
            self._pages = chain.from_iterable(map(pieces, self._read(pages)))
        transactions = blobs = blob_bytes = blobs_told = 0
        until = time.monotonic() + SEGMENT_SECONDS

        def fill(writer: SegmentWriter) -> tuple[bytes, bytes]:
            nonlocal transactions, blobs, blob_bytes, blobs_told
            tid = b""
            for page in self._pages or ():
                self._packed = max(self._packed, page.packed)
                packs = deque(page.packs)
                for each in page.transactions:
                    while packs and packs[0].after < each.tid:
                        self._pack(writer, packs.popleft())
                    if each.tid != tid:
                        tid = each.tid
                        transactions += 1
                        status = each.status.decode("latin-1") or " "
                        writer.head(Head(tid, status, each.user, each.description, each.extension))
                    found = self._blobs(tid, each)
                    blobs += len(found)
                    blob_bytes += sum(each.size for each in found.values())
                    for record in each.records:
                        data = None if record.no_data else record.data
                        writer.revision(Revision(record.oid, data, record.data_tid, found.get(record.oid)))
                for pack in packs:
                    self._pack(writer, pack)
                self.moved(page.ByteSize() + blob_bytes - blobs_told)
                blobs_told = blob_bytes
                enough = writer.written >= SEGMENT_BYTES or blob_bytes >= BLOB_BYTES or time.monotonic() >= until
                if enough and tid and not page.position:
                    return tid, self._whole_from(begin)
            self._pages = None
            return self._point, self._whole_from(begin)

        part = self._archive.write(begin, fill)
        self._archive.store.settle()
        return part, Progress(part.last, transactions, part.records, blobs, part.size + blob_bytes)

    def segment(self, done: Progress) -> Progress:
        """The next one."""
        begin, history = done.last, self._cluster.history
        part, more = self.write(begin)

        def add(old: Manifest) -> Manifest | None:
            if old.last != begin:
                return None  # another run has brought the same
            return replace(
                old,
                history=history,
                origin=self._cluster.site.origin,
                checked=max(old.checked, self._asked) if part.last == self._point else old.checked,
                parts=[*old.parts, part],
                packed=max(old.packed, self._packed),
                packs=self.packs,
            )

        self._archive.publish(add)
        if part not in self._archive.manifest.parts:
            check_history(self._archive, self._cluster, self._cluster.read_point())
        self.segments += 1
        return Progress(max(part.last, self._archive.manifest.last), *map(add_up, done[1:], more[1:]))

    def _read(self, pages: Iterator[pb.Transactions]) -> Iterator[pb.Transactions]:
        """Reads a page while the one before it is written."""
        coming = self.pool.submit(self._next, pages)
        while (page := coming.result()) is not None:
            coming = self.pool.submit(self._next, pages)
            yield page

    def _next(self, pages: Iterator[pb.Transactions]) -> pb.Transactions | None:
        """After a pause while others commit: they are to keep their speed."""
        if self._newest != (newest := self._cluster.feed.newest):
            time.sleep(min(REST * self._took, REST_SECONDS))
            newest = self._cluster.feed.newest
        begun = time.monotonic()
        page = next(pages, None)
        self._newest, self._took = newest, time.monotonic() - begun
        return page

    def _pack(self, writer: SegmentWriter, event: pb.PackEvent) -> None:
        self.packs = event.number
        if event.oids or not event.last:
            writer.packed(Packed(event.tid, event.collect, event.oids))
        if event.last:  # a cluster that follows the backup removes nothing before it knows all garbage
            writer.packed(Packed(event.tid, False))

    def _whole_from(self, begin: bytes) -> bytes:
        return self._packed if self._packed > begin else Z64

    def _blobs(self, tid: bytes, transaction: pb.CommittedTransaction) -> dict[bytes, BlobOf]:
        """Stores the blobs of its records. By oid."""
        wanted = {record.oid: record.blob for record in transaction.records if record.HasField("blob")}
        if not wanted:
            return {}
        return dict(zip(wanted, self.pool.map(lambda oid: self.blob(oid, tid, wanted[oid]), wanted), strict=True))

    def blob(self, oid: bytes, tid: bytes, blob: pb.Blob) -> BlobOf:
        store = self._archive.store
        path = store.temporary()
        try:
            with path.open("r+b") as file:
                digest = download(self._cluster, oid, tid, tid, file.fileno(), _Hashing).total.digest()
            store.take(path, blob_name(digest))
        finally:
            path.unlink(missing_ok=True)
        return BlobOf(digest, blob.size, blob.crc32c)
