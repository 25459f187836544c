"""Mutants of the client: retries, replica selection, invalidation streams and the cache."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.client.cache.memory import RecordCache
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.routing import commits, leader, reads, retry
from raftstorage.proto import storage_pb2 as pb


def treats_a_lost_response_as_a_rejection() -> AbstractContextManager[object]:
    rules = [rule for rule in leader.REJECTION_RULES if rule.action is not leader.BACK_OFF]
    return mock.patch.object(leader, "REJECTION_RULES", rules)


def treats_a_timeout_as_a_rejection() -> AbstractContextManager[object]:
    """Report a commit that timed out as rejected, although its outcome is unknown."""
    return mock.patch.object(retry.Attempts, "may_have_succeeded", lambda self, latest: False)


def retries_with_another_transaction_id() -> AbstractContextManager[object]:
    original = commits.commit_flow

    def commit(context: retry.Context, known: bytes, request: commits.CommitRequest, **more: Any) -> retry.Flow:
        flow = original(context, known, request, **more)
        transaction_id, body = request.transaction_id, request.body
        result: Any = None
        attempts = 0
        while True:
            try:
                step = flow.send(result)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]
            if step.send is not None and step.send.call.kind == "commit":
                attempts += 1
                if attempts > 1 and isinstance(body, bytes):
                    call = retry.commit_call(
                        transaction_id[:15] + bytes([attempts]), body, joint=more.get("joint")
                    )
                    step = step._replace(send=step.send._replace(call=call))
            result = yield step

    return mock.patch.object(commits, "commit_flow", commit)


def reads_anywhere() -> AbstractContextManager[object]:
    """Omit `at_least`, so that a replica may serve a snapshot that it has not applied yet."""
    original = reads.read_flow

    def read(context: retry.Context, call: retry.Call, at_least: bytes, seconds: float, **more: Any) -> retry.Flow:
        if call.kind == "load_before":
            message = pb.LoadBefore(oid=call.message.oid, before=call.message.before)
            call = retry.Call(call.kind, message)
            more.pop("lagging", None)
        return original(context, call, at_least, seconds, **more)

    return mock.patch.object(reads, "read_flow", read)


def asks_a_lagging_replica_for_too_little() -> AbstractContextManager[object]:
    """Ignore the object's latest change when deciding how far a replica must have applied."""
    return mock.patch.object(
        RecordCache, "unchanged_since", lambda self, oid, as_of: min(as_of, self._tracked_after)
    )


def accepts_invalidations_out_of_order() -> AbstractContextManager[object]:
    """Queue a new invalidation ahead of the earlier ones that are not delivered yet."""
    original = InvalidationQueue.accept

    def accept(self: InvalidationQueue, tid: bytes, oids: Sequence[bytes]) -> None:
        is_new = tid > self.accepted
        original(self, tid, oids)
        if is_new:
            self._queue.rotate()

    return mock.patch.object(InvalidationQueue, "accept", accept)


def caches_stale_responses() -> AbstractContextManager[object]:
    """Cache a response as current at the cache's latest tid instead of at the requested tid."""
    original = RecordCache.store

    def store(
        self: RecordCache,
        oid: bytes,
        data: bytes,
        serial: bytes,
        next_serial: bytes | None,
        as_of: bytes,
        asked: bool = True,
    ) -> None:
        original(self, oid, data, serial, next_serial, self.invalidated_through, asked)
        if next_serial is None and not self.has(oid, self.invalidated_through):
            self._recent_changes.pop(oid, None)
            original(self, oid, data, serial, next_serial, self.invalidated_through, asked)

    return mock.patch.object(RecordCache, "store", store)


def invalidates_the_cache_late() -> AbstractContextManager[object]:
    """Apply each invalidation to the cache only when the next one arrives."""
    original = RecordCache.invalidate

    def invalidate(self: RecordCache, tid: bytes, oids: Sequence[bytes]) -> None:
        late = getattr(self, "late", None)
        if late is not None:
            original(self, *late)
        self.late = tid, oids  # type: ignore[attr-defined]

    return mock.patch.object(RecordCache, "invalidate", invalidate)
