"""Runs a procedure on three simulated nodes, once for each plan of a sweep.

The steps are those of the leader and of one follower. The events of a plan mean the following:

- A commit reaches the leader immediately. The procedure decides what it writes.
- A failure makes the log reject a proposal, or makes the disk or the store raise an error.
- A restart ends the process of the node that is at the step. After a commit, it waits until that node has applied
  the commit, or the leader has refused it.
- A change of leader is a transfer to the follower.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import pytest
from raftstorage.client.routing.payload import Record, make_body
from raftstorage.client.routing.retry import Call, commit_call
from raftstorage.node.engine.engine import Engine
from raftstorage.node.raft.types import NotLeader
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.invariants import InvariantChecker
from tests.simulation.network import Network
from tests.simulation.records import wrap
from tests.simulation.sweep.client import PendingCall, Session
from tests.simulation.sweep.node import READ, Step, SteppedNode
from tests.simulation.world import World
from tests.support.sweeps import Event, Plan, list_plans, sample_plans

TIMEOUT_SECONDS = 20.0
POLL_SECONDS = 0.02
DOWNTIME_SECONDS = 0.01
#: A transaction with two of the sweeps' records is sent in parts of this size.
PART_BYTES = 112


class Procedure(Protocol):
    """One run of a procedure. The constructor takes the cluster, and commits the initial data."""

    def start(self) -> None: ...

    def commit(self) -> PendingCall:
        """Commit on the procedure's objects, and return the call that a restart waits for."""

    def check_reads(self, engine: Engine) -> None:
        """Check what a reader sees on one node between two steps."""

    def check_outcome(self) -> object:
        """Check all nodes after the cluster has finished its work, and return which outcome has occurred."""


class _Checker(InvariantChecker):
    def is_observed(self, index: int) -> bool:
        """Compare no states while entries are applied, because the reads would count as steps."""
        return False


class Cluster:
    """Three nodes. `steps` has the steps up to the interruption, each prefixed with its node's role."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._checker = _Checker(world, (1, 2, 3))
        network, members = Network(world), {number: f"n{number}:1" for number in (1, 2, 3)}
        self.nodes = [SteppedNode(n, members[n], world, network, members, self._checker) for n in members]
        self._checker.nodes = {node.id: node for node in self.nodes}
        #: The log as far as it is applied.
        self.log = self._checker.committed
        self.steps: list[Step] = []
        self._calls: list[PendingCall] = []
        self._roles: dict[SteppedNode, str] = {}  # the nodes whose steps count
        self._plan: Plan | None = None
        self._procedure: Procedure
        self._awaited: tuple[SteppedNode, PendingCall] | None = None  # a restart that waits for a commit
        for node in self.nodes:
            node.on_ready = self._reconnect
            node.on_exit = lambda node, seconds: world.after(DOWNTIME_SECONDS, node.start)
            node.start()
        self.settle()

    # ---- clients ---------------------------------------------------------------------------------------

    def find_leader(self) -> SteppedNode | None:
        leaders = [node for node in self.nodes if node.up and node.driver.is_ready_leader]
        return max(leaders, key=lambda node: node.driver.term, default=None)

    def call(self, call: Call) -> PendingCall:
        self._calls.append(pending := PendingCall(call, self.find_leader))
        pending.send()
        return pending

    def commit(
        self,
        writes: Mapping[bytes, bytes],
        base: bytes = b"",
        *,
        checks: Collection[bytes] = (),
        tid: bytes = b"",
        in_parts: bool = False,
    ) -> PendingCall:
        """Send a transaction that expects the serial `base` on all its objects. With `tid`, it is restored."""
        transaction_id = b"%016d" % len(self._calls)
        records = {oid: Record(oid, base, wrap(data)) for oid, data in writes.items()}
        header = pb.Transaction(description=transaction_id, tid=tid)
        body = make_body(header, records, dict.fromkeys(checks, base), in_parts, PART_BYTES)
        return self.call(commit_call(transaction_id, body))

    def prepare(self, writes: Mapping[bytes, bytes], base: bytes = b"") -> bytes:
        """Commit initial data that no crash can revert, and return its tid."""
        call = self.commit(writes, base)
        self.settle()
        assert call.tid, call.response
        for node in self.nodes:
            node.state.flush()
        return call.tid

    def find_acknowledged_tid(self, transaction_id: bytes) -> bytes | None:
        return next(call.tid or None for call in self._calls if call.transaction_id == transaction_id)

    def _reconnect(self) -> None:
        if (leader := self.find_leader()) is not None:
            Session(leader)  # a node that has never had a client does not clean up
        for call in self._calls:
            call.send()

    def settle(self) -> None:
        """Run until every call has its response, and every node has finished its work."""
        deadline = self._world.now + TIMEOUT_SECONDS
        while not self._is_settled():
            assert self._world.now < deadline, "the cluster does not finish its work"
            self._world.run(self._world.now + POLL_SECONDS)
            self._restart_if_refused()

    def _is_settled(self) -> bool:
        leader = self.find_leader()
        if leader is None or leader.driver.is_transferring or any(call.response is None for call in self._calls):
            return False
        return self._awaited is None and all(
            node.up
            and node.engine.applied_index == leader.driver.last_index
            and not node.engine.packs.is_removing
            and not node.engine.fragments.has_orphans
            and node.engine.fragments.open_sequence is None
            for node in self.nodes
        )

    # ---- interruptions ---------------------------------------------------------------------------------

    def run(self, procedure: Procedure, plan: Plan | None) -> object:
        """Run the procedure with the plan's interruption, and check and return the outcome."""
        leader = self.find_leader()
        assert leader is not None
        self._follower = next(node for node in self.nodes if node is not leader)
        self._procedure, self._plan = procedure, plan
        self._roles = {leader: "leader", self._follower: "follower"}
        observed = {role: node for node, role in self._roles.items()}
        for node in self._roles:
            node.on_step, node.on_change = self._on_step, self._check_reads
        procedure.start()
        self.settle()
        self._roles = {}
        outcome = procedure.check_outcome()
        self._checker.check_equal()
        if plan is not None:
            step = self.steps[-1]
            assert (len(self.steps) - 1, step.action) == (plan.step, plan.kind), "the run did not reach the step"
            is_fatal = Event.FAILURE in plan.events and not isinstance(step.error, NotLeader)
            restarts = observed[step.action.partition(":")[0]].incarnation - 1
            assert restarts == (is_fatal or Event.RESTART in plan.events), f"the node restarted {restarts} times"
            assert Event.NEW_LEADER not in plan.events or self.find_leader() is self._follower
        return outcome

    def _check_reads(self, node: SteppedNode) -> None:
        roles, self._roles = self._roles, {}  # these reads are not steps
        self._procedure.check_reads(node.engine)
        self._roles = roles

    def _on_step(self, node: SteppedNode, step: Step) -> None:
        if node in self._roles:
            self.steps.append(step._replace(action=f"{self._roles[node]}: {step.action}"))
            if self._plan is not None and self._plan.step == len(self.steps) - 1:
                self._roles = {}
                self._interrupt(node, step, self._plan.events)

    def _interrupt(self, node: SteppedNode, step: Step, events: Collection[Event]) -> None:
        if Event.COMMIT in events:  # it arrives after the step, and so after the step's failure
            call = self._procedure.commit()
            if Event.RESTART in events:
                node.restart_after, self._awaited = call.transaction_id, (node, call)
        elif Event.RESTART in events:
            node.restart()
        if Event.NEW_LEADER in events:
            leader = self.find_leader()
            assert leader is not None and leader.loop is not None
            leader.loop.call_soon(leader.driver.start_transfer, self._follower.id)
        if Event.FAILURE in events:
            assert step.error is not None
            node.injected_error = step.error
            raise step.error

    def _restart_if_refused(self) -> None:
        if self._awaited is not None:
            node, call = self._awaited
            if not node.restart_after:
                self._awaited = None
            elif call.response is not None and not call.tid and node.loop is not None:
                node.loop.call_soon(node.restart)


def _applies(plan: Plan, step: Step) -> bool:
    """A read changes nothing, so any event but its failure is the same as at the next step."""
    if READ in step.action:
        return plan.events == (Event.FAILURE,)
    return step.error is not None or Event.FAILURE not in plan.events


def _run_plan(create: Callable[[Cluster], Procedure], seed: int, plan: Plan | None) -> tuple[list[Step], object]:
    world = World(str(seed))
    world.silence()
    try:
        with world.running():
            cluster = Cluster(world)
            return cluster.steps, cluster.run(create(cluster), plan)
    except Exception as error:
        error.add_note(f"--seed={seed}, {plan or 'no interruption'}")
        raise


def sweep(
    create: Callable[[Cluster], Procedure], config: pytest.Config, only_with: Event | None = None
) -> tuple[list[str], set[object]]:
    """Run the plans that `config` selects, and return the kinds of the steps and the outcomes that occurred.

    `only_with` omits the plans without that event, for a variant of a procedure that has a complete sweep.
    """
    steps, _ = _run_plan(create, config.option.seed, None)
    kinds = [step.action for step in steps]
    plans = [plan for plan in list_plans(kinds) if _applies(plan, steps[plan.step])]
    outcomes = set()
    for plan in sample_plans([each for each in plans if only_with in (None, *each.events)], config):
        outcomes.add(_run_plan(create, config.option.seed, plan)[1])
        gc.collect()  # asyncio would scan the tasks of all earlier runs
    return kinds, outcomes
