"""Makes a database out of a backup: with all transactions up to a moment that the backup has."""

from __future__ import annotations

import hashlib
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import IO, Any

from raftstorage.proto.tids import after

from ..blobs.locks import FileLock
from ..cluster.cluster import DELIVERY_SECONDS
from ..cluster.embedded_cluster import EmbeddedCluster
from ..storage.bulk import restore_all
from ..storage.errors import as_zodb
from ..zodb import TransactionRecord
from .archive import Archive, Part, blob_name
from .segments import BlobOf, Head, Item, Packed, Revision
from .stores import BackupError

#: In the directory that a restore works in, and held by it.
LOCK = "raftstorage-restore.lock"


def restore_into(
    archive: Archive, moment: bytes, directory: Path, told: Callable[[int, int], object] | None = None
) -> bytes:
    """Makes an `embedded:` database of that moment in `directory`, which is missing or empty. Returns its newest
    transaction. `moment`: of `Archive.moment`. `told`: gets transactions and bytes so far. After an error there is
    nothing."""
    source = _Source(archive, archive.manifest.way(moment), moment)
    directory.parent.mkdir(parents=True, exist_ok=True)
    with suppress(PermissionError):  # others' directories
        _remove_left(directory)
    partial = Path(tempfile.mkdtemp(prefix=f".{directory.name}-", dir=directory.parent))
    lock = FileLock.take(partial / LOCK)
    try:
        target = EmbeddedCluster(f"embedded:{partial / 'node'}", name="restore")
        try:
            with as_zodb():
                target.open(patience=target.wait_timeout)
                progress = told and (lambda count, done: told(count, done + source.blob_bytes))
                restore_all(target, source, progress, DELIVERY_SECONDS)
            last = target.feed.newest
        finally:
            target.close()
        (partial / "node").replace(directory)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
        if lock is not None:
            lock.release()
    return last


def _remove_left(directory: Path) -> None:
    """What killed restores to `directory` have left is hidden, and may be as large as the database."""
    for left in directory.parent.iterdir():
        if not left.name.startswith(f".{directory.name}-") or not (left / LOCK).is_file():
            continue
        lock = FileLock.take(left / LOCK)
        if lock is not None:
            shutil.rmtree(left, ignore_errors=True)
            lock.release()


class _Source:
    """What `copyTransactionsFrom` reads. Each transaction's records are read while it is copied."""

    def __init__(self, archive: Archive, way: list[Part], moment: bytes) -> None:
        self._archive = archive
        self._way = way
        self._moment = moment
        self.blob_bytes = 0  # that were read

    def iterator(self) -> Iterator[Any]:
        """In order. Segments that are wanted whole are checked byte by byte."""
        found = in_order(chain.from_iterable(map(self._items, self._way)))
        return (each for each in found if not isinstance(each, Packed))

    def _items(self, part: Part) -> Iterator[Item]:
        segment = self._archive.segment(part)
        return segment.all() if part.last <= self._moment else segment.items(after(part.after), self._moment)

    def blob_of(self, record: Revision) -> IO[bytes] | None:
        """See `BlobCopies`."""
        if record.blob is None:
            return None
        file = blob_file(self._archive, record.blob)
        self.blob_bytes += record.blob.size
        return file


def blob_file(archive: Archive, blob: BlobOf) -> IO[bytes]:
    """A temporary file with the blob's bytes."""
    name = blob_name(blob.digest)
    file = tempfile.TemporaryFile(prefix="raftstorage-blob-")  # noqa: SIM115 - whoever reads it closes it
    total = hashlib.sha256()
    for data in archive.store.stream(name):
        total.update(data)
        file.write(data)
    if total.digest() != blob.digest:
        file.close()
        raise BackupError(f"{archive.store.name}/{name} is damaged: its bytes are others")
    file.seek(0)
    return file


def in_order(items: Iterator[Item]) -> Iterator[StreamedTransaction | Packed]:
    """The transactions and packs that `items` make."""
    before = StreamedTransaction(Head(b""), items)  # it has the packs before the first one
    while True:
        head = before.next()
        yield from before.packs
        if head is None:
            return
        before = StreamedTransaction(head, items)
        yield before


class StreamedTransaction(TransactionRecord):
    """Its records are taken from `items`, and can be read only before the next transaction."""

    def __init__(self, head: Head, items: Iterator[Item]) -> None:
        super().__init__(head.tid, head.status, head.user, head.description, head.extension)
        #: Those behind it, once it is read.
        self.packs: list[Packed] = []
        self._items = items
        self._next: Head | None = None
        self._over = False

    def __iter__(self) -> Iterator[Revision]:
        """Once."""
        for item in self._items:
            if type(item) is Revision:
                yield item
            elif type(item) is Head:
                self._next = item
                break
            elif type(item) is Packed:
                self.packs.append(item)
        self._over = True

    def next(self) -> Head | None:
        """The transaction behind this one."""
        if not self._over:
            for _ in self:
                pass
        return self._next


def empty(directory: Path) -> bool:
    """Whether a database can be made there."""
    return not directory.exists() or (directory.is_dir() and not any(directory.iterdir()))
