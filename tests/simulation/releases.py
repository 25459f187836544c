"""Simulates Helm releases whose pods start in any order, lose volumes, and suffer DNS delays and partitions.

It searches for a run in which an empty database accepts commits although a majority of the volumes always
survived. `python -m tests.simulation.releases --seeds N --from S` exits with 0 if it finds none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import grpc.aio
from raftstorage.node.datadir import identity
from raftstorage.node.membership import bootstrap, join
from raftstorage.node.membership.join import find_members
from raftstorage.node.raft.types import NotLeader, Role
from raftstorage.node.service.admin import service as admin
from raftstorage.proto import admin_pb2 as admin_pb
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.admin_calls import AdminCalls
from tests.simulation.command_line import run_seeds
from tests.simulation.invariants import InvariantChecker
from tests.simulation.membership_invariants import is_quorum
from tests.simulation.mutants.bootstrap import MUTANTS, NEED_EARLY_VOLUME_LOSS
from tests.simulation.network import Network
from tests.simulation.pods import Pod
from tests.simulation.world import SimLoop, Trace, Violation, World

MAX_PODS = 5
#: Time limit for a release without faults to become available, including restart delays and catching up.
RECOVERY_TIMEOUT_SECONDS = 300.0
COMMIT_SECONDS = 1.0
#: Pod start delays, DNS delays and partition durations. Some exceed any reasonable timeout.
START_SECONDS = (0.0, 0.0, 0.5, 3.0, 30.0, 100.0)
DNS_DELAY_SECONDS = (0.0, 0.0, 1.0, 35.0)
PARTITION_SECONDS = (2.0, 20.0, 150.0)
STEP_SECONDS = (1.0, 20.0, 120.0)


@dataclass(frozen=True)
class Outcome:
    failure: str
    digest: str
    entries: int
    lost: int  # number of lost volumes
    steps: int


class Release:
    """One run. `founders` is the chart's `foundingReplicaCount`, and `count` is its `replicaCount`.

    If `early` is true, a volume is lost right after installation, which is otherwise rare.
    """

    def __init__(self, seed: int, trace: Trace | None = None, *, early: bool = False) -> None:
        self.world = World(f"release {seed}", trace)
        self._rng = self.world.random("operator")
        self._load = self.world.random("commits")
        self.network = Network(self.world)
        self.founders = self.count = 3 if early else self._rng.choice((1, 1, 3, 3, 5))
        self._early = early
        self.watcher = InvariantChecker(self.world, range(1, self.founders + 1))
        self.pods = [
            Pod(ordinal, self.world, self.network, self.watcher, self._options) for ordinal in range(MAX_PODS)
        ]
        self._by_address = {pod.address: pod for pod in self.pods}
        self._cuts: set[tuple[Pod, Pod]] = set()
        self._unresolved_until: dict[tuple[Pod, Pod], float] = {}  # by (resolving pod, named pod)
        self._calls = AdminCalls(self.world, self._reached)
        self._lost = self._steps = 0

    def _options(self, pod: Pod) -> dict[str, Any]:
        """Return the options that the chart's StatefulSet passes to the pod."""
        addresses = [each.address for each in self.pods]
        if pod.ordinal < self.founders:
            members = dict(enumerate(addresses[: self.founders], 1))
            return {
                "node_id": pod.ordinal + 1,
                "members": members,
                "ask": addresses[self.founders : self.count],
            }
        return {"node_id": 0, "advertise": pod.address, "join": addresses[: self.founders]}

    # ---- the network ---------------------------------------------------------------------------------

    def _reached(self, loop: SimLoop, address: str) -> Pod | None:
        target = self._by_address[address]
        # None for the operator, who reaches all pods
        caller = next((pod for pod in self.pods if pod.loop is loop), None)
        if target.loop is None or target.servicer is None:
            return None
        if caller is not None and (
            (caller, target) in self._cuts or self._unresolved_until.get((caller, target), 0.0) > self.world.now
        ):
            return None
        return target

    def _partition(self, group: Sequence[Pod], seconds: float) -> None:
        """Partition `group` from the other pods for `seconds`."""
        pairs = {(a, b) for a in self.pods for b in self.pods if (a in group) != (b in group)}
        self.world.log(f"!! {', '.join(pod.name for pod in group)} are cut off for {seconds:g} s")
        self._cuts |= pairs
        self._apply_partitions()
        self.world.after(seconds, lambda: self._cuts.difference_update(pairs))

    def _refresh_partitions(self) -> None:
        """Reapply the partitions periodically, so that they include nodes that start later."""
        self._apply_partitions()
        self.world.after(0.3, self._refresh_partitions)

    def _apply_partitions(self) -> None:
        """Translate pod partitions into node partitions. Two nodes connect if either can resolve the other's
        name.
        """
        now, late = self.world.now, self._unresolved_until
        running = [pod for pod in self.pods if pod.node is not None]
        self.network.cuts = {
            (a.node.name, b.node.name)
            for a in running
            for b in running
            if a.node is not None
            and b.node is not None
            and ((a, b) in self._cuts or min(late.get((a, b), 0.0), late.get((b, a), 0.0)) > now)
        }
        self.network.wake()

    # ---- the operator --------------------------------------------------------------------------------

    def _start(
        self,
        pods: Sequence[Pod],
        start_seconds: Sequence[float] = START_SECONDS,
        dns_delay_seconds: Sequence[float] = DNS_DELAY_SECONDS,
    ) -> None:
        """Start the pods in random order, with DNS names that do not resolve at first."""
        for pod in pods:
            pod.should_run = True
            delay = self._rng.choice(start_seconds) * self._rng.random()
            self.world.after(delay, pod.start)
            for other in self.pods:
                self._unresolved_until[other, pod] = self.world.now + delay + self._rng.choice(dns_delay_seconds)

    def _outage(self) -> None:
        """Kill some or all pods and restart them. A minority may lose its volumes."""
        rng, pods = self._rng, self.pods[: self.count]
        down = pods if rng.random() < 0.6 else rng.sample(pods, rng.randrange(1, len(pods) + 1))
        for pod in down:
            pod.kill()
        for pod in rng.sample(down, len(down)):
            if pod.directory is not None and rng.random() < 0.7 and self._may_lose(pod):
                pod.lose_volume()
                self._lost += 1
        self._start(down)

    def _may_lose(self, pod: Pod) -> bool:
        """Return whether data exists, and a quorum would survive the loss of this volume under every node's
        membership.
        """
        nodes = [each.node for each in self.pods if each.node is not None]
        kept = frozenset(node.id for node in nodes if node is not pod.node)
        known = [node.driver.membership for node in nodes if node.incarnation]
        known = [self.watcher.members.newest] + [membership for membership in known if membership.members]
        return bool(self.watcher.committed) and all(is_quorum(kept, membership) for membership in known)

    def _grow(self) -> None:
        new = self.pods[self.count : self._rng.randrange(self.count, MAX_PODS) + 1]
        self.count += len(new)
        self.world.log(f"!! grows to {self.count}")
        self._start(new)

    def _shrink(self) -> None:
        """Scale down as the chart's Job does: remove the members, then stop their pods and delete their
        volumes.
        """
        count = self._rng.randrange(1, self.count) if self.count > 1 else 1
        self.world.log(f"!! shrinks to {count}")
        gone = self.pods[count : self.count]
        self._leave([pod.address for pod in gone])
        self.count = count
        for pod in gone:
            pod.should_run = False
            pod.kill()
            pod.directory = None

    def _leave(self, addresses: Sequence[str]) -> None:
        """Remove members as `raftstorage member leave` does."""
        done: list[bool] = []
        loop = self.world.new_loop("operator", lambda status: None)

        async def work() -> None:
            while members := await find_members([pod.address for pod in self.pods[: self.count]]):
                named = [member.node_id for member in members if member.address in addresses]
                if not named:
                    break
                leader = next(pod for pod in self.pods if pod.node and pod.node.driver.is_ready_leader)
                try:
                    async with self._calls.connect_admin(leader.address) as stub:
                        await stub.ChangeMembers(admin_pb.ChangeMembersRequest(remove=named[-1]))
                except grpc.aio.AioRpcError as error:
                    self.world.log(f"the operator's request fails: {error.details()}")
                await asyncio.sleep(0.5)
            done.append(True)

        loop.call_soon(loop.create_task, work())
        self.world.run(self.world.now + RECOVERY_TIMEOUT_SECONDS, lambda: bool(done))
        self.world.drop(loop)
        if not done:
            raise Violation("members cannot be removed although there are no faults")

    def _install(self) -> None:
        founders = self.pods[: self.count]
        if self._early:  # all pods must bootstrap before the first election
            self._start(founders, start_seconds=(0.0,), dns_delay_seconds=(0.0,))
        else:
            self._start(founders)
        self.world.run(
            self.world.now + RECOVERY_TIMEOUT_SECONDS, lambda: all(pod.node is not None for pod in founders)
        )
        if self._early or (len(founders) == 3 and self._rng.random() < 0.35):
            self._lose_early(founders)
        elif self._rng.random() < 0.5:
            self._await_recovery("after installation")
        else:  # one pod never hears from the first leader
            self._partition([self._rng.choice(founders)], self._rng.choice(PARTITION_SECONDS))
            self.world.run(self.world.now + self._rng.choice((1.0, 5.0, 20.0)))

    def _lose_early(self, founders: Sequence[Pod]) -> None:
        """Lose a volume before the membership records directory ids.

        Another pod misses the first leader's commits. These two pods are then partitioned from the third.
        """
        world, rng = self.world, self._rng
        unreachable, *others = rng.sample(founders, 3)
        self._partition([unreachable], RECOVERY_TIMEOUT_SECONDS)
        world.run(world.now + RECOVERY_TIMEOUT_SECONDS, lambda: any(map(_has_committed_as_leader, others)))
        lost, kept = sorted(others, key=_leads)
        # A new leader immediately records the directory ids that it knows. The id of a pod that connects later
        # stays unrecorded until the next periodic update, so half of the runs lose that pod's volume.
        if rng.random() < 0.5:
            lost, unreachable = unreachable, lost
            self._cuts.clear()
            self._partition([unreachable], RECOVERY_TIMEOUT_SECONDS)
            committed = len(self.watcher.committed)
            world.run(world.now + RECOVERY_TIMEOUT_SECONDS, lambda: len(self.watcher.committed) > committed)
        lost.kill()
        if not self._may_lose(lost):
            return
        lost.lose_volume()
        self._lost += 1
        if rng.random() < 0.5:  # the leader has never seen the lost node, and has committed nothing yet
            kept.kill()
            self._cuts.clear()
            kept.start()
            world.run(world.now + RECOVERY_TIMEOUT_SECONDS, lambda: _leads(kept))
            self._partition([unreachable], RECOVERY_TIMEOUT_SECONDS)
        # A silent pod would delay the empty one until the leader has recorded the directory ids.
        self._cuts -= {(lost, unreachable), (unreachable, lost)}
        lost.start()
        world.run(world.now + 1.5, lambda: lost.node is not None)  # before the leader refills its log
        self._cuts.clear()
        self._partition([kept], rng.choice(PARTITION_SECONDS))
        world.run(world.now + rng.choice(STEP_SECONDS))

    # ---- commits -------------------------------------------------------------------------------------

    def _commit(self) -> None:
        """Propose a command on every node that considers itself the leader."""
        for pod in self.pods:
            node = pod.node
            if node is not None and node.loop is not None and node.driver.is_ready_leader:
                command = pb.Command(allocate=pb.AllocateCommand(count=self._load.randrange(1, 1 << 20)))
                with suppress(NotLeader):  # it may be transferring leadership
                    node.loop.run(partial(node.driver.propose, command.SerializeToString()))
        self.world.after(COMMIT_SECONDS, self._commit)

    def _is_serving(self) -> bool:
        """Return whether exactly the current pods are voters, and all have applied recent commits."""
        membership = self.watcher.members.newest
        nodes = [pod.node for pod in self.pods[: self.count]]
        running = {node.id for node in nodes if node is not None and node.up}
        if membership.is_joint or running != set(membership.voters) or running != set(membership.ids):
            return False
        return all(node is not None and node.engine.applied_index >= self._serving_from for node in nodes)

    def _await_recovery(self, when: str) -> None:
        """End all faults, and wait until the release accepts commits on all pods."""
        self.world.log(f"-- {when}")
        self._cuts.clear()
        self._unresolved_until.clear()
        self._serving_from = len(self.watcher.committed) + 3
        self.world.run(self.world.now + RECOVERY_TIMEOUT_SECONDS, self._is_serving)
        if not self._is_serving():
            raise Violation(f"the release does not become available {when}")

    # ---- the run -------------------------------------------------------------------------------------

    def run(self) -> Outcome:
        """Run the simulation. A Violation is returned in the outcome."""
        failure = ""
        try:
            with self.world.running(), self._in_simulation():
                self._run()
        except Violation as violation:
            failure = str(violation)
        return Outcome(failure, self.world.digest, len(self.watcher.committed), self._lost, self._steps)

    @contextmanager
    def _in_simulation(self) -> Iterator[None]:
        """Patch the production code to use the simulated network and seeded randomness."""
        names = self.world.random("names")

        def joining_service(instance: str, address: str) -> Any:
            return self._by_address[address].joining_service(instance)

        with ExitStack() as stack:
            for module in (join, admin):
                stack.enter_context(mock.patch.object(module, "connect_admin", self._calls.connect_admin))
            for owner, name, replacement in (
                (bootstrap, "joining_service", joining_service),
                (bootstrap, "Wal", SimpleNamespace(open=lambda log, read_only: log)),
                (join, "random", self.world.random("pauses")),
                (identity, "secrets", SimpleNamespace(token_hex=lambda size: names.randbytes(size).hex())),
            ):
                stack.enter_context(mock.patch.object(owner, name, replacement))
            yield

    def _run(self) -> None:
        rng = self._rng
        self._refresh_partitions()
        self._commit()
        self._install()
        for _ in range(rng.randrange(1, 6)):
            self._steps += 1
            if rng.random() < 0.25:
                self._await_recovery("before it shrinks")
                self._shrink()
            if rng.random() < 0.4 and self.count < MAX_PODS:
                self._grow()
            if rng.random() < 0.8:
                self._outage()
            if rng.random() < 0.7:  # usually separate the pods that have data from those that do not
                group = [pod for pod in self.pods if pod.node is not None]
                if rng.random() < 0.4 or len(group) == MAX_PODS:
                    group = rng.sample(self.pods, rng.randrange(1, MAX_PODS))
                self._partition(group, rng.choice(PARTITION_SECONDS))
            self.world.run(self.world.now + rng.choice(STEP_SECONDS))
        self._await_recovery("after all faults")
        self.watcher.check_equal()


def _leads(pod: Pod) -> bool:
    return pod.node is not None and pod.node.up and pod.node.driver.role is Role.LEADER


def _has_committed_as_leader(pod: Pod) -> bool:
    return pod.node is not None and pod.node.up and pod.node.driver.is_ready_leader


def run_one(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    with MUTANTS[mutant]() if mutant else nullcontext():
        return Release(seed, trace, early=mutant in NEED_EARLY_VOLUME_LOSS).run()


def _totals(outcomes: Sequence[Outcome]) -> str:
    entries, lost = sum(each.entries for each in outcomes), sum(each.lost for each in outcomes)
    return f"{entries:,} entries, {lost:,} volumes lost"


if __name__ == "__main__":
    about = "Simulate one Helm release per seed, with pods that start, stop and lose volumes in any order."
    run_seeds(about, run_one, MUTANTS, _totals)
