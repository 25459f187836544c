"""The procedures of a node with corrupt data. `IntegrityOracle` checks every node throughout."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import ClassVar, cast

from tests.simulation.corruption.node import CorruptibleNode
from tests.simulation.corruption.store import BLOB_FILE
from tests.simulation.snapshots import DIRECTORY
from tests.simulation.sweep.cluster import Cluster
from tests.simulation.sweep.maintenance import Maintenance
from tests.simulation.sweep.node import SteppedNode
from tests.support.sweeps import COMMON_EVENTS, Event


class SteppedCorruptibleNode(SteppedNode, CorruptibleNode):
    compaction_chance = 0.0


class CorruptCluster(Maintenance):
    """Three nodes with a few blobs, which have left the logs unless `keeps_log`. Only `subject` has steps."""

    events: ClassVar[Collection[Event]] = (*COMMON_EVENTS, Event.POWER_CUT, Event.SHUTDOWN)
    node_type = SteppedCorruptibleNode

    def __init__(self, cluster: Cluster, *, keeps_log: bool = False) -> None:
        super().__init__(cluster, blob_count=2)
        self.nodes = cast(list[SteppedCorruptibleNode], cluster.nodes)
        self.leader, self.subject, self.third = sorted(
            self.nodes, key=lambda node: node is not cluster.find_leader()
        )
        self.commit_in_turn(2)
        cluster.expire_uploads()
        if not keeps_log:
            self.compact_logs(*self.nodes)
        for node in self.nodes:
            node.state.flush()

    def has_step(self, kind: str) -> bool:
        return "leader" not in kind.partition(":")[0]

    def wait(self, seconds: float) -> None:
        self.cluster.world.run(self.cluster.world.now + seconds)

    def compact_logs(self, *nodes: SteppedNode) -> None:
        """Commit, and remove all earlier entries from the logs of `nodes`."""
        index = len(self.cluster.log)
        self.commit_in_turn(4)
        for node in nodes:
            node.compact_until = math.inf
        self.cluster.run_until(lambda: all(node.wal.base[0] > index for node in nodes))
        for node in nodes:
            node.compact_until = 0.0

    def isolate(self, node: SteppedNode) -> None:
        """Partition `node` from the others, and end any earlier partition."""
        others = [each.name for each in self.nodes if each is not node]
        self.cluster.network.cuts = {pair for name in others for pair in ((name, node.name), (node.name, name))}
        self.cluster.network.wake()

    def mark(self, node: CorruptibleNode, kind: str = BLOB_FILE, family: str = "kept") -> None:
        """Damage a node, and wait until it has stored the finding."""
        node.corrupt(kind, family)
        node.verify()
        world, marker = self.cluster.world, node.parts.marker
        world.run(world.now + 5.0, lambda: marker.is_set and marker.is_saved)
        assert marker.is_set

    def leave_subject_behind(self) -> None:
        """Make commits wait for the subject, which needs a snapshot and reaches only the corrupt leader."""
        self.isolate(self.subject)
        self.compact_logs(self.leader, self.third)
        self.leader.corrupt(BLOB_FILE)
        self.isolate(self.third)
        self.stalled_commit = self.commit()

    def is_finished(self) -> bool:
        return all(node.is_healthy for node in self.nodes)

    def check_outcome(self) -> None:
        """Check that all commits survive a power cut, that no node needed help, and that no copy is left over."""
        self.check_after_power_cut()
        self.cluster.run_until(self.is_finished)
        for node in self.nodes:
            assert not node.corrupt_exits, f"corrupt data has stopped {node.name}"
            copies = [name for name in node.databases.disk.names(DIRECTORY) if "db" in name or "corrupt" in name]
            assert len(copies) == 1, f"{node.name} has {copies}"


class Repair(CorruptCluster):
    """A follower repairs itself. Two commits arrive during each transfer, so that it has entries to replay."""

    def start(self) -> None:
        report_fetch = self.subject.on_fetched

        def commit_and_report(directory: str, digest: bytes) -> None:
            self.commit()
            report_fetch(directory, digest)

        def commit_after(directory: str, digest: bytes) -> None:
            SteppedNode.on_checkpoint(self.third, directory, digest)
            self.commit()

        self.subject.on_fetched = commit_and_report  # type: ignore[method-assign]
        self.third.on_checkpoint = commit_after  # type: ignore[method-assign]
        self.mark(self.subject)


class Acceptance(CorruptCluster):
    """An intact follower accepts a corrupt snapshot for a commit. Then the third node returns, and both repair."""

    events = (Event.FAILURE, Event.RESTART, Event.POWER_CUT, Event.SHUTDOWN)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.leave_subject_behind()

    def start(self) -> None:
        if self.stalled_commit.tid:
            self.cluster.network.heal()
        else:
            self.cluster.world.after(0.1, self.start)
