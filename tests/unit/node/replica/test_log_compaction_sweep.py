"""The log's compaction on a running node, interrupted at each call to the disk and the store.

The promise: the compaction ends, and a power cut afterwards loses no commit and no blob, although blobs stay in
the log's files. The node has no peers, which could make up for a loss. `wal/test_wal_sweep.py` covers the races
between the log's two threads.
"""

from __future__ import annotations

import math

import pytest

from tests.simulation.sweep.cluster import Cluster, sweep
from tests.simulation.sweep.maintenance import Maintenance
from tests.support.sweeps import Event


class Compaction(Maintenance):
    events = (Event.COMMIT, Event.FAILURE, Event.RESTART, Event.POWER_CUT)
    node_count = 1

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, blob_count=9)
        (self._node,) = cluster.nodes
        self.commit_in_turn(7)
        self._old_files = set(self._node.wal.file_names) - {self._node.wal.active_segment[0]}
        assert len(self._old_files) >= 2

    def start(self) -> None:
        self._node.compact_until = math.inf

    def is_finished(self) -> bool:
        return self._old_files.isdisjoint(self._node.wal.file_names)

    def check_outcome(self) -> None:
        self.check_after_power_cut()


def test_an_interrupted_compaction_loses_no_commit(pytestconfig: pytest.Config) -> None:
    result = sweep(Compaction, pytestconfig.option, pairs=16, is_in_ci=lambda each: len(each.events) == 1)
    calls = ("flush the store", "sync a log file", "remove a log file", "sync the log's directory")
    assert {f"leader: {call} to serve" for call in calls} <= set(result.steps)
    assert result.list_interrupted_recoveries()
