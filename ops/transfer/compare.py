"""Compares two databases transaction by transaction, including all records and blobs.

If records are missing on one side, the comparison determines whether a pack removed them or they were lost. A pack
keeps each object's revision that was current at the pack time, and all newer revisions. It removes objects that
were deleted or unreferenced at that time. Any other missing record was lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from raftstorage.client.storage.commit.gaps import PACKED_STATUSES
from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.ops.oid_map import OidMap
from raftstorage.ops.transfer.datafs_reader import Progress, ignore_progress
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.transactions import METADATA_FIELDS, last_records, transaction_metadata

_BLOCK_BYTES = 1 << 20


class DatabasesDiffer(Exception):
    """The two databases differ; the message says where."""


@dataclass(slots=True)
class _Evidence:
    """Evidence, by oid, that objects with missing revisions were not garbage.

    Attributes:
        needed: The oid of a record from before the pack time that refers to the object.
        needed_later: The oid of a record from after the pack time that refers to the object.
        older: The tid of an older revision of the object that is present.
        newer: Objects that have newer revisions. For these, `needed_later` and `older` prove nothing, because
            FileStorage reuses the oids of garbage for new objects, and an undo can bring garbage back.
        unreadable: Some record is unreadable, and could refer to any object.
    """

    needed: OidMap = field(default_factory=OidMap)
    needed_later: OidMap = field(default_factory=OidMap)
    older: OidMap = field(default_factory=OidMap)
    newer: OidMap = field(default_factory=lambda: OidMap("B"))
    unreadable: bool = False

    def find_reason(self, oid: int) -> str:
        """Return why a pack cannot have removed the object, or "" if it can."""
        referrer, older = self.needed.get(oid), None
        if referrer is None and oid not in self.newer:
            referrer, older = self.needed_later.get(oid), self.older.get(oid)
        if referrer is not None:
            return f"object {referrer:016x} refers to it"
        return "" if older is None else f"the older revision {older:016x} is present"


class MissingRecords:
    """Collects the records that `side` is missing, and finally checks that a pack explains them.

    `other_name` is the name of the database that has the records. Uses about 10 bytes of memory for each object
    whose latest revision is missing. The methods raise DatabasesDiffer if no pack can have removed a record.
    """

    def __init__(self, side: Side, other_name: str, progress: Progress) -> None:
        self._progress = progress
        self._endpoint = side.endpoint
        self._is_partial = side.partial
        self._other_name = other_name
        self._packed = self._assumed_packed = side.packed
        self._newest = OidMap()  # maps oid to 2 * tid, plus 1 unless the record is a deletion

    def add_transaction(self, transaction: Any) -> None:
        """Add a missing transaction, which may have no records."""
        if self._is_partial:
            return
        tid = transaction.tid
        text = f"{self._other_name} has transaction {tid.hex()}, but {self._endpoint.name} does not"
        self._require_packed(tid, text)
        for record in last_records(transaction).values():
            self._add_record(tid, record, text)

    def add_records(self, tid: bytes, own: dict[bytes, Any], others: dict[bytes, Any]) -> None:
        """Add the records of a common transaction that only the other database has."""
        if self._is_partial:
            return
        for oid, record in others.items():
            if oid not in own:
                where = f"in {self._other_name}, not in {self._endpoint.name}"
                self._add_record(tid, record, f"transaction {tid.hex()} has object {oid.hex()} {where}")

    def _add_record(self, tid: bytes, record: Any, text: str) -> None:
        self._require_packed(tid, text)
        self._progress(len(record.data or b""))
        has_data = record.data is not None
        self._newest[int.from_bytes(record.oid)] = 2 * int.from_bytes(tid) + has_data

    def _require_packed(self, tid: bytes, text: str) -> None:
        """Raise DatabasesDiffer with `text` if the endpoint was not packed up to `tid`."""
        if not self._packed or tid > self._packed:
            self._packed = self._endpoint.packed_tid(self._progress)
        if tid > self._packed:
            raise DatabasesDiffer(text)

    def add_common_record(self, tid: bytes, oid: bytes) -> None:
        """Register a record that both databases have.

        If the record predates the pack, the pack may have removed the object's earlier revisions, so they no
        longer count as missing.
        """
        if self._newest and tid <= self._packed:
            self._newest.pop(int.from_bytes(oid))

    def check(self, upcoming: Callable[[], Iterable[Any]]) -> int:
        """Raise DatabasesDiffer if a missing record was not garbage, or the `upcoming` transactions need it.

        Scans the endpoint once if any record is missing. Returns the number of missing objects that cannot be
        checked because some records are unreadable.
        """
        if not self._newest:
            return 0
        evidence, last = _Evidence(), self._endpoint.last_tid()
        for transaction in chain(self._endpoint.scan(self._progress), upcoming()):
            tid = int.from_bytes(transaction.tid)
            # An upcoming transaction that can be undone needs the revisions that it replaces.
            packed = transaction.tid <= self._packed and (
                transaction.tid <= max(last, self._assumed_packed) or transaction.status in PACKED_STATUSES
            )
            for record in last_records(transaction).values():
                self._collect_evidence(int.from_bytes(record.oid), tid, record.data, evidence, packed)
        for oid, missing in self._newest.entries():
            if reason := "it is the root" if oid == 0 and missing % 2 else evidence.find_reason(oid):
                raise DatabasesDiffer(
                    f"{self._other_name} has object {oid:016x} of transaction {missing // 2:016x}, but "
                    f"{self._endpoint.name} does not, and a pack cannot have removed it: {reason}"
                )
        return sum(missing % 2 for _, missing in self._newest.entries()) if evidence.unreadable else 0

    def has_collected_objects(self) -> bool:
        """Return whether the endpoint lacks whole objects that the other database has. Call `check` first."""
        return any(missing % 2 for _, missing in self._newest.entries())

    def _collect_evidence(self, oid: int, tid: int, data: bytes | None, evidence: _Evidence, packed: bool) -> None:
        """Collect evidence from one record that the endpoint has. `packed` says whether it predates the pack."""
        missing = self._newest.get(oid)
        if missing is not None:
            if tid < missing // 2:
                evidence.older[oid] = tid
            elif packed:
                self._newest.pop(oid)
            else:
                evidence.newer[oid] = True
        needed = evidence.needed if packed else evidence.needed_later
        referred = references(data) if data else []
        evidence.unreadable |= referred is None
        for each in referred or ():
            target = int.from_bytes(each)
            if (self._newest.get(target) or 0) % 2 and target not in needed:
                needed[target] = oid


def references(data: bytes) -> list[bytes] | None:
    """Return the oids that a record refers to, or None if it is not a readable ZODB record.

    ZODB's own function is avoided because it unpickles the record, so a malicious record could crash the process
    or allocate gigabytes.
    """
    summary = summarize(data)
    if summary.problem:
        return None
    return [bytes.fromhex(each.oid) for each in summary.references if not each.weak and not each.database]


@dataclass(slots=True)
class Counts:
    """The totals of a copy or a comparison.

    Attributes:
        bytes: The size of the records, excluding blobs.
        blobs_unseen: Blobs that were not compared, because one side was opened without blob support.
        blobs_missing: Blobs whose files are missing on both sides.
        unexplained: Objects that are missing on one side, where it is unknown whether a pack removed them.
    """

    transactions: int = 0
    records: int = 0
    bytes: int = 0
    blobs: int = 0
    blobs_unseen: int = 0
    blobs_missing: int = 0
    unexplained: int = 0


@dataclass(frozen=True, slots=True)
class Side:
    """One side of a comparison. `partial` means that it was copied with `--current`, so records may be missing."""

    endpoint: Endpoint
    transactions: Iterator[Any]
    partial: bool = False
    #: Returns the transactions that are about to be copied to this side.
    upcoming: Callable[[], Iterable[Any]] = tuple
    #: This side counts as packed at least up to this tid.
    packed: bytes = b""
    #: Called if this side has collected objects that the other side still has.
    on_collected: Callable[[], object] = tuple


def compare(left: Side, right: Side, progress: Progress | None = None, *, with_blobs: bool = True) -> Counts:
    """Compare both sides completely, and raise DatabasesDiffer at the first difference.

    Records that a pack may have removed do not count as differences. Blobs are compared if both sides support
    them and `with_blobs` is set. `progress` is called with the number of bytes in each transaction that is read.
    """
    return _Comparison(left, right, with_blobs, progress or ignore_progress).run()


class _Comparison:
    def __init__(self, left: Side, right: Side, with_blobs: bool, progress: Progress) -> None:
        self._progress = progress
        self._with_blobs = with_blobs
        self._left = left
        self._right = right
        self._counts = Counts()
        self._missing_left = MissingRecords(left, right.endpoint.name, progress)
        self._missing_right = MissingRecords(right, left.endpoint.name, progress)
        self._metadata = left.endpoint.kind.keeps_history and right.endpoint.kind.keeps_history

    def run(self) -> Counts:
        left, right, counts = self._left, self._right, self._counts
        one: Any = next(left.transactions, None)
        other: Any = next(right.transactions, None)
        while one is not None or other is not None:
            if one is None or (other is not None and other.tid < one.tid):
                self._missing_left.add_transaction(other)
                other = next(right.transactions, None)
            elif other is None or one.tid < other.tid:
                self._missing_right.add_transaction(one)
                one = next(left.transactions, None)
            else:
                before = counts.bytes
                self._compare_transactions(one, other)
                self._progress(counts.bytes - before)
                one, other = next(left.transactions, None), next(right.transactions, None)
        for side, missing in ((left, self._missing_left), (right, self._missing_right)):
            counts.unexplained += missing.check(side.upcoming)
            if missing.has_collected_objects():
                side.on_collected()
        return counts

    def _compare_transactions(self, one: Any, other: Any) -> None:
        right, counts = self._right, self._counts
        tid: bytes = one.tid
        if self._metadata:
            for what, text, other_text in zip(
                METADATA_FIELDS, transaction_metadata(one), transaction_metadata(other), strict=True
            ):
                if text != other_text:
                    raise DatabasesDiffer(
                        f"transaction {tid.hex()} has a different {what} in {right.endpoint.name}: "
                        f"{other_text!r}, not {text!r}"
                    )
        mine, theirs = last_records(one), last_records(other)
        self._missing_right.add_records(tid, theirs, mine)
        self._missing_left.add_records(tid, mine, theirs)
        for oid, record in theirs.items():
            if oid in mine:
                if mine[oid].data != record.data:
                    raise DatabasesDiffer(
                        f"object {oid.hex()} of transaction {tid.hex()} differs in {right.endpoint.name}"
                    )
                self._compare_back_pointers(mine[oid], record, tid)
                self._missing_left.add_common_record(tid, oid)
                self._missing_right.add_common_record(tid, oid)
                self._compare_blobs(mine[oid], record, tid)
                counts.records += 1
                counts.bytes += len(record.data or b"")
        counts.transactions += 1

    def _compare_back_pointers(self, mine: Any, theirs: Any, tid: bytes) -> None:
        """Compare `data_txn`, the back pointer to the revision whose data a record reuses, as after an undo.

        It may be absent on one side, which then stores the data itself: some storages have no back pointers, and
        packs remove them.
        """
        if mine.data_txn and theirs.data_txn and mine.data_txn != theirs.data_txn:
            raise DatabasesDiffer(
                f"object {mine.oid.hex()} of transaction {tid.hex()} points back to a different "
                f"revision in {self._right.endpoint.name}: {theirs.data_txn.hex()}, not "
                f"{mine.data_txn.hex()}"
            )

    def _compare_blobs(self, record: Any, other: Any, tid: bytes) -> None:
        left, right = self._left.endpoint, self._right.endpoint
        if not self._with_blobs or not (left.has_blob(record) or right.has_blob(other)):
            return
        if left.open_blob is None or right.open_blob is None:
            self._counts.blobs_unseen += 1
            return
        mine, theirs = left.read_blob_of(record), right.read_blob_of(other)
        if mine is None and theirs is None:
            self._counts.blobs_missing += 1
            return
        name = f"the blob of object {record.oid.hex()} of transaction {tid.hex()}"
        if mine is None or theirs is None:
            (mine or theirs).close()
            raise DatabasesDiffer(f"{name} is missing in {(left if mine is None else right).name}")
        with mine, theirs:
            while True:
                data = mine.read(_BLOCK_BYTES)
                if data != theirs.read(_BLOCK_BYTES):
                    raise DatabasesDiffer(f"{name} differs in {right.name}")
                if not data:
                    break
        self._counts.blobs += 1
