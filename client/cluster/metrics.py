"""The client's Prometheus metrics. Storages that share a registry are distinguished by the `storage` label."""

from __future__ import annotations

import collections
import os
import threading
import time
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from raftstorage.client.cache.memory import CacheStatistics
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.forks import register_fork_reset
from raftstorage.proto.util.threads import start_thread

BUCKETS = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0)
#: Number of closed storages whose time series are retained. The limit matters for a program that opens many
#: databases, such as one per customer.
MAX_CLOSED_LABELS = 100
#: If the metrics stay locked for this long, a storage's last update finishes in the background.
CLOSE_TIMEOUT_SECONDS = 1.0
#: In multiprocess mode, a thread publishes the statistics if no call has done so for this long.
MAX_PUBLISH_DELAY_SECONDS = 2.0


class ConnectionStats(NamedTuple):
    """A storage's number of calls in flight, and whether it is disconnected from all nodes or from the leader."""

    calls: int
    disconnected: bool
    leader_unreachable: bool = False


class BulkHistogram(Histogram):
    """A histogram that can record a batch of values, at a tenth of the per-value cost of `observe`."""

    def observe_all(self, values: Sequence[float]) -> None:
        self._sum.inc(sum(values))
        for bucket, count in collections.Counter(map(partial(bisect_left, self._upper_bounds), values)).items():
            self._buckets[bucket].inc(count)


def get_multiprocess_directory() -> str:
    """Return the directory of prometheus_client's multiprocess mode, or "" if that mode is off."""
    return os.environ.get("PROMETHEUS_MULTIPROC_DIR") or os.environ.get("prometheus_multiproc_dir", "")  # noqa: SIM112


def _take_all(values: list[float]) -> list[float]:
    """Remove and return the items of a list that other threads may append to meanwhile."""
    taken = values[:]
    del values[: len(taken)]
    return taken


class _Families:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.publisher = _StatsPublisher(registry)

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"raftstorage_client_{name}", text, ("storage", *labels), registry=registry)

        self.commits = counter("commits", "Transactions committed.")
        self.conflicts = counter("conflicts", "Conflicts by kind: write, read or resolved.", "kind")
        self.retries = counter("retries", "Requests that were retried or hedged to another replica.", "call")
        self.refusals = counter(
            "refusals", "Requests that a node rejected temporarily, by reason: busy or storage_full.", "reason"
        )
        self.barrier_fallbacks = counter(
            "barrier_fallbacks",
            "Read barriers that no leader answered, so that a transaction began at a possibly stale snapshot.",
        )
        self.failovers = counter("failovers", "Leader changes observed.")
        self.disconnects = counter("disconnects", "Connections to replicas that were lost.")
        self.late_replicas = counter(
            "late_replicas", "Times that a replica became late, so that reads avoided it.", "address"
        )
        self.blob_bytes = counter(
            "blob_bytes", "Blob bytes transferred, by direction: sent or received.", "direction"
        )
        self.leader = Gauge(
            "raftstorage_client_leader",
            "Node id of the leader, or 0 if no leader is known.",
            ("storage",),
            registry=registry,
            multiprocess_mode="livemostrecent",
        )
        self.seconds = BulkHistogram(
            "raftstorage_client_call_seconds",
            "Call latency in seconds, including retries.",
            ("storage", "call"),
            buckets=BUCKETS,
            registry=registry,
        )
        #: The `storage` labels that no open storage uses, oldest first.
        self.closed: dict[str, None] = {}

    def record_closed(self, storage: str) -> None:
        """Record that a storage was closed. If too many are closed, remove the time series of the oldest."""
        self.closed[storage] = None
        if len(self.closed) > MAX_CLOSED_LABELS and not get_multiprocess_directory():  # its files keep all series
            del self.closed[oldest := next(iter(self.closed))]
            own = [each for each in vars(self).values() if isinstance(each, Counter | Gauge | Histogram)]
            for family in (*own, *self.publisher.forget(oldest)):
                for labels in [each for each in list(family._metrics) if each[0] == oldest]:
                    family.remove(*labels)


class _StatsPublisher(Collector):
    """Copies the cache and connection statistics of storages into Prometheus metrics.

    The values are stored in ordinary metrics instead of being yielded by `collect`, because prometheus_client does
    not call custom collectors in multiprocess mode.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self._lock = threading.Lock()
        self._watched: dict[Metrics, tuple[str, Callable[[], CacheStatistics]]] = {}
        self._published: dict[tuple[Metrics, str], int] = {}
        #: The child metrics for each `storage` label. They are cached because the lookups would dominate
        #: `publish`.
        self._labelled: dict[str, tuple[dict[str, Gauge], dict[str, Counter]]] = {}
        registry.register(self)  # register first, so that `collect` updates the metrics below before they are read

        def gauge(name: str, text: str) -> Gauge:
            full = f"raftstorage_client_{name}"
            return Gauge(full, text, ("storage",), registry=registry, multiprocess_mode="livesum")

        def counter(name: str, text: str) -> Counter:
            return Counter(f"raftstorage_client_cache_{name}", text, ("storage",), registry=registry)

        self._gauges = {
            "calls": gauge("calls_under_way", "Calls to the cluster that are in flight."),
            "disconnected": gauge("cut_off", "Open storages that are disconnected from all nodes."),
            "leader_unreachable": gauge(
                "leader_unreachable", "Writable storages that reach no leader, directly or through a relay."
            ),
            "entries": gauge("cache_entries", "Revisions in the cache."),
            "bytes": gauge("cache_bytes", "Memory used by the cached revisions, in bytes."),
            "read_ahead": gauge("cache_read_ahead", "Current initial size of the read-ahead window, in objects."),
        }
        self._counters = {
            "hits": counter("hits", "Loads served from the cache."),
            "misses": counter("misses", "Loads that missed the cache."),
            "evictions": counter("evictions", "Revisions evicted from the cache to make room for others."),
            "brought": counter("brought", "Records fetched by read-ahead or prefetch."),
            "brought_used": counter(
                "brought_used", "Records fetched by read-ahead or prefetch that were later loaded."
            ),
        }

    def watch(self, owner: Metrics, storage: str, get_stats: Callable[[], CacheStatistics] | None) -> None:
        """Start publishing a storage's statistics, or stop if `get_stats` is None.

        Storages with the same label are summed.
        """
        self.publish()
        with self._lock:
            if get_stats is not None:
                self._labelled[storage] = (
                    {name: gauge.labels(storage) for name, gauge in self._gauges.items()},
                    {name: counter.labels(storage) for name, counter in self._counters.items()},
                )
                self._watched[owner] = storage, get_stats
            elif self._watched.pop(owner, None) is not None:
                for name in self._counters:
                    self._published.pop((owner, name), None)
                for gauge in self._labelled[storage][0].values():
                    gauge.set(0)
        self.publish()

    def detach_after_fork(self) -> None:
        """Stop publishing the parent's storages. The fork may have interrupted a scrape that holds the lock."""
        _inherited.append(self._watched)
        self._lock, self._watched = threading.Lock(), {}

    def is_busy(self) -> bool:
        return self._lock.locked()

    def is_watched(self, storage: str) -> bool:
        with self._lock:
            return any(label == storage for label, _ in self._watched.values())

    def forget(self, storage: str) -> list[Counter | Gauge]:
        """Drop the cached child metrics of a label that is no longer watched.

        Return the metrics that use the label.
        """
        with self._lock:
            self._labelled.pop(storage, None)
        return [*self._gauges.values(), *self._counters.values()]

    def publish(self, caller: Metrics | None = None) -> None:
        """Copy the current statistics of all watched storages, and the calls of `caller`, into the metrics."""
        with self._lock:
            if caller is not None:
                caller.flush_calls()
            sums: dict[tuple[str, str], int] = {}
            for owner, (storage, get_stats) in self._watched.items():
                owner.flush_calls()
                now = get_stats()
                connection = owner.connection_stats()
                owner.published_stats, owner.published_at = connection, time.monotonic()
                for name in self._gauges:
                    source = connection if name in ConnectionStats._fields else now
                    sums[name, storage] = sums.get((name, storage), 0) + getattr(source, name)
                for name, counter in self._labelled[storage][1].items():
                    count = getattr(now, name)
                    counter.inc(max(0, count - self._published.get((owner, name), 0)))
                    self._published[owner, name] = count
            for (name, storage), value in sums.items():
                self._labelled[storage][0][name].set(value)

    def collect(self) -> Iterator[Metric]:
        self.publish()
        return iter(())


_families: weakref.WeakKeyDictionary[CollectorRegistry, _Families] = weakref.WeakKeyDictionary()
_lock = threading.RLock()  # reentrant: a signal handler may open a storage while its thread opens another
_inherited: list[object] = []  # in a forked child, the parent's objects, which must not be garbage-collected


def _reset_after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    for families in list(_families.values()):
        families.publisher.detach_after_fork()


register_fork_reset(_reset_after_fork)


class Metrics:
    """One storage's metrics in `registry`, which defaults to the global Prometheus registry."""

    def __init__(self, storage: str, registry: CollectorRegistry | None = None) -> None:
        registry = REGISTRY if registry is None else registry
        with _lock:
            families = _families.get(registry)
            if families is None:
                families = _families[registry] = _Families(registry)
            families.closed.pop(storage, None)
        self._families = families
        self._storage = storage
        self.commits = families.commits.labels(storage)
        self.failovers = families.failovers.labels(storage)
        self.disconnects = families.disconnects.labels(storage)
        self.leader = families.leader.labels(storage)
        #: Durations in seconds of the calls since the last `publish`, by kind. Counting them in bulk is ten times
        #: as fast as counting each.
        self.uncounted_calls: collections.defaultdict[str, list[float]] = collections.defaultdict(list)
        #: The same for the inline finishes that committed, which are also counted as commits.
        self.uncounted_finishes: list[float] = []
        #: The same for the read barriers that no leader answered, which are also counted as fallbacks.
        self.uncounted_fallbacks: list[float] = []
        self._barrier_fallbacks = families.barrier_fallbacks.labels(storage)
        #: Returns the storage's connection statistics. May be called from any thread.
        self.connection_stats: Callable[[], ConnectionStats] = lambda: ConnectionStats(0, False)
        self.published_stats, self.published_at = ConnectionStats(0, False), 0.0
        self._is_multiprocess = bool(get_multiprocess_directory())
        #: Returns the latency histogram for a kind of call.
        self.seconds: Callable[[str], BulkHistogram] = cache(partial(families.seconds.labels, storage))
        self._retries: Callable[[str], Counter] = cache(partial(families.retries.labels, storage))
        self._refusals: dict[int, Counter] = {
            pb.BUSY: families.refusals.labels(storage, "busy"),
            pb.STORAGE_FULL: families.refusals.labels(storage, "storage_full"),
        }

    def flush_calls(self) -> None:
        """Move the uncounted calls into the metrics. The caller holds the publisher's lock."""
        for call, uncounted in self.uncounted_calls.copy().items():
            if uncounted:
                self.seconds(call).observe_all(_take_all(uncounted))
        if seconds := _take_all(self.uncounted_finishes):
            self.seconds("finish").observe_all(seconds)
            self.commits.inc(len(seconds))
        if seconds := _take_all(self.uncounted_fallbacks):
            self.seconds("read_barrier").observe_all(seconds)
            self._barrier_fallbacks.inc(len(seconds))

    def watch_cache(self, get_stats: Callable[[], CacheStatistics] | None) -> None:
        """Start publishing this storage's cache statistics, or stop if `get_stats` is None."""
        families = self._families
        with _lock:
            families.publisher.watch(self, self._storage, get_stats)
            families.closed.pop(self._storage, None)
            if not families.publisher.is_watched(self._storage):
                families.record_closed(self._storage)

    def close(self) -> None:
        """Publish the storage's statistics for the last time.

        Another thread does the work, because the caller may be a signal handler that has interrupted the holder of
        a lock: the publisher's, one in prometheus_client, or that of another storage's cache.
        """
        try:
            thread = threading.Thread(
                target=partial(self.watch_cache, None), name=f"{self._storage}-metrics", daemon=True
            )
            thread.start()
        except RuntimeError:  # no thread can be started, for example at exit
            self.watch_cache(None)
        else:
            thread.join(CLOSE_TIMEOUT_SECONDS)

    def count_conflict(self, kind: str) -> None:
        """Count a conflict. `kind` is "write", "read" or "resolved"."""
        self._families.conflicts.labels(self._storage, kind).inc()

    def count_blob_bytes(self, direction: str, count: int) -> None:
        """Count transferred blob bytes. `direction` is "sent" or "received"."""
        self._families.blob_bytes.labels(self._storage, direction).inc(count)

    def count_late_replica(self, address: str) -> None:
        """Count that the replica at `address` has become late."""
        self._families.late_replicas.labels(self._storage, address).inc()

    def publish(self) -> None:
        """Copy the latest calls and the cache statistics into the metrics, unless an update is in progress."""
        if not self._families.publisher.is_busy():  # a signal handler cannot wait for the interrupted update
            self._families.publisher.publish(self)

    def publish_if_outdated(self) -> None:
        """In multiprocess mode, publish the start or end of an outage, and overdue changes. Does not block.

        In that mode only completed calls publish the statistics, and an idle or waiting process completes none.
        """
        if not self._is_multiprocess:
            return
        stats = self.connection_stats()
        uncounted = (*self.uncounted_calls.copy().values(), self.uncounted_finishes, self.uncounted_fallbacks)
        has_changed = any(uncounted) or stats != self.published_stats
        is_overdue = has_changed and time.monotonic() - self.published_at >= MAX_PUBLISH_DELAY_SECONDS
        if is_overdue or stats[1:] != self.published_stats[1:]:
            with suppress(RuntimeError):  # no thread can be started now; the next check tries again
                start_thread(self._families.publisher.publish, f"{self._storage}-metrics")

    def count_refusal(self, reason: int) -> None:
        """Count a rejected request. `reason` is pb.BUSY or pb.STORAGE_FULL."""
        self._refusals[reason].inc()

    def count_retry(self, call: str) -> None:
        self._retries(call).inc()
