"""Reverts each node in turn to an earlier image of its disk, while the other nodes are up to date.

The simulated handshake has no start tokens, so every reverted node is accepted, and must catch up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from tests.simulation.availability import report_health
from tests.simulation.fault_injector import FaultInjector
from tests.simulation.faults import Fault
from tests.simulation.invariants import InvariantChecker
from tests.simulation.node import SimNode
from tests.simulation.node_commands import propose_burst
from tests.simulation.snapshots import POWER_CUTS
from tests.simulation.world import Violation, World

REVERT_SCENARIO = "revert"
#: The default seeds that run this scenario.
REVERT_SEEDS = range(13, 1 << 62, 40)
REVERTS_PER_RUN = 2
STEP_TIMEOUT_SECONDS = 30.0


class Reverter:
    """A mock operator, who reverts the next node as soon as `status` says that the cluster is healthy."""

    def __init__(
        self, world: World, nodes: Mapping[int, SimNode], checker: InvariantChecker, injector: FaultInjector
    ) -> None:
        self._world = world
        self._nodes = list(nodes.values())
        self._checker = checker
        self._injector = injector
        self._rng = world.random("reverts")

    def run(self) -> None:
        for node in self._rng.sample(self._nodes, REVERTS_PER_RUN):
            self._revert(node)

    def _revert(self, node: SimNode) -> None:
        world, rng = self._world, self._rng
        if node.driver.is_ready_leader and rng.random() < 0.7:  # the next leader replaces the image's last entries
            self._injector.inject(Fault(0.0, "part", (node.id,), 1.5))
            world.run(world.now + 0.01)
            propose_burst(node, rng.choice((1, 5, 100)))
            world.run(world.now + 0.1)
            world.counts["reverts to uncommitted entries"] += 1
        image = node.image(rng.choice(POWER_CUTS))
        for each in self._nodes if rng.random() < 0.7 else ():  # otherwise the node may need a snapshot
            each.keep_all_until = world.now + 10
        world.run(world.now + rng.uniform(1.7, 2.5))
        self._wait(self._are_logs_equal, "the nodes' logs never become equal")
        committed = self._checker.committed[-1]
        node.kill(reason="is reverted")
        node.restore(image, is_file_copy=False)
        world.counts["reverts"] += 1
        world.run(world.now + rng.choice((0.01, 1.5)))
        node.start()
        self._injector.inject(Fault(0.0, "throttle the disk of", (node.id,), 4.0, number=rng.choice((0.002, 0.1))))
        self._wait(
            lambda: report_health(self._nodes) == "healthy", f"{node.name} does not catch up after its revert"
        )
        if not node.log_has(committed):
            raise Violation(
                f"status says healthy, although {node.name} lacks the committed entry {committed.index}"
            )

    def _are_logs_equal(self) -> bool:
        ends = {(each.driver.term, each.driver.leader, each.driver.commit_index) for each in self._nodes}
        return len(ends) == 1 and all(each.wal.last_index() == each.driver.commit_index for each in self._nodes)

    def _wait(self, is_done: Callable[[], bool], failure: str) -> None:
        deadline = self._world.now + STEP_TIMEOUT_SECONDS
        while not is_done():
            if self._world.now > deadline:
                raise Violation(failure)
            self._world.run(self._world.now + 0.02)
