"""Copies one database into another, either with its full history or only the current revisions (`--current`).

The first run copies everything. Later runs check that the target is an earlier state of the source, and then copy
only the new transactions.
"""

from __future__ import annotations

import os
import shlex
from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy as shallow_copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftstorage.client.storage.blob_staging import may_have_blob
from raftstorage.ops.backups.backup_set import is_backup_set
from raftstorage.ops.backups.restore import skip_issued_oids
from raftstorage.ops.oid_map import OidMap
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.epochs import Ancestry, Position, compare_epochs
from raftstorage.proto.tids import Z64, next_tid, previous_tid
from raftstorage.proto.util.text import format_count

from .compare import Counts, DatabasesDiffer, Side, compare
from .datafs_reader import Corruption
from .early_end import read_to_end
from .endpoints import (
    BackupEndpoint,
    ClusterEndpoint,
    Endpoint,
    FileEndpoint,
    Target,
    TransactionProxy,
    last_records,
    truncate_metadata,
)
from .findings import Findings
from .receipt import Receipt
from .resume import ResumeCheck
from .zeo_records import require_all_records


class CurrentRevisions:
    """Maps each oid to the tid of its latest revision. Uses about 7 bytes per object, and 8 per transaction."""

    def __init__(self, transactions: Iterable[Any]) -> None:
        """Scan `transactions` once. A record counts as current if it is current as of the last transaction."""
        self._tids = array("Q")
        self._indexes = OidMap("I")  # into `_tids`
        for index, transaction in enumerate(transactions):
            self._tids.append(int.from_bytes(transaction.tid))
            for record in transaction:
                self._indexes[int.from_bytes(record.oid)] = index

    def is_current(self, oid: bytes, tid: bytes) -> bool:
        index = self._indexes.get(int.from_bytes(oid))
        return index is not None and self._tids[index] == int.from_bytes(tid)

    def filter(self, transactions: Iterable[Any], *, deletions: bool = False) -> Iterator[Any]:
        """Yield the transactions with only their current records, skipping transactions that have none.

        Records that delete an object are included only if `deletions` is set.
        """
        for transaction in transactions:
            only = _CurrentOnlyTransaction(transaction, self, deletions)
            if any(True for _ in only):
                yield only


class _CurrentOnlyTransaction(TransactionProxy):
    def __init__(self, transaction: Any, current: CurrentRevisions, deletions: bool) -> None:
        # Mark the transaction as packed, so that it cannot be undone. Without the earlier revisions, an undo would
        # delete its objects.
        super().__init__(transaction, status="p")
        self._current = current
        self._deletions = deletions

    def __iter__(self) -> Iterator[Any]:
        for record in last_records(self._transaction).values():
            if record.data is None and not self._deletions:
                continue
            if self._current.is_current(record.oid, self._transaction.tid):
                record = shallow_copy(record)
                record.data_txn = None  # the revision that it points back to is not copied
                yield record


@dataclass
class CopyResult:
    """The result of one copy.

    `resumed_after` is the target's last tid before the copy, and `last` is the source's last tid. `problems` has
    one message for each item that this run or an earlier run could not copy.
    """

    resumed_after: bytes = Z64
    last: bytes = Z64
    copied: Counts = field(default_factory=Counts)
    compared: Counts = field(default_factory=Counts)
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    #: The findings of this run and of earlier runs.
    findings: Findings = field(default_factory=Findings)
    #: See `Receipt`.
    lacks_garbage: bool = False
    #: See `Receipt`.
    has_beginning: bool | None = True
    #: The ranges of the source file that this run or an earlier one has skipped.
    corruptions: list[Corruption] = field(default_factory=list)

    @property
    def referenced_databases(self) -> set[str]:
        return self.findings.referenced_databases


def copy(
    source: Endpoint,
    target: Target,
    *,
    current_only: bool = False,
    verify: bool | None = None,
    same_database: bool = False,
    since: bytes = Z64,
) -> CopyResult:
    """Copy the transactions that `source` currently has and `target` is missing.

    If a pack removes that state of the source during the copy, the newer transactions are copied too.

    After any error, another run resumes where this run stopped.

    Args:
        current_only: Copy only current revisions and their transactions.
        verify: What to compare afterwards: everything (True), nothing (False), or what this run copied (None).
        same_database: Assume that the target is an earlier state of the source if packs have removed all common
            transactions.
        since: Skip transactions before this tid.

    Raises:
        CommandError: The target is not an earlier state of the source (exit code 2; nothing was written), a
            transaction was rejected, the source ended early, or the comparison found a difference.
    """
    outcome = CopyResult(resumed_after=target.last_tid(), last=source.complete_tid())
    for endpoint in (source, target):
        if not endpoint.keeps_history:
            outcome.notes.append(
                f"{endpoint.name} keeps no history: it has only the latest revision of each object, and no "
                "transaction users or descriptions"
            )
    require_transactions(source, outcome.last, since)
    if outcome.resumed_after > outcome.last:
        raise CommandError(
            f"{target.name} has transactions up to {outcome.resumed_after.hex()}, but {source.name} only up to "
            f"{outcome.last.hex()}: the target is not an earlier state of the source. Nothing was "
            "written",
            2,
        )
    if Z64 < outcome.resumed_after < since and next(
        source.transactions(next_tid(outcome.resumed_after), previous_tid(since)), None
    ):
        raise CommandError(
            f"{target.name} ends with {outcome.resumed_after.hex()}, and would be missing the transactions "
            f"between that and {since.hex()}: export to a new file. Nothing was written",
            2,
        )
    cluster = source if isinstance(source, ClusterEndpoint) else target
    position, may_be_interrupted = cluster.position(), False
    if outcome.resumed_after != Z64:
        check = ResumeCheck(source, target, outcome.resumed_after, position, current_only=current_only)
        check.run(same_database=same_database, since=since)
        may_be_interrupted = not check.has_receipt
        outcome.notes += check.notes
        outcome.findings = check.findings
        outcome.lacks_garbage = check.lacks_garbage
        outcome.has_beginning = check.has_beginning
        _report_earlier_problems(source, check, since, outcome, verify=bool(verify))
    elif since != Z64:
        first = next(source.transactions(Z64, outcome.last), None)
        outcome.has_beginning = first is None or since <= first.tid
    start = max(next_tid(outcome.resumed_after), since)
    target.sync_existing_files(may_be_interrupted=may_be_interrupted)
    if target.receipt_file is not None:
        target.receipt_file.remove_if_invalid()
    with _value_errors_as_failures():
        if source.keeps_garbage() and not target.store_mark():
            outcome.notes.append(
                f"other databases may refer to the source: never pack {target.name} with garbage collection "
                "(`pack-gc false`), and run `raftstorage keep-garbage` after importing it into a cluster"
            )
        target.store_periods(source, outcome.last)
        if start <= outcome.last:
            _copy_transactions(source, target, start, outcome, current_only)
            while (last := source.consistent_tid(outcome.last)) > outcome.last:
                following, outcome.last = next_tid(outcome.last), last
                _copy_transactions(source, target, following, outcome, current_only)
        if isinstance(source, BackupEndpoint):
            skip_issued_oids(source.archive, target.storage.cluster)
        target.end_copy()  # also without new transactions: an earlier run may have been interrupted just here
        copied_at = cluster.position()  # the receipt must not cover a pack that follows the next check
        if isinstance(target, ClusterEndpoint) and target is cluster and target.may_have_collected(position):
            # The new transactions may need objects of earlier runs, and so may the next run's transactions.
            outcome.lacks_garbage, verify = True, verify is not False
        if verify is not False and (verify or start <= outcome.last):
            _verify(source, target, since if verify else start, outcome, current_only)
    outcome.problems += outcome.findings.describe_missing_blobs()
    _report_corruptions(source, outcome)
    if target is cluster:
        outcome.notes += outcome.findings.describe_wrappers(source.blob_advice)
    outcome.notes += filter(None, map(_describe_foreign_owner, target.list_local_paths()))
    if target.lacks_root_mark():  # marking the root takes a transaction, after which no run could continue
        outcome.notes.append(
            f"clients before 0.3.0 cannot see the keep-garbage mark of {target.name}, and their packs may delete "
            "objects that other databases refer to. Run `raftstorage keep-garbage` on it after the last copy"
        )
    if isinstance(source, BackupEndpoint) and is_backup_set(source.archive.store):
        outcome.notes.append(
            f"{source.name} holds several databases, and only the default database was copied. For another "
            "database, use `raftstorage restore --storage NAME`"
        )
    _save_receipt(target if cluster is source else source, position, copied_at, outcome)
    return outcome


def require_transactions(source: Endpoint, last: bytes, since: bytes) -> None:
    """Raise CommandError if the source, whose latest tid is `last`, has nothing to copy from `since` on."""
    if last == Z64:
        raise CommandError(f"{source.name} is empty")
    if since > last:
        raise CommandError(f"{source.name} has no transaction at or after {since.hex()}. Nothing was written", 2)


def _report_earlier_problems(
    source: Endpoint, check: ResumeCheck, since: bytes, outcome: CopyResult, *, verify: bool
) -> None:
    """Report again the texts that earlier runs have truncated, and the ranges of a Data.fs that they skipped."""
    for tid in outcome.findings.truncated_tids:
        for transaction in source.transactions(tid, tid):  # unless a pack has removed it
            truncate_metadata(transaction, outcome.problems)
    outcome.corruptions += check.corruptions or ()
    if not isinstance(source, FileEndpoint):
        return
    if verify or check.corruptions is None:
        with track_bytes("checking the records", source.size()) as advance:
            deque(source.scan(advance, since, outcome.resumed_after), maxlen=0)  # reading finds corrupt ranges
    if outcome.resumed_after == outcome.last:
        next(source.transactions(next_tid(outcome.last)), None)  # finds a corrupt range at the end of the file


def _report_corruptions(source: Endpoint, outcome: CopyResult) -> None:
    """Report the ranges that earlier runs have skipped, and those that any read of this run has found."""
    by_offset = {each.offset: each for each in (*outcome.corruptions, *source.list_corruptions())}
    found = [each for _, each in sorted(by_offset.items())]
    outcome.corruptions = [each for each in found if not each.harmless]
    outcome.problems += map(str, outcome.corruptions)
    outcome.notes += [str(each) for each in found if each.harmless]


def _describe_foreign_owner(path: Path) -> str:
    """Return a warning if a target's file or directory, or else its parent, belongs to another account."""
    found = [each.stat() for each in (path, path.absolute().parent) if each.exists()]
    owner = next((each for each in found if each.st_uid not in (0, os.geteuid())), None)
    if owner is None:
        return ""
    # The pattern covers the index and the lock of a Data.fs, which is named *.part while it is new.
    files = shlex.quote(str(path)) if path.is_dir() else shlex.quote(str(path).removesuffix(".part")) + "*"
    return (
        f"the files that this export has created belong to user {os.geteuid()}, so the owner of their location "
        f"may be unable to write to them. Before you start the old storage, run as root: "
        f"chown -R {owner.st_uid}:{owner.st_gid} {files}"
    )


def _save_receipt(other: Endpoint, before: Position, after: Position, outcome: CopyResult) -> None:
    """Save the receipt if `other` has one. The positions are the cluster's, before and after the copy."""
    was_rolled_back = before.epochs and compare_epochs(before, after) is not Ancestry.ANCESTOR
    if other.receipt_file is not None and not was_rolled_back:
        # Another storage may have got new transactions during the copy.
        last, end = other.last_tid() if other.receipt_file.is_data_file else after.last_tid, other.end_offset()
        corruptions = [each for each in outcome.corruptions if each.offset < end]  # the next run reads the rest
        findings = None if outcome.findings.unlisted_blobs else outcome.findings
        position = after.at(last, after.pack_steps)
        receipt = Receipt(position, findings, outcome.lacks_garbage, corruptions, outcome.has_beginning)
        other.receipt_file.save(receipt, end)


@contextmanager
def _value_errors_as_failures() -> Iterator[None]:
    """Convert a ValueError, such as from a request that a node rejects, into a CommandError.

    A ValueError would make the command exit with status 2, which promises that nothing was written.
    """
    try:
        yield
    except ValueError as error:
        raise CommandError(f"{type(error).__name__}: {error}") from error


def _read_transactions(endpoint: Endpoint, start: bytes, stop: bytes, current_only: bool) -> Iterator[Any]:
    """Read transactions with their small blobs, unless only the blobs of current revisions are needed."""
    read = endpoint.transactions if current_only else endpoint.transactions_with_blobs
    return read_to_end(endpoint, read(start, stop), start, stop)


def _copy_transactions(
    source: Endpoint, target: Target, start: bytes, outcome: CopyResult, current_only: bool
) -> None:
    transactions = _read_transactions(source, start, outcome.last, current_only)
    transactions = require_all_records(source, transactions, start, outcome.notes)
    is_target_empty = outcome.resumed_after == Z64 and not outcome.copied.transactions
    if current_only:
        # Copy deletions too, because an earlier run may have copied objects that have since been deleted.
        current = _scan_current_revisions(source, outcome.last)
        transactions = current.filter(transactions, deletions=not is_target_empty)
    checked = _CheckedTransactions(source, transactions, outcome)
    with track_bytes("copying", source.size() if is_target_empty else None) as advance:
        target.store_transactions(checked, source, lambda: advance(checked.mark_copied()))


def _scan_current_revisions(endpoint: Endpoint, last: bytes) -> CurrentRevisions:
    with track_bytes("finding current revisions", endpoint.size()) as advance:
        return CurrentRevisions(read_to_end(endpoint, endpoint.scan(advance, Z64, last), Z64, last))


class _CheckedTransactions:
    """Wraps a transaction iterator to count the transactions, collect findings, and check that tids increase."""

    def __init__(self, source: Endpoint, transactions: Iterator[Any], outcome: CopyResult) -> None:
        self._source = source
        self._transactions = transactions
        self._outcome = outcome
        self._sizes: deque[Counts] = deque()

    def __iter__(self) -> Iterator[Any]:
        last = self._outcome.resumed_after
        for transaction in self._transactions:
            if transaction.tid <= last:
                raise CommandError(
                    f"{self._source.name}: transaction {transaction.tid.hex()} is out of order: its tid "
                    "is not greater than the previous tid"
                )
            last = transaction.tid
            fits = truncate_metadata(transaction, self._outcome.problems)
            if fits is not transaction:
                self._outcome.findings.truncated_tids.append(last)
            self._sizes.append(self._count_records(transaction))
            yield fits

    def _count_records(self, transaction: Any) -> Counts:
        counts, findings = Counts(transactions=1), self._outcome.findings
        for record in last_records(transaction).values():
            counts.records += 1
            counts.bytes += len(record.data or b"")
            findings.inspect_record(record.data or b"")
            if self._source.has_blob(record):
                counts.blobs += self._has_blob(record, transaction.tid)
            elif self._source.open_blob is None:
                findings.unchecked_records += may_have_blob(record.data)
        return counts

    def _has_blob(self, record: Any, tid: bytes) -> bool:
        name = f"object {record.oid.hex()} of transaction {tid.hex()}"
        if self._source.open_blob is None:
            raise CommandError(
                f"{self._source.name}: {name} is a blob, but the source was opened without blobs. "
                f"Earlier transactions were copied. To copy blobs, {self._source.blob_advice}"
            )
        if (file := self._source.blob_of(record)) is None:
            self._outcome.findings.add_missing_blob(record.oid, tid)
            return False
        file.close()
        return True

    def mark_copied(self) -> int:
        """Count the oldest pending transaction as copied, and return the size of its records in bytes."""
        counts = self._sizes.popleft()
        copied = self._outcome.copied
        copied.transactions += 1
        copied.records += counts.records
        copied.blobs += counts.blobs
        copied.bytes += counts.bytes
        return counts.bytes


def _verify(source: Endpoint, target: Endpoint, start: bytes, outcome: CopyResult, current_only: bool) -> None:
    mine, theirs = (_read_transactions(side, start, outcome.last, current_only) for side in (source, target))
    if outcome.resumed_after != Z64 and start <= outcome.resumed_after:  # this run has not checked that range
        mine = require_all_records(source, mine, start, outcome.notes)
    if current_only:
        # Records copied by an earlier run may since have been replaced, so compare only current records on both
        # sides.
        mine = _scan_current_revisions(source, outcome.last).filter(mine)
        theirs = _scan_current_revisions(target, outcome.last).filter(theirs)
    size = source.size() if start == Z64 or outcome.resumed_after == Z64 else outcome.copied.bytes
    with track_bytes("comparing", size) as advance:
        try:
            outcome.compared = compare(Side(source, mine), Side(target, theirs), advance)
        except DatabasesDiffer as error:
            raise CommandError(f"the copy differs from the source: {error}") from None
    if outcome.compared.blobs_unseen:
        outcome.notes.append(
            f"{format_count(outcome.compared.blobs_unseen, 'blob')} could not be compared: one side was opened "
            "without blobs"
        )
    if missing := outcome.compared.blobs_missing:
        is_listed = missing <= len(outcome.findings.missing_blobs) + outcome.findings.unlisted_blobs
        messages = outcome.notes if is_listed else outcome.problems
        messages.append(f"both sides are missing {format_count(missing, 'blob file')}")
    if outcome.compared.unexplained:
        outcome.notes.append(
            f"one side is missing {format_count(outcome.compared.unexplained, 'object')}. A pack may be the "
            "cause, but that cannot be checked because some records are unreadable (they may be encrypted)"
        )
