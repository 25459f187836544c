"""A deterministic, single-threaded cluster of cores. The test controls message delivery and write completion.

`raft_checks` verifies Raft's guarantees after every step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.membership import Change, Membership
from raftstorage.node.raft.types import Config, Entry, Message, Output, RandomSource, Role

from tests.support.memory_log import MemoryLog, Violation
from tests.unit.node.raft.raft_checks import Checks
from tests.unit.node.raft.raft_node import Before, Node, Snapshot
from tests.unit.node.raft.trace_format import show, show_entry, show_membership, show_persist

__all__ = ["Cluster", "MemoryLog", "Timeouts", "Violation"]


class Timeouts:
    """The core's random source: the shortest timeout for node 1, one tick more for each next node."""

    def __init__(self, node: int) -> None:
        self.node = node

    def randrange(self, start: int, stop: int) -> int:
        return start + (self.node - 1) % (stop - start)


class Cluster:
    def __init__(
        self,
        voters: Iterable[int] = (1, 2, 3),
        learners: Iterable[int] = (),
        *,
        logs: dict[int, MemoryLog] | None = None,
        random: Callable[[int], RandomSource] = Timeouts,
        trace: Callable[[str], None] = lambda line: None,
        **options: Any,
    ) -> None:
        self.trace = trace
        self.in_flight: list[Message] = []
        self.cuts: set[tuple[int, int]] = set()
        #: Whether a single-node cluster uses the fast path, writing and applying its entries immediately.
        self.quick: Callable[[], bool] = lambda: False
        self.wrote_alone = self.wrote_next = 0
        self.nodes: dict[int, Node] = {}
        self.checks = Checks(self.nodes)
        self._random = random
        self._options = options
        initial = Membership.initial(voters, learners)
        for node in sorted(initial.ids):
            config = Config(node, initial.voters, initial.learners, **options)
            self.nodes[node] = Node(config, (logs or {}).get(node) or MemoryLog(), random(node), initial)

    def __getitem__(self, node: int) -> RaftCore:
        return self.nodes[node].core

    @property
    def committed(self) -> list[Entry]:
        return self.checks.committed

    @property
    def leaders(self) -> dict[int, int]:
        return self.checks.leaders

    # ---- what a test does ----------------------------------------------------------------------------

    def tick(self, node: int, count: int = 1) -> None:
        for _ in range(count):
            self[node].tick()
            self.pump(node)

    def is_up(self, node: int) -> bool:
        return node in self.nodes and self.nodes[node].up

    def time_out(self, node: int) -> None:
        """Ticks a node until it asks for pre-votes."""
        for _ in range(3 * self.nodes[node].config.election_ticks):
            self.tick(node)
            if self[node].role not in (Role.FOLLOWER, Role.LEARNER):
                return
        raise AssertionError(f"node {node} does not campaign")

    def propose(self, node: int, *data: bytes) -> int:
        if len(data) == 1 and self.quick() and (entry := self[node].next_single_node_entry(data[0])) is not None:
            self._write_next(node, entry)
            return entry.index
        index = self[node].propose(data)
        self.pump(node)
        return index

    def read(self, node: int, request: int) -> None:
        self.checks.read_floors[request] = len(self.committed)
        self[node].read_index(request)
        self.pump(node)

    def transfer(self, node: int, to: int = 0) -> None:
        self[node].transfer_leader(to)
        self.pump(node)

    def step(self, message: Message) -> None:
        """Deliver a message as if it had just arrived."""
        node = self.nodes.get(message.to_node)
        if node is not None and node.up:
            node.core.step(message)
            self.pump(message.to_node)

    def write(self, node: int, count: int = 1) -> None:
        """The oldest `count` writes of a node become durable."""
        server = self.nodes[node]
        for _ in range(min(count, len(server.writes))):
            persist = server.writes.popleft()
            server.disk.write(persist.hard_state, persist.entries, persist.snapshot)
            self.trace(f"{node} durable #{persist.ticket}")
            if persist.snapshot is not None:
                base = persist.snapshot.index
                server.installing = [each for each in server.installing if each.index > base]
            server.core.persisted(persist.ticket)
            self.checks.after_input(node, server)
            self._send(node, persist.then_send)
        self.pump(node)

    def crash(self, node: int) -> None:
        self.nodes[node].crash()

    def restart(self, node: int, applied: int | None = None) -> None:
        """Restart a node. `applied` is the index that its state machine retains: all by default, at least the
        base.
        """
        server = self.nodes[node]
        if applied is not None:
            del server.applied[max(applied, server.disk.base[0]) :]
        server.start()
        self.pump(node)

    def cut(self, a: int, b: int, both: bool = True) -> None:
        self.cuts |= {(a, b), (b, a)} if both else {(a, b)}

    def isolate(self, node: int) -> None:
        for other in self.nodes:
            if other != node:
                self.cut(node, other)

    def heal(self) -> None:
        self.cuts.clear()

    def deliver(self, choose: Callable[[Message], bool] = lambda message: True, count: int = 1 << 30) -> int:
        """Deliver the selected messages that are in flight, oldest first, but not the messages that they
        trigger.
        """
        chosen = [message for message in self.in_flight if choose(message)][:count]
        for message in chosen:
            self.in_flight.remove(message)
            if (message.from_node, message.to_node) not in self.cuts:
                self.trace(f"  {show(message)}")
                self.step(message)
        return len(chosen)

    def drop(self, choose: Callable[[Message], bool] = lambda message: True) -> int:
        before = len(self.in_flight)
        self.in_flight = [message for message in self.in_flight if not choose(message)]
        return before - len(self.in_flight)

    def settle(
        self, choose: Callable[[Message], bool] = lambda message: True, frozen: Iterable[int] = frozenset()
    ) -> None:
        """Complete writes and deliver the selected messages until idle. Nodes in `frozen` complete no writes."""
        for _ in range(10_000):
            busy = False
            for node, server in self.nodes.items():
                if server.up and server.writes and node not in frozen:
                    self.write(node, len(server.writes))
                    busy = True
            if not self.deliver(choose) and not busy:
                return
        raise AssertionError("the cluster does not settle")

    def elect(self, node: int, choose: Callable[[Message], bool] = lambda message: True) -> None:
        """Elect a node with the votes of the nodes that it can reach. Only the selected messages are delivered."""
        for _ in range(2):  # a node that comes back learns the term from the refusals of its first pre-vote
            for other, server in self.nodes.items():
                if (
                    other != node
                    and server.up
                    and (other, node) not in self.cuts
                    and server.core.role is not Role.LEADER
                ):
                    # Nodes do not grant votes while they have a live leader.
                    server.core.elapsed += server.config.election_ticks
            self.time_out(node)
            self.settle(choose)
            if self[node].role is Role.LEADER:
                return
        raise AssertionError(f"node {node} is {self[node].role}")

    # ---- members and snapshots -----------------------------------------------------------------------

    def join(self, node: int, log: MemoryLog | None = None) -> None:
        """Start a node with an empty disk and no membership. No other node knows it yet."""
        self.nodes[node] = Node(
            Config(node, **self._options), log or MemoryLog(), self._random(node), Membership()
        )

    def change(self, node: int, change: Change) -> int:
        index = self[node].propose_membership(change)
        self.pump(node)
        return index

    def compact(self, node: int, index: int | None = None) -> None:
        """Compact the applied entries, up to `index` at most."""
        server = self.nodes[node]
        if server.installing:
            return
        covered = len(server.applied)
        server.disk.cut(covered if index is None else min(index, covered))

    def download(self, node: int) -> Snapshot | None:
        """Return the snapshot that the node would fetch now, if its source is reachable."""
        server = self.nodes[node]
        if server.fetch is None:
            return None
        source, fetch, server.fetch = self.nodes[server.fetch.from_node], server.fetch, None
        is_unreachable = (fetch.from_node, node) in self.cuts or not source.up
        return None if is_unreachable or len(source.applied) < fetch.index else source.snapshot()

    def install(self, node: int, snapshot: Snapshot | None = None) -> bool:
        """Install the given snapshot or the one that was offered. Returns False if it is missing or stale."""
        server, snapshot = self.nodes[node], snapshot or self.download(node)
        if snapshot is None:
            return False
        taken = server.core.install_snapshot(snapshot.index, snapshot.term, snapshot.membership)
        if taken:
            self.trace(f"{node} installs {snapshot.index}/{snapshot.term}")
            before, server.applied = server.applied, list(snapshot.applied)
            server.installing.append(Before(snapshot.index, before))
            self.checks.installed(node, server, before)
        self.pump(node)
        return taken

    # ---- effects -------------------------------------------------------------------------------------

    def pump(self, node: int) -> None:
        server = self.nodes[node]
        self.checks.after_input(node, server)
        if self.quick():
            self._write_alone(node, server)
        more = True
        while more:
            output = server.core.take_output()
            more = output.more
            self._take(node, server, output)
        if server.core.take_output() != Output():
            raise Violation("an output without `more` was not the last one")
        self.checks.after_input(node, server)

    def _write_next(self, node: int, entry: Entry) -> None:
        server = self.nodes[node]
        server.disk.write(None, [entry])
        server.core.commit_single_node_entry(entry)
        self.checks.after_input(node, server)
        self.checks.applies(node, server, entry)
        self.wrote_next += 1

    def _write_alone(self, node: int, server: Node) -> None:
        entries = server.core.take_single_node_entries()
        if entries:
            server.disk.write(None, entries)
            server.core.commit_single_node_entries()
            self.checks.after_input(node, server)
            for entry in entries:
                self.checks.applies(node, server, entry)
            self.wrote_alone += 1

    def _take(self, node: int, server: Node, output: Output) -> None:
        if output.membership is not None:
            self.trace(f"{node} has members {show_membership(output.membership)}")
        if output.role is not None:
            leader = output.role.leader or "none"
            self.trace(f"{node} is {output.role.role.value} in term {output.role.term}, leader {leader}")
        self._send(node, output.send)
        for persist in output.persist:
            self.trace(f"{node} writes {show_persist(persist)}")
            server.writes.append(persist)
        for entry in output.apply:
            self.trace(f"{node} applies {show_entry(entry)}")
            self.checks.applies(node, server, entry)
        for read in output.reads:
            self.trace(f"{node} may read {read.request} at {read.index}")
            self.checks.reads(read)
        for request in output.reads_lost:
            self.trace(f"{node} lost read {request}")
        if output.fetch is not None:
            self.trace(f"{node} needs {output.fetch.index}/{output.fetch.term} from {output.fetch.from_node}")
            server.fetch = output.fetch
        server.reads += output.reads
        server.reads_lost += output.reads_lost

    def _send(self, node: int, messages: Iterable[Message]) -> None:
        for message in messages:
            self.checks.sends(self.nodes[node], message)
            self.in_flight.append(message)
