"""Votes and commits in one database, and what their responses mean for the client's state."""

from __future__ import annotations

from functools import partial

from raftstorage.client.cluster.call_runner import CallRunner
from raftstorage.client.cluster.loop import Result
from raftstorage.client.cluster.snapshots.invalidations import DELIVERY_TIMEOUT_SECONDS
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.client.cluster.streams.runner import FlowRunner
from raftstorage.client.errors import ClusterError, ClusterRolledBack, CommitOutcomeUnknown
from raftstorage.client.routing import commits
from raftstorage.client.routing.commits import CommitRequest
from raftstorage.client.routing.leader import leader_flow
from raftstorage.client.routing.retry import Call, error_after_send, without_blobs
from raftstorage.client.routing.space_wait import APPLICATION_SPACE_TIMEOUT_SECONDS
from raftstorage.proto import storage_pb2 as pb


class CommitProtocol:
    """Sends a client's votes and commits. It is thread-safe."""

    def __init__(self, cluster: CallRunner, replicas: Replicas) -> None:
        self.contended_count = 0  # commits whose objects other transactions waited for
        self._cluster = cluster
        self._replicas = replicas
        self._context = replicas.context
        self._catch_up = replicas.catch_up

    def vote(self, call: Call, rollback_count: int | None = None) -> tuple[pb.Event, str]:
        """Send a Vote to the leader. Return the response and the leader's address.

        `rollback_count` is the count at which the transaction began. A vote that carries blobs is repeated without
        them, so it fails with NO_UPLOAD as soon as the leader can take it. The caller then uploads the blobs.
        """
        cluster = self._cluster
        flow = leader_flow(
            self._context,
            call,
            cluster.wait_timeout,
            make_retry=partial(without_blobs, call) if call.blobs else None,
            space_timeout=APPLICATION_SPACE_TIMEOUT_SECONDS,
        )
        event, address = cluster.run("vote", flow, rollback_count)
        vote = event.vote
        if vote.lock_wait_seconds:
            cluster.timer.get_totals().add("locks", vote.lock_wait_seconds)
        if vote.conflicts:
            self._wait_for_winners(vote)
        return event, address

    def _wait_for_winners(self, refused: pb.VoteReply) -> None:
        """Wait for the invalidations of the conflicting transactions, so that a retry sees their changes."""
        newest = max(conflict.serial for conflict in refused.conflicts)
        if newest > self._cluster.invalidations.latest:
            self._cluster.invalidations.wait_until_received(newest, DELIVERY_TIMEOUT_SECONDS)

    def commit(self, request: CommitRequest) -> bytes:
        """Commit a transaction exactly once, and return its tid.

        Raises:
            RequestRefused: The transaction was not committed.
            ClientDisconnected: The transaction was never sent.
            CommitOutcomeUnknown: The transaction was sent, but no node confirmed the outcome in time.
        """
        invalidations, rollback_count = self._cluster.invalidations, request.rollback_count
        current_count = invalidations.accepted_rollback_count
        defers_invalidations = (
            self._cluster.local_node is None
            and self._context.clock() > self._catch_up.defer_after
            and invalidations.defer(request.transaction_id)
        )
        flow = commits.commit_flow(
            self._context, invalidations.latest, request, defers_invalidations=defers_invalidations
        )
        try:
            event, address = self._cluster.run("finish" if request.voted_at else "commit", flow, rollback_count)
        except CommitOutcomeUnknown as unknown:
            unknown.transaction_id, unknown.body = request.transaction_id, request.body
            unknown.era = rollback_count
            if rollback_count is None or rollback_count == self._cluster.invalidations.accepted_rollback_count:
                raise
            return self.resolve_outcome(unknown)
        self._cluster.metrics.commits.inc()
        return self._record_commit(request.transaction_id, event.committed, address, current_count)

    def launch_commit(
        self, request: CommitRequest, joint: pb.Joint, result: Result[tuple[pb.Event, str]]
    ) -> FlowRunner | None:
        """Start one participant of a joint commit. Call this on the event loop."""
        if request.voted_at:  # a commit without a vote may have been sent before, so it waits for space
            request = request._replace(space_timeout=APPLICATION_SPACE_TIMEOUT_SECONDS)
        flow = commits.commit_flow(self._context, self._cluster.invalidations.latest, request, joint=joint)
        return self._replicas.launch(flow, result, request.rollback_count)

    def record_joint_commit(
        self,
        transaction_id: bytes,
        committed: pb.Committed,
        address: str,
        rollback_count: int,
        voted_at: str,
        started: float,
    ) -> None:
        """Record the successful response to `launch_commit`, which was called at the `perf_counter` `started`."""
        self._cluster.record_latency("finish" if voted_at else "commit", started)
        self._cluster.metrics.commits.inc()
        self._record_commit(transaction_id, committed, address, rollback_count)

    def _record_commit(
        self, transaction_id: bytes, committed: pb.Committed, address: str, rollback_count: int
    ) -> bytes:
        """Update client state after a successful commit, and return its tid.

        `address` is the leader that responded, and `rollback_count` is the count at which the request was sent.
        """
        if self._cluster.local_node is None:  # an in-process node has already delivered the invalidations
            leader = self._replicas.table.replicas.get(address)
            with self._cluster.invalidations.lock:
                self._replicas.history.record_commit(transaction_id, committed, rollback_count, leader)
        if committed.counters and (own := self._cluster.invalidations.held.get(transaction_id)) is not None:
            own.counters = committed.counters
            if committed.lock_wait_seconds:
                self._cluster.timer.get_totals().add("locks", committed.lock_wait_seconds)
        self.contended_count += committed.had_waiters
        return committed.tid

    def resolve_outcome(self, unknown: CommitOutcomeUnknown) -> bytes:
        """Retry a commit whose outcome is unknown, and return its tid.

        Raises RequestRefused or CommitLostInFailover if the transaction was not committed, and
        CommitOutcomeUnknown if the outcome is still unknown.
        """
        transaction_id, body, rollback_count = unknown.transaction_id, unknown.body, unknown.era
        request = CommitRequest(transaction_id, body, self._cluster.commit_timeout, rollback_count=rollback_count)
        try:
            try:
                return self.commit(request)
            except ClusterRolledBack:
                if rollback_count is None:
                    raise
            history = self._replicas.history
            query = commits.outcome_flow(
                self._context, history, transaction_id, rollback_count, self._cluster.commit_timeout
            )
            return self._cluster.run("finish", query)[0].committed.tid
        except ClusterError as error:
            raise error_after_send(error, transaction_id, body, rollback_count) from error.__cause__
