"""Deletes the objects that no database needs, after a grace period.

A sweep lists the store, and asks the cluster which objects of earlier epochs are unused. It deletes an unused
object only if a sweep at least the grace period earlier has also found the object unused. It records the other
unused objects for later sweeps. The grace period must have passed both by the store's timestamps and by the
leader's clock, so a jump of only one of these clocks cannot shorten it.
"""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import IO

from raftstorage.ops.offloading.cluster import Epoch, OffloadClient
from raftstorage.ops.offloading.errors import Fenced
from raftstorage.ops.offloading.ownership import Owner, Ownership
from raftstorage.ops.offloading.transfer import COPY_BYTES
from raftstorage.ops.supervision import limit_time, report_progress
from raftstorage.proto.delays import MAX_DELAY_SECONDS, format_warning
from raftstorage.proto.offloading import (
    BLOBS_PREFIX,
    MAX_PAGE_KEYS,
    SWEEPS_PREFIX,
    epoch_key,
    parse_blob_key,
    parse_number,
    sweep_key,
)
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.stores.interface import File, Missing, Refused, Store, StoreError, Unavailable
from raftstorage.proto.stores.window import RequestWindow

log = logging.getLogger(__name__)

#: The ownership is checked again after this many deletions have started.
DELETIONS_PER_CHECK = 100
#: A sweep is abandoned after this many consecutive deletions that were not refused, but failed.
MAX_CONSECUTIVE_FAILURES = 10
#: The first line of a sweep's record, which holds the leader's clock in milliseconds, is shorter than this.
MAX_HEADER_BYTES = 32


@dataclass
class SweepResult:
    """What a sweep did, or would do.

    Attributes:
        objects: The number of blob objects in the store.
        pending: The number of unused objects whose grace period has not ended.
        pending_bytes: Their total size.
        deleted: The number of deleted objects.
        deleted_bytes: Their total size.
        undeletable: The number of unused objects that the store did not delete. The next sweep tries again.
        error: The error of the first deletion that failed, or "".
    """

    objects: int = 0
    pending: int = 0
    pending_bytes: int = 0
    deleted: int = 0
    deleted_bytes: int = 0
    undeletable: int = 0
    error: str = ""


class _SortedKeys:
    """Tests ascending keys against the sorted keys of an earlier sweep, without loading them all into memory."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._keys = self._split(chunks)
        self._current: str | None = ""

    @staticmethod
    def _split(chunks: Iterator[bytes]) -> Iterator[str]:
        rest = b""
        for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            yield from (line.decode(errors="replace") for line in lines)

    def __contains__(self, key: str) -> bool:
        while self._current is not None and self._current < key:
            self._current = next(self._keys, None)
        return self._current == key


class Sweep:
    """One sweep of a blob store.

    An object that cannot be deleted is skipped. Any other error abandons the sweep, and leaves the records of
    earlier sweeps in place.

    Args:
        cluster: The cluster that owns the store.
        store: The blob store.
        epoch: The cluster's current epoch.
        grace_seconds: The minimum time between finding an object unused and deleting it.
        dry_run: Change nothing, and report what a sweep in the next epoch would do.
        on_page: Called after each page of the listing. It may raise to stop the sweep.
        on_delete: Called with each object that is deleted, or would be.
    """

    def __init__(
        self,
        cluster: OffloadClient,
        store: Store,
        epoch: Epoch,
        grace_seconds: float,
        *,
        dry_run: bool = False,
        on_page: Callable[[SweepResult], object] = lambda result: None,
        on_delete: Callable[[File], object] = lambda file: None,
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._epoch = epoch
        self._grace_seconds = grace_seconds
        self._dry_run = dry_run
        self._on_page = on_page
        self._on_delete = on_delete
        #: Objects and sweeps of this epoch and of later epochs are left alone.
        self._first_open_epoch = epoch.number + dry_run
        self._result = SweepResult()
        self._consecutive_failures = 0

    def run(self) -> SweepResult:
        due, obsolete = self._earlier_sweeps(self._require_ownership())
        # The header of the record starts with a digit, so it sorts before all keys.
        expired = _SortedKeys(self._store.stream(due) if due else iter(()))
        with tempfile.TemporaryFile() as pending:
            listing = self._store.files(BLOBS_PREFIX)
            while page := list(islice(listing, MAX_PAGE_KEYS)):
                unused, doomed = self._find_unused(page), []
                for file in unused:
                    if file.name in expired:
                        doomed.append(file)
                    else:
                        self._result.pending += 1
                        self._result.pending_bytes += file.size
                deleted = self._delete(doomed)
                pending.writelines(file.name.encode() + b"\n" for file in unused if file not in deleted)
                self._on_page(self._result)
            if not self._dry_run:
                self._require_ownership()
                self._record(pending)
                if due and not self._result.undeletable:  # undeletable objects must stay due
                    obsolete.append(due)
                for key in obsolete:
                    self._try_remove(key)
                self._store.remove_partial_files()
        return self._result

    def _require_ownership(self) -> Owner:
        current, owner = Ownership(self._cluster, self._store).check(dry_run=self._dry_run)
        if current != self._epoch:
            raise Fenced(f"another offloader has begun epoch {current.number} during the sweep")
        return owner

    def _earlier_sweeps(self, owner: Owner) -> tuple[str | None, list[str]]:
        """Return the key of the latest record whose grace period has ended, and the keys of obsolete records.

        Each sweep records all pending objects, so that record replaces the earlier records. The records that were
        made for an earlier owner are obsolete too.
        """
        store_time = time.time() if self._dry_run else self._epoch_began_at()
        clock = self._cluster.query().clock / 1000
        if (lag := clock - (leader_time := limit_time(clock))) > MAX_DELAY_SECONDS:
            log.warning("%s", format_warning("the sweep", Delay(cause=Delay.TRUSTED_TIME, seconds=lag)))
        records = {
            file.name: epoch
            for file in reversed(list(self._store.files(SWEEPS_PREFIX)))
            if (epoch := parse_number(file.name, SWEEPS_PREFIX)) is not None and epoch < self._first_open_epoch
        }
        valid = [key for key, epoch in records.items() if epoch >= owner.first_epoch]
        with RequestWindow() as window:
            checked = window.map(lambda key: self._is_due(key, store_time, leader_time), valid)
            due = next((key for key, is_due in checked if is_due), None)
        first_kept = records[due] if due else owner.first_epoch
        return due, [key for key, epoch in records.items() if epoch < first_kept]

    def _is_due(self, key: str, store_time: float, leader_time: float) -> bool:
        """Return whether the grace period of a sweep's record has ended by both clocks."""
        # A HEAD response can have a coarser timestamp than a listing, and `store_time` comes from a HEAD response.
        found = self._store.stat(key)
        if found is None or store_time - found.time < self._grace_seconds:
            return False
        header = self._store.read(key, 0, MAX_HEADER_BYTES).partition(b"\n")[0]
        return header.isdigit() and leader_time - int(header) / 1000 >= self._grace_seconds

    def _epoch_began_at(self) -> float:
        found = self._store.stat(epoch_key(self._epoch.number))
        if found is None:
            raise Missing(f"{self._store.name}/{epoch_key(self._epoch.number)} is missing")
        return found.time

    def _find_unused(self, page: list[File]) -> list[File]:
        keys = [key for file in page if (key := parse_blob_key(file.name)) is not None]
        self._result.objects += len(keys)
        closed = {str(key): None for key in keys if key.epoch < self._first_open_epoch}
        unused = self._cluster.find_unused(self._epoch, list(closed)) if closed else set()
        return [file for file in page if file.name in closed and file.name in unused]

    def _delete(self, files: list[File]) -> set[File]:
        """Delete unused objects, and return the objects that were deleted."""
        deleted = set()
        with RequestWindow() as window:
            outcomes = window.map(lambda file: self._remove(file.name), self._while_owner(files))
            for file, error in ((file, None) for file in files) if self._dry_run else outcomes:
                if self._finish_deletion(file.name, error):
                    deleted.add(file)
                    self._result.deleted += 1
                    self._result.deleted_bytes += file.size
                    self._on_delete(file)
                else:
                    self._result.undeletable += 1
        return deleted

    def _while_owner(self, files: list[File]) -> Iterator[File]:
        """Yield the objects to delete. The window starts each deletion right after its check."""
        for position, file in enumerate(files):
            if position % DELETIONS_PER_CHECK == 0:
                self._require_ownership()
            yield file

    def _try_remove(self, key: str) -> bool:
        return self._finish_deletion(key, self._remove(key))

    def _remove(self, key: str) -> StoreError | None:
        """Delete an object, and return the error if that fails. Thread-safe."""
        try:
            self._store.remove(key)
        except StoreError as error:
            return error
        return None

    def _finish_deletion(self, key: str, error: StoreError | None) -> bool:
        """Return whether a deletion has succeeded. Raises StoreError if the whole store is failing.

        `error` is the outcome of the first attempt. After an outage, the deletion is attempted once more.
        """
        report_progress()
        if isinstance(error, Unavailable):
            self._require_ownership()  # waits for the outage to end, and notices a veto made during it
            error = self._remove(key)
        if error is not None:
            self._result.error = self._result.error or str(error)
            if not isinstance(error, Refused):
                self._consecutive_failures += 1
                if self._consecutive_failures >= MAX_CONSECUTIVE_FAILURES:
                    raise error
                self._require_ownership()  # fails during an outage, and notices a veto made during the retries
            return False
        self._consecutive_failures = 0
        return True

    def _record(self, pending: IO[bytes]) -> None:
        """Upload the list of pending objects, now that it is complete: the upload starts their grace period."""
        if size := pending.tell():
            pending.seek(0)
            header = b"%d\n" % self._cluster.query().clock
            with self._store.open_writer(sweep_key(self._epoch.number), len(header) + size) as writer:
                writer.write(header)
                while data := pending.read(COPY_BYTES):
                    writer.write(data)


def count_unused(cluster: OffloadClient, store: Store, on_page: Callable[[int], object]) -> tuple[int, int]:
    """Return the number and total size of the objects that the cluster does not need now. This changes nothing.

    `on_page` is called with the number of objects that have been listed so far.
    """
    listed = count = size = 0
    listing = (file for file in store.files(BLOBS_PREFIX) if parse_blob_key(file.name) is not None)
    while page := {file.name: file.size for file in islice(listing, MAX_PAGE_KEYS)}:
        unused = cluster.find_unused(None, list(page))
        count += len(unused)
        size += sum(page[key] for key in unused)
        listed += len(page)
        on_page(listed)
    return count, size
