"""Runs with one lasting fault, which check the availability rule and the health that the nodes report.

The rule: if a majority of voters can sync and reach each other, and a client reaches one node of that majority,
its small commits succeed again within RULE_SECONDS. Otherwise `status` and the metrics say that writes have
stopped. To add a fault, add a row to OUTAGES.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from raftstorage.client.errors import ClusterError
from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.diagnostics.findings import assess_health
from raftstorage.node.diagnostics.status import MAX_UNCOMMITTED_SECONDS, NodeStatus
from raftstorage.node.monitoring.metrics import count_spare_voters
from raftstorage.node.raft.types import Role
from raftstorage.node.service.admin.service import AdminService, StatusSources
from raftstorage.node.versions import VERSIONS
from raftstorage.proto.admin_pb2 import StatusReply, StatusRequest
from raftstorage.proto.tids import tid_to_seconds

from tests.simulation.client import Refused
from tests.simulation.evidence import SLOW_LINKS
from tests.simulation.fault_injector import FaultInjector
from tests.simulation.faults import Fault
from tests.simulation.node import EPOCH, SimNode
from tests.simulation.workload import Workload
from tests.simulation.world import Violation, World

OUTAGE_SCENARIO = "outage"
RULE_SECONDS = 10.0
#: How long each fault lasts, and how soon after its end the reported health must be right again.
OUTAGE_SECONDS, FORGET_SECONDS = 20.0, 5.0
#: The pause between a client's commits.
COMMIT_PAUSE_SECONDS = 0.3
#: Clients either give up during an outage, or wait until it is over.
COMMIT_TIMEOUT_SECONDS = (8.0, 30.0)


@dataclass(frozen=True)
class Roles:
    """The nodes by their role when the fault begins. `minority` and `majority` contain only followers."""

    leader: tuple[int]
    minority: tuple[int, ...]
    majority: tuple[int, ...]


@dataclass(frozen=True)
class Outage:
    """A lasting fault, and what must hold during it.

    Attributes:
        faults: Returns the faults, which all begin together.
        commits: Whether a majority still works, so that commits must succeed.
        has_spare: Whether the leader must report a spare voter. None allows either.
        leader_stays: Whether the term must stay the same (True), or another node must lead (False).
        has_links: Whether the nodes use production links, which also carry their time.
        keeps_links: Whether no link may be replaced.
    """

    faults: Callable[[Roles], Sequence[Fault]]
    commits: bool = True
    has_spare: bool | None = None
    leader_stays: bool | None = None
    has_links: bool = False
    keeps_links: bool = False


def lasting(kind: str, nodes: tuple[int, ...], number: float = 0.0) -> Fault:
    return Fault(0.0, kind, nodes, OUTAGE_SECONDS, number=number)


def hung(nodes: tuple[int, ...]) -> Fault:
    return lasting("hang the disk of", nodes)


def slow(nodes: tuple[int, ...], seconds: float) -> list[Fault]:
    """Return a slow disk. Simulated logs are so short that the node would otherwise need snapshots."""
    return [lasting("throttle the disk of", nodes, seconds), lasting("do not cut the log of", ())]


def slow_links(nodes: tuple[int, ...], entry_seconds: float) -> list[Fault]:
    return [lasting(SLOW_LINKS, nodes, entry_seconds), lasting("do not cut the log of", ())]


def wrong_clock(nodes: Callable[[Roles], tuple[int, ...]], seconds: float) -> Outage:
    return Outage(
        lambda of: [lasting("set the clock of", nodes(of), seconds)],
        leader_stays=True,
        has_links=True,
        keeps_links=True,
    )


OUTAGES: dict[str, Outage] = {
    "hung majority": Outage(lambda of: [hung(of.majority)], commits=False),
    "hung minority": Outage(lambda of: [hung(of.minority)], has_spare=False, leader_stays=True),
    "hung leader": Outage(lambda of: [hung(of.leader)], leader_stays=False),
    "hung leader and minority": Outage(lambda of: [hung(of.leader + of.minority)], commits=False),
    "all hung": Outage(lambda of: [hung(())], commits=False),
    "slow leader": Outage(lambda of: slow(of.leader, 0.6), has_spare=True, leader_stays=False),
    "slow minority": Outage(lambda of: slow(of.minority, 0.6), has_spare=True, leader_stays=True),
    "all slow": Outage(lambda of: slow((), 0.4), has_spare=True, leader_stays=True),
    "all very slow": Outage(lambda of: slow((), 1.2), has_spare=True, leader_stays=True),
    "all slow, leader lost": Outage(
        lambda of: [*slow((), 0.6), lasting("isolate", of.leader)], leader_stays=False
    ),
    "frozen leader": Outage(lambda of: [lasting("pause", of.leader)], leader_stays=False),
    "frozen majority": Outage(lambda of: [lasting("pause", of.majority)], commits=False),
    "leader cut from the nodes": Outage(lambda of: [lasting("part", of.leader)], leader_stays=False),
    "deaf leader": Outage(lambda of: [lasting("deafen", of.leader)], leader_stays=False),
    "mute leader": Outage(lambda of: [lasting("silence", of.leader)], leader_stays=False),
    "leader cut from the clients": Outage(
        lambda of: [lasting("cut off from clients", of.leader)], has_spare=True, leader_stays=True
    ),
    "majority cut from the clients": Outage(
        lambda of: [lasting("cut off from clients", of.leader + of.majority[1:])], leader_stays=True
    ),
    "bridge": Outage(lambda of: [lasting("bridge", of.minority[:1])]),
    "all links stalled": Outage(lambda of: [lasting("stall the links of", ())], has_spare=True, has_links=True),
    "idle links stalled, leader frozen": Outage(
        lambda of: [lasting("stall the links of", of.majority), lasting("pause", of.leader)], has_links=True
    ),
    "frozen minority, with links": Outage(
        lambda of: [lasting("pause", of.minority)], leader_stays=True, has_links=True, keeps_links=True
    ),
    "leader loses large packets": Outage(
        lambda of: [lasting("limit the packets of", of.leader, 1400)], leader_stays=False, has_links=True
    ),
    "minority loses large packets": Outage(
        lambda of: [lasting("limit the packets of", of.minority, 1400)],
        has_spare=False,
        leader_stays=True,
        has_links=True,
    ),
    "leader's clock ahead": wrong_clock(lambda of: of.leader, 3e8),
    "leader's clock behind": wrong_clock(lambda of: of.leader, -18_000),
    "minority's clocks ahead": wrong_clock(lambda of: of.minority, 7200),
    "all links slow": Outage(lambda of: slow_links((), 1.2), has_spare=True, leader_stays=True),
    "leader's link trickles": Outage(lambda of: slow_links(of.leader, 15.0), leader_stays=False),
}


class OutageCheck:
    """Injects one outage while every client commits, and raises Violation if the rule is broken."""

    def __init__(
        self, world: World, nodes: Mapping[int, SimNode], workloads: Sequence[Workload], injector: FaultInjector
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._workloads = workloads
        self._injector = injector
        #: When the latest successful commit of each client began.
        self._committed_at = {workload.client.name: -1.0 for workload in workloads}

    def run(self, outage: Outage) -> None:
        world = self._world
        rng = world.random("outage")
        self._start_clients(rng)
        leader = self._find_leader()
        term, followers = leader.driver.term, sorted(self._nodes.keys() - {leader.id})
        rng.shuffle(followers)
        half = len(followers) // 2
        began = world.now
        for fault in outage.faults(Roles((leader.id,), tuple(followers[:half]), tuple(followers[: half + 1]))):
            self._injector.inject(replace(fault, at=began))
        if outage.commits:
            self._await_commits("the fault began")
        world.run(began + RULE_SECONDS + 2 * COMMIT_PAUSE_SECONDS + 0.5)
        steady_since = world.now
        while world.now + 1 < began + OUTAGE_SECONDS:
            if not outage.commits:
                self._check_health(commits=False)
            world.run(world.now + 1)
        has_committed = [at > steady_since for at in self._committed_at.values()]
        if any(each is not outage.commits for each in has_committed):
            raise Violation(f"commits {'stop again' if outage.commits else 'succeed without a majority'}")
        if outage.commits:
            self._check_health(commits=True)
            self._check_leader(outage, leader, term)
            self._check_links(outage)
        world.run(began + OUTAGE_SECONDS)
        self._await_commits("the fault ended")
        await_health(world, self._nodes.values(), ("healthy",), FORGET_SECONDS)

    def _start_clients(self, rng: random.Random) -> None:
        for workload in self._workloads:
            workload.client.freeze_chance = 0.0  # a frozen client is an exception to the rule
            workload.client.commit_timeout = rng.choice(COMMIT_TIMEOUT_SECONDS)
            workload.client.loop.call_soon(workload.client.loop.create_task, self._commit_steadily(workload))
        self._world.run(self._world.now + rng.uniform(1.0, 2.0))

    async def _commit_steadily(self, workload: Workload) -> None:
        """Create one object per commit, so that no commit fails with a conflict."""
        await workload.client.open()
        while not workload.stopping:
            began = self._world.now
            try:
                await workload.create()
                self._committed_at[workload.client.name] = began
            except (ClusterError, Refused) as error:
                self._world.log(f"{workload.client.name} {type(error).__name__}: {error}")
            await asyncio.sleep(COMMIT_PAUSE_SECONDS)
        workload.finished = True

    def _await_commits(self, event: str) -> None:
        since = self._world.now
        self._world.run(since + RULE_SECONDS, lambda: min(self._committed_at.values()) >= since)
        if late := [name for name, at in self._committed_at.items() if at < since]:
            raise Violation(f"{late[0]} has not committed within {RULE_SECONDS:.0f} s after {event}")

    def _check_links(self, outage: Outage) -> None:
        if outage.keeps_links and any(node.links and node.links.replaced for node in self._nodes.values()):
            raise Violation("a link was replaced, although a new connection could not help")
        error = tid_to_seconds(self._find_leader().engine.last_tid) - EPOCH - self._world.now
        if abs(error) > RULE_SECONDS:
            raise Violation(f"the latest tid is off by {error:.0f} s")

    def _find_leader(self) -> SimNode:
        leaders = [node for node in self._nodes.values() if _responds(node) and node.driver.is_ready_leader]
        if not leaders:
            raise Violation("there is no leader, although a majority works")
        return max(leaders, key=lambda node: node.driver.term)

    def _check_health(self, *, commits: bool) -> None:
        health = report_health(self._nodes.values())
        if (health != "unavailable") is not commits:
            raise Violation(f"status says {health}, although commits {'succeed' if commits else 'have stopped'}")
        if any(map(_looks_like_working_leader, self._nodes.values())) is not commits:
            raise Violation(f"the metrics do not show that commits {'succeed' if commits else 'have stopped'}")

    def _check_leader(self, outage: Outage, before: SimNode, term: int) -> None:
        leader = self._find_leader()
        if outage.leader_stays and leader.driver.term != term:
            raise Violation("there was a needless election")
        if outage.leader_stays is False and leader is before:
            raise Violation(f"{leader.name} still leads")
        spare = count_spare_voters(leader.driver, leader.is_peer_reachable)
        if outage.has_spare not in (None, spare > 0):
            raise Violation(f"the leader reports {spare} spare voters")


def await_health(world: World, nodes: Iterable[SimNode], accepted: Sequence[str], seconds: float) -> None:
    """Raise Violation unless `status` reports one of the `accepted` states within `seconds`."""
    deadline = world.now + seconds
    while (health := report_health(nodes)) not in accepted:
        if world.now >= deadline:
            raise Violation(f"status still says {health} {seconds:.0f} s after commits have resumed")
        world.run(world.now + 0.5)


def report_health(nodes: Iterable[SimNode]) -> str:
    """Return what `raftstorage status` says on a machine that reaches every running node."""
    return assess_health([_query_status(node) for node in nodes])


def _responds(node: SimNode) -> bool:
    return node.loop is not None and not node.loop.paused


def _query_status(node: SimNode) -> NodeStatus:
    if not _responds(node):
        return NodeStatus(
            node.address, None, "timed out" if node.up else "connection refused", has_exited=not node.up
        )
    sources = StatusSources(
        connected=node.is_peer_reachable,
        is_out_of_space=lambda: node.disk.level_for_writes() is not SpaceLevel.AMPLE,
    )
    call: Any = AdminService(node.driver, node.identity, node.members, VERSIONS, sources).Status(
        StatusRequest(), None
    )
    try:
        # The query runs outside the node's loop, so it cannot wait for the delayed entries.
        with mock.patch.object(node.driver, "apply_delayed_entries", mock.AsyncMock()):
            call.send(None)
    except StopIteration as done:
        reply: StatusReply = done.value
        return NodeStatus(node.address, reply)
    raise AssertionError("Status has waited for something")


def _looks_like_working_leader(node: SimNode) -> bool:
    """Return whether a node's metrics keep the alert RaftStorageCommitsStalled silent."""
    return (
        _responds(node)
        and node.driver.role is Role.LEADER
        and node.driver.uncommitted_seconds < MAX_UNCOMMITTED_SECONDS
        and count_spare_voters(node.driver, node.is_peer_reachable) >= 0
    )
