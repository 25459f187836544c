"""What the commit protocol and the read barrier need from their `Cluster`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raftstorage.client.cluster.embedded.local_node import LocalNode
from raftstorage.client.cluster.metrics import Metrics
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.timing import TransactionTimer
from raftstorage.client.routing.retry import Flow
from raftstorage.proto import storage_pb2 as pb

YIELD_TIMEOUT_SECONDS = 1.0  # maximum wait for the event loop, which may have stopped, to start a call


class CallRunner(Protocol):
    """Runs the calls of one client. See `Cluster`."""

    wait_timeout: float
    commit_timeout: float
    invalidations: InvalidationQueue
    local_node: LocalNode | None
    metrics: Metrics
    timer: TransactionTimer

    @property
    def host_cluster_id(self) -> str: ...
    @property
    def is_closed(self) -> bool: ...
    def run(self, name: str, flow: Flow, rollback_count: int | None = None) -> tuple[pb.Event, str]: ...
    def read_point(self, timeout: float | None = None, *, needs_primary: bool = False) -> bytes: ...
    def call_soon(self, function: Callable[[], object]) -> None: ...
    def is_on_loop(self) -> bool: ...
    def record_latency(self, call: str, started: float) -> None: ...
    def publish_metrics_if_due(self, now: float) -> None: ...
