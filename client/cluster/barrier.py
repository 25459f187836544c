"""The read barrier: brings a client's snapshot up to the latest commit before a transaction begins."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

from raftstorage.client.cluster.call_runner import YIELD_TIMEOUT_SECONDS, CallRunner
from raftstorage.client.cluster.loop import Result, Waiter
from raftstorage.client.cluster.snapshots.latest_tid import (
    LATEST_TID_WAIT_SECONDS,
    LatestTidQuery,
    latest_tid_flow,
)
from raftstorage.client.cluster.snapshots.shared_barrier import SharedBarrier
from raftstorage.client.cluster.streams.catch_up import DEFERRAL_PAUSE_SECONDS
from raftstorage.client.cluster.streams.direct import DirectStreamPool
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.routing.witnesses import describe_path
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import MAX_BARRIER_DATABASES
from raftstorage.proto.transport.channels import SESSION_KEY


class ReadBarrier:
    """Asks for the latest tid, and delivers the invalidations up to it. Do not call it on the event loop."""

    def __init__(self, cluster: CallRunner, replicas: Replicas, direct: DirectStreamPool) -> None:
        self._cluster = cluster
        self._replicas = replicas
        self._context = replicas.context
        self._catch_up = replicas.catch_up
        self._direct = direct
        shared = SharedBarrier(
            partial(self.read_point_direct, needs_primary=replicas.context.has_other_site),
            partial(describe_path, replicas.table),
        )
        self._latest_tid_query = LatestTidQuery(
            shared.fetch,
            self._query_latest_tid,
            cluster.call_soon,
            replicas.table,
            lambda: replicas.sites.lacks_primary,
        )

    def read_point_direct(self, *, needs_primary: bool = False) -> bytes:
        """Like `Cluster.read_point`, but on a direct stream, so the tid's invalidations may not have arrived.

        Returns b"" if no direct stream provides the tid.
        """
        if self._catch_up.is_needed:  # only a response on the session stream ends the batching
            return b""
        rollback_count = self._cluster.invalidations.accepted_rollback_count
        tid = self._direct.read_point(self._cluster.invalidations.latest, needs_primary=needs_primary).last_tid
        return tid if rollback_count == self._cluster.invalidations.accepted_rollback_count else b""

    def fetch_together(self, barriers: Sequence[ReadBarrier]) -> dict[object, bytes]:
        """Like `read_point_direct`, but also for those other `barriers` whose databases have the same leader.

        Returns the tid of each of them, and of this barrier. It is b"" if a barrier must send its own request,
        for example because it has other credentials.
        """
        host_cluster_id, leader_id = self._cluster.host_cluster_id, self._replicas.table.leader_id
        covered: dict[ReadBarrier, pb.OtherDatabase] = {}
        for each in barriers:
            if (
                each is self
                or len(covered) >= MAX_BARRIER_DATABASES
                or each._cluster.host_cluster_id != host_cluster_id
            ):
                continue
            if (described := each._describe_session(leader_id)) is not None:
                covered[each] = described
        if not covered or self._catch_up.is_needed:
            return {self: b""}
        rollback_counts = {each: each._cluster.invalidations.accepted_rollback_count for each in (self, *covered)}
        known, needs_primary = self._cluster.invalidations.latest, self._context.has_other_site
        started = time.perf_counter()
        point = self._direct.read_point(known, needs_primary=needs_primary, others=list(covered.values()))
        if not point.last_tid:  # the others would find no direct stream either
            return dict.fromkeys(rollback_counts, b"")
        self._cluster.record_latency("read_barrier", started)
        tids: dict[object, bytes] = dict.fromkeys(rollback_counts, b"")
        for (each, count), tid in zip(rollback_counts.items(), [point.last_tid, *point.other_tids], strict=True):
            if count == each._cluster.invalidations.accepted_rollback_count:
                tids[each] = tid
        return tids

    def _describe_session(self, leader_id: int) -> pb.OtherDatabase | None:
        """Return how another database's barrier names this client's session with the leader, or None."""
        leader = self._replicas.table.leader()
        endpoint = None if leader is None or leader.node_id != leader_id else leader.endpoint
        if endpoint is None or self._catch_up.is_needed:
            return None
        known, needs_primary = self._cluster.invalidations.latest, self._context.has_other_site
        return pb.OtherDatabase(
            session=endpoint.metadata[SESSION_KEY], known_tid=known, needs_primary=needs_primary
        )

    def fetch_delayed_invalidations(self) -> bool:
        """Queue the invalidations that a node is holding back, if any. See `catch_up.py`.

        Returns False if the node does not respond in time.
        """
        if is_deferred := self._cluster.invalidations.is_deferred:
            self._catch_up.defer_after = self._context.clock() + DEFERRAL_PAUSE_SECONDS
        elif not self._catch_up.is_needed:
            return True
        if self._cluster.is_closed or self._cluster.is_on_loop():
            return False
        waiter: Waiter[bool] = Waiter()
        self._cluster.call_soon(partial(self._catch_up.start, waiter, is_deferred=is_deferred))
        try:
            with self._cluster.timer.measure("barrier"):
                return waiter.wait(YIELD_TIMEOUT_SECONDS)
        except (TimeoutError, ClientDisconnected):  # the event loop has stopped
            return False

    def deliver_latest(self, timeout: float, fetched: bytes = b"") -> bool:
        """Deliver the invalidations of all commits acknowledged before this call, while a leader responds.

        Returns False if no leader is elected in time; further calls then do not wait until there is one. `fetched`
        is the result of `fetch_together`, if there is one.

        Raises:
            ClientDisconnected: A leader responds, but the invalidations did not arrive within `timeout` seconds.
        """
        started, deadline = time.perf_counter(), time.monotonic() + timeout
        target = latest = fetched or self._latest_tid_query.fetch(
            self._cluster.host_cluster_id, self._cluster.wait_timeout
        )
        while latest:
            try:
                # A rollback of the cluster can lower the latest tid.
                self._cluster.invalidations.wait_for(min(target, latest), min(LATEST_TID_WAIT_SECONDS, timeout))
            except ClientDisconnected:
                if self._cluster.is_closed or time.monotonic() >= deadline:
                    raise
            else:
                if not fetched:
                    self._cluster.record_latency("read_barrier", started)
                return True
            latest = self._latest_tid_query.fetch(self._cluster.host_cluster_id, self._cluster.wait_timeout)
        now = time.perf_counter()
        self._cluster.metrics.uncounted_fallbacks.append(now - started)
        self._cluster.publish_metrics_if_due(now)
        return False

    def deliver_linearizable(self, timeout: float, fetched: bytes = b"", *, spans_sites: bool) -> None:
        """Like `deliver_latest`, but raise ClientDisconnected if no leader responds within `wait_timeout`.

        With `spans_sites`, a client that has two sites accepts only the leader of the primary site.
        """
        started, needs_primary = time.perf_counter(), spans_sites and self._context.has_other_site
        tid = fetched
        if not tid and (tid := self.read_point_direct(needs_primary=needs_primary)):
            self._cluster.record_latency("read_barrier", started)
        self._cluster.invalidations.wait_for(tid or self._cluster.read_point(needs_primary=needs_primary), timeout)

    def _query_latest_tid(self, result: Result[tuple[pb.Event, str]]) -> None:
        self._replicas.launch(latest_tid_flow(self._context), result)
