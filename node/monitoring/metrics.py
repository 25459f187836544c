"""A node's Prometheus metrics, in a registry of its own.

The metric names start with `raftstorage_node_`. `database_metrics.py` adds those of each database.

Metrics on the commit and load paths use the lightweight collectors defined here. Incrementing a counter takes no
Python call and observing a value takes one, compared with six in prometheus_client. Each such metric is written by
a single thread, and read by the HTTP thread during a scrape. With prometheus_client's classes, a load takes about
6% more CPU time, and reading the buckets for `status` takes 0.6 ms per second even on an idle node.
"""

from __future__ import annotations

import collections
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import nan
from typing import TYPE_CHECKING
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Metric, ProcessCollector
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.diagnostics.findings import recent_unplanned_starts
from raftstorage.node.diagnostics.overview import COMMIT, LOAD, SYNC
from raftstorage.node.diagnostics.status import MAX_STALL_SECONDS
from raftstorage.node.engine.types import EngineError
from raftstorage.node.monitoring.database_metrics import DatabaseCollector, DatabaseSample
from raftstorage.node.monitoring.http import start_http_server
from raftstorage.node.process.stalls import StallMonitor
from raftstorage.node.raft.quorum import spare_voters
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.lag import Lag
from raftstorage.node.rpc.x509 import earliest_expiry
from raftstorage.node.versions import VERSIONS
from raftstorage.proto.admin_pb2 import CertificateValidity, Installation
from raftstorage.proto.settings.upkeep import CONTINUOUS_JOBS, OFFLOAD, PACK, RESTORE, TEST_RESTORE, VERIFY
from raftstorage.proto.transport.tls import Access, TlsFiles

if TYPE_CHECKING:
    from raftstorage.node.datadir.identity import NodeIdentity
    from raftstorage.node.replica.driver import Driver

_FAST_BUCKETS = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
_SLOW_BUCKETS = (0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000, 3000, 10000)
_COUNT_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)


class _FastCounter(Collector):
    """A counter whose `counts` are keyed by the value of `label`.

    Increment them directly, as in `commits["committed"] += 1`. A counter without a label uses the key "".
    """

    def __init__(self, name: str, help_text: str, registry: CollectorRegistry, label: str) -> None:
        self._family = name, help_text
        self._label = label
        self.counts: collections.Counter[str] = collections.Counter({} if label else {"": 0})
        registry.register(self)

    def collect(self) -> Iterator[Metric]:
        family = CounterMetricFamily(*self._family, labels=[self._label] if self._label else [])
        # copy atomically: the event loop may add a label value
        for value, count in dict.copy(self.counts).items():
            family.add_metric([value] if self._label else [], count)
        yield family


class FastHistogram(Collector):
    """A low-overhead histogram with the bucket upper bounds `bounds` and an optional label."""

    def __init__(
        self, name: str, help_text: str, bounds: Sequence[float], registry: CollectorRegistry, label: str = ""
    ) -> None:
        self._family = name, help_text
        self.bounds = bounds
        self._label = label
        self._counts: dict[str, list[int]] = {}
        self._sums: dict[str, float] = {}
        if not label:
            self._add_series("")
        registry.register(self)

    def observe(self, value: float, label_value: str = "") -> None:
        """Record `value` in the series for `label_value`."""
        try:
            self._counts[label_value][bisect_left(self.bounds, value)] += 1
        except KeyError:
            self._add_series(label_value)[bisect_left(self.bounds, value)] += 1
        self._sums[label_value] += value

    def _add_series(self, label_value: str) -> list[int]:
        self._sums[label_value] = 0.0
        self._counts[label_value] = counts = [0] * (len(self.bounds) + 1)
        return counts

    def bucket_counts(self, *label_values: str) -> list[int]:
        """Return the non-cumulative count of each bucket, summed over `label_values`.

        The last item counts the values above the highest bound. Pass "" for a histogram without a label.
        """
        found = [self._counts[each] for each in label_values if each in self._counts]
        return [sum(column) for column in zip(*found, strict=True)] or [0] * (len(self.bounds) + 1)

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(*self._family, labels=[self._label] if self._label else [])
        # copy atomically: the event loop may add a label value
        for label_value, counts in self._counts.copy().items():
            buckets, total = [], 0
            for bound, count in zip([*map(float, self.bounds), float("inf")], list(counts), strict=True):
                total += count
                buckets.append((str(bound) if bound != float("inf") else "+Inf", float(total)))
            family.add_metric([label_value] if self._label else [], buckets, self._sums[label_value])
        yield family


def estimate_quantile(bounds: Sequence[float], counts: Sequence[int], quantile: float) -> float:
    """Estimate a quantile (0 to 1) from a histogram's bucket bounds and non-cumulative counts.

    Values are assumed to be evenly distributed within a bucket. Values above the highest bound count as equal to
    it.
    """
    rank, lower = quantile * sum(counts), 0.0
    for bound, count in zip(bounds, counts, strict=False):
        if rank <= count and count:
            return lower + (bound - lower) * rank / count
        rank -= count
        lower = bound
    return lower


class NodeMetrics:
    """The metrics of one node. Counters are exported with the suffix `_total`.

    `stalls` measures how late the event loop runs.

    Attributes:
        sessions: Gauge of connected clients.
        loads: Counter by `result`: "ok", "missing" (no such object or revision), "lagging" or "error".
        votes: Counter by `result`: "reserved", "conflict" or "refused".
        conflicts: Counter by `kind`: "write" or "read".
        reservations: Counter by `event`: "granted", "expired", "timed_out" or "refused".
        blob_bytes: Counter by `direction`: "received" (uploaded chunks) or "sent".
        commits: Counter by `result`: "committed", "repeated", "needs_vote", "conflict", "refused" or "lost".
        call_seconds: Histogram by `call`, the field name in storage.proto's Request.
        refused: Counter of failures returned to clients, by `reason`: storage.proto's Reason in lower case.
        snapshots: Counter by `event`: "made", "served", "fetched" or "installed".
        snapshot_seconds: Histogram with the same `event` values as `snapshots`.
        snapshot_failures: Counter by `event`: "make", "serve", "fetch" or "install".
    """

    def __init__(self, stalls: StallMonitor | None = None) -> None:
        self.registry = registry = CollectorRegistry()
        self._process = ProcessCollector(registry=registry)
        self._certificate: TlsFiles | None = None
        prefix = "raftstorage_node_"

        def gauge(name: str, help_text: str, *labels: str) -> Gauge:
            return Gauge(prefix + name, help_text, labels, registry=registry)

        def counter(name: str, help_text: str, *labels: str) -> Counter:
            return Counter(prefix + name, help_text, labels, registry=registry)

        def fast_counter(name: str, help_text: str, label: str = "") -> collections.Counter[str]:
            return _FastCounter(prefix + name, help_text, registry, label).counts

        def fast_histogram(name: str, help_text: str, bounds: Sequence[float], label: str = "") -> FastHistogram:
            return FastHistogram(prefix + name, help_text, bounds, registry, label)

        self.sessions = gauge("sessions", "Number of connected clients")
        gauge("time_seconds", "Current Unix time on this node, for detecting clock skew").set_function(time.time)
        self.clock_correction = gauge(
            "clock_correction_seconds",
            "Seconds added to this node's clock because a majority of the voters overrules it",
        )
        self.clock_confirmed = gauge("clock_confirmed", "1 if a majority of several voters agrees on the time")
        self.clock_disputed = gauge("clock_disputed", "1 if the voters' clocks disagree and no majority decides")
        self.loads = fast_counter("loads", "Load requests handled, by result", "result")
        self.votes = fast_counter("votes", "Commit vote requests handled, by result", "result")
        self.conflicts = fast_counter(
            "conflicts", "Conflicting objects reported to clients, by kind of conflict", "kind"
        )
        self.reservations = fast_counter(
            "reservations",
            "Reservations that were granted, expired, timed out in the queue or were refused",
            "event",
        )
        self.reservation_wait_seconds = fast_histogram(
            "reservation_wait_seconds",
            "Time that retries and votes waited for earlier reservations",
            (*_FAST_BUCKETS, 10.0, 30.0),
        )
        self.commits = fast_counter("commits", "Commit requests handled, by result", "result")
        self.expired = fast_counter(
            "expired_votes", "Voted transactions whose lease expired before the client finished them"
        )
        self.blob_bytes = fast_counter("blob_bytes", "Blob bytes sent to or received from clients", "direction")
        self.refused = fast_counter("refused", "Client requests that were rejected, by reason", "reason")
        self.call_seconds = fast_histogram(
            "call_seconds",
            "Time from receiving a client request to responding, by request type",
            _FAST_BUCKETS,
            "call",
        )
        self.queue_items = gauge("queue_items", "Number of items in the queue", "queue")
        self.queue_bytes = gauge("queue_bytes", "Size of the items in the queue, in bytes", "queue")
        self.queue_items_bound = gauge(
            "queue_items_bound", "Maximum number of items that the queue may hold", "queue"
        )
        self.queue_bytes_bound = gauge(
            "queue_bytes_bound", "Maximum number of bytes that the queue may hold", "queue"
        )
        self.disk_free = gauge("disk_free_bytes", "Free space on the data disk")
        self.disk_size = gauge("disk_size_bytes", "Total size of the data disk")
        self.disk_reserve = gauge("disk_reserve_bytes", "Free disk space below which new writes are rejected")
        self.disk_full = gauge(
            "disk_full", "1 if free disk space is so low that this node, as leader, would reject new writes"
        )
        self.corrupt = gauge("corrupt", "1 from a finding of corrupt data until a check proves this node intact")
        self.recent_repairs = gauge("recent_repairs", "How often this node has repaired corrupt data in 30 days")
        self.awaits_restore = gauge(
            "awaits_restore", "1 while this node refuses applications until the initial restore is complete"
        )
        self._never_succeeded = gauge(
            "job_never_succeeded",
            "1 if a separate job or the replicator has never succeeded",
            "task",
        )
        self._job_failing = gauge(
            "job_failing",
            "1 if the offloader or a verification has found a problem, the initial restore was refused, or a "
            "separate periodic job is late",
            "task",
        )
        self.database_bytes = gauge("database_bytes", "Approximate size of the database on disk")
        self.log_bytes = gauge("log_bytes", "Size of the Raft log on disk")
        self.objects = gauge("objects", "Approximate number of objects in the database")
        self.info = Info(
            "raftstorage_node", "Node id, cluster id and software version of this node", registry=registry
        )
        self.role = gauge("role", "1 for the node's current Raft role, 0 for the other roles", "role")
        self.term = gauge("term", "Current Raft term")
        self.leader = gauge("leader_id", "Node id of the current leader, or 0 if no leader is known")
        self.voters = gauge("voters", "Number of voting members")
        self.unplanned_starts = gauge(
            "unplanned_starts",
            "Number of this node's starts within the last hour that followed a crash",
        )
        self.spare_voters = gauge(
            "spare_voters",
            "Number of further voters that can fail without losing the quorum. Unreachable and stalled voters "
            "count as failed",
        )
        self.disk_stall = gauge(
            "disk_stall_seconds", "Time for which a log write has been pending without making progress"
        )
        self.uncommitted_age = gauge(
            "uncommitted_age_seconds",
            "Age of the oldest log entry that is not committed and applied yet, or 0 if there is none",
        )
        self.tick_age = gauge(
            "tick_age_seconds",
            "Time since the event loop's last periodic tick, which grows while the loop is blocked",
        )
        self.tick_age.set_function(lambda: time.monotonic() - self._last_tick)
        self._last_tick = time.monotonic()
        self.role_changes = counter("role_changes", "Changes of this node's Raft role, term or known leader")
        self.last_index = gauge(
            "last_index", "Index of the last Raft log entry, whether or not it is synced to disk"
        )
        self.commit_index = gauge("commit_index", "Index of the last committed Raft log entry")
        self.applied_index = gauge("applied_index", "Index of the last applied Raft log entry")
        self._sync_seconds = fast_histogram(
            "wal_sync_seconds", "Time to write and sync one batch to the write-ahead log", _FAST_BUCKETS
        )
        self._sync_writes = fast_histogram("wal_batch_writes", "Number of log writes per sync", _COUNT_BUCKETS)
        self._proposals = fast_counter("proposals", "Raft commands proposed by this node")
        self._applied = fast_counter("applied_transactions", "Transactions applied by this node")
        self._apply_seconds = fast_histogram(
            "apply_seconds", "Time to apply one batch of committed log entries", _FAST_BUCKETS
        )
        #: The latencies that `Status` reports for the last few seconds: each is a histogram and the label values
        #: to sum.
        self.latencies: dict[str, tuple[FastHistogram, tuple[str, ...]]] = {
            COMMIT: (self.call_seconds, ("commit", "finish")),
            LOAD: (self.call_seconds, ("load_before", "load_serial", "load_many")),
            SYNC: (self._sync_seconds, ("",)),
        }
        self.loop_lag_seconds = Histogram(
            prefix + "loop_lag_seconds",
            "Delay of the event loop's periodic tick",
            buckets=_FAST_BUCKETS,
            registry=registry,
        )
        self.loop_lag_max = gauge(
            "loop_lag_max_seconds", "Longest event loop delay in the last one to two minutes"
        )
        # The (sync, apply) durations of commits since the last tick. The next tick adds them to the metrics.
        self._committed: list[tuple[float, float]] = []
        self.committed = self._committed.append
        self.loop_stalls = counter("loop_stalls", "Event loop ticks that ran more than 50 ms late")
        self._stalls = stalls or StallMonitor()
        self.loop_lag_max.set_function(self._stalls.max_lag)
        self.peer_connected = gauge("peer_connected", "1 if the link to the peer is up and data arrives", "peer")
        self.peer_replaced = counter("peer_replaced", "Links to the peer closed because nothing arrived", "peer")
        self.peer_dropped = counter("peer_dropped", "Messages dropped because the peer's queue was full", "peer")
        self.snapshot_bytes = counter("snapshot_bytes", "Bytes of Raft snapshots sent or received", "direction")
        self.snapshots = counter("snapshots", "Completed Raft snapshot operations, by type", "event")
        self.snapshot_failures = counter("snapshot_failures", "Failed Raft snapshot operations, by type", "event")
        self.snapshot_seconds = Histogram(
            prefix + "snapshot_seconds",
            "Duration of Raft snapshot operations, by type",
            ["event"],
            buckets=_SLOW_BUCKETS,
            registry=registry,
        )
        self.snapshot_fetch_done = gauge(
            "snapshot_fetch_done_bytes", "Bytes received so far of the Raft snapshot being fetched"
        )
        self.snapshot_fetch_total = gauge(
            "snapshot_fetch_total_bytes", "Total size of the Raft snapshot being fetched"
        )
        for direction in ("sent", "received"):
            self.snapshot_bytes.labels(direction)
        for event in ("made", "served", "fetched", "installed"):
            self.snapshots.labels(event)
        for event in ("make", "serve", "fetch", "install"):
            self.snapshot_failures.labels(event)
        self.follower_lag = {
            what: gauge(f"follower_lag_{what}", f"Replication lag of the follower, in {what}", "peer")
            for what in ("entries", "transactions", "bytes", "seconds")
        }
        self._reported_followers: set[int] = set()  # node ids that currently have lag series
        self._databases = DatabaseCollector()
        registry.register(self._databases)
        self._server: WSGIServer | None = None

    def watch_driver(
        self, driver: Driver, identity: NodeIdentity, connected: Callable[[int], bool] = lambda node: False
    ) -> None:
        """Export the node's identity and Raft state, which is read from `driver` on each scrape.

        `connected(node_id)` returns whether the stream to that peer is up.
        """
        self.info.info(
            {"node_id": str(identity.node_id), "cluster_id": identity.cluster_id, "version": VERSIONS.software}
        )
        self.term.set_function(lambda: driver.term)
        self.leader.set_function(lambda: driver.leader)
        self.last_index.set_function(lambda: driver.last_index)
        self.commit_index.set_function(lambda: driver.commit_index)
        self.applied_index.set_function(lambda: driver.applied_index)
        self.voters.set_function(lambda: len(driver.membership.voters))
        self.spare_voters.set_function(lambda: count_spare_voters(driver, connected))
        self.disk_stall.set_function(lambda: driver.stall_seconds(driver.node_id))
        self.uncommitted_age.set_function(lambda: driver.uncommitted_seconds)
        self.database_bytes.set_function(partial(_engine_size, driver, 0))
        self.objects.set_function(partial(_engine_size, driver, 1))
        self.log_bytes.set_function(lambda: driver.log_bytes)
        for role in Role:
            self.role.labels(role.value).set_function(partial(_has_role, driver, role))

    def watch_awaits_restore(self, awaits_restore: Callable[[], bool]) -> None:
        self.awaits_restore.set_function(awaits_restore)

    def watch_queue(self, name: str, bound: Amount, measure: Callable[[], Amount]) -> None:
        """Export a queue's size and limit. `measure` runs in the HTTP thread, so it should only read counts."""
        self.queue_items.labels(name).set_function(lambda: measure().items)
        self.queue_bytes.labels(name).set_function(lambda: measure().bytes)
        self.queue_items_bound.labels(name).set(bound.items)
        self.queue_bytes_bound.labels(name).set(bound.bytes)

    def watch_databases(self, samples: Callable[[], Iterable[DatabaseSample]]) -> None:
        """Export the state of each database. `samples` is called in the HTTP thread on each scrape."""
        self._databases.samples = samples

    def watch_installation(self, describe: Callable[[], Installation]) -> None:
        """Export which of the expected jobs have never succeeded. `describe` is called in the HTTP thread."""

        def has_never_succeeded(job: str) -> float:
            return job in describe().never_succeeded

        for job in CONTINUOUS_JOBS:
            self._never_succeeded.labels(job).set_function(partial(has_never_succeeded, job))

    def watch_jobs(self, is_failing: Callable[[str], bool]) -> None:
        """Export which jobs fail. `is_failing` is called in the HTTP thread."""
        for job in (OFFLOAD, PACK, VERIFY, TEST_RESTORE, RESTORE):
            self._job_failing.labels(job).set_function(partial(is_failing, job))

    def watch_starts(self, starts: Sequence[float], planned: Sequence[float]) -> None:
        self.unplanned_starts.set_function(lambda: len(recent_unplanned_starts(starts, planned, time.time())))

    def watch_disk(self, disk: DiskWatcher) -> None:
        gauge = disk.gauge
        self.disk_free.set_function(lambda: gauge.space.free)
        self.disk_size.set_function(lambda: gauge.space.total)
        self.disk_reserve.set_function(lambda: gauge.reserve)
        self.disk_full.set_function(lambda: gauge.level is not SpaceLevel.AMPLE)

    def watch_certificate(self, files: TlsFiles, is_unusable: Callable[[], bool]) -> None:
        """Export the certificate's validity period. The files are read on each scrape, as they may be renewed."""
        self._certificate = files
        help_text = "1 while this node refuses to load its new TLS files, or others would reject its certificate"
        Gauge("raftstorage_node_certificate_unusable", help_text, registry=self.registry).set_function(is_unusable)
        for at, when in enumerate(("begin", "expiry")):
            name = f"raftstorage_node_certificate_{when}_timestamp_seconds"
            help_text = (
                f"Unix time of the validity {when} of the certificate that expires first, among this node's "
                "certificate and its CAs"
            )
            gauge = Gauge(name, help_text, registry=self.registry)
            gauge.set_function(partial(self._certificate_timestamp, at))

    def memory_bytes(self) -> int:
        """Return the resident memory of this process, or 0 if the platform does not report it."""
        found = (each for each in self._process.collect() if each.name == "process_resident_memory_bytes")
        return next((int(each.samples[0].value) for each in found), 0)

    def certificate(self) -> CertificateValidity | None:
        """Return the validity of the certificate that expires first, among this node's certificate and its CAs.

        Returns None if there is no certificate or it cannot be read at the moment.
        """
        if self._certificate is not None:
            with suppress(OSError, ValueError):  # the files may be in the middle of a renewal
                return earliest_expiry(self._certificate)
        return None

    def _certificate_timestamp(self, which: int) -> float:
        found = self.certificate()
        return nan if found is None else (found.begin, found.end)[which]

    def connected_sessions(self) -> int:
        return int(next(iter(self.sessions.collect())).samples[0].value)

    # ---- the driver's Observer protocol ----

    def synced(self, seconds: float, writes: int) -> None:
        """Record that one batch was synced to the log. Called in the log writer thread."""
        self._sync_seconds.observe(seconds)
        self._sync_writes.observe(writes)

    def proposed(self, commands: int) -> None:
        self._proposals[""] += commands

    def applied_batch(self, seconds: float, transactions: int) -> None:
        self._apply_seconds.observe(seconds)
        self._applied[""] += transactions

    def lagged(self, seconds: float) -> None:
        while self._committed:
            sync_seconds, apply_seconds = self._committed.pop()
            self.proposed(1)
            self.synced(sync_seconds, 1)
            self.applied_batch(apply_seconds, 1)
        self.loop_lag_seconds.observe(seconds)
        self._last_tick = time.monotonic()
        if self._stalls.record_lag(seconds, self._last_tick):
            self.loop_stalls.inc()

    def role_changed(self) -> None:
        self.role_changes.inc()

    def lags(self, lags: dict[int, Lag]) -> None:
        """Set the lag of each follower by node id, and remove the series of former followers.

        A scrape can run at any moment in another thread, so the series of a current follower is never removed,
        even briefly.
        """
        for node, lag in lags.items():
            for name, gauge in self.follower_lag.items():
                gauge.labels(str(node)).set(getattr(lag, name))
        for node in self._reported_followers - lags.keys():
            for gauge in self.follower_lag.values():
                gauge.remove(str(node))
        self._reported_followers = set(lags)

    # ---- the SnapshotObserver protocol ----

    def snapshot_sent(self, count: int) -> None:
        self.snapshot_bytes.labels("sent").inc(count)

    def snapshot_received(self, count: int) -> None:
        self.snapshot_bytes.labels("received").inc(count)

    def snapshot_done(self, what: str, seconds: float) -> None:
        self.snapshots.labels(what).inc()
        self.snapshot_seconds.labels(what).observe(seconds)

    def snapshot_failed(self, what: str) -> None:
        self.snapshot_failures.labels(what).inc()

    def snapshot_progress(self, done: int, total: int) -> None:
        self.snapshot_fetch_done.set(done)
        self.snapshot_fetch_total.set(total)

    # ---- HTTP server ----

    def serve(
        self,
        host: str,
        port: int,
        tls: Access | None = None,
        console: Callable[[], bytes] | None = None,
        checks: Mapping[str, Callable[[], bool]] | None = None,
    ) -> int:
        """Serve the metrics in a background thread, over HTTPS if `tls` is given, and return the port.

        Port 0 selects a free port. Raises OSError if the port is in use. See also `start_http_server`.
        """
        self._server = start_http_server(self.registry, host, port, tls, console, checks)
        return int(self._server.server_port)

    def close(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None


def count_spare_voters(driver: Driver, connected: Callable[[int], bool]) -> int:
    """Return how many more voters can fail, which is negative without a quorum. Stalled voters count as failed."""
    membership = driver.membership
    reached = {node for node in membership.ids if node == driver.node_id or connected(node)}
    working = {node for node in reached if driver.stall_seconds(node) < MAX_STALL_SECONDS}
    return spare_voters(membership.configurations, working) if membership.ids else 0


def _engine_size(driver: Driver, which: int) -> float:
    """Return the database's size in bytes (`which` = 0) or objects (`which` = 1).

    Returns NaN if the engine is closed, or is being replaced by a snapshot, during the scrape.
    """
    try:
        return driver.databases.approximate_size()[which]
    except EngineError:
        return nan


def _has_role(driver: Driver, role: Role) -> float:
    return float(driver.role is role)
