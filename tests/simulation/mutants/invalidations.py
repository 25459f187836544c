"""Mutants of the invalidation log: ordering, batches, and the invalidations in commit responses."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.service import invalidations
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.reads.barriers import ReadBarriers
from raftstorage.node.service.session import ClientSession, LargeInvalidation
from raftstorage.proto import storage_pb2 as pb


def answers_before_it_invalidates() -> AbstractContextManager[object]:
    """Queue a response without the invalidations that its session has not received yet."""
    return mock.patch.object(ClientSession, "put", lambda self, event, size=None: self._put(event, 1))


def batches_without_a_notice() -> AbstractContextManager[object]:
    return mock.patch.object(invalidations, "_BATCHING_NOTICE", pb.Event(invalidations=pb.Invalidations()))


def keeps_batching_after_a_catch_up() -> AbstractContextManager[object]:
    """Respond to a read barrier, but continue to treat its client as idle."""
    original = ReadBarriers._report_last_tid

    def report(self: ReadBarriers, session: ClientSession, request: pb.ReadBarrier, event: pb.Event) -> pb.Event:
        response = original(self, session, request, event)
        session.is_idle = True
        return response

    return mock.patch.object(ReadBarriers, "_report_last_tid", report)


def sends_a_batch_only_after_the_next_commit() -> AbstractContextManager[object]:
    original = InvalidationLog.publish

    def publish(self: InvalidationLog, *, is_delayed: bool) -> None:
        original(self, is_delayed=is_delayed)
        if self._timer is not None:
            self._timer.cancel()

    return mock.patch.object(InvalidationLog, "publish", publish)


def omits_a_transaction_from_a_commit_response() -> AbstractContextManager[object]:
    original = InvalidationLog.complete_response

    def complete(self: InvalidationLog, session: ClientSession, committed: pb.Committed, known: bytes) -> None:
        original(self, session, committed, known)
        message = pb.Invalidations.FromString(committed.invalidations)
        del message.transactions[1:2]
        committed.invalidations = message.SerializeToString()

    return mock.patch.object(InvalidationLog, "complete_response", complete)


def lets_a_large_transaction_overtake_a_batch() -> AbstractContextManager[object]:
    original = InvalidationLog._send_large

    def send(self: InvalidationLog, tid: bytes, pieces: LargeInvalidation) -> None:
        with mock.patch.object(self, "flush"):
            original(self, tid, pieces)

    return mock.patch.object(InvalidationLog, "_send_large", send)


def keeps_the_log_across_a_large_transaction() -> AbstractContextManager[object]:
    """Leave a gap in the log, so that a commit response can skip the large transaction."""
    original = InvalidationLog._send_large

    def send(self: InvalidationLog, tid: bytes, pieces: LargeInvalidation) -> None:
        with mock.patch.object(self, "_clear"):
            original(self, tid, pieces)

    return mock.patch.object(InvalidationLog, "_send_large", send)


INVALIDATION_MUTANTS = [
    answers_before_it_invalidates,
    batches_without_a_notice,
    keeps_batching_after_a_catch_up,
    sends_a_batch_only_after_the_next_commit,
    omits_a_transaction_from_a_commit_response,
    lets_a_large_transaction_overtake_a_batch,
    keeps_the_log_across_a_large_transaction,
]
