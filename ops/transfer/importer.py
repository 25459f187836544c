"""Imports a storage into a cluster. After any error, another run resumes where this run stopped."""

from __future__ import annotations

from collections import deque

from raftstorage.client.backup.storage import get_archive
from raftstorage.ops.backups.backup_set import is_backup_set
from raftstorage.ops.backups.restore import skip_issued_oids
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.epochs import NO_POSITION, Ancestry, Position, compare_epochs
from raftstorage.proto.tids import Z64, next_tid

from . import copy
from .clusters import ClusterEndpoint
from .copy import CopyResult
from .endpoints import Endpoint
from .kinds import Family
from .receipt import Receipt
from .resume import ResumeCheck
from .resume_rules import Comparison, Proof, decide_resume


def import_database(
    source: Endpoint,
    cluster: ClusterEndpoint,
    *,
    current_only: bool = False,
    verify: bool | None = None,
    same_database: bool = False,
) -> CopyResult:
    """Copy the transactions that `source` currently has and `cluster` is missing.

    Args:
        current_only: Copy only current revisions and their transactions.
        verify: What to compare afterwards: everything (True), nothing (False), or what this run copied (None).
        same_database: Assume that the target is an earlier state of the source if packs have removed all common
            transactions.

    Raises:
        CommandError: The target is not an earlier state of the source (exit code 2; nothing was written), a
            transaction was rejected, the source ended early, or the comparison found a difference.
    """
    outcome = copy.begin_copy(source, cluster)
    position, start = cluster.position(), next_tid(outcome.resumed_after)
    if outcome.resumed_after != Z64:
        check = ResumeCheck(source, cluster, outcome, source.receipt_file, current_only=current_only)
        _check_earlier_import(check, cluster, position, same_database=same_database)
        if source.kind.family is Family.DATA_FILE:
            _find_earlier_corruptions(source, check.file_receipt, outcome, verify=bool(verify))
    with copy.convert_value_errors():
        copy.copy_settings(source, cluster, outcome)
        if start <= outcome.last:
            copy.copy_transactions(source, cluster, start, outcome, current_only)
        if source.kind.family is Family.BACKUP:
            skip_issued_oids(get_archive(source.storage), cluster.storage.cluster)
        cluster.end_copy()  # also without new transactions: an earlier run may have been interrupted just here
        copied_at = cluster.position()  # the receipt must not cover a pack that follows the next check
        if cluster.may_have_collected(position):
            # The new transactions may need objects of earlier runs, and so may the next run's transactions.
            outcome.lacks_garbage, verify = True, verify is not False
        if verify or (verify is None and start <= outcome.last):
            copy.verify_copy(source, cluster, Z64 if verify else start, outcome, current_only)
    copy.report_damage(source, outcome)
    outcome.notes += outcome.findings.describe_wrappers(source.blob_advice)
    copy.report_missing_root_mark(cluster, outcome)
    if source.kind.family is Family.BACKUP and is_backup_set(get_archive(source.storage).store):
        outcome.notes.append(
            f"{source.name} holds several databases, and only the default database was copied. For another "
            "database, use `raftstorage restore --storage NAME`"
        )
    copy.save_receipt(source, position, copied_at, outcome)
    return outcome


def _check_earlier_import(
    check: ResumeCheck, cluster: ClusterEndpoint, now: Position, *, same_database: bool
) -> None:
    """Raise CommandError unless the import can continue, and recover the findings of earlier runs."""
    receipt = check.receipt
    is_ancestor = receipt is not None and compare_epochs(receipt.position, now) is Ancestry.ANCESTOR
    is_packed_since = receipt is not None and receipt.position.pack_steps != now.pack_steps
    proof = Proof.OUTDATED if is_packed_since else Proof.VALID if is_ancestor else Proof.INCONCLUSIVE
    # The pack that records a gap keeps all objects. Older releases do not count their packs.
    has_all_objects = now.pack_steps > 0 and not cluster.may_have_collected(NO_POSITION)
    decision = decide_resume(check.read_facts(proof, has_all_objects=has_all_objects))
    check.enforce(decision, same_database=same_database)
    is_current = proof is Proof.VALID and decision.comparison is Comparison.SAMPLES
    advice = "An earlier import did not find its file: import into an empty database"
    check.recover_findings(receipt.findings if receipt and is_current else None, advice)


def _find_earlier_corruptions(
    source: Endpoint, receipt: Receipt | None, outcome: CopyResult, *, verify: bool
) -> None:
    """Read the parts of a Data.fs whose corrupt ranges neither the receipt nor the copy would report."""
    if verify or receipt is None or receipt.corruptions is None:
        with track_bytes("checking the records", source.size()) as advance:
            deque(source.scan(advance, Z64, outcome.resumed_after), maxlen=0)
    if outcome.resumed_after == outcome.last:
        next(source.transactions(next_tid(outcome.last)), None)  # finds a corrupt range at the end of the file
