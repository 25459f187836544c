"""Runs in which a new node takes over the address of a node that keeps running, and then becomes the leader."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import product
from typing import Any, NamedTuple

from raftstorage.node.raft.membership import MembershipError
from raftstorage.node.versions import FEATURE_LEVEL

from tests.simulation.availability import RULE_SECONDS, OutageCheck
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.world import Violation

REPLACEMENT_SCENARIO = "replacement"
INFORMED, CUT_OFF, STILL_MEMBER = "learns of its removal", "is cut off from the nodes", "is removed only later"
#: The operator's pause between two requests, and the time that clients get to leave a node.
SETTLE_SECONDS = 1.0


class Replacement(NamedTuple):
    """What happens to the old node, whether it led, and whether the clients still resolve its address to it."""

    fate: str
    was_leader: bool
    has_stale_dns: bool


REPLACEMENTS = [
    Replacement(*each) for each in product((INFORMED, CUT_OFF, STILL_MEMBER), (False, True), (False, True))
]


class ReplacementCheck(OutageCheck):
    """Replaces a node while every client commits. Raises Violation if a client stops, or stays with that node."""

    def replace(self, case: Replacement, network: Network, start_node: Callable[[int, str], None]) -> None:
        world, clients = self._world, [each.client for each in self._workloads]
        rng = world.random("replacement")
        self._start_clients(rng)
        leader, new_id = self._find_leader(), max(self._nodes) + 1
        old = rng.choice([node for node in self._nodes.values() if (node is leader) is case.was_leader])
        if case.fate == CUT_OFF:
            for node in {*self._nodes, new_id} - {old.id}:
                network.cuts |= {(old.name, f"n{node}"), (f"n{node}", old.name)}
            self._await_commits("the old node was cut off")
        self._ask_leader(lambda node: node.members.admit(old.address, f"{new_id:032x}", FEATURE_LEVEL))
        start_node(new_id, old.address)
        network.moved_addresses[old.address] = self._nodes[new_id]
        network.stale_resolvers = {client.name for client in clients if case.has_stale_dns}
        self._ask_leader(lambda node: node.members.promote(new_id, 0 if case.fate == STILL_MEMBER else old.id))
        self._ask_leader(lambda node: node.driver.transfer_leader(new_id))
        if self._find_leader().id != new_id:
            raise Violation("the new node does not lead")
        self._await_commits("the new node became the leader")
        if case.fate == STILL_MEMBER:
            self._ask_leader(lambda node: node.members.remove(old.id))
        for client in clients:
            if any(replica.node_id == old.id for replica in client.replicas.table.connected()):
                raise Violation(f"{client.name} stays with {old.name}, which is not a member")

    def _ask_leader(self, request: Callable[[SimNode], Coroutine[Any, Any, Any]]) -> None:
        """Repeat an operator's request until it succeeds, which it may not while the new node catches up."""
        world, results = self._world, []
        deadline = world.now + RULE_SECONDS

        async def ask(node: SimNode) -> None:
            with suppress(MembershipError, TimeoutError):
                results.append(await request(node))

        while not results:
            if world.now > deadline:
                raise Violation("the replacement does not finish")
            leader = self._find_leader()
            assert leader.loop is not None
            task = leader.loop.create_task(ask(leader))
            world.run(deadline, task.done)
            world.run(world.now + SETTLE_SECONDS)
