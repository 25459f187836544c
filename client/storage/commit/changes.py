"""What a transaction stores and checks. It stays in the client until `requests.py` sends it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, MutableMapping
from typing import Protocol

from raftstorage.client.cluster.calls.filling import require_not_filling
from raftstorage.client.routing.payload import Record, SpooledRecords
from raftstorage.client.storage.blob_staging import PendingBlobs
from raftstorage.client.storage.commit.commit_queue import CommitQueue, Purpose
from raftstorage.client.storage.commit.merging import ConflictMerger, MergingStorage, has_resolver
from raftstorage.client.storage.commit.spools import SharedSpool, Spools
from raftstorage.client.storage.errors import record_too_large, transaction_too_large, zodb_errors
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.storage.history.undo import Undo
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.wrapping import is_original_method
from raftstorage.proto import MAX_PART_BYTES, MAX_PART_OBJECTS
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.counter_records import COUNTER_PREFIX, MAX_COUNTERS
from raftstorage.proto.tids import Z64

#: A transaction that exceeds either limit spools its records to a temporary file.
MAX_MEMORY_BYTES, MAX_MEMORY_RECORDS = 16 << 20, 50_000
#: A transaction that exceeds this size, or MAX_MEMORY_RECORDS, waits for the large transactions of other threads.
MAX_PARALLEL_BYTES = 4 << 20
#: A leader merges no counter of a transaction in parts. This size leaves room for the overhead of the records.
MAX_COUNTERS_TRANSACTION_BYTES = MAX_PART_BYTES * 3 // 4


class Storage(MergingStorage, Protocol):
    """The parts of `ClientStorage` that a commit uses."""

    delivery_timeout: float

    def getName(self) -> str: ...  # noqa: N802
    def sortKey(self) -> str: ...  # noqa: N802
    def getTid(self, oid: bytes) -> bytes: ...  # noqa: N802


class Changes:
    """The records, read checks and blobs of one commit.

    Args:
        storage: The storage that commits them.
        explicit_tid: The tid that was passed to `tpc_begin`, or b"".
        queue: Where the transaction waits once it has grown large.
    """

    blobs: PendingBlobs | None = None
    size = 0  # of the records' data, in bytes
    undone_tid = b""  # see `Transaction.undone_tid` in storage.proto
    is_sent = False  # whether a request may have had these changes
    #: The counters that a leader may have merged, with a result that this client does not know.
    unknown_counters: frozenset[bytes] = frozenset()
    _is_large = False
    _merger: ConflictMerger | None = None  # created at the first conflict

    def __init__(self, storage: Storage, explicit_tid: bytes, queue: CommitQueue) -> None:
        self.storage = storage
        self.explicit_tid = explicit_tid
        self.records: MutableMapping[bytes, Record] = {}  # the changed objects, by oid
        self.checks: dict[bytes, bytes] = {}  # the serial that each object must still have, by oid
        self.unchecked_undos: dict[bytes, bytes] = {}  # see `BaseStorage._check_undo`
        #: The oids whose conflicts were merged. They outlast a failed vote, as the merged records do.
        self.merged: dict[bytes, None] = {}
        self.spools = Spools()
        self._queue = queue
        self._limits = storage.cluster.limits
        self._restored: set[bytes] = set()  # oids of restored records, which are not checked for conflicts
        self._undo_bases: dict[bytes, bytes] = {}  # the serial that each undone object's record is based on

    # ---- collecting ----------------------------------------------------------------------------------------

    def store(self, oid: bytes, serial: bytes | None, data: bytes) -> None:
        # A record that replaces an undo's record derives from the revision that the undo read. With a later serial
        # as its base, the record would pass the vote and overwrite a change that was committed since then.
        if self._undo_bases and serial and (base := self._undo_bases.get(oid)) and serial > base:
            self.storage.cluster.metrics.count_conflict("write")
            raise POSException.ConflictError(oid=oid, serials=(serial, base))
        if oid == Z64 == (serial or Z64) and not self.explicit_tid:
            # Opening a database creates a missing root. The root of a packed source can be among the last records.
            with zodb_errors():
                require_not_filling(self.storage.cluster, "create a root object in")
        self._put(Record(oid, serial or Z64, data))

    def restore(self, oid: bytes, data: bytes | None, hint: bytes | None) -> None:
        self._put(Record(oid, data=data or b"", no_data=data is None, data_tid=hint or b""))
        self._restored.add(oid)

    def delete(self, oid: bytes, serial: bytes) -> None:
        if (serial or Z64) == Z64:  # no revision has this serial
            raise POSException.ConflictError(oid=oid, serials=(self.storage.getTid(oid), Z64))
        self._put(Record(oid, serial, no_data=True))

    def undo(self, tid: bytes, leave: Callable[[bytes], bool]) -> list[bytes]:
        """Store the records that undo transaction `tid`, and return their oids. See `ClientStorage.undo`.

        If this raises UndoError, the transaction is unchanged.
        """
        storage = self.storage
        with zodb_errors():  # the undo must see all transactions that were committed before
            point = storage.cluster.read_point()
            storage.cluster.invalidations.wait_for(point, storage.delivery_timeout)
        reader = SnapshotReader(storage.cluster, point)
        oids = []
        for record in Undo(reader, tid, self.records, storage, leave).build_records():
            self._put(record)
            self._undo_bases[record.oid] = record.base_serial
            oids.append(record.oid)
        if not self.explicit_tid:
            self.undone_tid = min(self.undone_tid or tid, tid)
        return oids

    def check(self, oid: bytes, serial: bytes) -> None:
        # Keep the first serial that was read. If a later serial differs, the object has changed, and the check
        # must fail.
        self.checks.setdefault(oid, serial)

    def require_blobs(self, create: Callable[[], PendingBlobs]) -> PendingBlobs:
        """Return the transaction's blob files. `create` is called for the first blob."""
        if self.blobs is None:
            self.blobs = create()
        return self.blobs

    def discard(self, oids: Iterable[bytes]) -> None:
        for oid in oids:
            self.checks.pop(oid, None)
            self.merged.pop(oid, None)
            self._undo_bases.pop(oid, None)
            if self._merger is not None:
                self._merger.forget(oid)
            if self.blobs is not None:
                self.blobs.discard(oid)
            record = self.records.pop(oid, None)
            if record is not None:
                self.size -= len(record.data)

    def _put(self, record: Record) -> None:
        limits, records, oid, size = self._limits, self.records, record.oid, len(record.data)
        if size > limits.max_record_bytes > 0:
            raise record_too_large(oid, size, limits.max_record_bytes, self.name if self.explicit_tid else "")
        earlier = records.pop(oid, None)
        self.size = total = self.size + size - (0 if earlier is None else len(earlier.data))
        if total > limits.max_transaction_bytes > 0:
            raise transaction_too_large(self.name, total, len(records) + 1, limits.max_transaction_bytes)
        if self.blobs is not None:
            self.blobs.discard(oid)
        self._restored.discard(oid)
        if earlier is not None and self._merger is not None:
            self._merger.originals.pop(oid, None)
        records[oid] = record
        has_many_records = len(records) > MAX_MEMORY_RECORDS
        if total > MAX_PARALLEL_BYTES or has_many_records:
            self.mark_large()
        if (total > MAX_MEMORY_BYTES or has_many_records) and type(records) is dict:
            self.records = SpooledRecords(records.values())
            self.spools.append(SharedSpool(self.records))

    def mark_large(self) -> None:
        """Wait for the large transactions of other threads, so that their memory does not add up."""
        # After a vote, another large transaction might be waiting for the vote's locks.
        if not (self._is_large or self.is_sent):
            self._is_large = True
            self._queue.enter(self, Purpose.EXCLUSIVE, self.storage.cluster)

    # ---- sending -------------------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The name of the transaction in error messages."""
        return f"transaction {self.explicit_tid.hex()}" if self.explicit_tid else "transaction"

    def list_oids(self) -> set[bytes]:
        """Return the oids of all objects that the transaction changes or checks."""
        return {*self.records, *self.checks}

    def list_base_serials(self) -> dict[bytes, bytes]:
        """Return the serial on which each changed object is based, by oid. Restored records have none."""
        return {oid: self.records[oid].base_serial or Z64 for oid in self.records if oid not in self._restored}

    @property
    def is_spooled(self) -> bool:
        """Whether the records are in a temporary file."""
        return type(self.records) is not dict

    def upload_blobs(self) -> None:
        """Upload the blobs that a request cannot carry, and make the records refer to all blobs."""
        if self.blobs is None:
            return
        with self.storage.cluster.timer.measure("blobs"):
            uploaded = self.blobs.upload()
        for oid, blob in uploaded.items():
            if (record := self.records[oid]).blob is not blob:
                self.records[oid] = record._replace(blob=blob)

    def prepare_request(self) -> dict[bytes, bytes]:
        """Upload the blobs that the request does not carry, and return the checks of the unchanged objects."""
        if self.blobs is not None:
            # Only the first request carries blobs, because the leader drops them with a vote that fails. They are
            # never uploaded under a merge lock: a first vote that asks for that lock carries none.
            if self.is_sent:
                self.blobs.stop_carrying()
            self.upload_blobs()
        self.is_sent = True
        if not self.checks:
            return {}
        return {oid: serial for oid, serial in self.checks.items() if oid not in self.records}

    # ---- conflicts -----------------------------------------------------------------------------------------

    def resolve(self, conflicts: Iterable[pb.Failure]) -> None:
        """Replace the conflicting records. Raises at the first conflict that cannot be merged."""
        merger = self._require_merger()
        merger.open_conflicts = {each.oid: each for each in conflicts}
        for failure in list(merger.open_conflicts.values()):
            record, is_merged, original = merger.resolve(failure, self.records)
            if is_merged:
                self._put(record)
                self.merged[record.oid] = None
            else:
                self.records[record.oid] = record  # `_put` would discard the record's blob
            if original is not None and not self.is_spooled:  # spooled originals may not fit into memory
                merger.originals[record.oid] = original
            del merger.open_conflicts[failure.oid]

    def list_counters(self) -> list[bytes]:
        """Return the oids of the existing `BTrees.Length` objects that a leader may merge as this client would."""
        if self.size > MAX_COUNTERS_TRANSACTION_BYTES or len(self.records) + len(self.checks) > MAX_PART_OBJECTS:
            return []
        found = []
        for oid, record in self.records.items():
            is_excluded = record.base_serial <= Z64 or oid in self.checks or oid in self._undo_bases
            if record.data.startswith(COUNTER_PREFIX) and not is_excluded:
                found.append(oid)
        if not found:
            return []
        from BTrees.Length import Length  # this loads every family of BTrees, which most commands never need

        return found[:MAX_COUNTERS] if is_original_method(Length, "_p_resolveConflict") else []

    def offer_counters(self, oids: Iterable[bytes]) -> None:
        """Record that a leader may merge these counters. Until it says otherwise, the caller must reload them."""
        self.unknown_counters = self.unknown_counters.union(oids)

    def record_counters(self, committed: Iterable[pb.NewRecord]) -> None:
        """Record the data that the leader has committed for counters."""
        for each in committed:
            self.unknown_counters -= {each.oid}
            if each.data != (record := self.records[each.oid]).data:
                self.records[each.oid] = record._replace(data=each.data)
                self.merged[each.oid] = None
                self.storage.cluster.metrics.count_conflict("resolved")

    def list_replaced(self) -> list[bytes]:
        """Return the oids of the objects whose committed state may differ from what the caller has stored."""
        return [*self.merged, *self.unknown_counters.difference(self.merged)]

    def give_up(self, conflict: pb.Failure) -> Exception:
        """Return the error for a conflict that keeps returning."""
        return self._require_merger().give_up(conflict, self.records)

    def can_merge(self, oid: bytes) -> bool:
        """Return whether a conflict on `oid` might be merged, as far as this attempt shows.

        Call this while the transaction holds no lock, because it may try the merge.
        """
        if oid in self.checks or not self.has_resolver(oid):
            return False
        return self._merger is None or self._merger.can_merge(oid, self.records)

    def has_resolver(self, oid: bytes) -> bool:
        """Return whether the transaction writes `oid`, and its class can merge. This imports no module."""
        return oid in self.records and has_resolver(self.storage, self.records[oid])

    def _require_merger(self) -> ConflictMerger:
        if self._merger is None:
            self._merger = ConflictMerger(self.storage, self.checks, self._restored, self._undo_bases)
        return self._merger
