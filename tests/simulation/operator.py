"""A simulated operator, who requests membership changes during faults and starts the new nodes."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from raftstorage.node.membership.members import NoSuchMember
from raftstorage.node.raft.membership import MemberRole, MembershipError
from raftstorage.node.raft.types import NotLeader
from raftstorage.node.replica.driver import LeadershipLost
from raftstorage.node.versions import FEATURE_LEVEL

from tests.simulation.node import SimNode
from tests.simulation.world import Violation, World

#: Maximum number of nodes in a run, including removed nodes.
MAX_NODES = 8
CHANGE_SECONDS = 3.0


class Operator:
    """Requests membership changes from the leader.

    `new_node(id, address)` creates and starts a joining node. `host` is the prefix of its address.
    Directory ids up to `taken` belong to the initial members.
    """

    def __init__(
        self,
        world: World,
        nodes: dict[int, SimNode],
        new_node: Callable[[int, str], None],
        host: str = "new",
        taken: int = 0,
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._new_node = new_node
        self._host = host
        self._taken = taken
        self.changes = 0  # number of successful changes
        self._directories = 0  # number of nodes that have asked to join
        self._ids: dict[int, str] = {}  # directory id of each assigned node id

    def change(self, leader: SimNode, what: str, number: int) -> None:
        """Request the change `what`. `number` selects one of the eligible members."""
        if leader.loop is None:
            return
        members = leader.members.membership.members
        voters = [m.node_id for m in members if m.role is MemberRole.VOTER]
        learners = [m.node_id for m in members if m.role is MemberRole.LEARNER]
        work: Callable[[], Coroutine[Any, Any, Any]] | None = None
        heard = True
        if what == "let in" and len(self._nodes) < MAX_NODES:
            self._directories += 1
            instance = f"{self._taken + self._directories:032x}"
            work = partial(leader.members.admit, f"{self._host}{self._directories}:1", instance, FEATURE_LEVEL)
            if number % 3 == 0:  # send the request three times, and lose all responses but the last
                heard = False
                for seconds, last in ((0.05, False), (0.4, True)):
                    self._world.after(seconds, partial(self._submit, leader, leader.incarnation, work, heard=last))
        elif what == "promote" and learners:
            work = partial(leader.members.promote, learners[number % len(learners)])
        elif what == "demote" and len(voters) > 1:
            work = partial(leader.members.demote, voters[number % len(voters)])
        elif what == "remove" and len(members) > 1:
            work = partial(leader.members.remove, members[number % len(members)].node_id)
        elif what == "replace" and learners:
            old = voters[number % len(voters)]
            work = partial(leader.members.promote, learners[number % len(learners)], old)
        if work is not None:
            self._world.log(f"{leader.name} is asked for the membership change {what!r}, {number}")
            self._submit(leader, leader.incarnation, work, heard=heard)

    def _submit(
        self, leader: SimNode, life: int, work: Callable[[], Coroutine[Any, Any, Any]], *, heard: bool
    ) -> None:
        if leader.loop is not None and leader.incarnation == life:
            carry_out = partial(self._execute, leader, work, heard)
            leader.loop.call_soon(lambda: leader.loop and leader.loop.create_task(carry_out()))

    async def _execute(self, leader: SimNode, work: Callable[[], Coroutine[Any, Any, Any]], heard: bool) -> None:
        try:
            outcome = await work()
        except (NotLeader, MembershipError, NoSuchMember, LeadershipLost, TimeoutError) as error:
            self._world.log(f"{leader.name} fails to change the membership: {error!r}")
            return
        if not isinstance(outcome, tuple):
            self.changes += 1
        else:
            member = outcome[0]
            self.changes += member.node_id not in self._ids
            if self._ids.setdefault(member.node_id, member.instance) != member.instance:
                raise Violation(f"node id {member.node_id} was assigned to two nodes")
            if heard:  # start the node later, because the leader's loop is running now
                self._world.after(0.0, lambda: self._start_node(member.node_id, member.address))
        self._world.log(f"{leader.name} has changed the membership")

    def _start_node(self, node_id: int, address: str) -> None:
        if node_id not in self._nodes:
            self._new_node(node_id, address)
