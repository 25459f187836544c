"""A node's startup after a crash, interrupted at each step from opening the log to the end of the replay.

The promise: the node starts again, and has every acknowledged commit with its blob. The node has no peers, which
could make up for a loss. A node with dedicated blob files replays and compacts its log before it serves.
"""

from __future__ import annotations

import pytest

from tests.simulation.sweep.cluster import Cluster, sweep
from tests.simulation.sweep.maintenance import Maintenance
from tests.support.sweeps import Event, Interruption


class Startup(Maintenance):
    events = (Event.COMMIT, Event.FAILURE, Event.RESTART, Event.POWER_CUT)
    node_count = 1

    def __init__(self, cluster: Cluster, has_files: bool) -> None:
        super().__init__(cluster, blob_count=6)
        if has_files:
            cluster.upload_file(b"dedicated file")
            self.unused_blobs.append(b"dedicated file")
        self.commit_in_turn(5)

    def start(self) -> None:
        (node,) = self.cluster.nodes
        assert node.state.durable_index < node.state.applied_index
        node.kill()
        self.cluster.world.after(0.0, node.start)

    def check_outcome(self) -> None:
        self.check_after_power_cut()


def is_crash(interruption: Interruption) -> bool:
    """CI commits only as the second event, because a commit waits until the node serves."""
    return Event.COMMIT not in interruption.events


@pytest.mark.parametrize("has_files", [False, True], ids=["without files", "with dedicated files"])
def test_an_interrupted_startup_loses_no_commit(has_files: bool, pytestconfig: pytest.Config) -> None:
    result = sweep(Startup, pytestconfig.option, arguments=[has_files], pairs=12, is_in_ci=is_crash)
    calls = {kind.partition(": ")[2] for kind in result.steps}
    assert {"sync a log file to start", "read the store to start"} <= calls
    assert has_files == ({"flush the store to start", "remove a log file to start"} <= calls)
    assert has_files != ("write the store to apply commit" in calls)
