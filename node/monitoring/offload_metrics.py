"""Metrics of blob offloading."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from raftstorage.proto.admin_pb2 import OffloadStatus

READ_RESULTS = ("ok", "missing", "unavailable", "overloaded")


class ReadStatistics(Protocol):
    """The part of `BlobStoreReader` that the metrics describe."""

    @property
    def results(self) -> Mapping[str, int]: ...
    @property
    def bytes_read(self) -> int: ...
    def problem(self, has_offloaded_blobs: bool) -> str: ...


class OffloadCollector(Collector):
    """Exports the state of blob offloading. `status` is called in the HTTP thread on each scrape."""

    def __init__(self, status: Callable[[], OffloadStatus | None], reads: ReadStatistics) -> None:
        self._status = status
        self._reads = reads

    def collect(self) -> Iterator[Metric]:
        status = self._status() or OffloadStatus()
        for name, help_text, value in (
            ("blobs", "Number of offloaded blobs, in all databases", status.blobs),
            ("bytes", "Total size of the offloaded blobs", status.bytes),
            (
                "offloader_age_seconds",
                "Time since the offloader last finished a pass, or 0 before its first pass",
                max(0.0, time.time() - status.last_pass_at) if status.last_pass_at else 0.0,
            ),
            ("halted", "1 while the blob store is halted, because two clusters have used it", status.halted),
            (
                "unreadable",
                "1 while there are offloaded blobs, and this node cannot read the blob store",
                bool(self._reads.problem(status.blobs > 0)),
            ),
        ):
            yield GaugeMetricFamily(f"raftstorage_tier_{name}", help_text, value=float(value))
        reads = CounterMetricFamily(
            "raftstorage_tier_reads",
            f"Range reads from the blob store for clients, by result: {', '.join(READ_RESULTS)}",
            labels=["result"],
        )
        for result in READ_RESULTS:
            reads.add_metric([result], self._reads.results.get(result, 0))
        yield reads
        yield CounterMetricFamily(
            "raftstorage_tier_read_bytes",
            "Bytes read from the blob store for clients",
            value=self._reads.bytes_read,
        )
