"""Metrics of the upkeep jobs. Their label is `task`, because Prometheus itself sets the label `job`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from raftstorage.node.diagnostics.upkeep import is_overdue
from raftstorage.proto.admin_pb2 import UpkeepJob, UpkeepState

_GAUGES: tuple[tuple[str, str, Callable[[UpkeepJob], float]], ...] = (
    ("last_success_timestamp_seconds", "When the upkeep job last succeeded, or 0", lambda job: job.last_success),
    ("last_failure_timestamp_seconds", "When the upkeep job last failed, or 0", lambda job: job.last_failure),
    (
        "next_run_timestamp_seconds",
        "When the upkeep job starts next, or 0 if it is running or idle",
        lambda job: job.next_run,
    ),
    ("failures", "Number of failures of the upkeep job since its last success", lambda job: job.failures),
    ("overdue", "1 while the upkeep job is overdue", lambda job: is_overdue(job, time.time())),
)


class UpkeepCollector(Collector):
    """Exports the state of the jobs. Both functions are called in the HTTP thread."""

    def __init__(self, state: Callable[[], UpkeepState], has_differing_options: Callable[[], bool]) -> None:
        self._has_differing_options = has_differing_options
        self._state = state

    def collect(self) -> Iterator[Metric]:
        state = self._state()
        for name, help_text, read in _GAUGES:
            family = GaugeMetricFamily(f"raftstorage_upkeep_{name}", help_text, labels=["task"])
            for job in state.jobs:
                family.add_metric([job.name], float(read(job)))
            yield family
        yield GaugeMetricFamily(
            "raftstorage_upkeep_settings_differ",
            "1 while this node's upkeep options differ from those that the leader has recorded for any member. "
            "On a learner, only the options for offloading count",
            value=float(self._has_differing_options()),
        )
