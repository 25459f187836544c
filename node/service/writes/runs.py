"""Runs: several restored transactions in one Commit request. See `Run` in storage.proto.

The rule: a run is confirmed only if this request has committed every one of its transactions. They enter the log
consecutively, above all earlier tids, and each commits only after its predecessor. The outcome of the last
transaction therefore proves all others. Any other response makes the client send them singly, so no refusal here
is final, and none has to name a transaction.

Runs save over a third of the leader's time in a copy of small transactions (`tests.bench.copies`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from google.protobuf.message import DecodeError
from raftstorage.node.engine.engine import Engine
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.service.responses import Responder
from raftstorage.node.service.validation import check_transaction_id, invalid
from raftstorage.node.transactions.errors import stale_tid
from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.proto import MAX_PART_BYTES, MAX_PART_OBJECTS, MAX_RUN_BLOBS, MAX_RUN_TRANSACTIONS
from raftstorage.proto import storage_pb2 as pb


class RunMember(NamedTuple):
    """A commit of a run, and its validated transaction."""

    request: pb.Commit
    transaction: pb.Transaction


def parse_run(
    last: RunMember, parse: Callable[[bytes], pb.Transaction | pb.Failure], last_assigned_tid: bytes
) -> list[RunMember] | pb.Failure:
    """Return the commits that precede `last` in its run, or a failure. `parse` validates each transaction."""
    commits = _parse_commits(last.request.run)
    if isinstance(commits, pb.Failure):
        return commits
    earlier: list[RunMember] = []
    objects = 0
    for commit in commits:
        transaction = check_transaction_id(commit) or parse(commit.transaction)
        if isinstance(transaction, pb.Failure):
            return transaction
        objects += len(transaction.records) + len(transaction.checks)
        if objects > MAX_PART_OBJECTS:
            return invalid(f"a run may have at most {MAX_PART_OBJECTS} objects")
        earlier.append(RunMember(commit, transaction))
    if (problem := _check_sequence([*earlier, last])) is not None:
        return problem
    if (first_tid := earlier[0].transaction.tid) <= last_assigned_tid:
        # Another transaction with one of the run's tids would pass for a predecessor.
        return stale_tid(first_tid, last_assigned_tid).failure
    return earlier


def _parse_commits(run: bytes) -> list[pb.Commit] | pb.Failure:
    if len(run) > MAX_PART_BYTES:
        return invalid(f"a run may have at most {MAX_PART_BYTES} bytes, not {len(run)}")
    try:
        commits = pb.Run.FromString(run).commits
    except DecodeError:
        return invalid("the run is not a serialized Run")
    if not 0 < len(commits) < MAX_RUN_TRANSACTIONS:
        return invalid(f"a run must have 2 to {MAX_RUN_TRANSACTIONS} transactions, not {len(commits) + 1}")
    found = commits[:]
    if any(each.run for each in found):
        return invalid("a run cannot contain another run")
    if sum(len(each.blob_ids) for each in found) > MAX_RUN_BLOBS:
        return invalid(f"a run may carry at most {MAX_RUN_BLOBS} blobs")
    return found


def _check_sequence(members: Sequence[RunMember]) -> pb.Failure | None:
    for request, transaction in members:
        if (
            request.parts
            or request.HasField("joint")
            or transaction.replication_id
            or transaction.HasField("in_place")
        ):
            return invalid("a run cannot contain a large, joint, replicated or in-place commit")
    if len({each.request.transaction_id for each in members}) < len(members):
        return invalid("a run cannot contain a transaction id twice")
    for before, after in pairwise(each.transaction for each in members):
        if not b"" < before.tid == after.predecessor < after.tid:
            return invalid("each transaction of a run must have a tid, and name the one before as its predecessor")
    return None


class RunReply:
    """Responds to the last commit of a run: confirms the run, and counts the transactions before that commit."""

    def __init__(
        self, responder: Responder, earlier: Sequence[PendingTransaction], engine: Engine, metrics: NodeMetrics
    ) -> None:
        self._responder = responder
        self._earlier = [(each.transaction_id, each.tid) for each in earlier]
        self._engine = engine
        self._metrics = metrics

    def __call__(self, event: pb.Event) -> None:
        if event.committed.previous:  # a repeated commit has none
            event.committed.run_length = len(self._earlier) + 1
            self._metrics.commits["committed"] += len(self._earlier)
        elif event.failure.reason not in (pb.NOT_LEADER, pb.LEADERSHIP_LOST):
            self._count_committed_prefix()
        self._responder(event)

    def _count_committed_prefix(self) -> None:
        # The ids have just been written, so only the lookup that ends the search can miss the caches.
        for transaction_id, tid in self._earlier:
            if self._engine.reader.transaction_tid(transaction_id) != tid:
                break
            self._metrics.commits["committed"] += 1
