"""Checks that a target which is not empty is an earlier state of the source, before a copy continues it.

The last run of a migration happens during downtime, so the check reads only a few transactions while the two sides
have provably only been appended to. The proof is the receipt of a Data.fs, or else the target's last transaction.
Without proof, all records are compared.

The check also recovers the findings of earlier runs: from a receipt for the target's present state, or else by
reading the whole target. A finding is dropped once either side no longer has its revision.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

from raftstorage.client.storage.blob_staging import is_blob_record, may_have_blob
from raftstorage.ops.connect.ancestry import find_in_cluster
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.epochs import NO_POSITION, Ancestry, Position, Presence, compare_epochs
from raftstorage.proto.epochs import compare as compare_positions
from raftstorage.proto.tids import MAX_TID, Z64, next_tid

from .compare import Counts, DatabasesDiffer, Side, compare
from .datafs_reader import Corruption
from .endpoints import ClusterEndpoint, Endpoint, last_records, may_be_truncated
from .findings import Findings, RevisionId
from .receipt import Receipt

#: The number of most recent common transactions that are compared before an incremental copy.
OVERLAP_TRANSACTIONS = 50
#: The number of tid ticks per second, and the increasing time windows, in seconds, in which the most recent common
#: transactions are searched for.
_TICKS_PER_SECOND = (1 << 32) // 60
_SEARCH_WINDOW_SECONDS = (1, 60, 3600, 24 * 3600, 365 * 24 * 3600)


class ResumeCheck:
    """Checks a target whose last transaction is `target_tid`. `position` is that of the side that is a cluster.

    Attributes:
        notes: Messages for the user.
        findings: The findings of earlier runs that still hold.
        lacks_garbage: Whether the target has collected objects that the source still has.
        corruptions: The ranges of a Data.fs that earlier runs have skipped, or None if no receipt lists them.
        has_beginning: See `Receipt`.
        has_receipt: Whether a receipt shows that the run that wrote the last transaction has finished.
    """

    def __init__(
        self, source: Endpoint, target: Endpoint, target_tid: bytes, position: Position, *, current_only: bool
    ) -> None:
        self._source = source
        self._target = target
        self._tid = target_tid
        self._position = position
        self._current_only = current_only
        self._is_export = isinstance(source, ClusterEndpoint)
        self._receipt_file = source.receipt_file or target.receipt_file
        self.notes: list[str] = []
        self.findings = Findings()
        self.lacks_garbage = False
        self.has_beginning: bool | None = None
        self.has_receipt = False
        self.corruptions: Sequence[Corruption] | None = None

    def run(self, *, same_database: bool, since: bytes) -> None:
        """Raise CommandError, with exit code 2, unless the copy can continue.

        With `same_database`, the sides need no common transaction, as long as packs explain all missing records.
        `since` is as for `copy`.
        """
        source, target, tid = self._source, self._target, self._tid
        receipt = self._receipt_file.load() if self._receipt_file else None
        if receipt is not None and receipt.position.last_tid != tid:
            receipt = None
        self.has_receipt = receipt is not None
        expects_proof = self._receipt_file is not None and self._receipt_file.is_data_file
        proof = receipt if expects_proof else None
        is_proven = proof is not None and self._is_proven_by(proof)
        if proof is not None:
            self.corruptions = proof.corruptions
            self.has_beginning = proof.has_beginning if self._is_export else None
        first = next(target.transactions(Z64, tid), None)  # a pack may have removed every transaction
        samples = () if first is None else ((first.tid, first.tid), (_find_overlap_start(target, tid), tid))
        equal = sum(self._compare(start, stop).transactions for start, stop in samples)
        is_writable = self._receipt_file is not None and self._receipt_file.is_writable
        lacks_proof = proof is None and expects_proof and is_writable
        is_proven = is_proven or (not lacks_proof and self._is_proven_by_last_transaction())
        if proof is not None and self._may_lack_garbage(proof):
            is_proven = False
        starts_late = since == Z64 and self._has_earlier_transaction(first)
        lacks_beginning = starts_late and (self.has_beginning is False or not self._may_be_packed(first))
        # Only a full comparison can distinguish a packed copy from an export with --since in packed history.
        may_lack_beginning = starts_late and not lacks_beginning and self._is_export and self.has_beginning is None
        if may_lack_beginning or not is_proven:
            with track_bytes("comparing with the earlier copy", target.size()) as advance:
                if equal or _has_common_tid(*(side.scan(advance, Z64, tid) for side in (source, target))):
                    is_whole = may_lack_beginning or (_is_packed(first) and since == Z64)
                    counts = self._compare(Z64 if first is None or is_whole else first.tid, tid, advance)
                elif same_database:
                    counts = self._compare(Z64, tid, advance)
                else:
                    raise CommandError(
                        f"{target.name} is not empty, and has no transaction in common with {source.name}. "
                        "Nothing was written. If the target is an earlier state of the source, and a pack removed "
                        "their common transactions, use --same-database",
                        2,
                    )
            if may_lack_beginning and counts.unexplained:
                self.notes.append(
                    f"cannot check that {target.name} is complete, because some records are unreadable (they may "
                    "be encrypted). If it was started with --since, export to a new file"
                )
        if lacks_beginning:
            raise CommandError(
                f"{target.name} is missing the first transactions of {source.name}, as after an export with "
                "--since: use the same option again, or export to a new file. Nothing was written",
                2,
            )
        if since == Z64:
            self.has_beginning = True
        self._recover_findings(receipt if is_proven and not self._is_export else None)

    def _has_earlier_transaction(self, first: Any) -> bool:
        """Return whether the source has a transaction before `first`, the target's first transaction."""
        original = next(self._source.transactions(Z64, self._tid), None)
        return first is not None and original is not None and original.tid < first.tid

    def _may_be_packed(self, first: Any) -> bool:
        """Return whether a pack or `--current` can explain why the target only starts with `first`."""
        return _is_packed(first) or not self._target.keeps_history or self._target.packed_tid() != Z64

    # ---- proofs ----------------------------------------------------------------------------------------

    def _is_proven_by(self, receipt: Receipt) -> bool:
        """Return whether the cluster's epochs prove the receipt. Raises CommandError if they disprove it."""
        saved, now = receipt.position, self._position
        if not self._is_export:
            return compare_epochs(saved, now) is Ancestry.ANCESTOR
        if compare_epochs(saved, now) is Ancestry.ANCESTOR:
            return compare_positions(saved, now, self._find_in_source) is Ancestry.ANCESTOR
        # A lost pack need not have affected the file, so only lost transactions are a reason to refuse.
        has_diverged = compare_epochs(saved.at(self._tid), now) is Ancestry.DIVERGED
        if has_diverged and self._find_in_source(self._tid) is not Presence.FOUND:
            raise self._not_an_earlier_state(
                f"the database was rolled back, and has lost transaction {self._tid.hex()}"
            )
        return False

    def _may_lack_garbage(self, receipt: Receipt) -> bool:
        """Return whether a pack of the target may have removed objects that the source can use again."""
        is_packed_since = not self._is_export and receipt.position.pack_steps != self._position.pack_steps
        return receipt.lacks_garbage or is_packed_since

    def _is_proven_by_last_transaction(self) -> bool:
        """Return whether both sides have the target's last transaction, and no pack has come between them."""
        source, target, tid = self._source, self._target, self._tid
        original, copied = (next(side.transactions(tid, tid), None) for side in (source, target))
        if original is None or copied is None:
            return False
        if _is_packed(copied) and not (self._current_only or _is_packed(original)):
            return False  # an interrupted run with --current leaves an incomplete state
        if _is_packed(next(source.transactions(next_tid(tid)), None)):
            return False
        packed = min(target.own_pack_tid(), tid)
        if packed == Z64:
            return True
        # The source can bring back objects that the target has collected, even if both were packed. Only a
        # cluster can show that its single pack has kept all objects, as when an import has recorded a gap.
        is_counted = self._position.pack_steps > 0  # older releases do not count their packs
        if not (isinstance(target, ClusterEndpoint) and is_counted) or target.may_have_collected(NO_POSITION):
            return False
        return self._current_only or all(
            map(_is_packed, source.transactions(_find_overlap_start(source, packed), packed))
        )

    def _find_in_source(self, tid: bytes) -> Presence:
        return find_in_cluster(self._source.storage.cluster, tid)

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
        self.lacks_garbage = True

    def _not_an_earlier_state(self, reason: str) -> CommandError:
        return CommandError(
            f"{self._target.name} is not empty, and is not an earlier state of {self._source.name}: {reason}. "
            "Nothing was written. Copy into an empty target",
            2,
        )

    # ---- findings --------------------------------------------------------------------------------------

    def _recover_findings(self, receipt: Receipt | None) -> None:
        target = self._target
        if receipt is not None and receipt.findings is not None and self._describes_target(receipt):
            self.findings = replace(receipt.findings, missing_blobs=[])
            # The receipt of a Data.fs shows that no pack has removed a revision since.
            may_be_packed = self._source.receipt_file is None or not self._source.receipt_file.is_data_file
            self._check_missing_blobs(receipt.findings.missing_blobs, may_be_packed=may_be_packed)
            return
        with track_bytes("checking the earlier copy", target.size()) as advance:
            if target.open_blob is not None or target.receipt_file is not None:
                self._check_missing_blobs(self._inspect_target(advance), may_be_packed=True)
            elif next(self._inspect_target(advance), None):
                self.notes.append(f"earlier blobs were not checked: {target.name} was opened without blobs")

    def _describes_target(self, receipt: Receipt) -> bool:
        saved, now = receipt.position, self._position
        return compare_epochs(saved, now) is Ancestry.ANCESTOR and saved.pack_steps == now.pack_steps

    def _inspect_target(self, progress: Callable[[int], object]) -> Iterator[RevisionId]:
        """Yield the target's revisions that should have a blob but have none, and collect the other findings."""
        target, findings = self._target, self.findings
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

    def _check_missing_blobs(self, blobs: Iterable[RevisionId], *, may_be_packed: bool) -> None:
        """Keep the blobs that the target lacks as findings. Raises CommandError if the source has one of them."""
        for oid, tid in blobs:
            if may_be_packed and not self._source.has_revision(oid, tid):
                continue
            if self._source.can_open_blob(oid, tid):
                advice = (
                    f"If its blobs are elsewhere, {self._target.blob_advice}. Otherwise export to a new file"
                    if self._is_export
                    else "An earlier import did not find its file: import into an empty database"
                )
                raise CommandError(
                    f"the blob of object {oid.hex()} of transaction {tid.hex()} is missing in "
                    f"{self._target.name}. Nothing was written. {advice}",
                    2,
                )
            self.findings.add_missing_blob(oid, tid)


def _is_packed(transaction: Any) -> bool:
    return transaction is not None and transaction.status in ("p", b"p")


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
