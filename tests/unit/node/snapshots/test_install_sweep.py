"""A snapshot's installation, interrupted at each step from the leader's checkpoint to the removal of old data.

The receiver is a deposed leader, whose log has uncommitted entries beyond the snapshot's index. The promise: the
receiver always starts with a log that continues its database, and in the end has every commit with its blob.
"""

from __future__ import annotations

import math

import pytest

from tests.simulation.snapshots import DIRECTORY
from tests.simulation.sweep.cluster import Cluster, sweep
from tests.simulation.sweep.maintenance import Maintenance
from tests.support.sweeps import COMMON_EVENTS, Event, Interruption

UNCOMMITTED_ENTRIES = 20
ACTIVATE = "activate a snapshot"


class Installation(Maintenance):
    events = (*COMMON_EVENTS, Event.POWER_CUT)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, blob_count=3)
        receiver = self._receiver = cluster.find_leader()
        assert receiver is not None and receiver.loop is not None
        others = [node for node in cluster.nodes if node is not receiver]
        for node in others:
            cluster.network.cuts |= {(node.name, receiver.name), (receiver.name, node.name)}
            node.compact_until = math.inf
        common_index = receiver.driver.last_index
        receiver.loop.call_soon(receiver.driver.propose_many, [b""] * UNCOMMITTED_ENTRIES)
        cluster.run_until(lambda: cluster.find_leader() in others)
        self.commit_in_turn(2)
        cluster.run_until(lambda: all(node.wal.base[0] > common_index for node in others))
        assert receiver.wal.last_index() > len(cluster.log)

    def start(self) -> None:
        self.cluster.network.heal()

    def is_finished(self) -> bool:
        names = self._receiver.databases.disk.names(DIRECTORY)
        return "database" in names and not self._receiver.wal.obsolete_segments and "db" not in names


def is_in_ci(interruption: Interruption) -> bool:
    """CI crashes the receiver at each kind of call to its disk, and fails each kind of call of the sender."""
    kind, events = interruption.step.kind, interruption.events
    if kind.startswith("leader"):
        return events == (Event.FAILURE,) and "/node" in kind
    if kind.endswith(ACTIVATE):
        return events in ((Event.FAILURE,), (Event.POWER_CUT,))
    return events == (Event.POWER_CUT,)


def test_an_interrupted_installation_leaves_a_complete_replica(pytestconfig: pytest.Config) -> None:
    result = sweep(Installation, pytestconfig.option, pairs=14, is_in_ci=is_in_ci)
    assert {f"follower: {call} to {ACTIVATE}" for call in ("rename /node/database", "create a log file")} <= set(
        result.steps
    )
    assert result.list_interrupted_recoveries()
