"""Continuous checks of Raft's guarantees (paper, figure 3; thesis, chapter 4). A failure raises `Violation`."""

from __future__ import annotations

from collections.abc import Mapping

from raftstorage.node.raft.types import Entry, Message, MessageType, ReadState

from tests.support.memory_log import Violation
from tests.unit.node.raft.raft_node import Node
from tests.unit.node.raft.trace_format import show_membership


class Checks:
    """The history observed across all nodes, and the checks against it."""

    def __init__(self, nodes: Mapping[int, Node]) -> None:
        self._nodes = nodes
        self.leaders: dict[int, int] = {}  # term -> node
        self.committed: list[Entry] = []
        self.committed_in: list[int] = []  # the term of the first node that knew the entry was committed
        self.read_floors: dict[int, int] = {}  # read request -> commit index at the time of the request

    def after_input(self, node: int, server: Node) -> None:
        """Check the invariants after a core has processed an input."""
        core = server.core
        if core.commit_index < server.known_commit:
            raise Violation(f"the commit index of {node} goes back to {core.commit_index}")
        if server.leads:
            if core.commit_index > server.known_commit:
                self._check_commit(node, server)
            self._check_leader(node, server)
        server.known_commit, server.known_last = core.commit_index, core.last_index

    def _check_commit(self, node: int, server: Node) -> None:
        """Check that a newly committed entry is durable on a majority of each configuration in effect before
        it.
        """
        index = server.core.commit_index
        term = server.core.log.term(index)
        if term != server.core.term:
            return  # committed by an earlier leader, or a bug that `_check_leader` catches
        membership = server.membership_up_to(server.known_last)
        for voters in membership.configurations:
            holders = {each for each in voters if self._nodes[each].disk.covers(index, term)}
            if 2 * len(holders) <= len(voters):
                raise Violation(
                    f"{node} commits entry {index}, but only {sorted(holders)} of {sorted(voters)} have it "
                    f"on disk; members are {show_membership(membership)}"
                )

    def _check_leader(self, node: int, server: Node) -> None:
        core = server.core
        known = self.leaders.setdefault(core.term, node)
        if known != node:
            raise Violation(f"election safety: {known} and {node} lead in term {core.term}")
        if server.led_in != core.term:
            server.led_in, server.complete = core.term, core.log.base
            if server.applied[: core.log.base] != self.committed[: core.log.base]:
                raise Violation(f"leader completeness: {node} has the wrong state at {core.log.base}")
        for position in range(server.complete, len(self.committed)):
            entry = self.committed[position]
            if self.committed_in[position] < core.term and not (
                entry.index <= core.log.base or core.log.matches(entry.index, entry.term)
            ):
                raise Violation(f"leader completeness: {node} is missing {entry.index} in term {core.term}")
        server.complete = max(server.complete, len(self.committed))

    def applies(self, node: int, server: Node, entry: Entry) -> None:
        if entry.index != len(server.applied) + 1:
            raise Violation(f"node {node} applies {entry.index} after {len(server.applied)}")
        if server.installing:
            raise Violation(f"node {node} applies {entry.index} after a snapshot that is not durable")
        if server.disk.last_index() < entry.index or server.disk.term(entry.index) != entry.term:
            raise Violation(f"node {node} applies {entry.index} before it is durable there")
        server.applied.append(entry)
        if entry.index <= len(self.committed):
            if self.committed[entry.index - 1] != entry:
                raise Violation(f"state machine safety: two entries at {entry.index}")
        else:
            self.committed.append(entry)
            self.committed_in.append(server.core.term)

    def installed(self, node: int, server: Node, before: list[Entry]) -> None:
        """A snapshot replaced `before`."""
        if len(server.applied) < len(before):
            raise Violation(f"node {node} goes back from {len(before)} to {len(server.applied)}")
        if server.applied != self.committed[: len(server.applied)]:
            raise Violation(f"node {node} has a state that was never committed")

    def reads(self, read: ReadState) -> None:
        if read.index < self.read_floors[read.request]:
            raise Violation(f"read {read.request} is stale: {read.index} < {self.read_floors[read.request]}")

    def sends(self, server: Node, message: Message) -> None:
        if message.entries:
            assert len(message.entries) <= server.config.max_message_entries
        if message.type is MessageType.APPEND_REPLY and not message.reject:
            disk = server.disk
            if disk.last_index() < message.log_index:
                raise Violation(f"{message.from_node} acknowledges {message.log_index} before it is on disk")

    def logs(self) -> None:
        """Log matching: equal index and term means equal logs up to there."""
        logs = [(server.core.log.base, server.log()) for server in self._nodes.values() if server.up]
        for position, (base, one) in enumerate(logs):
            for other_base, other in logs[position + 1 :]:
                low = max(base, other_base)
                a_part, b_part = one[low - base :], other[low - other_base :]
                common = min(len(a_part), len(b_part))
                agree = False
                for a, b in zip(reversed(a_part[:common]), reversed(b_part[:common]), strict=True):
                    agree = agree or a.term == b.term
                    if agree and a != b:
                        raise Violation(f"log matching: {a} and {b} differ before a common entry")
