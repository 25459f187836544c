"""Finds offloaded blobs whose objects are missing or corrupt."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from raftstorage.ops.offloading.cluster import OffloadClient, OffloadedBlob
from raftstorage.ops.offloading.transfer import find_defect
from raftstorage.ops.supervision import report_progress
from raftstorage.proto.offloading import BLOBS_PREFIX, owner_key
from raftstorage.proto.stores.interface import Archived, Missing, Store, StoreError, Unavailable
from raftstorage.proto.stores.window import RequestWindow

#: The number of blobs that are checked between two reports of progress.
BATCH_BLOBS = 64


class Defect(NamedTuple):
    """A blob that cannot be read. `database` is empty for the default database."""

    database: str
    blob: OffloadedBlob
    reason: str

    def __str__(self) -> str:
        key = self.blob.key
        where = f" in database {self.database}" if self.database else ""
        return f"{key} {self.reason}: the blob of object {key.oid.hex()} at {key.serial.hex()}{where}"


@dataclass
class Verification:
    """The number of blobs to check, the number and size of those that were checked, and the defects.

    `defect_count` also counts the defects that `defects` omits.
    """

    total_blobs: int
    blobs: int = 0
    bytes: int = 0
    defect_count: int = 0
    defects: list[Defect] = field(default_factory=list)


def verify(
    cluster: OffloadClient,
    store: Store,
    *,
    read: bool = False,
    max_defects: int | None = None,
    on_progress: Callable[[Verification], object] = lambda result: None,
) -> Verification:
    """Check that every offloaded blob of every database has an object of the right size. This changes nothing.

    With `read`, every object is downloaded and its checksum compared. Only the first `max_defects` defects are
    kept, because a store may have lost millions of objects. Raises StoreError and ClusterError.
    """

    cluster.confirm()
    databases = cluster.query().databases
    result = Verification(sum(each.blobs for each in databases))
    with RequestWindow() as window:
        for database in databases:
            if not database.blobs:
                continue
            blobs = cluster.list_blobs(database.folder)
            if read:  # objects are streamed, so the window counts the bytes in transit
                checked = window.map(partial(_read_object, store), blobs, lambda blob: blob.size)
            else:
                checked = _check_sizes(window, store, database.folder, blobs)
            while batch := list(islice(checked, BATCH_BLOBS)):
                if defects := [Defect(database.name, blob, reason) for blob, reason in batch if reason]:
                    # A pack and a sweep may have removed a blob since the cluster listed it.
                    needed = cluster.find_needed([str(each.blob.key) for each in defects])
                    defects = [each for each in defects if str(each.blob.key) in needed]
                    result.defect_count += len(defects)
                    result.defects += defects[: None if max_defects is None else max_defects - len(result.defects)]
                result.blobs += len(batch)
                result.bytes += sum(blob.size for blob, _reason in batch)
                report_progress()
                on_progress(result)
    return result


def _check_sizes(
    window: RequestWindow, store: Store, folder: str, blobs: Iterator[OffloadedBlob]
) -> Iterator[tuple[OffloadedBlob, str]]:
    """Pair each blob with the defect in its object's size, or with "". The listing vouches for most objects."""

    def confirm_defect(item: tuple[OffloadedBlob, int | None]) -> str:
        blob, _listed_size = item
        found = store.stat(str(blob.key))  # a listing can be stale
        if found is None:
            return "is missing"
        return "" if found.size == blob.size else f"has {found.size} bytes instead of {blob.size}"

    listed = _with_listed_sizes(blobs, store, folder)
    for (blob, _size), reason in window.map_where(lambda item: item[0].size != item[1], confirm_defect, listed):
        yield blob, reason or ""


def _read_object(store: Store, blob: OffloadedBlob) -> str:
    """Return why a blob's object is unusable, or "". Raises StoreError if the store is failing or throttling.

    A store that has checksums of its own reports a corrupt object with an error, such as EIO or HTTP status 500.
    """
    try:
        return find_defect(store, blob)
    except Archived:
        return "is in an archive storage class"
    except StoreError:
        _require_working_store(store)
    try:
        return find_defect(store, blob)  # the first error may have been an outage that has ended
    except StoreError as error:
        if isinstance(error, Unavailable) and error.is_busy:
            raise
        _require_working_store(store)
        return f"cannot be read ({error})"


def _require_working_store(store: Store) -> None:
    with suppress(Missing):  # a lost store that is being repaired has no owner
        store.read(owner_key(1), 0, 1)


def _with_listed_sizes(
    blobs: Iterator[OffloadedBlob], store: Store, folder: str
) -> Iterator[tuple[OffloadedBlob, int | None]]:
    """Pair each blob with its size in the store's listing, or with None. Both sequences are sorted by key."""
    listing = store.files(f"{BLOBS_PREFIX}{folder}/")
    file = next(listing, None)
    for blob in blobs:
        key = str(blob.key)
        while file is not None and file.name < key:
            file = next(listing, None)
            report_progress()
        yield blob, file.size if file is not None and file.name == key else None
