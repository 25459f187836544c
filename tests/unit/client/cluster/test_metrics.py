"""Client metrics with several storages or several processes."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage
from raftstorage.client.cache.memory import CacheStatistics
from raftstorage.client.cluster import cluster
from raftstorage.client.cluster import metrics as metrics_module
from raftstorage.client.cluster.metrics import ConnectionStats, Metrics


@pytest.mark.integration
def test_unnamed_storages_are_labelled_with_their_addresses(tmp_path: Path) -> None:
    registry = CollectorRegistry()
    addresses = [f"embedded:{tmp_path / name}" for name in ("one", "two")]
    storages = [ClientStorage(db_address, registry=registry) for db_address in addresses]
    for storage in storages:
        found = [
            registry.get_sample_value(f"raftstorage_client_{name}", {"storage": storage.getName()})
            for name in ("leader", "cut_off")
        ]
        assert found == [1, 0]
    assert [storage.getName() for storage in storages] == addresses
    for storage in storages:
        storage.close()


def test_storages_with_the_same_name_are_summed_and_removed_individually() -> None:
    registry = CollectorRegistry()
    owners = [Metrics("same", registry) for _ in range(2)]
    now = [CacheStatistics(1, 10, 100, 1000, 10_000), CacheStatistics(2, 20, 200, 2000, 20_000)]

    def found() -> list[float | None]:
        names = ("entries", "bytes", "hits_total", "misses_total", "evictions_total")
        return [
            registry.get_sample_value(f"raftstorage_client_cache_{name}", {"storage": "same"}) for name in names
        ]

    def read_gauges() -> list[float | None]:
        names = ("calls_under_way", "cut_off")
        return [registry.get_sample_value(f"raftstorage_client_{name}", {"storage": "same"}) for name in names]

    owners[0].connection_stats, owners[1].connection_stats = (
        (lambda: ConnectionStats(4, True)),
        (lambda: ConnectionStats(5, True)),
    )
    owners[0].watch_cache(lambda: now[0])
    assert found() == [1, 10, 100, 1000, 10_000]
    owners[1].watch_cache(lambda: now[1])
    assert found() == [3, 30, 300, 3000, 30_000]
    assert read_gauges() == [9, 2]
    now[1] = CacheStatistics(1, 5, 201, 2001, 20_001)
    assert found() == [2, 15, 301, 3001, 30_001]
    owners[0].watch_cache(None)
    assert found() == [1, 5, 301, 3001, 30_001]
    owners[1].watch_cache(None)
    assert found() == [0, 0, 301, 3001, 30_001], "counters must never decrease"
    assert read_gauges() == [0, 0], "a closed storage must not count as disconnected"


def test_only_the_storages_that_were_closed_last_keep_their_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_module, "MAX_CLOSED_LABELS", 2)
    registry = CollectorRegistry()

    def opened(name: str) -> Metrics:
        metrics = Metrics(name, registry)
        metrics.watch_cache(lambda: CacheStatistics(1, 1, 1, 1, 1))
        metrics.count_conflict("write")
        metrics.seconds("commit").observe(0.1)
        return metrics

    opened("again").watch_cache(None)
    opened("again")
    for name in ("again", "first", "second", "third"):
        opened(name).watch_cache(None)
    labels = {sample.labels["storage"] for metric in registry.collect() for sample in metric.samples}
    assert labels == {"again", "second", "third"}
    assert (
        registry.get_sample_value("raftstorage_client_conflicts_total", {"storage": "again", "kind": "write"}) == 3
    )


@pytest.mark.integration
def test_cache_statistics_are_published_without_the_collector(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading a single metric does not run our collector, so calls to the cluster publish the statistics
    periodically.
    """
    monkeypatch.setattr(cluster, "PUBLISH_INTERVAL_SECONDS", 0.0)
    registry = CollectorRegistry()
    storage = ClientStorage(f"embedded:{tmp_path / 'one'}", registry=registry)
    with pytest.raises(KeyError):
        storage.load(bytes(8))
    (metric,) = registry.restricted_registry(["raftstorage_client_cache_misses_total"]).collect()
    storage.close()
    assert [sample.value for sample in metric.samples] == [1]


WORKER = """
import sys
from raftstorage.client.cache.memory import CacheStatistics
from raftstorage.client.cluster.metrics import Metrics
metrics = Metrics("app")
metrics.leader.set(int(sys.argv[1]))
metrics.watch_cache(lambda: CacheStatistics(1, 10, 100, 0, 0))
metrics.publish()
"""
READER = """
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector, mark_process_dead
import sys
registry = CollectorRegistry()
MultiProcessCollector(registry)
sys.stdout.buffer.write(generate_latest(registry))
"""


@pytest.mark.integration
def test_multiprocess_mode_aggregates_processes(tmp_path: Path) -> None:
    """In this mode, used with gunicorn and uWSGI, prometheus_client does not call our collector."""

    def run(program: str, *arguments: str) -> str:
        environment = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
        command = [sys.executable, "-c", program, *arguments]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True, timeout=60
        ).stdout

    for leader in ("3", "1"):
        run(WORKER, leader)
    page = run(READER).splitlines()
    assert 'raftstorage_client_leader{storage="app"} 1.0' in page
    assert 'raftstorage_client_cache_hits_total{storage="app"} 200.0' in page
    assert 'raftstorage_client_cache_entries{storage="app"} 2.0' in page


def test_multiprocess_mode_publishes_an_outage_although_no_call_completes(
    mock_cluster: Any, open_storage: Any, wait_for: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test reads the gauge's own value, because collecting the registry would update it."""
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    storage = open_storage(mock_cluster.nodes[2].address, name="outage")
    gauge = storage.cluster.metrics._families.publisher._gauges["leader_unreachable"].labels("outage")
    leader = mock_cluster.nodes[1]
    mock_cluster.call_loop([leader.stop()])
    wait_for(lambda: gauge._value.get() == 1, "the outage")
    mock_cluster.call_loop([leader.start(int(leader.address.rpartition(":")[2]))])
    wait_for(lambda: gauge._value.get() == 0, "the end of the outage")


def test_call_latencies_are_counted_once_when_they_are_published() -> None:
    registry = CollectorRegistry()
    metrics = Metrics("bulk", registry)
    metrics.uncounted_calls["load_before"] += [0.0001, 0.0002, 0.3]
    metrics.publish()
    metrics.publish()
    name, labels = "raftstorage_client_call_seconds", {"storage": "bulk", "call": "load_before"}
    assert registry.get_sample_value(f"{name}_count", labels) == 3
    assert registry.get_sample_value(f"{name}_bucket", labels | {"le": "0.0002"}) == 2


@pytest.mark.parametrize("is_multiprocess", [False, True])
def test_a_storage_that_has_never_connected_reports_the_outage(
    nobody, wait_for, tmp_path, monkeypatch, is_multiprocess
):
    def read_gauge():
        if not is_multiprocess:
            return registry.get_sample_value("raftstorage_client_cut_off", {"storage": "new"})
        return registry._names_to_collectors["raftstorage_client_cut_off"].labels("new")._value.get()

    if is_multiprocess:
        monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    registry = CollectorRegistry()
    with closing(ClientStorage(nobody, name="new", registry=registry, wait=False)):
        wait_for(lambda: read_gauge() == 1, "the outage")
    wait_for(lambda: read_gauge() == 0, "the closed storage to report nothing")


def test_a_second_outage_is_published_after_a_call_has_published_the_end_of_the_first(monkeypatch):
    monkeypatch.setattr(metrics_module, "start_thread", lambda publish, _name: publish())
    metrics, published = Metrics("twice", CollectorRegistry()), []
    metrics._is_multiprocess = True
    metrics.watch_cache(lambda: CacheStatistics(*[0] * len(CacheStatistics._fields)))
    gauge = metrics._families.publisher._labelled["twice"][0]["disconnected"]
    for is_down, publish in (
        (True, metrics.publish_if_outdated),
        (False, metrics.publish),
        (True, metrics.publish_if_outdated),
    ):
        metrics.connection_stats = lambda is_down=is_down: ConnectionStats(0, is_down)
        publish()
        published.append(gauge._value.get())
    assert published == [1, 0, 1]
