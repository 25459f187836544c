"""The offloader: copies old blobs to the blob store, and then lets the nodes drop them.

A blob is downloaded from a node, uploaded, read back and compared, and only then marked in the log. An offloader
that is killed at any point therefore leaves at most an unused object, which a later sweep deletes.
"""

from __future__ import annotations

import logging
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from raftstorage.client.cluster.calls.blobs import TemporarySink, download
from raftstorage.client.cluster.cluster import Cluster
from raftstorage.client.errors import BlobDamaged, ClientDisconnected, ClusterError, RequestRefused
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.ops.offloading.cluster import Epoch, OffloadClient, OffloadedBlob
from raftstorage.ops.offloading.errors import Fenced, Halted, NodeCannotRead
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.ops.offloading.sweep import Sweep, SweepResult
from raftstorage.ops.offloading.transfer import find_defect, upload
from raftstorage.ops.offloading.verify import verify
from raftstorage.ops.retries import Failure, run_rounds
from raftstorage.ops.supervision import report_error, report_progress, report_transfer
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.commands import format_command
from raftstorage.proto.offloading import MAX_MARKED_BLOBS, MAX_TEXT_CHARS, BlobKey, epoch_key
from raftstorage.proto.stores.interface import File, Store, StoreError, Unavailable
from raftstorage.proto.stores.locations import absolute_location
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import Z64, next_tid, previous_tid, timestamp_tid
from raftstorage.proto.util.text import format_count, sanitize_text

log = logging.getLogger(__name__)

DAY_SECONDS = 86_400.0
#: Blobs are marked, and their disk space freed, when this many bytes have been copied.
MAX_BATCH_BYTES = 128 << 20
#: How often a running offloader checks the store's ownership and the nodes' access, and reports to the cluster.
CHECK_INTERVAL_SECONDS = 60.0
#: How often `follow` asks whether disk space is low. This is also the shortest time between two passes.
POLL_SECONDS = 1.0
#: The longest pause after an error, and the longest pause after a failed sweep.
MAX_BACKOFF_SECONDS, SWEEP_RETRY_SECONDS = 30.0, 3600.0


class Settings(NamedTuple):
    """What an offloader moves and deletes.

    Attributes:
        after_seconds: Younger blobs stay on the nodes, unless disk space is low.
        min_size: Smaller blobs always stay on the nodes.
        grace_seconds: The minimum time between finding an object unused and deleting it.
        sweep_seconds: The interval between the sweeps of `Offloader.follow`.
        again: Read all transactions again, instead of continuing after the last pass.
    """

    after_seconds: float = DAY_SECONDS
    min_size: int = 64 << 10
    grace_seconds: float = 30 * DAY_SECONDS
    sweep_seconds: float = DAY_SECONDS
    again: bool = False


@dataclass
class PassResult:
    """What one pass over all databases did, or would do.

    Attributes:
        blobs: The number of blobs that were offloaded.
        bytes: Their total size.
        problems: Messages about objects that the store has lost or does not delete, and about each blob that is
            corrupt on all nodes. A dry run also reports a node that cannot read the store.
        sweep: The result of the sweep, or None if no sweep was due, or if the sweep failed.
    """

    blobs: int = 0
    bytes: int = 0
    problems: list[str] = field(default_factory=list)
    sweep: SweepResult | None = None


class Offloader:
    """Offloads the blobs of all databases of a cluster. Its methods raise StoreError, ClusterError and OSError.

    Args:
        cluster: A connection to the default database, with the role `operator`.
        open_database: Opens a connection to the named database.
        store: The blob store.
        settings: What to move and delete.
        on_progress: Called with the result so far, whenever it has changed.
        on_delete: Called with each object that is deleted, or would be.
    """

    def __init__(
        self,
        cluster: Cluster,
        open_database: Callable[[str], AbstractContextManager[Cluster]],
        store: Store,
        settings: Settings,
        on_progress: Callable[[PassResult], object] = lambda result: None,
        on_delete: Callable[[File], object] = lambda file: None,
    ) -> None:
        self._cluster = OffloadClient(cluster)
        self._open_database = open_database
        self._store = store
        self._settings = settings
        self._on_progress = on_progress
        self._on_delete = on_delete
        self._ownership = Ownership(self._cluster, store)
        self._epoch: Epoch | None = None
        self._has_begun = False
        self._has_failed_batch = False  # if True, some objects of this epoch may already exist
        self._verified: set[OffloadedBlob] = set()  # read back from a bucket in this epoch, but not yet marked
        self._check_at = self._report_at = self._pass_at = self._sweep_at = -math.inf  # monotonic times
        self._reread: set[str] = set()  # with `again`, the folders whose cursor has been reset
        self._sweep_problem = self._problem = ""

    # ---- entry points --------------------------------------------------------------------------------

    def run_once(self) -> PassResult:
        """Sweep the store, and offload all eligible blobs."""
        epoch, result = self._begin_epoch(), PassResult()
        try:
            self._sweep(epoch, result)
            self._offload_all(epoch, self._cluster.query(epoch), result)
        except (StoreError, ClusterError, OSError) as error:
            self._report_error(error)
            raise
        return result

    def preview(self) -> PassResult:
        """Return what `run_once` would do. This changes nothing, and does not fence a running offloader."""
        epoch, _owner = self._ownership.check(dry_run=True)
        reply, result = self._cluster.query(), PassResult()
        try:
            self._preview_readers(epoch)
        except NodeCannotRead as error:  # the totals are still useful before the nodes are set up
            result.problems.append(str(error))
        for database in reply.databases:
            start, stop = self._range_to_read(database, reply)
            with self._connect(database) if start < stop else nullcontext(self._cluster) as connection:
                for _tid, blobs in self._scan(connection.connection, epoch, database, start, stop):
                    result.blobs += len(blobs)
                    result.bytes += sum(blob.size for blob in blobs)
                    self._on_progress(result)
        result.sweep = self._new_sweep(epoch, result, dry_run=True).run()
        return result

    def _preview_readers(self, epoch: Epoch) -> None:
        """Check the nodes' access to the store, as far as that is possible without writing a new epoch to it."""
        if self._ownership.has_token(epoch):
            self._cluster.require_readers(epoch)
            return
        for address, location in self._cluster.reader_locations().items():
            if location.rstrip("/") != absolute_location(self._store.name):
                log.warning(
                    "%s reads blobs from %s. Offloading will fail unless that is the same store as %s",
                    address,
                    sanitize_text(location, MAX_TEXT_CHARS),
                    self._store.name,
                )

    def follow(self) -> Iterator[PassResult]:
        """Keep offloading and sweeping, and yield the result of each pass. Outages are retried without limit."""
        errors = StoreError, ClusterError, OSError
        for outcome in run_rounds(self._run_due_work, errors, (POLL_SECONDS, MAX_BACKOFF_SECONDS)):
            if isinstance(outcome, Failure):
                error = outcome.error
                self._report_error(error)
                if not self._is_transient(error):
                    raise error
                log.warning("offloading failed, and will be retried in %.0f s: %s", outcome.pause_seconds, error)
                report_error(str(error))
                continue
            if outcome is not None:
                yield outcome
            time.sleep(POLL_SECONDS)

    def _is_transient(self, error: Exception) -> bool:
        if isinstance(error, StoreError):  # at the start, any other error is most likely a wrong setting
            return self._has_begun or isinstance(error, Unavailable)
        return isinstance(error, ClientDisconnected | NodeCannotRead | OSError)

    def _run_due_work(self) -> PassResult | None:
        if self._epoch is None:
            self._begin_epoch()
        epoch = self._check_if_due()
        reply, now = self._cluster.query(epoch), time.monotonic()
        seconds_since_sweep = (reply.clock - reply.state.last_sweep_at) / 1000
        is_sweep_due = now >= self._sweep_at and seconds_since_sweep >= self._settings.sweep_seconds
        if not (reply.low_disk_space or is_sweep_due or now >= self._pass_at):
            return None
        result = PassResult()
        if is_sweep_due:
            self._check(epoch)  # a fenced offloader must not take over again
            epoch = self._begin_epoch()  # a sweep considers only the objects of earlier epochs
            self._sweep(epoch, result)
            reply = self._cluster.query(epoch)
        self._offload_all(epoch, reply, result)
        self._pass_at = now + min(CHECK_INTERVAL_SECONDS, self._settings.after_seconds / 10)
        return result

    # ---- epochs and reports --------------------------------------------------------------------------

    def _begin_epoch(self) -> Epoch:
        self._epoch = None  # if the outcome is unknown, the next attempt begins another epoch
        self._verified.clear()
        self._epoch = self._ownership.begin_epoch()
        self._has_begun, self._has_failed_batch, self._check_at = True, False, -math.inf
        return self._epoch

    def _check(self, epoch: Epoch) -> None:
        """Raise Halted if another cluster has used the store, and Fenced if another offloader has taken over."""
        current, _owner = self._ownership.check()
        if current != epoch:
            self._cluster.query(epoch)  # raises Fenced

    def _check_if_due(self) -> Epoch:
        """Repeat the periodic checks if they are due, and return this offloader's epoch."""
        if self._epoch is None:
            raise AssertionError("the offloader has no epoch")
        if time.monotonic() >= self._check_at:
            self._check(self._epoch)
            self._cluster.require_readers(self._epoch)
            self._check_at = time.monotonic() + CHECK_INTERVAL_SECONDS
        return self._epoch

    def _report_pass(self, epoch: Epoch, result: PassResult) -> None:
        """Report a complete pass, unless the cluster has recently had the same report."""
        problem = next(iter(result.problems), self._sweep_problem)
        if time.monotonic() >= self._report_at or problem != self._problem:
            self._cluster.report(epoch, has_finished_pass=True, problem=problem)
            self._report_at, self._problem = time.monotonic() + CHECK_INTERVAL_SECONDS, problem

    def _report_error(self, error: Exception) -> None:
        if self._epoch is not None and not isinstance(error, Fenced | Halted | ClientDisconnected):
            self._problem = str(error)
            with suppress(ClusterError):
                self._cluster.report(self._epoch, problem=self._problem)

    # ---- copying -------------------------------------------------------------------------------------

    def _offload_all(self, epoch: Epoch, reply: pb.OffloadReply, result: PassResult) -> None:
        self._check_if_due()
        failure: ClusterError | None = None
        for database in reply.databases:
            try:
                self._offload_database(epoch, database, *self._range_to_read(database, reply), result)
            except (Fenced, Halted, NodeCannotRead):
                raise
            except ClusterError as error:  # one database must not hold back the others
                if self._still_exists(epoch, database):
                    failure = failure or error
        if failure is not None:
            raise failure
        self._report_pass(epoch, result)

    def _still_exists(self, epoch: Epoch, database: pb.OffloadDatabase) -> bool:
        """Return False if the database was dropped or renamed during this pass."""
        now = self._cluster.query(epoch).databases
        return any((each.name, each.folder) == (database.name, database.folder) for each in now)

    def _range_to_read(self, database: pb.OffloadDatabase, reply: pb.OffloadReply) -> tuple[bytes, bytes]:
        """Return the tid after which to read a database's transactions, and the last tid to read."""
        settings = self._settings
        is_reset = settings.min_size < database.min_size or (
            settings.again and database.folder not in self._reread
        )
        stop = database.last_tid
        if settings.after_seconds and not reply.low_disk_space:
            stop = min(stop, timestamp_tid(max(0.0, reply.clock / 1000 - settings.after_seconds)))
        return Z64 if is_reset else database.cursor, stop

    @contextmanager
    def _connect(self, database: pb.OffloadDatabase) -> Iterator[OffloadClient]:
        if not database.name:
            yield self._cluster
            return
        with self._open_database(database.name) as connection:
            if connection.database_id != database.folder:  # its blobs could overwrite those of `database`
                raise ClientDisconnected(f"the name {database.name} now belongs to another database")
            yield OffloadClient(connection)

    def _scan(
        self, connection: Cluster, epoch: Epoch, database: pb.OffloadDatabase, start: bytes, stop: bytes
    ) -> Iterator[tuple[bytes, list[OffloadedBlob]]]:
        """Yield the tid and the eligible blobs of each transaction, or of each piece of a large transaction."""
        for page in TransactionReader(connection, database.last_tid, on_pack="continue").pages(
            next_tid(start), stop, only_local_blobs=True
        ):
            report_progress()
            for each in page.transactions:
                blobs = []
                for record in each.records:
                    if record.blob.size >= max(1, self._settings.min_size):
                        key = BlobKey(database.folder, epoch.number, record.oid, each.tid)
                        blobs.append(OffloadedBlob(key, record.blob.size, record.blob.crc32c))
                yield each.tid, blobs

    def _offload_database(
        self, epoch: Epoch, database: pb.OffloadDatabase, start: bytes, stop: bytes, result: PassResult
    ) -> None:
        if start >= stop:
            return
        with self._connect(database) as connection:
            flush = partial(self._offload_batch, connection, epoch, database, result)
            batch: list[OffloadedBlob] = []
            size = 0
            for tid, blobs in self._scan(connection.connection, epoch, database, start, stop):
                # The transaction may have more blobs, so the cursor stays before it.
                for blob in blobs:
                    batch.append(blob)
                    size += blob.size
                    if len(batch) >= MAX_MARKED_BLOBS or size >= MAX_BATCH_BYTES:
                        flush(batch, previous_tid(tid))
                        batch, size = [], 0
                if time.monotonic() >= self._check_at:  # save the progress of a long scan
                    flush(batch, previous_tid(tid))
                    batch, size = [], 0
            flush(batch, stop)

    def _offload_batch(
        self,
        connection: OffloadClient,
        epoch: Epoch,
        database: pb.OffloadDatabase,
        result: PassResult,
        batch: list[OffloadedBlob],
        cursor: bytes,
    ) -> None:
        self._check_if_due()
        copy = partial(self._copy, connection.connection, result, self._has_failed_batch)
        had_failed, self._has_failed_batch = self._has_failed_batch, True  # restored if this batch succeeds
        copied = []
        with RequestWindow(self._check_if_due) as window:  # every copy has ended before the mark is sent
            for blob, is_in_store in window.map(copy, batch, lambda blob: blob.size):
                if is_in_store:
                    copied.append(blob)
                self._check_if_due()
        if had_failed:
            self._store.flush()  # this batch accepts the objects of failed uploads
        mark = pb.MarkOffloaded(folder=database.folder, cursor=cursor, min_size=self._settings.min_size)
        for blob in copied:
            mark.blobs.add(oid=blob.key.oid, serial=blob.key.serial, size=blob.size, crc32c=blob.crc32c)
        connection.mark(epoch, mark)
        self._has_failed_batch = had_failed
        self._verified.difference_update(batch)
        self._reread.add(database.folder)
        result.blobs += len(copied)
        result.bytes += sum(blob.size for blob in copied)
        self._on_progress(result)

    def _copy(self, connection: Cluster, result: PassResult, may_exist: bool, blob: OffloadedBlob) -> bool:
        """Copy a blob to the store, and read it back. Returns False if the blob must not be marked."""
        if blob in self._verified and (file := self._store.stat(str(blob.key))) and file.size == blob.size:
            return True  # otherwise one rejected upload would cost the download of its whole batch at every retry
        self._verified.discard(blob)
        # Never rewrite an intact object: a mark whose outcome was unknown may have made it the only copy.
        is_in_store = may_exist and not find_defect(self._store, blob)
        if not (is_in_store or self._upload(connection, result, blob)):
            return False
        # Without its mount, a directory accepts the blob on the local disk, where no node can read it.
        if self._store.can_be_unmounted and not all(
            map(self._store.stat, (epoch_key(blob.key.epoch), str(blob.key)))
        ):
            raise Unavailable(f"{self._store.name} was unmounted or emptied while a blob was being copied")
        if not self._store.can_be_unmounted:
            self._verified.add(blob)
        return True

    def _upload(self, connection: Cluster, result: PassResult, blob: OffloadedBlob) -> bool:
        """Upload a blob once its download is verified. Returns False if the blob cannot be downloaded."""
        oid, serial = blob.key.oid, blob.key.serial
        report_transfer(blob.size)
        with tempfile.TemporaryFile(prefix="raftstorage-offload-") as file:
            try:
                download(connection, oid, serial, serial, file.fileno(), TemporarySink)
            except RequestRefused as refused:
                if refused.reason != pb.NO_SUCH_OBJECT:
                    raise ClientDisconnected(f"cannot download a blob: {refused.failure.message}") from refused
                return False  # a pack has removed the revision
            except BlobDamaged as error:
                result.problems.append(f"{error}. It stays on the nodes until a pass with --again can read it")
                return False
            upload(self._store, blob, file)
        return True

    # ---- sweeping ------------------------------------------------------------------------------------

    def _new_sweep(self, epoch: Epoch, result: PassResult, *, dry_run: bool = False) -> Sweep:
        def on_page(so_far: SweepResult) -> None:
            if not dry_run:
                self._check_if_due()
            result.sweep = so_far
            self._on_progress(result)

        grace = self._settings.grace_seconds
        return Sweep(
            self._cluster, self._store, epoch, grace, dry_run=dry_run, on_page=on_page, on_delete=self._on_delete
        )

    def _sweep(self, epoch: Epoch, result: PassResult) -> None:
        """Sweep the store, and report the outcome. A failure of the store is reported as a problem.

        A sweep comes before the pass, because uploads to a full store fail until the sweep has freed space.
        """
        self._check_if_due()
        lost = ""
        try:
            result.sweep = self._new_sweep(epoch, result).run()
            if lost := self._find_lost_objects(epoch, result.sweep):
                result.problems.append(lost)
                self._sweep_at = time.monotonic() + self._settings.sweep_seconds
        except StoreError as error:  # for example, the listing fails. Offloading can continue.
            self._sweep_at = time.monotonic() + min(SWEEP_RETRY_SECONDS, self._settings.sweep_seconds)
            result.sweep = None
            result.problems.append(f"the sweep failed: {error}")
        if result.sweep is not None and result.sweep.error:
            result.problems.append(
                f"the sweep could not delete every unused object ({result.sweep.error}). Check the offloader's "
                "permission to delete, and the store's locks"
            )
        self._problem = self._sweep_problem = next(iter(result.problems), "")
        # A new epoch clears the problem. The sweep stays due, so that a restarted offloader finds the loss again.
        self._cluster.report(
            epoch, has_finished_sweep=result.sweep is not None and not lost, problem=self._problem
        )

    def _find_lost_objects(self, epoch: Epoch, sweep: SweepResult) -> str:
        """Describe the blobs whose objects are gone, or return "" if the sweep has listed enough objects.

        Otherwise an incomplete move of the store, or a lifecycle rule, would go unnoticed until a blob is read.
        """
        expected = sum(database.blobs for database in self._cluster.query(epoch).databases)
        if sweep.objects - sweep.pending - sweep.deleted - sweep.undeletable >= expected:
            return ""
        # The listing may have been stale, so check each blob.
        found = verify(self._cluster, self._store, max_defects=1, on_progress=lambda so_far: self._check_if_due())
        if not found.defects:
            return ""
        return (
            f"{format_count(found.defect_count, 'offloaded blob')} cannot be read from {self._store.name} "
            f"({found.defects[0]}). Check the store's lifecycle rules, and run `{format_command('blobs repair')}`"
        )
