"""Reverts each node in turn to an earlier image of its disk, while the other nodes are up to date.

The simulated handshake has no start tokens, so every reverted node is accepted, and must catch up.

At the end, all nodes but one are reverted together, while that node is paused. It resumes with a transaction that
the cluster has discarded, and has not noticed yet that its leader is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping

from tests.simulation.availability import report_health
from tests.simulation.fault_injector import FaultInjector
from tests.simulation.faults import Fault
from tests.simulation.invariants import InvariantChecker
from tests.simulation.node import SimNode
from tests.simulation.node_commands import propose_burst
from tests.simulation.snapshots import POWER_CUTS
from tests.simulation.tenant import Tenant
from tests.simulation.workload import Workload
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

    def revert_majority(
        self, tenant: Tenant, run: Callable[[Workload, Coroutine[None, None, None], str], None]
    ) -> None:
        """Let a new client take a discarded transaction from a paused node, and then commit.

        `run` runs a client's coroutine to completion. The check of the clients' history judges the result.
        """
        world, checker = self._world, self._checker
        # A client that has seen the discarded transaction, or that commits too early, would close the window.
        idle = [each.client.loop for each in tenant.workloads]
        writer, late = (tenant.add_client(len(idle) + number) for number in range(2))
        for loop in idle:
            loop.paused = True
        run(writer, writer.client.open(), "a client cannot open")
        world.run(world.now + 0.5)
        self._wait(self._are_logs_equal, "the nodes' logs never become equal")
        paused = self._rng.choice([each for each in self._nodes if not each.driver.is_ready_leader])
        images = {each: each.image("kill") for each in self._nodes if each is not paused}
        saved = checker.save_state()
        run(writer, writer.probe(), "a healthy cluster does not commit")
        self._wait(self._are_logs_equal, "the nodes' logs never become equal")
        assert paused.loop is not None
        paused.loop.paused = writer.client.loop.paused = True
        self._injector.inject(Fault(0.0, "part", (paused.id,), 10 * STEP_TIMEOUT_SECONDS))
        for node, image in images.items():
            node.kill(reason="is reverted")
            node.restore(image, is_file_copy=False)
        checker.on_restore(saved)
        checker.unconfirmed_copies[paused.id] = paused.driver.commit_index
        tenant.objects.was_rolled_back = True
        for node in images:
            node.start()
        run(late, late.client.open(), "the reverted nodes elect no leader")
        paused.loop.paused = False
        world.run(world.now + 0.1)
        world.counts["discarded transactions taken"] += late.client.invalidations.latest == paused.engine.last_tid
        run(late, late.read(), "a read does not end")
        writer.client.loop.paused = False
        for each in self._rng.sample((writer, late), 2):
            run(each, each.probe(), "a client does not leave a diverged node")
        for loop in idle:
            loop.paused = False

    def _are_logs_equal(self) -> bool:
        ends = {(each.driver.term, each.driver.leader, each.driver.commit_index) for each in self._nodes}
        return len(ends) == 1 and all(each.wal.last_index() == each.driver.commit_index for each in self._nodes)

    def _wait(self, is_done: Callable[[], bool], failure: str) -> None:
        deadline = self._world.now + STEP_TIMEOUT_SECONDS
        while not is_done():
            if self._world.now > deadline:
                raise Violation(failure)
            self._world.run(self._world.now + 0.02)
