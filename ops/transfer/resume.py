"""Checks that a target which is not empty is an earlier state of the source, before a copy continues it.

The check also recovers the findings of earlier runs: from a receipt for the target's present state, or else by
reading the whole target. A finding is dropped once either side no longer has its revision.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

from raftstorage.client.storage.blob_staging import is_blob_record, may_have_blob
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.ops.transfer.compare import Counts, DatabasesDiffer, Side, compare
from raftstorage.ops.transfer.copy import CopyResult
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.findings import Findings, RevisionId
from raftstorage.ops.transfer.receipt import ReceiptFile
from raftstorage.ops.transfer.resume_rules import (
    Comparison,
    Decision,
    LastTransaction,
    Proof,
    Refusal,
    ResumeFacts,
)
from raftstorage.ops.transfer.transactions import is_packed, last_records, may_be_truncated, truncate_metadata
from raftstorage.proto.tids import MAX_TID, Z64, next_tid

#: The number of most recent common transactions that are compared before an incremental copy.
OVERLAP_TRANSACTIONS = 50
#: The number of tid ticks per second, and the increasing time windows, in seconds, in which the most recent common
#: transactions are searched for.
_TICKS_PER_SECOND = (1 << 32) // 60
_SEARCH_WINDOW_SECONDS = (1, 60, 3600, 24 * 3600, 365 * 24 * 3600)


class ResumeCheck:
    """Reads the facts for `decide_resume`, and carries out its decision. What it finds goes into `outcome`.

    Attributes:
        receipt: The receipt of the run that wrote the target's last transaction, if that run has finished.
        file_receipt: The same receipt, if it belongs to a Data.fs. No other receipt is a proof.
    """

    def __init__(
        self,
        source: Endpoint,
        target: Endpoint,
        outcome: CopyResult,
        file: ReceiptFile | None,
        *,
        current_only: bool,
    ) -> None:
        self._source = source
        self._target = target
        self._outcome = outcome
        self._tid = outcome.resumed_after
        self._current_only = current_only
        self._first = next(target.transactions(Z64, self._tid), None)  # a pack may have removed every transaction
        self._expects_receipt = file is not None and file.is_data_file and file.is_writable
        receipt = file.load() if file else None
        self.receipt = receipt if receipt and receipt.position.last_tid == self._tid else None
        self.file_receipt = self.receipt if file and file.is_data_file else None

    def read_facts(
        self,
        proof: Proof,
        *,
        has_all_objects: bool = False,
        has_since: bool = False,
        has_beginning: bool | None = True,
    ) -> ResumeFacts:
        """Read the facts that matter.

        Args:
            proof: What the cluster's position shows about `receipt`.
            has_all_objects: The target's packs are known to have collected no garbage.
        """
        target, first = self._target, self._first
        if self.file_receipt is None:
            proof = Proof.MISSING if self._expects_receipt else Proof.INCONCLUSIVE
        original = None if has_since else next(self._source.transactions(Z64, self._tid), None)
        starts_late = first is not None and original is not None and original.tid < first.tid
        needs_pack = starts_late and not is_packed(first)  # `packed_tid` may read the whole target
        return ResumeFacts(
            proof,
            self._read_last_transaction(has_all_objects) if proof is Proof.INCONCLUSIVE else None,
            lacks_garbage=self.file_receipt is not None and self.file_receipt.lacks_garbage,
            has_beginning=has_beginning,
            starts_late=starts_late,
            is_first_packed=is_packed(first),
            is_target_packed=not target.kind.keeps_history or (needs_pack and target.packed_tid() != Z64),
            current_only=self._current_only,
            has_since=has_since,
        )

    def _read_last_transaction(self, has_all_objects: bool) -> LastTransaction | None:
        source, target, tid = self._source, self._target, self._tid
        original, copied = (next(side.transactions(tid, tid), None) for side in (source, target))
        if original is None or copied is None:
            return None
        if is_packed(next(source.transactions(next_tid(tid)), None)):
            return LastTransaction(is_successor_packed=True)
        last = LastTransaction(is_packed_only_in_target=is_packed(copied) and not is_packed(original))
        if (packed := min(target.own_pack_tid(), tid)) == Z64:
            return last
        if not has_all_objects:
            return last._replace(may_have_collected=True)
        before_pack = source.transactions(_find_overlap_start(source, packed), packed)
        return last._replace(lacks_history=not all(map(is_packed, before_pack)))

    def enforce(self, decision: Decision, *, same_database: bool) -> None:
        """Raise CommandError, with exit code 2, unless the copy can continue.

        With `same_database`, the sides need no common transaction, as long as packs explain all missing records.
        """
        target, first, tid = self._target, self._first, self._tid
        if decision.refusal is Refusal.ROLLED_BACK:
            raise self._not_an_earlier_state(f"the database was rolled back, and has lost transaction {tid.hex()}")
        samples = () if first is None else ((first.tid, first.tid), (_find_overlap_start(target, tid), tid))
        equal = sum(self._compare(start, stop).transactions for start, stop in samples)
        if decision.comparison is not Comparison.SAMPLES:
            self._compare_in_full(decision.comparison, has_common=equal > 0, same_database=same_database)
        if decision.refusal is Refusal.LACKS_BEGINNING:
            raise CommandError(
                f"{target.name} is missing the first transactions of {self._source.name}, as after an export with "
                "--since: use the same option again, or export to a new file. Nothing was written",
                2,
            )

    def _compare_in_full(self, comparison: Comparison, *, has_common: bool, same_database: bool) -> None:
        source, target, tid, start = self._source, self._target, self._tid, Z64
        with track_bytes("comparing with the earlier copy", target.size()) as advance:
            if has_common or _has_common_tid(*(side.scan(advance, Z64, tid) for side in (source, target))):
                if comparison is Comparison.COPIED and self._first is not None:
                    start = self._first.tid
            elif not same_database:
                raise CommandError(
                    f"{target.name} is not empty, and has no transaction in common with {source.name}. "
                    "Nothing was written. If the target is an earlier state of the source, and a pack removed "
                    "their common transactions, use --same-database",
                    2,
                )
            counts = self._compare(start, tid, advance)
        if comparison is Comparison.BEGINNING and counts.unexplained:
            self._outcome.notes.append(
                f"cannot check that {target.name} is complete, because some records are unreadable (they may "
                "be encrypted). If it was started with --since, export to a new file"
            )

    def _compare(self, start: bytes, stop: bytes, progress: Callable[[int], object] | None = None) -> Counts:
        """Compare the records from `start` to `stop`, and count what both sides have.

        Only the full comparison has `progress`. It also checks the records that `--current` has left out.
        """
        source, target = self._source, self._target
        target_side = Side(
            target,
            target.transactions(start, stop),
            partial=self._current_only and progress is None,
            upcoming=partial(source.transactions, next_tid(self._tid)),
            packed=MAX_TID if self._current_only else b"",
            on_collected=self._record_collected,
        )
        source_side = Side(source, source.transactions(start, stop))
        try:
            return compare(source_side, target_side, progress, with_blobs=False)
        except DatabasesDiffer as error:
            raise self._not_an_earlier_state(str(error)) from None

    def _record_collected(self) -> None:
        self._outcome.lacks_garbage = True

    def _not_an_earlier_state(self, reason: str) -> CommandError:
        return CommandError(
            f"{self._target.name} is not empty, and is not an earlier state of {self._source.name}: {reason}. "
            "Nothing was written. Copy into an empty target",
            2,
        )

    # ---- findings --------------------------------------------------------------------------------------

    def recover_findings(self, saved: Findings | None, advice: str) -> None:
        """Report again what earlier runs have found. Without `saved` findings, this reads the whole target.

        Raises CommandError, with `advice`, if the source has a blob that the target lacks.
        """
        target, outcome = self._target, self._outcome
        if saved is not None:
            outcome.findings = replace(saved, missing_blobs=[])
            # The receipt of a Data.fs shows that no pack has removed a revision since.
            self._check_missing_blobs(saved.missing_blobs, advice, may_be_packed=self.file_receipt is None)
        else:
            with track_bytes("checking the earlier copy", target.size()) as advance:
                if target.open_blob is not None or target.receipt_file is not None:
                    self._check_missing_blobs(self._inspect_target(advance), advice, may_be_packed=True)
                elif next(self._inspect_target(advance), None):
                    outcome.notes.append(f"earlier blobs were not checked: {target.name} was opened without blobs")
        for tid in outcome.findings.truncated_tids:
            for transaction in self._source.transactions(tid, tid):  # unless a pack has removed it
                truncate_metadata(transaction, outcome.problems)
        if self.file_receipt is not None:
            outcome.corruptions += self.file_receipt.corruptions or ()

    def _inspect_target(self, progress: Callable[[int], object]) -> Iterator[RevisionId]:
        """Yield the target's revisions that should have a blob but have none, and collect the other findings."""
        target, findings = self._target, self._outcome.findings
        unchecked, has_blobs = 0, False
        # Only the source knows which encrypted or encoded records have blobs. It is read only if there are any.
        theirs: Iterator[Any] | None = None
        other: Any = None
        for transaction in target.scan(progress, Z64, self._tid):
            tid, unreadable = transaction.tid, set()
            if may_be_truncated(transaction):
                findings.truncated_tids.append(tid)
            for record in last_records(transaction).values():
                findings.inspect_record(record.data or b"")
                if not may_have_blob(record.data):
                    continue
                if target.stores_blob_of(record):
                    has_blobs = True
                elif is_blob_record(record.data):
                    yield record.oid, tid
                else:
                    unreadable.add(record.oid)
            unchecked += len(unreadable)
            if unreadable:
                theirs = theirs or self._source.transactions(tid, self._tid)
                if other is None or other.tid < tid:
                    other = next((each for each in theirs if each.tid >= tid), None)
                for record in other if other is not None and other.tid == tid else ():
                    if record.oid in unreadable and self._source.stores_blob_of(record):
                        yield record.oid, tid
        if self._source.open_blob is None and not has_blobs:
            findings.unchecked_records = unchecked

    def _check_missing_blobs(self, blobs: Iterable[RevisionId], advice: str, *, may_be_packed: bool) -> None:
        """Keep the blobs that the target lacks as findings. Raises CommandError if the source has one of them."""
        for oid, tid in blobs:
            if may_be_packed and not self._source.has_revision(oid, tid):
                continue
            if self._source.can_open_blob(oid, tid):
                raise CommandError(
                    f"the blob of object {oid.hex()} of transaction {tid.hex()} is missing in "
                    f"{self._target.name}. Nothing was written. {advice}",
                    2,
                )
            self._outcome.findings.add_missing_blob(oid, tid)


def _has_common_tid(some: Iterator[Any], others: Iterator[Any]) -> bool:
    """Return whether the two sides share any tid. After packs, only the middle of the range may be shared."""
    one, other = next(some, None), next(others, None)
    while one is not None and other is not None and one.tid != other.tid:
        if one.tid < other.tid:
            one = next(some, None)
        else:
            other = next(others, None)
    return one is not None and other is not None


def _find_overlap_start(target: Endpoint, target_tid: bytes) -> bytes:
    """Return the tid at which the target's last OVERLAP_TRANSACTIONS transactions up to `target_tid` start.

    The search widens backwards in steps, so that a large target is not read from the beginning.
    """
    for seconds in _SEARCH_WINDOW_SECONDS:
        start = max(1, int.from_bytes(target_tid) - seconds * _TICKS_PER_SECOND).to_bytes(8)
        found = islice(target.transactions(start, target_tid), OVERLAP_TRANSACTIONS)
        if sum(1 for _ in found) == OVERLAP_TRANSACTIONS:
            break
    newest: deque[bytes] = deque(maxlen=OVERLAP_TRANSACTIONS)
    newest.extend(each.tid for each in target.transactions(start, target_tid))
    return newest[0] if newest else Z64
