"""Restores the missing or corrupt objects of a blob store from a backup."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import IO, NamedTuple

import google_crc32c
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.damage import report_damage
from raftstorage.client.backup.segment import BlobInfo
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.reads import download_blob
from raftstorage.ops.backups.repair import flush_afterwards
from raftstorage.ops.connect.ancestry import find_in_both, read_position
from raftstorage.ops.offloading.cluster import OffloadedBlob
from raftstorage.ops.offloading.transfer import COPY_BYTES, upload
from raftstorage.ops.offloading.verify import Defect
from raftstorage.proto.epochs import Ancestry, compare
from raftstorage.proto.stores.interface import Archived, Store
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import MAX_TID, next_tid


class _Copy(NamedTuple):
    """A blob in a backup."""

    archive: Archive
    info: BlobInfo


class _Repair(NamedTuple):
    """A defect, the first copy to try, and the search for further copies."""

    defect: Defect
    first: _Copy | None
    others: Iterator[_Copy]


def find_backups(backups: BackupSet, database: Cluster, serials: Sequence[bytes]) -> list[Archive]:
    """Return the backups at one location that may have a named database's blobs with these serials.

    A database has another id at each site. A restored database also has another timeline, and so has to show that
    it shares a transaction with a backup.
    """
    if not (ids := backups.list_ids()):
        return [backups.archive("")]
    if (own := backups.find_database(database)) is not None:
        return [own]
    position = read_position(database)

    def is_related(archive: Archive) -> bool:
        saved, find = archive.manifest.position, partial(find_in_both, archive, database)
        results = (compare(saved.at(tid), position, find) for tid in sorted(set(serials)))
        return next((each for each in results if each is not Ancestry.UNKNOWN), None) is Ancestry.ANCESTOR

    return list(filter(is_related, map(backups.archive, ["", *ids])))


def repair(
    store: Store, defects: Sequence[Defect], backups: Mapping[str, Sequence[Archive]], *, dry_run: bool = False
) -> Iterator[tuple[Defect, bool]]:
    """Upload each blob from the first backup that has an intact copy, and yield whether there was such a copy.

    `backups` has the backups of each database by its folder. With `dry_run`, the copies are only downloaded and
    checked. Raises StoreError.
    """

    def plan(defect: Defect) -> _Repair:  # only this thread reads segments, because they are not thread-safe
        blob = defect.blob
        archives = backups.get(blob.key.folder, ())
        copies = (_Copy(archive, info) for archive in archives for info in _find_copies(archive, blob))
        return _Repair(defect, next(copies, None), copies)

    def try_copy(blob: OffloadedBlob, copy: _Copy) -> bool:
        try:
            file = download_blob(*copy)
        except Unavailable:
            raise
        except BackupError as error:
            report_damage(error, "skipping a copy in the backup")
            return False
        with file:
            is_intact = _measure(file) == (blob.size, blob.crc32c)
            if is_intact and not dry_run:
                _replace_object(store, blob, file)
            return is_intact

    def try_first(each: _Repair) -> bool:
        return each.first is not None and try_copy(each.defect.blob, each.first)

    if not dry_run:
        store.flush()  # the objects of a killed repair are not among the defects
    with flush_afterwards(store) if defects and not dry_run else nullcontext(), RequestWindow() as window:
        for each, is_repaired in window.map(try_first, map(plan, defects), lambda each: each.defect.blob.size):
            yield each.defect, is_repaired or any(try_copy(each.defect.blob, copy) for copy in each.others)


def _replace_object(store: Store, blob: OffloadedBlob, file: IO[bytes]) -> None:
    try:
        upload(store, blob, file)
    except Archived:  # Azure accepts no multipart upload over an archived object. The backup's copy is verified.
        store.remove(str(blob.key))
        upload(store, blob, file)


def _find_copies(archive: Archive, blob: OffloadedBlob) -> Iterator[BlobInfo]:
    """Yield the blobs of the same object in a backup that have the same size and checksum.

    The revision in the object's key comes first. A pack may have removed that revision, while a revision that was
    written by an undo still shares its blob.
    """
    oid, serial = blob.key.oid, blob.key.serial
    for is_exact in (True, False):
        for part in archive.manifest.parts:
            before = next_tid(serial) if is_exact else MAX_TID
            try:
                segment = archive.segment(part)
                while part.blobs and (entry := segment.find(oid, before)) is not None:
                    info = segment.load(entry).blob if is_exact == (entry.tid == serial) else None
                    if info is not None and (info.size, info.crc32c) == (blob.size, blob.crc32c):
                        yield info
                    if is_exact:
                        break
                    before = entry.tid
            except Unavailable:
                raise
            except BackupError as error:
                report_damage(error, "skipping a segment of the backup")


def _measure(file: IO[bytes]) -> tuple[int, int]:
    size = checksum = 0
    while data := file.read(COPY_BYTES):
        size += len(data)
        checksum = google_crc32c.extend(checksum, data)
    return size, checksum
