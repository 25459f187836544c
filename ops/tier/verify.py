"""Finds offloaded blobs whose objects are missing or corrupt."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from raftstorage.ops.tier.cluster import OffloadedBlob, TierCluster
from raftstorage.ops.tier.transfer import find_defect, map_concurrently
from raftstorage.proto.stores.interface import Archived, Missing, Store, StoreError
from raftstorage.proto.tier import BLOBS_PREFIX, owner_key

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
    """The number of blobs to check, the number and size of those that were checked, and the defects."""

    total_blobs: int
    blobs: int = 0
    bytes: int = 0
    defects: list[Defect] = field(default_factory=list)


def verify(
    cluster: TierCluster,
    store: Store,
    *,
    read: bool = False,
    on_progress: Callable[[Verification], object] = lambda result: None,
) -> Verification:
    """Check that every offloaded blob of every database has an object of the right size. This changes nothing.

    With `read`, every object is downloaded and its checksum compared. Raises StoreError and ClusterError.
    """

    def check(blob: OffloadedBlob) -> str:
        if read:
            return _read_object(store, blob)
        found = store.stat(str(blob.key))  # a listing can be stale
        if found is None:
            return "is missing"
        return "" if found.size == blob.size else f"has {found.size} bytes instead of {blob.size}"

    cluster.confirm()
    databases = cluster.query().databases
    result = Verification(sum(each.blobs for each in databases))
    for database in databases:
        if not database.blobs:
            continue
        blobs = cluster.list_blobs(database.folder)
        items = ((blob, None) for blob in blobs) if read else _with_listed_sizes(blobs, store, database.folder)
        while batch := list(islice(items, BATCH_BLOBS)):
            suspects = [blob for blob, listed_size in batch if listed_size != blob.size]
            reasons = zip(suspects, map_concurrently(check, suspects), strict=True)
            if defects := [Defect(database.name, blob, reason) for blob, reason in reasons if reason]:
                # A pack and a sweep may have removed a blob since the cluster listed it.
                needed = cluster.find_needed([str(each.blob.key) for each in defects])
                result.defects += [each for each in defects if str(each.blob.key) in needed]
            result.blobs += len(batch)
            result.bytes += sum(blob.size for blob, _size in batch)
            on_progress(result)
    return result


def _read_object(store: Store, blob: OffloadedBlob) -> str:
    """Return why a blob's object is unusable, or "". Raises StoreError if the whole store is failing.

    A store that has checksums of its own reports a corrupt object with an error, such as EIO or HTTP status 500.
    """
    try:
        return find_defect(store, blob)
    except Archived:
        return "is in an archive storage class"
    except StoreError:
        with suppress(Missing):  # a lost store that is being repaired has no owner
            store.read(owner_key(1), 0, 1)
    try:
        return find_defect(store, blob)  # the first error may have been an outage that has ended
    except StoreError as error:
        return f"cannot be read ({error})"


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
        yield blob, file.size if file is not None and file.name == key else None
